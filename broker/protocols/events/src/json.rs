//! Reading JSON that users send.

use levee_protocol::spelling::advice;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;

use crate::Invalid;

/// The limit on nested arrays and objects.
pub(crate) const DEPTH_MAX: usize = 64;

/// The text without a leading byte order mark.
#[must_use]
pub(crate) fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(text)
}

/// Refuses a text that is nested deeper than [`DEPTH_MAX`], before a recursive parser sees it.
pub(crate) fn check_depth(text: &[u8]) -> Result<(), Invalid> {
    // Most documents have too few brackets to matter, and this count is vectorized.
    if text.iter().filter(|byte| matches!(byte, b'[' | b'{')).count() <= DEPTH_MAX {
        return Ok(());
    }
    let (mut depth, mut in_string, mut is_escaped) = (0_usize, false, false);
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_string => is_escaped = true,
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err(Invalid::new(format_args!("the JSON is nested deeper than {DEPTH_MAX} levels")));
        }
    }
    Ok(())
}

/// Parses a document.
pub fn parse(text: &[u8]) -> Result<Value, Invalid> {
    check_depth(text)?;
    serde_json::from_slice(without_bom(text)).map_err(not_json)
}

pub(crate) fn not_json(error: serde_json::Error) -> Invalid {
    Invalid::new(format_args!("invalid JSON: {error}"))
}

/// Converts a document. The error names the field.
pub fn convert<T: DeserializeOwned>(value: &Value) -> Result<T, Invalid> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        error.path().iter().rev().fold(with_advice(error.inner()), |invalid, segment| match segment {
            Segment::Seq { index } => invalid.within(index),
            Segment::Map { key } | Segment::Enum { variant: key } => invalid.within(key),
            Segment::Unknown => invalid,
        })
    })
}

/// serde's error about an unknown field goes on to list all known ones, in backticks.
fn with_advice(error: &serde_json::Error) -> Invalid {
    let text = error.to_string();
    let parts = text.strip_prefix("unknown field `").and_then(|rest| rest.rsplit_once("`, expected "));
    let Some((typed, known)) = parts else { return Invalid::new(text) };
    let known: Vec<&str> = known.split('`').skip(1).step_by(2).collect();
    Invalid::new(format_args!("unknown field {typed:?}{}", advice(typed, &known)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_counts_brackets_outside_strings() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);

        assert!(parse(nested(DEPTH_MAX).as_bytes()).is_ok());
        assert!(parse(nested(DEPTH_MAX + 1).as_bytes()).unwrap_err().detail.contains("64 levels"));
        assert!(parse(format!(r#""\"{}""#, "[".repeat(100)).as_bytes()).is_ok());
        assert!(parse(format!("[{}1]", "[],".repeat(100)).as_bytes()).is_ok());
    }
}
