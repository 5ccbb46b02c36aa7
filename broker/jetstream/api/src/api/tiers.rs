//! JetStream tiers: an account's limits by the replica count of its streams.

use levee_protocol::api::{AccountLimits, ApiError, StorageType, StreamConfig};
use levee_protocol::ids::StreamName;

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
        // Replicas that were not requested keep no request from succeeding. Finding them takes a pass over the streams.
        let unasked = cx.jetstream.nodes.meta().read(|meta| {
            let fits = meta.is_within_limits(cx.account, config, &limits, |_| true);
            if fits { 0 } else { meta.unasked_reservations(cx.account, config) }
        });
        raise_bytes(&mut limits, config.storage, unasked);
        return Ok(limits);
    }
    let tier = config.replica_count();
    let (own, others, changes_tier) = cx.jetstream.nodes.meta().read(|meta| {
        let existing = StreamName::parse(&config.name).ok().and_then(|name| meta.stream(cx.account, &name));
        (
            meta.usage_besides(cx.account, config, |replicas| replicas == tier),
            meta.usage_besides(cx.account, config, |replicas| replicas != tier),
            existing.is_some_and(|existing| existing.config.replica_count() != tier),
        )
    });
    if changes_tier {
        // Meta does not count streams on an update, and checks only a reservation that grows.
        limits.check_count(own.streams)?;
        limits.check_reserved(config.storage, own.reserved_with(config))?;
    }
    if limits.max_streams > 0 {
        limits.max_streams = limits.max_streams.saturating_add_unsigned(others.streams as u64);
    }
    raise_bytes(&mut limits, config.storage, others.reserved);
    Ok(limits)
}

fn raise_bytes(limits: &mut AccountLimits, storage: StorageType, bytes: i64) {
    let bytes_max = match storage {
        StorageType::File => &mut limits.max_storage,
        StorageType::Memory => &mut limits.max_memory,
    };
    if *bytes_max > 0 {
        *bytes_max = bytes_max.saturating_add(bytes);
    }
}
