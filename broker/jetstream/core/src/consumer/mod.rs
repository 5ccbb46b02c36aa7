//! Consumer state: delivered messages, settled messages, and the next delivery.
//!
//! A consumer has two halves. The [`Ledger`] is replicated: it is part of the stream's state machine on every
//! replica and changes only through commands. The [`Dispatch`] exists only while this node leads the stream.
//! It holds waiting pull requests, timers, flow control, the read-ahead buffer, and a working copy of the
//! ledger's ack state that runs ahead of the log. It sends a delivery before that is committed, and emits
//! [`ConsumerProgress`] to be proposed. A new leader builds its dispatcher from the ledger. Uncommitted
//! progress is lost, which can repeat a delivery but never skips one.
//!
//! ```text
//!   pull, ack, interest ──▶ Dispatch::{on_pull, on_ack, poll} ──▶ Delivery, Notice, Advisory
//!                                  │ take_progress
//!                                  ▼ proposed, committed
//!                           Ledger::apply_progress  (every replica) ──▶ settled runs, for retention
//! ```
//!
//! | file | is |
//! |---|---|
//! | [`ledger`] | the replicated half, and its on-disk format |
//! | [`settle`] | the ack state that both halves keep: delivered, unacked, settled, and their transitions |
//! | `set` | the ledgers of one stream, with their counts and an index of their filters |
//! | `trigger_positions` | how far each trigger is, for the limits that wait for it |
//! | `rows` | what a checkpoint writes of them: a whole ledger, or only its progress |
//! | [`start`] | the start position of each deliver policy |
//! | `archived` | ack state in an archive |
//! | `carried` | a consumer as it travels to another site |
//! | [`update`] | create or update: what may change, and the rules between consumers of one stream |
//! | `span` | the parts of a consumer that spans partitions |
//! | [`dispatch`] | the leader's half: the next delivery, or when to wake |
//! | [`backlog`] | undelivered messages: the exact count, and the read-ahead buffer |
//! | [`pending_scan`] | incremental counting of pending messages when that needs a long scan |
//! | `removed_subjects` | the subjects of individually removed messages |
//! | [`waiting`] | pull requests |
//! | `tracking` | what a leader reports to the node whose client sent a pull request |
//! | `slicer` | that node's requests for a consumer that spans partitions |
//! | [`priority`] | priority groups: one function per policy, and the pinned client |
//! | [`push`] | flow control, heartbeats and rate limit of push consumers |
//! | [`dead_letter`] | publishing messages that failed for the last time to the dead-letter subject |
//! | `lanes` | the deferred messages by key and level, and whose turn it is |
//! | [`slots`] | unacked messages that do not count against `max_ack_pending` |
//! | `recent_deliveries` | the timestamps that acks must name, once sequences may have been reused |
//! | [`backoff`] | waits between attempts, and timers |
//! | [`progress_batch`] | deliveries and settlements batched into runs |
//! | [`notice`] | status messages, with the texts of NATS |
//!
//! [`ConsumerProgress`]: levee_protocol::command::ConsumerProgress

mod archived;
mod backlog;
mod backoff;
pub(crate) mod carried;
pub(crate) mod dead_letter;
pub(crate) mod dispatch;
mod lanes;
pub mod ledger;
pub(crate) mod notice;
mod pending_scan;
mod preview;
mod priority;
mod progress_batch;
mod push;
mod recent_deliveries;
mod removed_subjects;
pub(crate) mod rows;
mod set;
pub(crate) mod settle;
mod slicer;
mod slots;
pub(crate) mod span;
mod start;
mod tracking;
mod trigger_positions;
pub mod update;
mod waiting;

#[cfg(test)]
mod tests;

pub(crate) use archived::restored_ack_state;
pub use dead_letter::DeadLetter;
pub use dispatch::{
    AckOutcome, Advisory, Confirm, DeadLetterResult, Delivery, Dispatch, Step, UnpinReason, WakeOn,
    WorkerState,
};
pub use ledger::Ledger;
pub use notice::{Closed, Notice, Unfilled};
pub use pending_scan::PendingScan;
pub use preview::ConsumerPreview;
pub use priority::CarriedPin;
pub(crate) use removed_subjects::RemovedSubjects;
pub(crate) use set::Consumers;
pub use slicer::{NO_WAIT_LEADER_TIMEOUT, PartitionView, Slicer, SlicerAction, TakenPull, leader_timeout};
pub use tracking::{PullEnd, PullScope, Report, Served, Ticket, Tracking};
pub use update::CreateRequest;
pub(crate) use update::Creation;
