//! Brings zero-loss mode back after an unplanned promotion or a restore has ended it (broker/design/sites.md).

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::SYNC_SITE_KEY;
use levee_protocol::api::site::rejoin::SyncRequest;
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo};
use serde_json::json;

use crate::api::context::{ApiResult, Context};
use crate::api::site::require_link;

/// Has the standby that `former` becomes remember the mode, so that an interrupted command does not forget it.
pub(super) fn remember(standby: &mut StreamConfig, former: &StreamConfig, origin: &StreamConfig) {
    let site = former.sync_site().or_else(|| former.suspended_sync_site());
    let has_ended =
        site.is_some_and(|site| standby.standby_of() == Some(site)) && origin.sync_site().is_none();
    if has_ended {
        standby.mark_left_zero_loss();
    }
}

/// `LEVEE.SITE.SYNC.*`, from the meta leader. Unlike an update, the system account may request it for another account.
pub(super) async fn turn_on(cx: &Context<'_>) -> ApiResult {
    let SyncRequest { site } = serde_json::from_slice(cx.body).map_err(ApiError::invalid_json)?;
    let (meta, name) = (cx.jetstream.nodes.meta(), cx.request.stream);
    require_link(cx, &site)?;
    // The name of a partition is refused, because the permission for it does not cover the whole stream.
    let config = meta.read(|meta| meta.whole_config(cx.account, name).map(StreamConfig::shown));
    let mut config =
        config.filter(|config| config.partition().is_none()).ok_or_else(ApiError::stream_not_found)?;
    config.metadata.insert(SYNC_SITE_KEY.to_owned(), site.clone());
    let updated: StreamInfo =
        cx.jetstream.local_api.send(cx.account, Endpoint::StreamUpdate, name, &config).await?;
    if updated.config.sync_site() != Some(site.as_str()) {
        return Err(ApiError::replication_refused(format_args!("site {site} is not reachable")));
    }
    Ok(cx.request.endpoint.success(&json!({})))
}
