//! The fetch state of an origin's reader: the next request, the retry backoff and the status.

use levee_protocol::api::{ApiError, StreamSource};
use levee_protocol::feed::gap;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::time::{Nanos, Timestamp};

use super::server::BYTES_MAX;
use crate::stream::mirror::Origin;

/// The first retry delay. It doubles with each further failure, up to the maximum.
const RETRY_FIRST: Nanos = Nanos::from_millis(100);
const RETRY_LONGEST: Nanos = Nanos::from_secs(2);
/// Interval between recounts of the pending messages, which are expensive with filters.
const COUNT_INTERVAL: Nanos = Nanos::from_secs(2);

/// The reader of one origin.
#[derive(Debug)]
pub struct Puller {
    start_seq: u64,
    start_time: Option<Timestamp>,
    filters: Vec<String>,
    /// Sources detect a recreated origin. A mirror keeps its position, and its receiver stops it.
    tracks_identity: bool,
    identity: String,
    /// The next sequence to fetch; 0 means the configured start.
    next: u64,
    failures: u32,
    last_response: Option<Timestamp>,
    counted: Option<Timestamp>,
    /// The number of messages at the origin after the last response.
    lag: u64,
    /// The origin's last sequence in the last response.
    origin_seq: u64,
    /// The number of messages in the last response that are not stored yet.
    unstored: u64,
    error: Option<ApiError>,
    /// The limit that keeps the rest of the last response waiting. Unlike `error`, it is not a failure.
    full: Option<ApiError>,
}

/// Whether a fetch waits if there are no messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FetchMode {
    /// The origin responds immediately.
    Immediate,
    /// The origin waits up to this many milliseconds for a message.
    Wait(u64),
}

/// The status of a reader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MirrorStatus {
    /// The number of messages that the reader is behind.
    pub lag: u64,
    /// The time since the origin's last response; `None` if it has never responded.
    pub since_last_response: Option<Nanos>,
    /// The error that stalls the reader.
    pub error: Option<ApiError>,
}

impl Puller {
    /// Creates the reader for a mirror that has everything up to `last_seq`.
    #[must_use]
    pub fn of_mirror(origin: &StreamSource, last_seq: u64) -> Self {
        Self::new(origin, &Origin { seq: last_seq, ..Origin::default() }, false)
    }

    /// Creates the reader for a source, starting after the stored position `has`.
    #[must_use]
    pub fn of_source(origin: &StreamSource, has: &Origin) -> Self {
        Self::new(origin, has, true)
    }

    fn new(origin: &StreamSource, has: &Origin, notices_identity: bool) -> Self {
        let mut puller = Self {
            start_seq: origin.opt_start_seq,
            start_time: origin.opt_start_time,
            filters: origin.filters().iter().map(|filter| filter.as_str().to_owned()).collect(),
            tracks_identity: notices_identity,
            identity: String::new(),
            next: 0,
            failures: 0,
            last_response: None,
            counted: None,
            lag: 0,
            origin_seq: 0,
            unstored: 0,
            error: None,
            full: None,
        };
        puller.resume_from(has);
        puller
    }

    /// Builds the next request. The caller fills in the account, the stream and the reader.
    pub fn next_request(&mut self, how: FetchMode, now: Timestamp) -> FetchRequest {
        let count = self.counted.is_none_or(|counted| now.since(counted) >= COUNT_INTERVAL);
        FetchRequest {
            from: self.next,
            start_seq: self.start_seq,
            start_time: self.start_time.map(|time| time.0),
            filters: self.filters.clone(),
            bytes_max: BYTES_MAX,
            wait_ms: match how {
                FetchMode::Immediate => 0,
                FetchMode::Wait(millis) => millis,
            },
            count,
            identity: self.identity.clone(),
            ..FetchRequest::default()
        }
    }

    /// Handles a response, and advances the fetch position past it.
    pub fn on_response(&mut self, answer: &FetchAnswer, now: Timestamp) {
        self.last_response = Some(now);
        if self.tracks_identity {
            self.identity.clone_from(&answer.identity);
        }
        self.next = (answer.through + 1).max(answer.from);
        self.unstored = answer.seqs.len() as u64;
        if let Some(pending) = answer.pending {
            self.counted = Some(now);
            self.lag = pending;
        } else if answer.through >= answer.last_seq {
            self.lag = 0;
        } else {
            // Between two counts, each new sequence is a message, unless a filter may exclude it or a promotion has skipped it.
            let stored =
                if self.filters.is_empty() { answer.last_seq.saturating_sub(self.origin_seq) } else { 0 };
            let stored = if stored < gap::WIDTH_MIN { stored } else { 0 };
            let left = self.lag.saturating_add(stored).saturating_sub(answer.seqs.len() as u64);
            self.lag = left.clamp(1, answer.last_seq - answer.through);
        }
        self.origin_seq = answer.last_seq;
    }

    /// Records that the last response is stored, or was empty.
    pub fn on_stored(&mut self) {
        self.failures = 0;
        self.unstored = 0;
        self.error = None;
        self.full = None;
    }

    /// The stream is full, and `unstored` messages of the last response wait for capacity.
    pub fn on_full(&mut self, error: ApiError, unstored: u64) {
        self.full = Some(error);
        self.unstored = unstored;
    }

    /// Rewinds to the stored position after a failure, and returns the retry delay. `error` is `None` if
    /// there is nothing to report.
    pub fn on_failure(&mut self, has: &Origin, error: Option<ApiError>) -> Nanos {
        self.resume_from(has);
        self.error = error;
        self.full = None;
        // The lag may now exceed the last count.
        self.counted = None;
        let pause = RETRY_FIRST.0.saturating_mul(1 << self.failures.min(16));
        self.failures += 1;
        Nanos(pause.min(RETRY_LONGEST.0))
    }

    /// Whether this error differs from the previous one.
    #[must_use]
    pub fn is_new_error(&self, error: &ApiError) -> bool {
        self.error.as_ref() != Some(error)
    }

    /// The reader's current status.
    #[must_use]
    pub fn status(&self, now: Timestamp) -> MirrorStatus {
        MirrorStatus {
            lag: self.lag + self.unstored,
            since_last_response: self.last_response.map(|heard| now.since(heard).max(Nanos::ZERO)),
            error: self.full.clone().or_else(|| self.error.clone()),
        }
    }

    fn resume_from(&mut self, has: &Origin) {
        self.next = if has.seq == 0 { 0 } else { has.seq + 1 };
        if self.tracks_identity {
            self.identity.clone_from(&has.identity);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_includes_what_the_origin_has_stored_since_the_last_count() {
        let mut puller = Puller::of_mirror(&StreamSource::default(), 10);
        let counted =
            FetchAnswer { from: 11, through: 10, last_seq: 10, pending: Some(0), ..FetchAnswer::default() };
        let burst = FetchAnswer {
            from: 11,
            through: 12,
            last_seq: 328,
            seqs: vec![11, 12],
            ..FetchAnswer::default()
        };

        for answer in [counted, burst] {
            puller.on_response(&answer, Timestamp::ZERO);
            puller.on_stored();
        }

        assert_eq!(puller.status(Timestamp::ZERO).lag, 316);
    }
}
