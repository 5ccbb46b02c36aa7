//! What JetStream knows of its server and its cluster before there is any replica: the meta state, the directory of streams
//! and their leaders, quotas and advisories. [`server::Server`] holds these parts, and `levee-jetstream` builds streams on them.
//!
//! This crate is internal to Levee. A program that embeds a server uses `levee-broker`, whose paths are stable.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advisory;
pub mod api_stats;
pub mod checkpoint;
pub mod directory;
pub mod forward;
pub mod identity;
pub mod json_size;
pub mod lanes;
pub mod leader_wait;
pub mod leaf_interest;
pub mod local_api;
pub mod meta;
pub mod nodes;
pub mod peer_info;
pub mod permits;
pub mod quota;
pub mod remote_request;
pub mod resources;
pub mod server;
pub mod spans;
pub mod tier_ownership;
