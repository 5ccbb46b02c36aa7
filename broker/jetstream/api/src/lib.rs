//! Streams, consumers and their API, in the layers that `broker/ARCHITECTURE.md` lists.
//!
//! A function takes the narrowest of these that it needs. Each dereferences to the one before it, so a caller can pass what it has.
//!
//! | part | adds |
//! |---|---|
//! | [`Nodes`](nodes::Nodes) | this node's identity, its peers and the meta state |
//! | [`Server`](server::Server) | the store, the router, links, accounts and limits |
//! | [`StreamHost`](stream::StreamHost) | the open replicas, their quota, and the forwarder of publishes |
//! | [`JetStream`] | services such as the [`Scrubber`](scrub::Scrubber), which own their state and hold the parts that they use |
//!
//! The message path enters through [`levee_router::Services`], peers through `peer_frames` and `rpcs`.
//!
//! This crate is internal to Levee. A program that embeds a server uses `levee-broker`, whose paths are stable.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod api;
mod assembly;
pub mod backup;
pub mod balance;
pub mod consumer;
pub mod health;
pub mod membership;
pub mod meta;
pub mod mirror;
mod peer_frames;
pub mod proxy;
pub mod readiness;
pub mod rebuild;
pub mod reconcile;
pub mod recovery;
mod released;
pub mod remote_api;
mod repair;
pub mod replication;
pub mod rpcs;
pub mod scrub;
pub mod services;
mod shutdown;
pub mod stream;
mod subsystem;
pub mod tiering;
pub mod upgrade;

pub use levee_jetstream_base::{advisory, api_stats, directory, nodes, quota, resources, server};
use levee_jetstream_base::{
    checkpoint, identity, json_size, lanes, leader_wait, leaf_interest, local_api, peer_info, permits,
    remote_request, spans, tier_ownership,
};

pub use self::api_stats::ApiCalls;
pub use self::identity::Identity;
pub use self::subsystem::JetStream;
