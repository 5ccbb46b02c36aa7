//! Kafka's groups, offsets and transactions.
#![cfg_attr(doc, doc = include_str!("../README.md"))]

mod admin;
mod classic;
mod consumer;
mod context;
mod coordinator;
mod epochs;
mod group;
mod history;
pub mod limits;
mod members;
mod messages;
mod offsets;
mod records;
mod registry;
mod transactions;

pub use context::{Access, Caller, Topic, Topics};
pub use coordinator::{Coordinator, Effects};
pub use group::{CommittedOffset, GroupProtocol, GroupState, GroupSummary};
pub use history::{PartitionLog, ReadIn, end_of_epoch, leader_epoch};
pub use members::MemberSummary;
pub use messages::{Request, Response};
pub use records::{Epoch, LoadError, Write, group_subject};
pub use transactions::Decision;
pub use transactions::contents::Enlist;
pub use transactions::lifecycle::Resolve;
