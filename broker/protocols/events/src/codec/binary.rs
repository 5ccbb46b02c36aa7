//! Binary mode: each attribute is a `ce-` header, and the body is the data. HTTP and NATS encode values alike.

use std::borrow::Cow;

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

use crate::event::CONTENT_TYPE;
use crate::{Event, Invalid};

/// The prefix of the headers that are attributes.
pub const PREFIX: &str = "ce-";
/// What the bindings percent-encode in a header value, besides everything that is not ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Decodes an event. `content_type` takes precedence over a `ce-datacontenttype` header.
pub fn decode<'a>(
    content_type: Option<&str>,
    headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    data: Bytes,
) -> Result<Event, Invalid> {
    decode_with(content_type, headers, data, Event::add)
}

pub(super) fn decode_with<'a>(
    content_type: Option<&str>,
    headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    data: Bytes,
    mut add: impl FnMut(&mut Event, &str, &str) -> Result<(), Invalid>,
) -> Result<Event, Invalid> {
    let content_type = content_type.filter(|content_type| !content_type.is_empty());
    let mut event = Event::empty();
    event.data = data;
    for (name, value) in headers {
        let Some((prefix, name)) = name.split_at_checked(PREFIX.len()) else { continue };
        if !prefix.eq_ignore_ascii_case(PREFIX.as_bytes()) {
            continue;
        }
        let mut name = String::from_utf8_lossy(name);
        if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
            name.to_mut().make_ascii_lowercase();
        }
        if name == CONTENT_TYPE && content_type.is_some() {
            continue;
        }
        let value = unquote(value.trim_ascii());
        let value = percent_decode(&value).decode_utf8();
        let value =
            value.map_err(|_| Invalid::at(&name, "the header is not UTF-8 after percent-decoding"))?;
        add(&mut event, &name, &value)?;
    }
    if let Some(content_type) = content_type {
        event.add(CONTENT_TYPE, content_type)?;
    }
    event.validated()
}

/// Removes the quotes and escapes of an HTTP quoted string. Any other value is unchanged.
fn unquote(value: &[u8]) -> Cow<'_, [u8]> {
    let [b'"', quoted @ .., b'"'] = value else { return Cow::Borrowed(value) };
    let (mut out, mut bytes) = (Vec::with_capacity(quoted.len()), quoted.iter());
    while let Some(byte) = bytes.next() {
        out.push(if *byte == b'\\' { *bytes.next().unwrap_or(byte) } else { *byte });
    }
    Cow::Owned(out)
}

/// An attribute's value as a header value, which has only visible ASCII characters.
#[must_use]
pub fn encode_value(value: &str) -> Cow<'_, str> {
    utf8_percent_encode(value, ENCODED).into()
}
