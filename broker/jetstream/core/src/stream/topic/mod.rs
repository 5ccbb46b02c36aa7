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

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;

pub use self::compaction::Compactor;
pub use self::producers::ProducerState;
pub(crate) use self::producers::Producers;
pub use self::start::SteppedStart;
pub(crate) use self::start::{LogStart, StoredSteps};
pub(crate) use self::times::TimeIndex;
pub use self::times::TimeSearch;
use super::{MessageView, ReadFailed, StreamMachine};

/// A scan starts anew behind a longer run of removed messages, which the store may still have.
const SCANNED_GAP_MAX: u64 = 256;

impl StreamMachine {
    /// Hot path: visits the live messages of an inclusive range, until the visitor breaks. Skips aborted ones. The visitor must
    /// skip expired and purged ones, so that it can bound the work. Fails if the store lacks one.
    pub fn scan_live(
        &self,
        (from, last): (Seq, Seq),
        view: &dyn MessageView,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let next_live = |from| self.next_kept(from).filter(|seq| *seq <= last);
        let mut wanted = next_live(from);
        while let Some(start) = wanted {
            view.scan(start, &mut |seq, record| {
                if wanted == Some(seq) {
                    wanted = visit(seq, record).continue_value().and_then(|()| next_live(seq.next()));
                }
                let is_near = wanted.is_some_and(|next| next > seq && next.0 - seq.0 <= SCANNED_GAP_MAX);
                if is_near { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if wanted == Some(start) {
                return Err(ReadFailed::missing(start));
            }
        }
        Ok(())
    }
}
