//! Encodes response frames.
//!
//! `kafka-protocol` omits most fields that a version lacks. For these it fails instead, unless they have
//! their default value:
//!
//! | response | field | supported versions that have it |
//! |---|---|---|
//! | ListOffsets | `leader_epoch` | 4+ |
//! | Metadata | `topic_authorized_operations` | 8+ |
//! | | `cluster_authorized_operations` | 8-10 |
//! | OffsetFetch | `topics` | 1-7 |
//! | | `groups` | 8+ |
//! | FindCoordinator | top-level `error_code`, `node_id`, `host`, `port` | 0-3 |
//! | | `coordinators` | 4 |
//! | JoinGroup | `skip_assignment` | 9 |
//! | LeaveGroup | `members` | 3+ |
//! | DescribeGroups | `authorized_operations` | 3+ |
//! | | `error_message` | none |
//! | InitProducerId | `ongoing_txn_producer_id`, `ongoing_txn_producer_epoch` | none |
//! | DescribeCluster | `endpoint_type` | 1 |
//! | | `is_fenced` | none |

pub mod fetch;

use std::error::Error;

use bytes::{BufMut as _, Bytes};
use kafka_protocol::messages::api_versions_response::{FinalizedFeatureKey, SupportedFeatureKey};
use kafka_protocol::messages::{ApiKey, ApiVersionsResponse, ResponseHeader};
use kafka_protocol::protocol::{Encodable, HeaderVersion};

use crate::request::{self, Header};

/// At level 2, clients that know KIP-890 use its protocol.
const TRANSACTION_VERSION: (&str, i16) = ("transaction.version", 2);

/// A response that its version cannot express.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("cannot encode the response to {api_key:?} version {version}: {reason}")]
pub struct EncodeError {
    api_key: ApiKey,
    version: i16,
    reason: String,
}

/// The supported APIs and features.
#[must_use]
pub fn api_versions() -> ApiVersionsResponse {
    let (name, level) = TRANSACTION_VERSION;
    let supported =
        SupportedFeatureKey::default().with_name(name.into()).with_min_version(1).with_max_version(level);
    let finalized = FinalizedFeatureKey::default()
        .with_name(name.into())
        .with_min_version_level(level)
        .with_max_version_level(level);
    ApiVersionsResponse::default()
        .with_api_keys(request::api_versions())
        .with_supported_features(vec![supported])
        .with_finalized_features_epoch(1)
        .with_finalized_features(vec![finalized])
}

/// Encodes the response to the request with this header, including the length prefix, in one allocation.
pub fn encode<R: Encodable + HeaderVersion>(header: &Header, response: &R) -> Result<Bytes, EncodeError> {
    let Header { api_key, version, .. } = *header;
    frame(header, response).map_err(|error| EncodeError { api_key, version, reason: error.to_string() })
}

fn frame<R: Encodable + HeaderVersion>(request: &Header, response: &R) -> Result<Bytes, Box<dyn Error>> {
    let header = ResponseHeader::default().with_correlation_id(request.correlation_id);
    let header_version = R::header_version(request.version);
    let size = header.compute_size(header_version)? + response.compute_size(request.version)?;
    let prefix = i32::try_from(size)?;

    let mut frame = Vec::with_capacity(size_of::<i32>() + size);
    frame.put_i32(prefix);
    header.encode(&mut frame, header_version)?;
    response.encode(&mut frame, request.version)?;
    debug_assert_eq!(frame.len(), size_of::<i32>() + size);
    Ok(frame.into())
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{FetchResponse, HeartbeatResponse};

    use super::*;

    fn header(api_key: ApiKey, version: i16) -> Header {
        Header { api_key, version, correlation_id: 7, client_id: "app".into() }
    }

    #[test]
    fn a_frame_has_its_length_and_the_header_of_its_version() {
        let response = HeartbeatResponse::default().with_error_code(27);
        let frame = |version| encode(&header(ApiKey::Heartbeat, version), &response).expect("valid");

        assert_eq!(frame(0)[..], [0, 0, 0, 6, 0, 0, 0, 7, 0, 27]);
        assert_eq!(frame(4)[..], [0, 0, 0, 12, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 27, 0]);
        assert_eq!(Vec::from(frame(0)).capacity(), 10);
    }

    #[test]
    fn the_header_of_api_versions_never_has_tagged_fields() {
        let response = api_versions().with_error_code(35);

        let frame = encode(&header(ApiKey::ApiVersions, 4), &response).expect("valid");

        assert_eq!(frame[4..10], [0, 0, 0, 7, 0, 35]);
        assert!(encode(&header(ApiKey::ApiVersions, 0), &response).is_ok());
    }

    #[test]
    fn a_field_that_cannot_be_omitted_fails_in_older_versions() {
        let response = FetchResponse::default().with_session_id(1);

        let error = encode(&header(ApiKey::Fetch, 6), &response).expect_err("sessions start in version 7");

        assert!(error.to_string().contains("Fetch version 6"), "{error}");
    }
}
