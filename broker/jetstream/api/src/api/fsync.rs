//! The option `levee.fsync` in requests: the operator's default and prohibition, and the response that turns it off.
//!
//! The default is written into a new stream's metadata, because replicas must agree on it whatever their configuration files say.

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::fsync::{self, BACKGROUND, KEY};
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo};
use levee_protocol::command::meta::StreamAssignment;
use levee_replica::stream::remote_info;

use crate::api::context::Context;
use crate::api::stream_info::LIST_TIMEOUT;

/// Completes a request that does not name the option. An application that does not know of the default must be able to declare
/// its stream again, also after the operator has withdrawn the default.
pub(super) fn add_default(cx: &Context<'_>, config: &mut StreamConfig) {
    let is_default = cx.jetstream.server.fsync_policy().defaults_to_background(cx.account)
        && fsync::allows_background(config);
    let value =
        cx.jetstream.nodes.meta().read(|meta| match meta.whole_config(cx.account, cx.request.stream) {
            None => is_default.then(|| BACKGROUND.to_owned()),
            Some(stored) => {
                let is_kept = is_default || cx.request.endpoint == Endpoint::StreamCreate;
                stored.metadata.get(KEY).filter(|_| is_kept).cloned()
            }
        });
    config.metadata.extend(value.map(|value| (KEY.to_owned(), value)));
}

/// Validates the option in a create or an update.
pub(super) fn check(cx: &Context<'_>, config: &mut StreamConfig) -> Result<(), ApiError> {
    // A standby has the metadata of its origin, whose site may be upgraded first.
    if config.standby_of().is_some() {
        return Ok(());
    }
    let old = cx.jetstream.nodes.meta().read(|meta| meta.whole_config(cx.account, &config.name).cloned());
    if old.as_ref().is_some_and(|old| old.standby_of().is_some()) {
        drop_if_forbidden(cx, config);
    }
    fsync::check(config, old.as_ref())?;
    let is_changed = config.metadata.get(KEY) != old.as_ref().and_then(|old| old.metadata.get(KEY));
    if is_changed && is_forbidden(cx, config) {
        return Err(ApiError::stream_invalid_config(format_args!(
            "metadata {KEY}={BACKGROUND} is forbidden in this account by the servers' `levee.require_fsync`"
        )));
    }
    if let Some(advice) = fsync::advice(config).filter(|_| old.is_none()) {
        tracing::warn!("stream '{} > {}': {advice}", cx.account, config.name);
    }
    Ok(())
}

/// For a configuration that comes from an archive or another site. A refusal would block the restore or the failover.
pub(super) fn drop_if_forbidden(cx: &Context<'_>, config: &mut StreamConfig) {
    if is_forbidden(cx, config) {
        config.metadata.remove(KEY);
        let (account, stream) = (cx.account, &config.name);
        tracing::warn!(
            "stream '{account} > {stream}' loses {KEY}={BACKGROUND}, which `levee.require_fsync` forbids here"
        );
    }
}

fn is_forbidden(cx: &Context<'_>, config: &StreamConfig) -> bool {
    fsync::is_background(config) && cx.jetstream.server.fsync_policy().requires_sync(cx.account)
}

/// Fails unless every leader has applied a configuration without the option, which syncs all that came before. Other updates
/// succeed without the partitions that have no quorum, and while a leader postpones them.
pub(super) async fn confirm_synced(cx: &Context<'_>, streams: &[StreamAssignment]) -> Result<(), ApiError> {
    let wanted = streams.iter().map(|one| (one.group, one.revision)).collect();
    let infos = remote_info::from_leaders(&cx.jetstream.host, wanted, LIST_TIMEOUT).await;
    let is_synced = |info: &StreamInfo| !fsync::is_background(&info.config);
    let Some(late) = streams.iter().find(|one| !infos.get(&one.group).is_some_and(is_synced)) else {
        return Ok(());
    };
    // With another description, the dispatcher does not repeat the update.
    let mut error = ApiError::not_available();
    error.description = format!(
        "the update is stored, but {} has not applied it, so its newest messages may be unsynced; repeat it with {KEY}={}",
        late.config.name,
        fsync::ALWAYS
    );
    Err(error)
}
