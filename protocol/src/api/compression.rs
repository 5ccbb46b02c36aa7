//! The codec that a stream's configuration selects, and compression's part of stream info.

use serde::{Deserialize, Serialize};

use crate::api::{ApiError, Compression, StreamConfig};
use crate::record::compressed::Codec;

/// The metadata key that selects a codec. It takes precedence over `compression`, whose values clients validate.
pub const KEY: &str = "levee.compression";

/// The codec that [`KEY`] names, if it is set.
pub fn in_metadata(config: &StreamConfig) -> Result<Option<Codec>, ApiError> {
    match config.metadata.get(KEY).map(|value| value.trim()) {
        None => Ok(None),
        Some(value) if value.eq_ignore_ascii_case("zstd") => Ok(Some(Codec::Zstd)),
        Some(value) if value.eq_ignore_ascii_case("s2") => Ok(Some(Codec::S2)),
        Some(_) => {
            Err(ApiError::stream_invalid_config(format_args!("metadata {KEY} must be \"zstd\" or \"s2\"")))
        }
    }
}

impl StreamConfig {
    /// The codec that it asks for. An archive or an earlier release may hold an invalid [`KEY`], which is ignored.
    #[must_use]
    pub fn codec(&self) -> Option<Codec> {
        in_metadata(self).ok().flatten().or(match self.compression {
            Compression::None => None,
            Compression::S2 => Some(Codec::S2),
        })
    }
}

/// The effect of compression on a stream.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct CompressionInfo {
    /// The configured codec.
    pub codec: Codec,
    /// What the messages on a server's disk take there, estimated from a sample of their blocks.
    pub stored_bytes: u64,
}
