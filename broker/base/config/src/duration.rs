//! The durations of a configuration file.

use std::time::Duration;

use levee_protocol::api::duration_text;
use levee_protocol::time::Nanos;

/// A text that is no duration.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("time: invalid duration {0:?}; write one such as 90s, 12h or 2d")]
pub(crate) struct InvalidDuration(String);

/// Reads a duration. Negative ones are refused: nothing here takes one.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let span = duration_text::parse_with_days(text).filter(|span| span.0 >= 0 && !text.starts_with('-'));
    span.map(Nanos::to_std).ok_or_else(|| InvalidDuration(text.to_owned()))
}

/// Writes a duration as Go does: `2m0s`, `1.5s`, `250ms`. Go's durations end at 292 years.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    duration_text::format_duration(Nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_reads_them() {
        let check = |text: &str, nanos: Option<u64>| {
            assert_eq!(parse_duration(text).ok(), nanos.map(Duration::from_nanos), "{text}");
        };
        check("0", Some(0));
        check("10s", Some(10_000_000_000));
        check("1h2m3s4ms", Some(3_723_004_000_000));
        check("1.5s", Some(1_500_000_000));
        check(".5s", Some(500_000_000));
        check("100us", Some(100_000));
        check("2d", Some(172_800_000_000_000));
        check("1w", Some(604_800_000_000_000));
        check("5s ago", None);
        check("", None);
        check("10", None);
        check("abc", None);
        check("1..5s", None);
        check("-5s", None);
        check("5x", None);
        check("99999999999999999999h", None);
    }

    #[test]
    fn durations_are_written_as_go_writes_them() {
        let check = |nanos: u64, text: &str| assert_eq!(format_duration(Duration::from_nanos(nanos)), text);
        check(0, "0s");
        check(150, "150ns");
        check(1_500, "1.5\u{b5}s");
        check(150_483_854, "150.483854ms");
        check(1_000_000_000, "1s");
        check(120_000_000_000, "2m0s");
        check(3_723_004_000_000, "1h2m3.004s");
    }
}
