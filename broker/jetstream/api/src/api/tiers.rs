//! JetStream tiers: an account's limits by the replica count of its streams.

use levee_protocol::api::{AccountLimits, ApiError, StorageType, StreamConfig};

use crate::api::context::Context;

/// The limits for a stream of this configuration: its tier's, or else its account's.
pub(super) fn limits(cx: &Context<'_>, config: &StreamConfig) -> Result<AccountLimits, ApiError> {
    cx.jetstream
        .server
        .accounts()
        .stream_limits(cx.account, config.replica_count())
        .ok_or_else(ApiError::no_limits)
}

/// The limits for the meta command that creates or updates a stream.
///
/// Meta counts all streams of an account. A tier's limits are therefore raised by what the other tiers use now, and meta
/// still orders concurrent requests within the tier.
pub(super) fn meta_limits(cx: &Context<'_>, config: &StreamConfig) -> Result<AccountLimits, ApiError> {
    let mut limits = limits(cx, config)?;
    if cx.jetstream.server.accounts().tiers(cx.account).is_none() {
        return Ok(limits);
    }
    let (mut own, mut others, mut changes_tier) = (Usage::default(), Usage::default(), false);
    cx.jetstream.nodes.meta().read(|meta| {
        for stream in meta.streams(cx.account).map(|stream| &stream.config) {
            let is_same_tier = stream.replica_count() == config.replica_count();
            match (stream.name == config.name, is_same_tier) {
                (true, _) => changes_tier = !is_same_tier,
                (false, true) => own.add(stream, config.storage),
                (false, false) => others.add(stream, config.storage),
            }
        }
    });
    if changes_tier {
        // Meta does not count streams on an update, and checks only a reservation that grows.
        limits.check_count(own.streams)?;
        own.add(config, config.storage);
        limits.check_reserved(config.storage, own.reserved.max(1))?;
    }
    if limits.max_streams > 0 {
        limits.max_streams = limits.max_streams.saturating_add_unsigned(others.streams as u64);
    }
    let bytes_max = match config.storage {
        StorageType::File => &mut limits.max_storage,
        StorageType::Memory => &mut limits.max_memory,
    };
    if *bytes_max > 0 {
        *bytes_max = bytes_max.saturating_add(others.reserved);
    }
    Ok(limits)
}

#[derive(Default)]
struct Usage {
    streams: usize,
    /// Bytes of one storage type, for all replicas.
    reserved: i64,
}

impl Usage {
    fn add(&mut self, stream: &StreamConfig, storage: StorageType) {
        self.streams += 1;
        if stream.storage == storage {
            let reserved = stream.max_bytes.max(0).saturating_mul(stream.replica_count() as i64);
            self.reserved = self.reserved.saturating_add(reserved);
        }
    }
}
