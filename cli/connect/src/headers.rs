//! Foreign headers as NATS headers, whose names are ASCII tokens and whose values are lines of text.

use std::borrow::Cow;

pub(crate) use levee_kafka_wire::encoding::{NULL, decode_value, encode_value};
use levee_protocol::api::fsync;
use levee_protocol::api::publish::EXPECTED_IN_WINDOW;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// Unlike values, names are not encoded as on the Kafka port: consumers rely on what released connectors write.
const NOT_IN_NAMES: &AsciiSet = &CONTROLS.add(b' ').add(b':');
/// A record must not instruct the server, as with `Nats-Rollup`, or forge what connectors add.
const RESERVED: [&str; 3] = ["nats-", "levee-", "kafka-"];
const RENAMED: &str = "Source-";

/// Headers in their order, which the map of async-nats does not keep. Each is a line break, a name, a colon, a space and a value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Headers(String);

impl Headers {
    pub(crate) fn append(&mut self, name: &str, value: &str) {
        let has_line_break = |text: &str| text.bytes().any(|byte| matches!(byte, b'\r' | b'\n'));
        assert!(!has_line_break(name) && !has_line_break(value), "header {name:?} is not encoded");
        self.0.extend(["\r\n", name, ": ", value]);
    }

    /// Adds a header of a source's record. `None` is a null value.
    pub(crate) fn append_foreign(&mut self, name: &[u8], value: Option<&[u8]>) {
        let mut name = encode_name(name);
        if name.is_empty() || RESERVED.iter().any(|prefix| strip_prefix(&name, prefix).is_some()) {
            name = format!("{RENAMED}{name}").into();
        }
        self.append(&name, &value.map_or(Cow::Borrowed(NULL), encode_value));
    }

    /// All names and values.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.split("\r\n").filter_map(|line| line.split_once(": "))
    }

    /// The first value of a header whose name may have any case.
    pub(crate) fn find(&self, wanted: &str) -> Option<&str> {
        let mut pairs = self.pairs();
        pairs.find_map(|(name, value)| (name.eq_ignore_ascii_case(wanted) && value != NULL).then_some(value))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The header block of a publish. Its size counts toward `max_payload`.
    pub(crate) fn for_publish(&self, id: &str, previous_id: Option<&str>) -> Vec<u8> {
        let mut lines = Self(String::with_capacity(self.0.len() + 2 * id.len() + 128));
        lines.0.extend(["NATS/1.0\r\nNats-Msg-Id: ", id, &self.0]);
        // The connector saves its position after the PubAck.
        lines.append(fsync::HEADER, fsync::ALWAYS);
        if let Some(previous_id) = previous_id {
            lines.append("Nats-Expected-Last-Msg-Id", previous_id);
            lines.append(EXPECTED_IN_WINDOW, "1");
        }
        lines.0.push_str("\r\n\r\n");
        lines.0.into_bytes()
    }
}

/// Any bytes as a header name.
pub(crate) fn encode_name(name: &[u8]) -> Cow<'_, str> {
    percent_encode(name, NOT_IN_NAMES).into()
}

/// The rest of a name that starts with the prefix, in any case.
pub(crate) fn strip_prefix<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = name.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_names_are_valid_and_not_reserved() {
        for (name, expected) in [
            ("trace", "trace"),
            ("nATS-Rollup", "Source-nATS-Rollup"),
            ("a b:\n", "a%20b%3A%0A"),
            ("", "Source-"),
        ] {
            let mut headers = Headers::default();

            headers.append_foreign(name.as_bytes(), Some(b"v"));

            assert_eq!(headers.pairs().collect::<Vec<_>>(), [(expected, "v")]);
        }
    }
}
