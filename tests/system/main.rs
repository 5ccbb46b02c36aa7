//! The system account: its requests and events, and the tools that depend on them.

mod commands;
mod decoding;
mod events;
mod fixture;
mod operators;
mod reports;
mod requests;
mod sharing;
mod surveyor;
