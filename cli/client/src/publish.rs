//! Publishes to streams, with header blocks that are sent as they are.

use async_nats::{HeaderMap, HeaderName, HeaderValue, Message, Request, StatusCode};
use bytes::Bytes;
use levee_protocol::api::PubAck;
use levee_protocol::api::call::PubAckResponse;
use serde::Deserialize as _;
use serde::de::value::{self, StringDeserializer};

use crate::{Client, Error};

const BLOCK_START: &str = "NATS/1.0\r\n";
const BLOCK_END: &str = "\r\n\r\n";

impl Client {
    /// Publishes a message and waits for its PubAck. `header` is a whole header block, or empty; see [`header_map`].
    pub async fn publish(
        &self,
        subject: String,
        header: Vec<u8>,
        payload: Bytes,
    ) -> Result<PubAckResponse<'static>, Error> {
        let request = Request::new().headers(header_map(header)?).payload(payload);
        let reply = self.exchange(subject, request).await.map_err(|error| match error {
            Error::NoResponders => Error::NoStream,
            other => other,
        })?;
        let PubAckResponse { stream, seq, duplicate, count } = pub_ack(&reply)?;
        Ok(PubAckResponse { stream: stream.into_owned().into(), seq, duplicate, count })
    }
}

/// Reads the reply to a publish, for a caller that has many in flight.
pub fn pub_ack(reply: &Message) -> Result<PubAckResponse<'_>, Error> {
    if reply.status == Some(StatusCode::NO_RESPONDERS) {
        return Err(Error::NoStream);
    }
    Ok(PubAck::decode(&reply.payload)?)
}

/// A map that async-nats writes as exactly this header block, which must be UTF-8 and begin with a line `Name: value`.
///
/// async-nats writes the entries of a map in random order. So this map has one entry, whose value includes all further lines.
pub fn header_map(block: Vec<u8>) -> Result<HeaderMap, Error> {
    if block.is_empty() {
        return Ok(HeaderMap::new());
    }
    let (name, lines) = split_first_name(block).ok_or(Error::UnsupportedHeader)?;
    // Deserializing is the one way to make a value with line breaks.
    let value = HeaderValue::deserialize(StringDeserializer::<value::Error>::new(lines));
    Ok(HeaderMap::from_iter([(name, value.map_err(|_| Error::UnsupportedHeader)?)]))
}

/// The first header's name, and the text from its value to the end of the last line.
fn split_first_name(block: Vec<u8>) -> Option<(HeaderName, String)> {
    let mut text = String::from_utf8(block).ok()?;
    let (name, _) = text.strip_prefix(BLOCK_START)?.strip_suffix(BLOCK_END)?.split_once(": ")?;
    let (value_start, name) = (BLOCK_START.len() + name.len() + ": ".len(), name.parse().ok()?);
    text.truncate(text.len() - BLOCK_END.len());
    text.replace_range(..value_start, "");
    Some((name, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The block as async-nats writes it.
    fn written(block: &[u8]) -> Option<Vec<u8>> {
        let map = header_map(block.to_vec()).ok()?;
        let lines = map.iter().flat_map(|(name, values)| {
            values.iter().map(move |value| format!("{name}: {}\r\n", value.as_str()))
        });
        Some(format!("{BLOCK_START}{}\r\n", lines.collect::<String>()).into_bytes())
    }

    #[test]
    fn a_block_is_sent_unchanged() {
        for block in ["NATS/1.0\r\nA: \r\n\r\n", "NATS/1.0\r\nZ: 1\r\nA:é \r\nZ:  2\r\nB: 3\r\n\r\n"] {
            assert_eq!(written(block.as_bytes()).as_deref(), Some(block.as_bytes()));
        }
    }

    #[test]
    fn a_block_that_would_be_changed_is_refused() {
        let blocks: [&[u8]; 4] = [
            b"NATS/1.0\r\nA: Jos\xe9\r\n\r\n",
            b"NATS/1.0\r\nA:1\r\nB: 2\r\n\r\n",
            b"NATS/1.0 404\r\nA: 1\r\n\r\n",
            b"NATS/1.0\r\nA: 1",
        ];
        for block in blocks {
            assert_eq!(written(block), None, "{}", block.escape_ascii());
        }
    }
}
