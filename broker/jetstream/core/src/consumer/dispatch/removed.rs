//! Drops the deferred messages that the stream has removed. A purge can take millions, so that happens in portions.

use levee_protocol::command::progress::Settlement;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use super::Dispatch;
use crate::consumer::settle::Run;
use crate::stream::StreamMachine;
use crate::threshold::Threshold;

/// One portion examines this many words of 64 sequences, and drops about this many messages.
const PORTION: Threshold<usize> = Threshold::new("dispatch.removed", 4096, 1);

/// The ranges in which deferred messages may be gone.
#[derive(Debug, Default)]
pub(super) struct Unchecked {
    /// What is left of the range that is being checked. It never grows, so each check ends.
    current: Option<Run>,
    /// Spans all ranges that were reported since that check began.
    next: Option<Run>,
}

impl Unchecked {
    pub(super) fn is_empty(&self) -> bool {
        self.current.is_none() && self.next.is_none()
    }

    pub(super) fn add(&mut self, run: Run) {
        let next = self.next.unwrap_or(run);
        self.next = Some(Run { first: next.first.min(run.first), last: next.last.max(run.last) });
    }
}

impl Dispatch {
    /// Notes a range in which the stream may have removed messages.
    pub(super) fn note_removed(&mut self, run: Run) {
        if let Some(first) =
            self.ack_state.deferred.iter_from(run.first).next().filter(|seq| *seq <= run.last)
        {
            self.unchecked.add(Run { first, last: run.last });
        }
    }

    /// Checks one portion. Returns whether another one is due.
    pub(super) fn drop_removed_deferred(&mut self, stream: &StreamMachine, now: Timestamp) -> bool {
        // A report that the log cannot take yet must not grow.
        if self.is_throttled {
            return false;
        }
        let Some(run) = self.unchecked.current.take().or_else(|| self.unchecked.next.take()) else {
            return false;
        };
        let (removed, rest) =
            stream.stored().removed_among(&self.ack_state.deferred, (run.first, run.last), PORTION.get());
        self.unchecked.current = rest.map(|first: Seq| Run { first, last: run.last });
        for seq in removed {
            self.settle_one(seq, Settlement::Terminated, now);
        }
        !self.unchecked.is_empty()
    }

    /// The number of deferred messages that the stream still has.
    pub(super) fn count_deferred(&self, stream: &StreamMachine) -> u64 {
        let deferred = &self.ack_state.deferred;
        if self.unchecked.is_empty() { deferred.len() as u64 } else { stream.stored().count_among(deferred) }
    }
}
