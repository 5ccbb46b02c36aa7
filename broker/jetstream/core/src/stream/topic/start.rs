//! The start of a log, and the steps in which readers see it move (broker/design/kafka.md).

use levee_protocol::api::StreamConfig;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use prost::Message;

use crate::stream::StreamMachine;

/// A reader that falls behind retention gets no error for up to two intervals, so they must not be as long as Kafka's week.
const STEP_INTERVAL_MAX: Nanos = Nanos::from_secs(1800);

/// Where a log starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogStart {
    /// See [`StreamMachine::log_start`]. Below feature level 5 only this field is stored, so loading a stream takes both steps.
    pub(crate) exact: u64,
    /// The start at the last step, and at the one before it.
    steps: [u64; 2],
    stepped_at: Timestamp,
}

impl LogStart {
    pub(crate) fn at(seq: u64) -> Self {
        Self { exact: seq, steps: [seq; 2], stepped_at: Timestamp::ZERO }
    }

    pub(crate) fn load(exact: u64, stored: Option<StoredSteps>) -> Self {
        let Some(StoredSteps { reported, lowest, at }) = stored else { return Self::at(exact) };
        Self { exact, steps: [reported, lowest], stepped_at: Timestamp(at) }
    }

    pub(crate) fn stored_steps(self) -> StoredSteps {
        let [reported, lowest] = self.steps;
        StoredSteps { reported, lowest, at: self.stepped_at.0 }
    }

    /// Gives all replicas the same steps, before they are first stored. Every start that one of them may have reported stays in range
    /// until the next step.
    pub(crate) fn align_steps(&mut self, now: Timestamp) {
        (self.steps, self.stepped_at) = ([self.exact, 0], now);
    }

    /// Raises the start at once, unlike retention.
    pub(crate) fn truncate_below(&mut self, seq: u64) {
        self.exact = self.exact.max(seq);
        self.steps = self.steps.map(|step| step.max(seq));
    }

    /// The time between two steps.
    pub(crate) fn step_interval(config: &StreamConfig) -> Nanos {
        let millis = config.topic_number("segment.ms");
        millis.map_or(STEP_INTERVAL_MAX, |millis| {
            Nanos(millis.saturating_mul(1_000_000).clamp(0, STEP_INTERVAL_MAX.0))
        })
    }
}

/// The steps in the state row. Fields are pinned: never renumber, add at the end.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct StoredSteps {
    #[prost(uint64, tag = "1")]
    reported: u64,
    #[prost(uint64, tag = "2")]
    lowest: u64,
    #[prost(sint64, tag = "3")]
    at: i64,
}

/// The start of a log for readers. The sequences between it and the first message are a gap.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SteppedStart {
    /// Where a reader from the beginning starts.
    pub reported: Seq,
    /// The lowest sequence in range. It is one step behind, because readers may still hold the previous start.
    pub lowest: Seq,
}

impl StreamMachine {
    /// A reader below this sequence has missed messages through retention or a purge. Unlike the first sequence, it does not
    /// move when single messages are removed.
    #[must_use]
    pub fn log_start(&self) -> Seq {
        self.site().log_start()
    }

    /// At a retention limit, [`log_start`](Self::log_start) moves with every message. A reader that was given it would be out
    /// of range by its first read, and skip to the end.
    #[must_use]
    pub fn stepped_start(&self, now: Timestamp) -> SteppedStart {
        let exact = self.log_start().0;
        let [reported, lowest] = self.log_start_at(now).steps.map(|step| Seq(step.clamp(1, exact)));
        SteppedStart { reported, lowest }
    }

    /// With the steps that are due. Each command takes them first, so an idle stream needs no timer.
    pub(in crate::stream) fn log_start_at(&self, now: Timestamp) -> LogStart {
        let start = self.messages.log_start;
        let interval = self.settings.as_ref().map_or(STEP_INTERVAL_MAX, |settings| settings.step_interval);
        let elapsed = now.since(start.stepped_at);
        if elapsed < interval {
            return start;
        }
        let latest = self.log_start().0;
        let previous = if elapsed.0 < 2 * interval.0 { start.steps[0] } else { latest };
        LogStart { steps: [latest, previous], stepped_at: now, ..start }
    }
}
