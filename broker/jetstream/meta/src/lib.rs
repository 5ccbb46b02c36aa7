//! What a server knows of JetStream without opening a replica: the [`Meta`] state, the directory of streams and their leaders,
//! quotas and advisories. [`nodes::Nodes`] is the view of the cluster, and [`server::Server`] adds this server's facilities.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advisory;
pub mod audit;
pub mod bootstrap;
pub mod checkpoint;
pub mod directory;
pub mod distances;
pub mod early_start;
pub mod identity;
pub mod json_size;
pub mod leader_wait;
pub mod local_api;
pub mod nodes;
pub mod peer_info;
pub mod permits;
pub mod quota;
pub mod remote_request;
pub mod resources;
pub mod server;
pub mod site_levels;
mod state;
pub mod unavailable;

pub use self::identity::Identity;
#[cfg(feature = "testing")]
pub use self::state::testing;
pub use self::state::{Meta, machine};
