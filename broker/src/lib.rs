//! The Levee node: connections, routing, leaders, the JetStream API.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod accounts;
pub mod advisory;
pub mod api;
mod balance;
pub mod certificate;
pub mod config;
pub mod consumer;
pub mod frontend;
pub mod jetstream;
pub mod limits;
pub mod meta;
pub mod metrics;
pub mod mirror;
pub mod monitoring;
pub mod node;
pub mod nuid;
mod proxy;
mod readiness;
pub mod remote_api;
pub mod replication;
pub mod router;
pub mod runtime;
pub mod session;
pub mod sinks;
pub mod site;
pub mod stream;
pub mod transfer;
pub mod upgrade;
