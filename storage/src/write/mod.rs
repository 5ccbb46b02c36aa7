//! The write path: batches, group commit, and the guards against a full or hung disk.

mod assembly;
pub(crate) mod batch;
pub(crate) mod caller;
pub(crate) mod completion;
pub(crate) mod flusher;
pub(crate) mod health;
pub(crate) mod inline;
pub(crate) mod job;
mod lineup;
mod overlap;
pub(crate) mod parts;
pub(crate) mod progress;
pub(crate) mod queue;
pub(crate) mod space;
mod tails;
pub(crate) mod threads;
pub(crate) mod watchdog;
pub(crate) mod writer;
