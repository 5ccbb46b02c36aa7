//! The system account: its requests and events, and the tools that depend on them.

mod commands;
mod events;
mod operators;
mod reports;
mod requests;
mod sharing;
mod surveyor;
