//! The system account: its requests and events, and the tools that depend on them.

mod events;
mod fixture;
mod reports;
mod requests;
