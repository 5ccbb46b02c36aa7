//! Arbitrary bytes as NATS header names, which are ASCII tokens, and values, which are lines of text.
//!
//! The encoding is reversible. It is also stored, so it must never change. Decoding accepts any input,
//! because NATS clients write headers too.
//!
//! Hot path: the `write_` and `read_` functions allocate only to grow the caller's buffer.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

/// Kafka's null, which differs from an empty value. It is not valid Base64, so no other value is encoded like
/// it.
pub const NULL: &str = "base64:-";
/// Marks a value that is not a line of text.
const BINARY: &str = "base64:";
const NOT_IN_NAMES: &AsciiSet = &CONTROLS.add(b' ').add(b':').add(b'%');
/// A record must not instruct the server, as with `Nats-Rollup`, or imitate the result of this encoding.
const RESERVED: [&str; 5] = ["Nats-", "Levee-", "Kafka-", RENAMED, "ce-"];
const RENAMED: &str = "Source-";

/// Appends a header name, percent-encoded, and behind `Source-` if it is empty or reserved.
pub(crate) fn write_name(name: &[u8], out: &mut Vec<u8>) {
    if is_reserved(name) {
        out.extend_from_slice(RENAMED.as_bytes());
    }
    percent_encode(name, NOT_IN_NAMES).for_each(|part| out.extend_from_slice(part.as_bytes()));
}

/// Reverses [`write_name`]. A name like `Source-Ip`, whose rest is not reserved, keeps its prefix.
pub(crate) fn read_name<'a>(name: &'a [u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    let name = name.strip_prefix(RENAMED.as_bytes()).filter(|rest| is_reserved(rest)).unwrap_or(name);
    read_percent_encoded(name, scratch)
}

/// Appends a header value: unchanged if it is one trimmed line of text, else in Base64. `None` is null.
pub(crate) fn write_value(value: Option<&[u8]>, out: &mut Vec<u8>) {
    match value {
        None => out.extend_from_slice(NULL.as_bytes()),
        Some(value) if as_line(value).is_some() => out.extend_from_slice(value),
        Some(value) => {
            out.extend_from_slice(BINARY.as_bytes());
            let start = out.len();
            out.resize(start + value.len().div_ceil(3) * 4, 0);
            STANDARD.encode_slice(value, &mut out[start..]).expect("sized for padded Base64");
        }
    }
}

/// Reverses [`write_value`]. A value with invalid Base64 is returned unchanged.
pub(crate) fn read_value<'a>(value: &'a [u8], scratch: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    (value != NULL.as_bytes()).then(|| if decode_binary(value, scratch) { &scratch[..] } else { value })
}

/// Like [`write_value`], for callers without a buffer.
#[must_use]
pub fn encode_value(value: &[u8]) -> Cow<'_, str> {
    as_line(value).map_or_else(|| format!("{BINARY}{}", STANDARD.encode(value)).into(), Cow::Borrowed)
}

/// Like [`read_value`], for callers without a buffer.
#[must_use]
pub fn decode_value(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let mut decoded = Vec::new();
    (value != NULL.as_bytes())
        .then(|| if decode_binary(value, &mut decoded) { decoded.into() } else { value.into() })
}

pub(crate) fn read_percent_encoded<'a>(text: &'a [u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    if !text.contains(&b'%') {
        return text;
    }
    scratch.clear();
    scratch.extend(percent_decode(text));
    scratch
}

/// Whether the name starts with the prefix, in any case.
pub(crate) fn has_prefix(name: &[u8], prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn is_reserved(name: &[u8]) -> bool {
    name.is_empty() || RESERVED.iter().any(|prefix| has_prefix(name, prefix))
}

fn as_line(value: &[u8]) -> Option<&str> {
    let text = str::from_utf8(value).ok()?;
    (text.trim().len() == text.len() && !text.contains(char::is_control) && !text.starts_with(BINARY))
        .then_some(text)
}

fn decode_binary(value: &[u8], decoded: &mut Vec<u8>) -> bool {
    decoded.clear();
    value.strip_prefix(BINARY.as_bytes()).is_some_and(|encoded| STANDARD.decode_vec(encoded, decoded).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_a_fixed_reversible_encoding() {
        for (name, encoded) in [
            ("trace", "trace"),
            ("", "Source-"),
            ("nATS-Rollup", "Source-nATS-Rollup"),
            ("Levee-x", "Source-Levee-x"),
            ("Kafka-Key", "Source-Kafka-Key"),
            ("Source-Ip", "Source-Source-Ip"),
            ("CE-id", "Source-CE-id"),
            ("a b:\n%\u{e9}", "a%20b%3A%0A%25%C3%A9"),
        ] {
            let mut out = Vec::new();

            write_name(name.as_bytes(), &mut out);

            assert_eq!(out, encoded.as_bytes());
            assert_eq!(read_name(&out, &mut Vec::new()), name.as_bytes());
        }
    }

    #[test]
    fn values_have_a_fixed_reversible_encoding() {
        for (value, encoded) in [
            (&b""[..], ""),
            (b"a \xc3\xa9", "a \u{e9}"),
            (b" a", "base64:IGE="),
            (b"a\r\nb", "base64:YQ0KYg=="),
            (b"\xff", "base64:/w=="),
            (b"base64:-", "base64:YmFzZTY0Oi0="),
        ] {
            let mut out = Vec::new();

            write_value(Some(value), &mut out);

            assert_eq!(out, encoded.as_bytes());
            assert_eq!(encode_value(value), encoded);
            assert_eq!(read_value(&out, &mut Vec::new()), Some(value));
            assert_eq!(decode_value(&out).as_deref(), Some(value));
        }
        assert_eq!(decode_value(NULL.as_bytes()), None);
    }
}
