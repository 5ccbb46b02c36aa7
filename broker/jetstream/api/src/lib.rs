//! JetStream's API, and the assembly of the crates below it into one [`JetStream`].
//!
//! A function takes the narrowest of these parts that it needs. Each has the ones before it as fields.
//!
//! | part | field | adds |
//! |---|---|---|
//! | [`Nodes`](levee_meta::nodes::Nodes) | `nodes` | this node's identity, its peers and the meta state |
//! | [`Server`](levee_meta::server::Server) | `server` | the store, the router, links, accounts and limits |
//! | [`StreamHost`](levee_replica::stream::StreamHost) | `host` | the open replicas, their quota, and the forwarder of publishes |
//! | [`JetStream`] | | services such as the [`Scrubber`](levee_upkeep::scrub::Scrubber), which own their state |
//!
//! The message path enters through [`levee_router::Services`], peers through `peer_frames` and `rpcs`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod api;
mod api_stats;
mod assembly;
pub mod health;
pub mod homes;
mod lanes;
mod leaf_interest;
mod peer_frames;
pub mod proxy;
pub mod readiness;
mod remote_api;
mod request_locks;
pub mod rpcs;
pub mod services;
mod shutdown;
mod subsystem;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod upgrade;
mod waiting_readers;

pub use self::api_stats::ApiCalls;
pub use self::subsystem::JetStream;
pub use self::subsystem::bus_intake::{BusIntake, SinkWrapper};
