//! The handshake of a gRPC connection between two nodes, which travels in the request's headers.

use http::header::{self, HeaderValue};
use levee_protocol::feature_level::{LevelRange, UPGRADE_STEP};
use levee_protocol::ids::NodeId;
use tonic::body::Body;
use tonic::metadata::errors::InvalidMetadataValue;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::Lane;
use super::grpc::{CONTENT_TYPE, EXCHANGE};

/// The handshake, which identifies both ends of a connection.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Hello {
    /// 0 if the peer does not send it.
    pub(super) format: u32,
    pub(super) levels: LevelRange,
    pub(super) cluster_uid: String,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) lane: Lane,
}

pub(super) const FORMAT: &str = "levee-format";
pub(super) const MIN_LEVEL: &str = "levee-min-level";
pub(super) const MAX_LEVEL: &str = "levee-max-level";
const CLUSTER: &str = "levee-cluster";
const FROM: &str = "levee-from";
const TO: &str = "levee-to";
const LANE: &str = "levee-lane";

impl Hello {
    /// Builds the request that opens a connection with this handshake.
    pub(super) fn request(
        &self,
        mut metadata: MetadataMap,
        body: Body,
    ) -> Result<http::Request<Body>, HelloError> {
        self.write(&mut metadata)?;
        let mut request = http::Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = http::Uri::from_static(EXCHANGE);
        *request.version_mut() = http::Version::HTTP_2;
        *request.headers_mut() = metadata.into_headers();
        request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
        request.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
        Ok(request)
    }

    pub(super) fn write(&self, metadata: &mut MetadataMap) -> Result<(), HelloError> {
        let lane = match self.lane {
            Lane::Log => "log",
            Lane::Bulk => "bulk",
        };
        let texts = [
            (FORMAT, self.format.to_string()),
            (MIN_LEVEL, self.levels.min.to_string()),
            (MAX_LEVEL, self.levels.max.to_string()),
            (CLUSTER, self.cluster_uid.clone()),
            (FROM, self.from.to_string()),
            (TO, self.to.to_string()),
            (LANE, lane.to_owned()),
        ];
        for (key, text) in texts {
            let value = MetadataValue::try_from(text).map_err(|error| HelloError::Unencodable(key, error))?;
            metadata.insert(key, value);
        }
        Ok(())
    }

    pub(super) fn read(metadata: &MetadataMap) -> Result<Self, HelloError> {
        let text = |key: &'static str| {
            let value = metadata.get(key).ok_or(HelloError::Missing(key))?;
            value.to_str().map(str::to_owned).map_err(|_| HelloError::NotText(key))
        };
        let node = |key: &'static str| {
            u64::from_str_radix(&text(key)?, 16).map(NodeId).map_err(|_| HelloError::NotNodeId(key))
        };
        let number = |key: &str| -> u32 {
            metadata.get(key).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0)
        };
        let format = number(FORMAT);
        let levels = LevelRange::from_handshake(number(MIN_LEVEL), number(MAX_LEVEL));
        let lane = match text(LANE)?.as_str() {
            "log" => Lane::Log,
            "bulk" => Lane::Bulk,
            other => return Err(HelloError::UnknownLane(other.to_owned())),
        };
        Ok(Self { format, levels, cluster_uid: text(CLUSTER)?, from: node(FROM)?, to: node(TO)?, lane })
    }
}

/// Why a handshake cannot be sent or is refused. "It" is the connecting node.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error("{0}: {1}")]
    Unencodable(&'static str, InvalidMetadataValue),
    #[error("it does not say its {0}")]
    Missing(&'static str),
    #[error("its {0} is not text")]
    NotText(&'static str),
    #[error("its {0} is not a server id")]
    NotNodeId(&'static str),
    #[error("it asks for an unknown lane {0:?}")]
    UnknownLane(String),
    #[error(
        "it speaks another format of the cluster protocol ({theirs} instead of {ours}); upgrade one release at a time"
    )]
    OtherFormat { theirs: u32, ours: u32 },
    #[error(
        "it supports feature levels {theirs} and this server {ours}, so they have none in common; {UPGRADE_STEP}"
    )]
    NoSharedLevel { theirs: LevelRange, ours: LevelRange },
    #[error("it belongs to cluster {theirs:?}, this server to {ours:?}")]
    OtherCluster { theirs: String, ours: String },
    #[error("it looks for server {wanted}, this is {ours}")]
    OtherNode { wanted: NodeId, ours: NodeId },
    #[error("it has this server's own id")]
    OwnId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_reads_back_and_an_incomplete_one_is_refused() {
        let hello = Hello {
            format: 7,
            levels: LevelRange::from_handshake(2, 5),
            cluster_uid: "c1".to_owned(),
            from: NodeId(1),
            to: NodeId(u64::MAX),
            lane: Lane::Bulk,
        };
        let mut metadata = MetadataMap::new();
        hello.write(&mut metadata).unwrap();

        assert_eq!(Hello::read(&metadata).unwrap(), hello);
        metadata.remove(FROM);
        assert_eq!(Hello::read(&metadata).unwrap_err().to_string(), "it does not say its levee-from");

        let mut credentials = MetadataMap::new();
        credentials.insert("password", MetadataValue::from_static("secret"));
        let request = hello.request(credentials, Body::empty()).unwrap();
        assert_eq!(request.headers()["password"], "secret");
        assert_eq!(Hello::read(&MetadataMap::from_headers(request.headers().clone())).unwrap(), hello);
    }
}
