//! CloudEvents attributes, which are `ce_x` with a plain value in Kafka, and `ce-x` with a percent-encoded
//! value in NATS. The NATS side follows `codec::binary` of `levee-events`.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

use crate::encoding;

pub(super) const NATS_PREFIX: &str = "ce-";
const KAFKA_PREFIX: &[u8] = b"ce_";
const NOT_IN_VALUES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Whether a record's header is an attribute. Attributes have lowercase names and UTF-8 values.
pub(super) fn is_attribute(name: &[u8], value: &[u8]) -> bool {
    name.starts_with(KAFKA_PREFIX)
        && !name.iter().any(u8::is_ascii_uppercase)
        && str::from_utf8(value).is_ok()
}

/// Appends an attribute as a header line, without the line end.
pub(super) fn write(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    encoding::write_name(name, out);
    out[start..][..KAFKA_PREFIX.len()].copy_from_slice(NATS_PREFIX.as_bytes());
    out.extend_from_slice(b": ");
    percent_encode(value, NOT_IN_VALUES).for_each(|part| out.extend_from_slice(part.as_bytes()));
}

/// The Kafka name of a header that starts with [`NATS_PREFIX`] in any case.
pub(super) fn read_name<'a>(name: &[u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    scratch.clear();
    scratch.extend_from_slice(KAFKA_PREFIX);
    scratch.extend(percent_decode(&name[NATS_PREFIX.len()..]));
    scratch.make_ascii_lowercase();
    scratch
}

/// Decodes a value, which the binding also allows to be an HTTP quoted string.
pub(super) fn read_value<'a>(value: &'a [u8], scratch: &'a mut Vec<u8>) -> &'a [u8] {
    let value = value.trim_ascii();
    let [b'"', quoted @ .., b'"'] = value else { return encoding::read_percent_encoded(value, scratch) };
    let (mut unquoted, mut bytes) = (Vec::with_capacity(quoted.len()), quoted.iter());
    while let Some(byte) = bytes.next() {
        unquoted.push(if *byte == b'\\' { *bytes.next().unwrap_or(byte) } else { *byte });
    }
    scratch.clear();
    scratch.extend(percent_decode(&unquoted));
    scratch
}
