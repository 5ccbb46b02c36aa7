//! Durations as text. [`parse_with_days`] reads those that people write in files and flags.
//!
//! Two parts of its grammar are also stored formats, which must not grow, because servers of different releases read them:
//! [`parse_duration`] for the protocol, and [`parse_span`] for the resources of the event gateway.
//!
//! The code for the protocol is our own, because it must match Go's durations in nats-server exactly, and apply rules must not
//! change with an update.

use jiff::{Span, SpanRelativeTo};

use crate::time::Nanos;

const DAY: i64 = 24 * 3600 * 1_000_000_000;
const WEEK: i64 = 7 * DAY;
const YEAR: i64 = 365 * DAY;
/// As in the `nats` CLI, but without its `M` for 30 days, which is too easily taken for minutes.
const LONG_UNITS: [(&str, i64); 6] =
    [("d", DAY), ("D", DAY), ("w", WEEK), ("W", WEEK), ("y", YEAR), ("Y", YEAR)];

const UNITS: [(&str, i64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60 * 1_000_000_000),
    ("h", 3600 * 1_000_000_000),
];

/// Reads a sequence of numbers with units, such as `1h30m` or `-1.5s`; a bare `0` is zero.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Nanos> {
    parse(text, &[])
}

/// Reads a duration of a file or a flag: `1h30m`, `1.5d`, `2w`, `1y`, `90 minutes` or `PT0.2S`.
///
/// A day is 24 hours, and a year is 365 days. Months are refused, because their lengths differ. So is `1,000h`, which is one hour
/// in some countries.
#[must_use]
pub fn parse_with_days(text: &str) -> Option<Nanos> {
    parse(text, &LONG_UNITS).or_else(|| {
        let span: Span = text.parse().ok().filter(|_| !has_digit_group(text, &[',']))?;
        let years = i64::from(span.get_years()).saturating_mul(YEAR);
        Some(Nanos(length(span.years(0))?.0.saturating_add(years).max(-i64::MAX)))
    })
}

/// Reads ISO 8601, such as `P7D`, or units up to weeks in descending order, such as `1d 12h`.
#[must_use]
pub fn parse_span(text: &str) -> Option<Nanos> {
    length(text.parse().ok()?)
}

/// Whether one of the separators comes before exactly three digits, and so could separate thousands or a fraction.
#[must_use]
pub fn has_digit_group(text: &str, separators: &[char]) -> bool {
    text.split(separators).skip(1).any(|rest| rest.bytes().take_while(u8::is_ascii_digit).count() == 3)
}

/// Rewrites a duration that only [`parse_with_days`] reads, so that each stored format reads it. Any other text stays as it is.
#[must_use]
pub fn storable(text: &str, is_stored_form: impl Fn(&str) -> bool) -> String {
    parse_with_days(text).filter(|_| !is_stored_form(text)).map_or_else(|| text.to_owned(), format_duration)
}

/// Saturates at 292 years. `None` if it has months or years.
fn length(span: Span) -> Option<Nanos> {
    let nanos = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.as_nanos();
    Some(Nanos(i64::try_from(nanos).unwrap_or(if nanos < 0 { -i64::MAX } else { i64::MAX })))
}

fn parse(text: &str, more_units: &[(&str, i64)]) -> Option<Nanos> {
    let (negative, mut rest) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Some(Nanos::ZERO);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total = 0_i64;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').filter(|end| *end > 0)?;
        let (number, after) = rest.split_at(number_end);
        let unit_end = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_end);
        let (_, scale) = UNITS.iter().chain(more_units).find(|(name, _)| *name == unit)?;
        total = total.checked_add(scaled(number, *scale)?)?;
        rest = after;
    }
    Some(Nanos(if negative { -total } else { total }))
}

/// `number` times `scale`, where the number may have a fraction; what is below a nanosecond is dropped.
fn scaled(number: &str, scale: i64) -> Option<i64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return None;
    }
    let value = if whole.is_empty() { 0 } else { whole.parse::<i64>().ok()?.checked_mul(scale)? };
    // Eighteen digits are below a nanosecond even of a year.
    let digits = &fraction[..fraction.len().min(18)];
    if digits.is_empty() {
        return Some(value);
    }
    let numerator = digits.parse::<i128>().ok()? * i128::from(scale);
    let below_one = numerator / 10_i128.pow(u32::try_from(digits.len()).ok()?);
    value.checked_add(i64::try_from(below_one).ok()?)
}

