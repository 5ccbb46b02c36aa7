//! Converts Kafka records to stored messages and back.
//!
//! The value is the payload, and the rest of the record goes into the header block. A record returns exactly
//! as it was produced, and any other message becomes a valid record.
//!
//! Hot path: one pass over the headers, and no allocation once the buffers have grown.

mod attribute;
#[cfg(test)]
mod tests;

use levee_protocol::api::fsync;
use memchr::{memchr, memchr_iter};

use crate::batch::{BatchWriter, HeadersBuilder, Record};
use crate::encoding::{self, has_prefix};

/// The message header with a record's timestamp in milliseconds.
pub const TIMESTAMP: &str = "Kafka-Timestamp";
/// The message header with a record's encoded key, unless that is null.
pub const KEY: &str = "Kafka-Key";
/// The message header that is `true` if a record's value is null. It has no effect on a message with a
/// payload.
pub(crate) const TOMBSTONE: &str = "Kafka-Tombstone";
/// The record header with a message's subject.
pub const SUBJECT: &str = "Nats-Subject";

/// A stored message.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The subject.
    pub subject: &'a [u8],
    /// The header block, which may be empty or malformed.
    pub header: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
    /// The time when the stream stored it, in milliseconds since the Unix epoch.
    pub stored_millis: i64,
}

/// Appends the complete header block of a record's message. The first header is [`TIMESTAMP`].
pub fn write_header_block(record: &Record<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(b"NATS/1.0");
    start_line(TIMESTAMP, out);
    write_decimal(record.timestamp, out);
    if record.key.is_some() {
        start_line(KEY, out);
        encoding::write_value(record.key, out);
    }
    if record.value.is_none() {
        start_line(TOMBSTONE, out);
        out.extend_from_slice(b"true");
    }
    for (name, value) in record.headers.iter() {
        out.extend_from_slice(b"\r\n");
        if let Some(value) = value.filter(|value| attribute::is_attribute(name, value)) {
            attribute::write(name, value, out);
        } else {
            encoding::write_name(name, out);
            out.extend_from_slice(b": ");
            encoding::write_value(value, out);
        }
    }
    out.extend_from_slice(b"\r\n\r\n");
}

fn start_line(name: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
}

fn write_decimal(value: i64, out: &mut Vec<u8>) {
    if value < 0 {
        out.push(b'-');
    }
    let (start, mut rest) = (out.len(), value.unsigned_abs());
    out.resize(start + rest.max(1).ilog10() as usize + 1, 0);
    for digit in out[start..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
}

impl BatchWriter {
    /// Appends a stored message as a record, under the conditions of [`push`](Self::push).
    ///
    /// A message without a valid [`TIMESTAMP`] gets its stored time, and [`SUBJECT`] as its last header. If
    /// it has no [`KEY`] either, its key is `default_key`.
    pub fn push_message<'k>(
        &mut self,
        offset: i64,
        message: Message<'_>,
        default_key: impl FnOnce() -> &'k [u8],
    ) {
        let mut scratch = std::mem::take(&mut self.scratch);
        let fields = scratch.read_block(message.header);
        let timestamp = fields.timestamp.and_then(|text| str::from_utf8(text).ok()?.parse().ok());
        if timestamp.is_none() {
            scratch.headers.push(SUBJECT.as_bytes(), Some(message.subject));
        }
        let key = match fields.key {
            Some(key) => encoding::read_value(key, &mut scratch.value),
            None => timestamp.is_none().then(default_key),
        };
        let is_tombstone = message.payload.is_empty() && fields.tombstone == Some(b"true");
        let record = Record {
            timestamp: timestamp.unwrap_or(message.stored_millis),
            key,
            value: (!is_tombstone).then_some(message.payload),
            headers: scratch.headers.headers(),
        };
        self.push(offset, &record);
        self.scratch = scratch;
    }
}

/// The first value of each header that holds a field of the record.
#[derive(Default)]
struct RecordFields<'a> {
    timestamp: Option<&'a [u8]>,
    key: Option<&'a [u8]>,
    tombstone: Option<&'a [u8]>,
}

/// Buffers that a writer reuses for every message.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    headers: HeadersBuilder,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Scratch {
    /// Collects the record's headers in `headers`, and returns its other fields.
    fn read_block<'a>(&mut self, block: &'a [u8]) -> RecordFields<'a> {
        self.headers.clear();
        let mut fields = RecordFields::default();
        for (name, value) in headers_of(block) {
            if name == TIMESTAMP.as_bytes() {
                fields.timestamp.get_or_insert(value);
            } else if name == KEY.as_bytes() {
                fields.key.get_or_insert(value);
            } else if name == TOMBSTONE.as_bytes() {
                fields.tombstone.get_or_insert(value);
            } else if !has_prefix(name, "Nats-")
                && !has_prefix(name, "Kafka-")
                && name != fsync::HEADER.as_bytes()
            {
                let (name, value) = if has_prefix(name, attribute::NATS_PREFIX) {
                    (
                        attribute::read_name(name, &mut self.name),
                        Some(attribute::read_value(value, &mut self.value)),
                    )
                } else {
                    (encoding::read_name(name, &mut self.name), encoding::read_value(value, &mut self.value))
                };
                if fields.timestamp.is_some() {
                    self.headers.push(name, value);
                } else if name == b"ce_datacontenttype" {
                    // The Kafka binding of CloudEvents has this attribute in an ordinary header.
                    self.headers.push(b"content-type", value);
                } else {
                    // Kafka defines names as UTF-8, and a strict consumer could not get past an invalid one.
                    self.headers.push(String::from_utf8_lossy(name).as_bytes(), value);
                }
            }
        }
        fields
    }
}

/// Splits a block like `HeaderBlock` of `levee-protocol`, so that consumers see the key that the server sees.
/// Only CRLF ends a line, the first line and lines without a name are skipped, and values lose their leading
/// spaces.
fn headers_of(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let ends = memchr_iter(b'\r', block).filter(|at| block.get(at + 1) == Some(&b'\n')).chain([block.len()]);
    let mut start = 0;
    let lines = ends.map(move |end| &block[std::mem::replace(&mut start, end + 2)..end]);
    lines.skip(1).filter_map(|line| {
        let colon = memchr(b':', line).filter(|colon| *colon > 0)?;
        let value = &line[colon + 1..];
        let spaces = value.iter().take_while(|byte| **byte == b' ').count();
        Some((&line[..colon], &value[spaces..]))
    })
}
