//! Decodes responses of Levee and of nats-server.

use std::borrow::Cow;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::error::ApiError;
use crate::api::publish::PubAck;
use crate::ids::Seq;

/// Why a response is not the expected document.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ResponseError {
    /// The server responded with an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The response is not of the JetStream API. Any subscriber can respond to a request.
    #[error("malformed response: {0}")]
    Malformed(String),
}

impl From<serde_json::Error> for ResponseError {
    fn from(error: serde_json::Error) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Fails if a response is an error, or is not a JSON object.
pub fn check(response: &[u8]) -> Result<(), ResponseError> {
    #[derive(Deserialize)]
    struct Envelope {
        error: Option<ApiError>,
    }
    serde_json::from_slice::<Envelope>(response)?.error.map_or(Ok(()), |error| Err(error.into()))
}

pub(super) fn value(response: &[u8]) -> Result<Value, ResponseError> {
    Ok(serde_json::from_slice(response)?)
}

pub(super) fn document<R: DeserializeOwned>(response: &[u8]) -> Result<R, ResponseError> {
    // Go writes an empty list or map as `null`. The second attempt also reads bytes, so that it needs no second decoder.
    serde_json::from_slice(response).or_else(|_| Ok(serde_json::from_slice(&without_nulls(response)?)?))
}

fn without_nulls(response: &[u8]) -> Result<Vec<u8>, ResponseError> {
    fn remove(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|_, field| !field.is_null());
                fields.values_mut().for_each(remove);
            }
            Value::Array(items) => items.iter_mut().for_each(remove),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    let mut document = value(response)?;
    remove(&mut document);
    Ok(serde_json::to_vec(&document)?)
}

/// A [`PubAck`] as a publisher reads it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PubAckResponse<'a> {
    /// The stream that stored the message.
    pub stream: Cow<'a, str>,
    /// The message's sequence; that of the first one for a duplicate, and of the last one for an atomic batch.
    pub seq: Seq,
    /// Whether the stream already had a message with this id, and did not store this one.
    pub duplicate: bool,
    /// How many messages an atomic batch stored; otherwise 0.
    pub count: u64,
}

impl PubAck<'_> {
    /// Decodes the response to a publish. It allocates only for an error, or a stream name with escapes.
    pub fn decode(response: &[u8]) -> Result<PubAckResponse<'_>, ResponseError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Fields<'a> {
            error: Option<ApiError>,
            #[serde(borrow)]
            stream: Cow<'a, str>,
            seq: u64,
            duplicate: bool,
            count: u64,
        }
        let Fields { error, stream, seq, duplicate, count } = serde_json::from_slice(response)?;
        match error {
            Some(error) => Err(error.into()),
            None if stream.is_empty() => Err(ResponseError::Malformed("it is not a PubAck".to_owned())),
            None => Ok(PubAckResponse { stream, seq: Seq(seq), duplicate, count }),
        }
    }
}
