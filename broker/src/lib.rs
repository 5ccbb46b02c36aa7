//! The Levee node: connections, routing, leaders, the JetStream API.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod account;
pub mod auth;
pub mod cluster;
pub mod config;
pub mod frontend;
pub mod jetstream;
pub mod jwt;
pub mod monitor;
pub mod net;
pub mod node;
pub mod offline;
mod resolver;
pub mod router;
pub mod runtime;
pub mod site;

pub use levee_raft::is_debug_only_target;
