//! The retry policy of a trigger: what follows each response of its sink.

use std::time::{Duration, SystemTime};

use levee_protocol::api::duration_text::{parse_span, parse_with_days, storable};
use levee_protocol::time::Nanos;
use serde_json::Value;

use crate::Invalid;

/// The limit on a backoff, and on a sink's `Retry-After` unless `retryAfterMax` is larger.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The limit on a `Retry-After` without `retryAfterMax`, so that a wrong date does not park an event for years.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);

/// How the delay grows with each retry.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Backoff {
    /// Retry n waits 2^(n-1) times the delay.
    #[default]
    Exponential,
    /// Retry n waits n times the delay.
    Linear,
}

/// A validated policy.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Policy {
    /// Retries after the first attempt.
    pub retry: u32,
    /// How the delay grows.
    pub backoff: Backoff,
    /// The delay before the first retry.
    pub delay: Duration,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The cap on a sink's `Retry-After`.
    pub retry_after_max: Option<Duration>,
}

/// What a trigger does after an attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Next {
    /// The sink accepted the event.
    Acknowledge,
    /// Try again after this delay.
    Retry(Duration),
    /// The sink is gone: keep the event and stop.
    Pause,
    /// Give the event to the dead-letter sink.
    DeadLetter,
}

impl Policy {
    /// The step after `attempt`, counted from 1. `status` is `None` after a network error or a timeout.
    #[must_use]
    pub fn next(&self, attempt: u64, status: Option<u16>, retry_after: Option<Duration>) -> Next {
        match status {
            Some(200..=299) => Next::Acknowledge,
            Some(410) => Next::Pause,
            _ if is_temporary(status) && attempt <= u64::from(self.retry) => {
                Next::Retry(self.backoff(attempt).max(self.pause(status, retry_after).unwrap_or_default()))
            }
            _ => Next::DeadLetter,
        }
    }

    /// How long the sink gets no request after this response, for any event.
    #[must_use]
    pub fn pause(&self, status: Option<u16>, retry_after: Option<Duration>) -> Option<Duration> {
        let wait = retry_after?.min(self.retry_after_max.unwrap_or(RETRY_AFTER_MAX));
        (is_temporary(status) && !wait.is_zero()).then_some(wait)
    }

    /// The delay before retry `n`, counted from 1.
    #[must_use]
    pub fn backoff(&self, n: u64) -> Duration {
        let n = u32::try_from(n).unwrap_or(u32::MAX);
        let factor = match self.backoff {
            Backoff::Exponential => 2_u32.saturating_pow(n.saturating_sub(1)),
            Backoff::Linear => n,
        };
        self.delay.saturating_mul(factor).min(BACKOFF_MAX)
    }
}

fn is_temporary(status: Option<u16>) -> bool {
    matches!(status, None | Some(404 | 408 | 409 | 429 | 500..))
}

/// The delay that a `Retry-After` header requests, in seconds or as an HTTP date.
#[must_use]
pub fn retry_after(header: &str, now: SystemTime) -> Option<Duration> {
    match header.trim().parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(header.trim()).ok()?.duration_since(now).ok(),
    }
}

/// Parses a duration as a resource stores it, or in any other spelling of files and flags.
pub fn parse_duration(text: &str) -> Result<Duration, Invalid> {
    let span = parse_span(text).or_else(|| parse_with_days(text)).filter(|span| *span >= Nanos::ZERO);
    span.map(Nanos::to_std).ok_or_else(|| Invalid::new("expected a duration such as 200ms, 7d, 1y or PT0.2S"))
}

/// Rewrites the durations at these pointers of a document in the stored form, which the servers of every release read.
pub(crate) fn make_storable(document: &mut Value, pointers: &[&str]) {
    for pointer in pointers {
        if let Some(Value::String(text)) = document.pointer_mut(pointer) {
            *text = storable(text, |text| parse_span(text).is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const POLICY: Policy = Policy {
        retry: 2,
        backoff: Backoff::Exponential,
        delay: SECOND,
        timeout: SECOND,
        retry_after_max: None,
    };

    #[test]
    fn the_status_decides() {
        let next = |attempt, status| POLICY.next(attempt, status, None);

        assert_eq!(next(9, Some(204)), Next::Acknowledge);
        for status in [None, Some(404), Some(408), Some(409), Some(429), Some(503)] {
            assert_eq!([next(2, status), next(3, status)], [Next::Retry(2 * SECOND), Next::DeadLetter]);
        }
        assert_eq!(
            [next(1, Some(301)), next(1, Some(400)), next(9, Some(410))],
            [Next::DeadLetter, Next::DeadLetter, Next::Pause]
        );
    }

    #[test]
    fn backoff_grows_to_ten_minutes() {
        let linear = Policy { backoff: Backoff::Linear, ..POLICY };

        assert_eq!([1, 4, 11, u64::MAX].map(|n| POLICY.backoff(n).as_secs()), [1, 8, 600, 600]);
        assert_eq!([1, 4, 700].map(|n| linear.backoff(n).as_secs()), [1, 4, 600]);
    }

    #[test]
    fn retry_after_lengthens_the_delay_up_to_its_cap() {
        let now = SystemTime::UNIX_EPOCH;
        let capped = Policy { retry_after_max: Some(5 * SECOND), ..POLICY };

        assert_eq!(POLICY.next(1, Some(429), retry_after("30", now)), Next::Retry(30 * SECOND));
        assert_eq!(
            capped.next(1, Some(503), retry_after("Thu, 01 Jan 1970 00:01:00 GMT", now)),
            Next::Retry(5 * SECOND)
        );
        assert_eq!(POLICY.next(1, Some(429), retry_after("soon", now)), Next::Retry(SECOND));
        assert_eq!(
            [429, 400].map(|status| capped.pause(Some(status), Some(9 * SECOND))),
            [Some(5 * SECOND), None]
        );
    }

    #[test]
    fn durations_have_two_forms() {
        let millis = |text| parse_duration(text).map(|duration| duration.as_millis());

        assert_eq!(
            ["PT0.2S", "200ms", "1m30s", "P1D", "1d"].map(|text| millis(text).unwrap()),
            [200, 200, 90_000, 86_400_000, 86_400_000]
        );
        assert!(["", "5", "-1s", "P1M"].iter().all(|text| millis(text).is_err()));
    }
}
