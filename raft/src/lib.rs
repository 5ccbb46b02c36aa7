//! Replicated logs.
#![cfg_attr(doc, doc = include_str!("../README.md"))]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod config;
mod early;
mod election;
mod error;
mod group;
mod health;
mod logging;
mod machine;
mod metrics;
mod quiesce;
mod rebuild;
mod repair;
mod replication;
mod retention;
mod runtime;
mod snapshot;
mod store;
pub mod transport;
mod types;

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, reason = "generated")]
mod pb {
    tonic::include_proto!("levee.raft.v1");
}

pub use config::Config;
pub use early::SyncWaiver;
pub use election::leadership::Leadership;
pub use error::{Error, ProposeError};
pub use group::confirmation::Confirmation;
pub use group::force::ElectionState;
pub use group::outbox::{Outbox, Urgency};
pub use group::proposals::{Outcome, Proposal, ProposalCallback};
pub use group::read_index::ReadIndex;
pub use group::registry::{Groups, JoinMode};
pub use group::unopened::{may_lack_entries, remove_unopened};
pub use group::{Group, GroupStatus, ReplicaStatus};
pub use health::NodeHealth;
pub use logging::is_debug_only_target;
pub use machine::{CommittedEntry, ReplicatedMachine, Reply};
pub use rebuild::{RebuildError, Remembered};
pub use repair::{RepairEvent, RepairOutcome};
pub use runtime::local::release as release_local_tasks;
pub use snapshot::SnapshotProgress;
pub use store::state_machine::APPLIED_ROW_KIND;
pub use transport::{AddressBook, GrpcTransport, LocalNetwork, LocalTransport, RaftService, Transport};
