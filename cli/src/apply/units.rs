//! Durations and sizes in a file. A misread limit deletes messages, so a value that can be read in two ways is refused.

use levee_events::Invalid;
use levee_events::delivery::parse_duration;
use levee_protocol::api::duration_text::{format_duration, has_digit_group, parse_span};
use levee_protocol::api::size_text::parse_size;
use levee_protocol::time::Nanos;
use serde_json::Value;

const SECOND: Nanos = Nanos::from_secs(1);

/// Whether a limit is -1, as a number or as the text that a template leaves.
pub(super) fn is_no_limit(value: &Value) -> bool {
    *value == -1 || *value == "-1"
}

/// A duration, or a list of them, as the API has it.
pub(super) fn nanoseconds(value: &Value) -> Result<Value, Invalid> {
    match value {
        _ if is_no_limit(value) => Err(Invalid::new("it can not be unlimited; write a duration such as 30s")),
        Value::String(text) => {
            // `1.500s` is how durations are printed, but `1.000d` may be a thousand days.
            refuse_digit_groups(text, if parse_span(text).is_some() { &[','] } else { &[',', '.'] })?;
            Ok(i64::try_from(parse_duration(text)?.as_nanos()).unwrap_or(i64::MAX).into())
        }
        Value::Array(list) => list
            .iter()
            .enumerate()
            .map(|(at, one)| nanoseconds(one).map_err(|error| error.within(at)))
            .collect(),
        // Whole seconds in nanoseconds come from the API's JSON. Other numbers are usually seconds or milliseconds.
        Value::Number(number) if number.as_i64().is_none_or(|nanos| nanos % SECOND.0 != 0) => {
            Err(Invalid::new(format_args!(
                "{number} is ambiguous without a unit; write {number}s, {number}ms or {number}ns, or a duration such as 7d"
            )))
        }
        other => Ok(other.clone()),
    }
}

/// The reverse of [`nanoseconds`].
pub(super) fn duration_text(value: &Value) -> Value {
    match value {
        Value::Array(list) => list.iter().map(duration_text).collect(),
        _ => value.as_i64().map_or_else(|| value.clone(), |nanos| format_duration(Nanos(nanos)).into()),
    }
}

/// A size in bytes.
pub(super) fn bytes(value: &Value) -> Result<Value, Invalid> {
    if is_no_limit(value) {
        return Ok((-1).into());
    }
    let Value::String(text) = value else { return Ok(value.clone()) };
    refuse_digit_groups(text, &[',', '.'])?;
    let size = parse_size(text.trim());
    size.map(Value::from).ok_or_else(|| Invalid::new("expected a size such as 4096, 512KB, 1.5MB or 10GB"))
}

/// `1,500` is one and a half in some countries, and a thousand times as much in others.
fn refuse_digit_groups(text: &str, separators: &[char]) -> Result<(), Invalid> {
    if has_digit_group(text, separators) {
        return Err(Invalid::new(format_args!(
            "{text:?} is ambiguous: leave out a thousands separator, or use a smaller unit instead of a fraction"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bare_number_is_a_duration_only_in_whole_seconds() {
        assert_eq!(
            nanoseconds(&json!([0, 5_000_000_000_i64, "1.5s"])),
            Ok(json!([0, 5_000_000_000_i64, 1_500_000_000]))
        );
        for value in [
            json!(604_800_000),
            json!(30),
            json!(1.5),
            json!(-2),
            json!(["1s", 5]),
            json!("1,500s"),
            json!("1.000d"),
        ] {
            assert!(nanoseconds(&value).unwrap_err().detail.contains("ambiguous"), "{value}");
        }
    }

    #[test]
    fn sizes_have_the_units_of_the_configuration_file() {
        for (text, size) in
            [("10GB", 10_i64 << 30), ("1.5 MiB", 3 << 19), ("2k", 2000), ("64Ki", 65536), ("7", 7)]
        {
            assert_eq!(bytes(&json!(text)), Ok(json!(size)), "{text}");
        }
        for text in ["", "GB", "1,5GB", "1.000MB", "1.2.3MB", "-1GB", "10 gigs", "9999999PB"] {
            assert!(bytes(&json!(text)).is_err(), "{text}");
        }
    }
}
