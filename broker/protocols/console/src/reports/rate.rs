//! Rates from counters that are read whenever a viewer asks.

use std::time::Duration;

use levee_protocol::feed::gap;
use tokio::time::Instant;

/// A rate is taken over at least a second, and not across a time without viewers.
const SPAN: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(30);

/// A counter at the time from which its next rate is taken.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    count: u64,
    at: Instant,
    /// For each second, up to this sample.
    pub(super) rate: Option<f64>,
}

impl Sample {
    pub(super) fn after(before: Option<Self>, count: u64, now: Instant) -> Self {
        let Some(before) = before else { return Self { count, at: now, rate: None } };
        let (span, added) = (now - before.at, count.saturating_sub(before.count));
        if span < SPAN.start {
            return before;
        }
        // A stream's sequence that has jumped over a gap counts no messages.
        let rate = (span < SPAN.end && added < gap::WIDTH_MIN).then(|| added as f64 / span.as_secs_f64());
        Self { count, at: now, rate }
    }
}
