//! The forms of an event: the modes of HTTP, the JSON format, and the NATS message that stores it.
//!
//! The `cloudevents-sdk` crate is not used: it parses data into a JSON tree and writes it anew, does not
//! percent-decode headers, and accepts attribute names and values that the specification forbids.

pub mod binary;
mod bindings;
pub mod stored;
pub mod structured;
#[cfg(test)]
mod tests;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;

use crate::{Event, Invalid};

/// The media type of one event in structured mode.
pub const STRUCTURED: &str = "application/cloudevents+json";
/// The media type of a batch.
pub const BATCH: &str = "application/cloudevents-batch+json";

/// The events of an HTTP message.
#[derive(Debug, PartialEq)]
pub enum Decoded {
    /// One event, in binary or structured mode.
    One(Event),
    /// A batch, which may be empty.
    Batch(Vec<Event>),
    /// The message does not claim to be an event.
    Raw,
}

/// Why an HTTP message has no events.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub enum DecodeError {
    /// It is not a valid event.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// Its event format is not JSON.
    #[error("the only supported event format is JSON: {STRUCTURED} or {BATCH}")]
    UnknownFormat,
    /// The batch is too long.
    #[error("a batch has at most {} events", structured::BATCH_EVENTS_MAX)]
    BatchTooLong,
}

/// Decodes an HTTP message in the mode that its media type selects.
pub fn decode<'a>(
    content_type: Option<&str>,
    headers: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    body: &Bytes,
) -> Result<Decoded, DecodeError> {
    let media = content_type.map(media_type).unwrap_or_default();
    if media.eq_ignore_ascii_case(BATCH) {
        return structured::decode_batch(body).map(Decoded::Batch);
    }
    if media.eq_ignore_ascii_case(STRUCTURED) {
        return Ok(Decoded::One(structured::decode(body)?));
    }
    if starts_with(media, "application/cloudevents") {
        return Err(DecodeError::UnknownFormat);
    }
    if !headers.clone().any(|(name, _)| name.eq_ignore_ascii_case(b"ce-specversion")) {
        return Ok(Decoded::Raw);
    }
    Ok(Decoded::One(binary::decode(content_type, headers, body.clone())?))
}

/// A `Content-Type` without its parameters.
#[must_use]
pub fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Whether a `Content-Type` declares JSON.
#[must_use]
pub(crate) fn is_json(content_type: &str) -> bool {
    let media = media_type(content_type);
    ends_with(media, "/json") || ends_with(media, "+json")
}

/// Decodes Base64 with or without padding.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn is_text(content_type: &str) -> bool {
    let media = media_type(content_type);
    starts_with(media, "text/")
        || ["/xml", "+xml", "/x-www-form-urlencoded"].iter().any(|end| ends_with(media, end))
}

fn starts_with(text: &str, start: &str) -> bool {
    text.get(..start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start))
}

fn ends_with(text: &str, end: &str) -> bool {
    let found = text.len().checked_sub(end.len()).and_then(|at| text.get(at..));
    found.is_some_and(|found| found.eq_ignore_ascii_case(end))
}
