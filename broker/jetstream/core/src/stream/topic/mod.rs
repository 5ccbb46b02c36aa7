//! The rules for clients that address a stream by offset, as Kafka's do (broker/design/kafka.md). Feature level 3.
//!
//! | file | contents |
//! |---|---|
//! | `producers` | runs, and the batches of idempotent producers |
//! | `start` | the start of the log, which readers see move in steps |
//! | `end` | the end of the log, which stays before a gap |
//! | `times` | lookups by the time that a producer gave a record |
//! | `compaction` | the removal of superseded records and old tombstones |

mod compaction;
mod end;
mod producers;
mod start;
#[cfg(test)]
pub(crate) mod tests;
mod times;

pub use self::compaction::Compactor;
pub use self::producers::ProducerState;
pub(crate) use self::producers::Producers;
pub use self::start::SteppedStart;
pub(crate) use self::start::{LogStart, StoredSteps};
pub(crate) use self::times::TimeIndex;
pub use self::times::TimeSearch;
