//! Foreign headers as NATS headers, whose names are ASCII tokens and whose values are lines of text.

use std::borrow::Cow;

use async_nats::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// Marks a value that is not a line of text.
const BINARY: &str = "base64:";
const NOT_IN_NAMES: &AsciiSet = &CONTROLS.add(b' ').add(b':');
/// A record must not instruct the server, as with `Nats-Rollup`, or forge what connectors add.
const RESERVED: [&str; 3] = ["nats-", "levee-", "kafka-"];
const RENAMED: &str = "Source-";

/// Adds a header of a source's record.
pub(crate) fn append_foreign(headers: &mut HeaderMap, name: &[u8], value: &[u8]) {
    let mut name: Cow<'_, str> = percent_encode(name, NOT_IN_NAMES).into();
    if name.is_empty() || RESERVED.iter().any(|prefix| strip_prefix(&name, prefix).is_some()) {
        name = format!("{RENAMED}{name}").into();
    }
    headers.append(&*name, encode_value(value));
}

/// Any bytes as a header value, which [`decode_value`] restores.
pub(crate) fn encode_value(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if text.trim() == text && !text.contains(char::is_control) && !text.starts_with(BINARY) => {
            text.to_owned()
        }
        _ => format!("{BINARY}{}", STANDARD.encode(value)),
    }
}

pub(crate) fn decode_value(value: &str) -> Cow<'_, [u8]> {
    let decoded = value.strip_prefix(BINARY).and_then(|encoded| STANDARD.decode(encoded).ok());
    decoded.map_or(Cow::Borrowed(value.as_bytes()), Cow::Owned)
}

/// The rest of a name that starts with the prefix, in any case.
pub(crate) fn strip_prefix<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = name.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

/// All names and values.
pub(crate) fn pairs(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> + Clone {
    headers.iter().flat_map(|(name, values)| {
        let name: &str = name.as_ref();
        values.iter().map(move |value| (name, value.as_str()))
    })
}

/// The first value of a header whose name may have any case.
pub(crate) fn find<'a>(headers: &'a HeaderMap, wanted: &str) -> Option<&'a str> {
    pairs(headers).find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then_some(value))
}

/// The size of the header block, which counts toward `max_payload`.
pub(crate) fn block_bytes(headers: &HeaderMap) -> usize {
    let lines: usize = pairs(headers).map(|(name, value)| name.len() + value.len() + ": \r\n".len()).sum();
    "NATS/1.0\r\n\r\n".len() + lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_becomes_one_line_and_is_restored() {
        let values: [&[u8]; 7] =
            [b"", b"plain text", b" padded ", b"a\r\nb: c", b"\xff\0", b"base64:AA==", b"\xc3\xa9"];
        for value in values {
            let encoded = encode_value(value);

            assert!(!encoded.contains(char::is_control) && encoded.trim() == encoded, "{encoded:?}");
            assert_eq!(decode_value(&encoded), value);
        }
    }

    #[test]
    fn foreign_names_are_valid_and_not_reserved() {
        for (name, expected) in [
            ("trace", "trace"),
            ("nATS-Rollup", "Source-nATS-Rollup"),
            ("a b:\n", "a%20b%3A%0A"),
            ("", "Source-"),
        ] {
            let mut headers = HeaderMap::new();

            append_foreign(&mut headers, name.as_bytes(), b"v");

            assert_eq!(pairs(&headers).collect::<Vec<_>>(), [(expected, "v")]);
        }
    }
}
