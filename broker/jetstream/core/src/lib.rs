//! Levee's state machines: how streams, their consumers and the cluster metadata apply commands.
//!
//! Everything here is deterministic and free of I/O: no clock, no random numbers, no tasks. A state machine
//! takes a command (which includes the time), may read stored messages through a [`stream::MessageView`],
//! updates its state and returns the effects: [`stream::Change`]s for the message store, a [`stream::Reply`]
//! for the proposer, and [`stream::Event`]s for the leader. The same commands produce the same state on every
//! replica.
//!
//! | module | contents |
//! |---|---|
//! | [`stream`] | the stream state machine: publish, limits, retention, purge, duplicate window |
//! | [`consumer`] | a consumer's replicated ledger, and the leader's dispatch |
//! | [`meta`] | the cluster's streams and nodes, and replica placement |
//! | [`balance`] | leader and replica moves that balance the servers |
//! | [`mirror`] | reading another stream, to mirror or to source it |
//! | [`feed`] | streaming to a mirror or standby in another site |
//! | [`resource_copies`] | copying the event gateway's resources from another site |
//! | [`rows`] | checkpoint rows: the on-disk form of the state machines |
//! | `old_rules` | the apply rules of old feature levels, by which an old log is replayed |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod balance;
pub mod consumer;
pub mod feed;
pub mod invariants;
pub mod meta;
pub mod mirror;
mod old_rules;
pub mod resource_copies;
pub mod rows;
pub mod stream;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod threshold;