/// Writes a span the way NATS prints it: `2m0s`, `1.5s`, `100ms`, `0s`.
#[must_use]
pub fn format_duration(span: Nanos) -> String {
    let sign = if span.0 < 0 { "-" } else { "" };
    let nanos = span.0.unsigned_abs();
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{sign}{nanos}ns"),
        1_000..1_000_000 => format!("{sign}{}\u{b5}s", with_fraction(nanos, 1_000)),
        1_000_000..1_000_000_000 => format!("{sign}{}ms", with_fraction(nanos, 1_000_000)),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let seconds = with_fraction(nanos % 60_000_000_000, 1_000_000_000);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{sign}{seconds}s"),
                (0, minutes) => format!("{sign}{minutes}m{seconds}s"),
                (hours, minutes) => format!("{sign}{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

fn with_fraction(value: u64, unit: u64) -> String {
    let fraction = value % unit;
    if fraction == 0 {
        return (value / unit).to_string();
    }
    let width = unit.ilog10() as usize;
    let digits = format!("{fraction:0width$}");
    format!("{}.{}", value / unit, digits.trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_are_read_as_nats_reads_them() {
        let check = |text: &str, nanos: Option<i64>| {
            assert_eq!(parse_duration(text), nanos.map(Nanos), "{text:?}");
        };

        check("1h30m", Some(5_400_000_000_000));
        check("1.5s", Some(1_500_000_000));
        check(".5s", Some(500_000_000));
        check("-250ms", Some(-250_000_000));
        check("0", Some(0));
        check("3us", Some(3_000));
        check("1.00000000000000000001s", Some(1_000_000_000));
        check("", None);
        check("-", None);
        check("5", None);
        check(".s", None);
        check("1.2.3s", None);
        check("5x", None);
        check("s", None);
        check("99999999999h", None);
    }

    #[test]
    fn only_files_and_flags_have_days() {
        assert_eq!(parse_with_days("1d12h"), parse_duration("36h"));
        assert_eq!(parse_with_days("1.5d"), Some(Nanos::from_secs(36 * 3600)));
        assert_eq!(parse_duration("2d"), None);
    }

    #[test]
    fn files_and_flags_take_the_spellings_of_other_tools() {
        for (text, same) in [
            ("1y", "8760h"),
            ("1Y2W3D", "9168h"),
            ("0.5y", "4380h"),
            ("2w", "336h"),
            ("30m1h", "90m"),
            ("1 year, 1 day", "8784h"),
            ("90 minutes", "90m"),
            ("1h 30m", "90m"),
            ("1,5h", "90m"),
            ("P1Y1D", "8784h"),
            ("PT0.2S", "200ms"),
            ("-1 year", "-8760h"),
        ] {
            assert_eq!(parse_with_days(text), Some(parse_duration(same).unwrap()), "{text}");
        }
        for text in ["", "5", "-1", "1M", "1mo", "P1M", "1y 1mo", "1,000h", "soon"] {
            assert_eq!(parse_with_days(text), None, "{text}");
        }
        assert_eq!(parse_with_days("1000y"), Some(Nanos(i64::MAX)));
    }

    #[test]
    fn the_stored_formats_get_no_new_spelling() {
        let stored = |text| storable(text, |text| parse_span(text).is_some());

        assert!(["1y", "1.5d", "0", "30m1h"].iter().all(|text| parse_span(text).is_none()));
        assert!(["1w", "1y", "PT1S", "1 s"].iter().all(|text| parse_duration(text).is_none()));
        assert_eq!(["7d", "P1D", "1y", "0", "soon"].map(stored), ["7d", "P1D", "8760h0m0s", "0s", "soon"]);
    }

    #[test]
    fn durations_are_written_as_nats_writes_them() {
        let check = |nanos: i64, text: &str| assert_eq!(format_duration(Nanos(nanos)), text);

        check(0, "0s");
        check(60_000_000_000, "1m0s");
        check(120_000_000_000, "2m0s");
        check(100_000_000, "100ms");
        check(1_500_000_000, "1.5s");
        check(3_723_000_000_000, "1h2m3s");
        check(-1, "-1ns");
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_back(nanos in -i64::MAX..i64::MAX) {
            prop_assert_eq!(parse_duration(&format_duration(Nanos(nanos))), Some(Nanos(nanos)));
            prop_assert_eq!(parse_span(&format_duration(Nanos(nanos))), Some(Nanos(nanos)));
        }

        #[test]
        fn what_a_stored_format_reads_means_the_same_in_a_file(
            text in "([0-9]{1,3}(\\.[0-9]{1,9})?(w|d|h|m|s|ms|us|ns)){1,3}"
        ) {
            for stored in [parse_duration(&text), parse_span(&text)].into_iter().flatten() {
                prop_assert_eq!(parse_with_days(&text), Some(stored));
            }
        }

        #[test]
        fn arbitrary_text_never_panics(text in ".*") {
            let _ = (parse_duration(&text), parse_with_days(&text));
        }
    }
}
