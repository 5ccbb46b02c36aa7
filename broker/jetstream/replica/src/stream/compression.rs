//! A stream's compression: the leader compresses each block once, before it proposes it (broker/design/storage.md).

use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use levee_protocol::api::StreamConfig;
use levee_protocol::api::compression::CompressionInfo;
use levee_protocol::record::compressed::{Codec, compress};
use levee_runtime::blocking::run_blocking;

use crate::stream::Replica;

/// A larger block takes long enough to delay the thread's other tasks.
const INLINE_BYTES_MAX: usize = 2 << 20;

/// A stream's codec, readable without the stream's lock.
pub(super) struct ActiveCodec(AtomicU8);

impl ActiveCodec {
    pub(super) fn new(codec: Option<Codec>) -> Self {
        Self(AtomicU8::new(Self::number(codec)))
    }

    pub(super) fn set(&self, codec: Option<Codec>) {
        self.0.store(Self::number(codec), Ordering::Relaxed);
    }

    fn get(&self) -> Option<Codec> {
        Codec::from_number(self.0.load(Ordering::Relaxed))
    }

    fn number(codec: Option<Codec>) -> u8 {
        codec.map_or(0, |codec| codec as u8)
    }
}

impl Replica {
    /// An encoded plain block as the stream stores and sends it: compressed if the stream has a codec and that saves enough.
    pub fn compressed(&self, block: &Bytes) -> Bytes {
        let Some(codec) = self.codec.get() else { return block.clone() };
        let work = || compress(codec, block).unwrap_or_else(|| block.clone());
        if block.len() <= INLINE_BYTES_MAX { work() } else { run_blocking(work) }
    }

    /// `None` if the configuration asks for no compression, or there is nothing to report. So the response to a create
    /// equals that of nats-server.
    pub(super) fn compression_info(&self, config: &StreamConfig) -> Option<CompressionInfo> {
        let codec = config.codec()?;
        (self.bytes() > 0)
            .then(|| CompressionInfo { codec, stored_bytes: self.messages.compressed_size(self.bytes()) })
    }
}
