//! Decodes request frames.
//!
//! `kafka-protocol` allocates for an array before it reads the elements, so four bytes can make it request
//! over 100 GB. A checking pass therefore walks the request's layout first, without allocating.

mod apis;
mod layout;
#[cfg(test)]
mod tests;

use bytes::{Buf as _, Bytes};
use kafka_protocol::messages::ApiKey;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::protocol::StrBytes;

pub use self::apis::Body;
use self::apis::{APIS, Api};
use self::layout::Checker;
use crate::reader::Reader;

/// The limit on array elements and tagged fields in one request, summed over all levels. One or two bytes on
/// the wire can take hundreds in memory, so the frame's size alone is too weak a bound.
pub(crate) const ELEMENTS_MAX: usize = 100_000;

/// A decoded request. The strings and bytes of its body share the frame's buffer.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The fields that all APIs have.
    pub header: Header,
    /// The fields of the API.
    pub body: Body,
}

/// A request header.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    /// The API.
    pub api_key: ApiKey,
    /// The version of the request and of its response.
    pub version: i16,
    /// The client's number for the request, which the response repeats.
    pub correlation_id: i32,
    /// The client's name, empty if null. It is a copy, so a pending response does not retain the frame.
    pub client_id: StrBytes,
}

/// The reason why a frame is not a supported request.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DecodeError {
    /// The API is not among [`api_versions`].
    #[error("API key {0} is not supported")]
    UnknownKey(i16),
    /// The API is supported, but not in this version. The body was not read.
    #[error("{:?} version {} is not supported", .0.api_key, .0.version)]
    UnsupportedVersion(Header),
    /// The request exceeds [`ELEMENTS_MAX`].
    #[error("the request has more than {ELEMENTS_MAX} array elements and tagged fields")]
    TooManyElements,
    /// The frame does not follow the API's schema.
    #[error("malformed request: {0}")]
    Malformed(String),
}

impl DecodeError {
    fn invalid_field(name: &str) -> Self {
        Self::Malformed(format!("`{name}` is truncated or has an invalid length"))
    }
}

/// Decodes a frame without its length prefix. Bytes after the body are ignored, as in Kafka.
pub fn decode(mut frame: Bytes) -> Result<Request, DecodeError> {
    let mut reader = Reader(&frame);
    let key = reader.i16().ok_or_else(|| DecodeError::invalid_field("api_key"))?;
    let api = Api::find(key).ok_or(DecodeError::UnknownKey(key))?;
    let header = read_header(api.key, &mut reader).ok_or_else(|| DecodeError::invalid_field("header"))?;
    if !api.versions.contains(&header.version) {
        return Err(DecodeError::UnsupportedVersion(header));
    }

    let mut checker = Checker::new(reader, &header);
    // The header ends with tagged fields of its own.
    checker.tagged_fields(&[])?;
    let body_start = frame.len() - checker.remaining();
    checker.structure(api.fields)?;

    frame.advance(body_start);
    let body = (api.decode)(&mut frame, header.version).map_err(DecodeError::Malformed)?;
    Ok(Request { header, body })
}

/// The table of an ApiVersions response.
#[must_use]
pub fn api_versions() -> Vec<ApiVersion> {
    let advertise = |api: &Api| {
        // Older librdkafka stops compressing unless Produce is advertised from version 0.
        let min = if api.key == ApiKey::Produce { 0 } else { *api.versions.start() };
        ApiVersion::default()
            .with_api_key(api.key as i16)
            .with_min_version(min)
            .with_max_version(*api.versions.end())
    };
    APIS.iter().map(advertise).collect()
}

fn read_header(api_key: ApiKey, reader: &mut Reader<'_>) -> Option<Header> {
    let version = reader.i16()?;
    let correlation_id = reader.i32()?;
    let client_id = match reader.i16()? {
        -1 => StrBytes::new(),
        length => String::from_utf8_lossy(reader.take(length.try_into().ok()?)?).into_owned().into(),
    };
    Some(Header { api_key, version, correlation_id, client_id })
}
