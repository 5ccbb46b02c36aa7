#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod channel;
mod checkpoints;
mod codec;
mod commits;
mod config;
mod elections;
mod error;
mod group;
mod groups;
mod instance;
mod leadership;
mod log_store;
mod machine;
mod messages;
mod network;
mod outbox;
mod peers;
mod proposals;
mod read_index;
mod receive;
mod resting;
mod runtime;
mod standing;
mod starting_over;
mod state_machine;
mod suspects;
mod tasks;
pub mod transport;
mod types;

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, reason = "generated")]
mod pb {
    tonic::include_proto!("levee.raft.v1");
}

pub use config::Config;
pub use error::{Error, ProposeError};
pub use group::{Group, GroupStatus, ReplicaStatus};
pub use groups::{Groups, JoinMode};
pub use leadership::Leadership;
pub use machine::{CommittedEntry, ReplicatedMachine, Reply};
pub use outbox::{Outbox, Urgency};
pub use proposals::{Outcome, Proposal, ProposalCallback};
pub use read_index::ReadIndex;
pub use state_machine::APPLIED_ROW_KIND;
pub use transport::{AddressBook, GrpcTransport, LocalNetwork, LocalTransport, RaftService, Transport};
