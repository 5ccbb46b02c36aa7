//! What a stream's leader requests from the meta leader. With `LEVEE.SITE.REFRESH.*`, a standby takes its origin's limits and
//! settings, and releases its seed. For a fenced partition, that request fences the others.

use levee_copies::replication::records;
use levee_protocol::api::endpoints::{Endpoint, codec};
use levee_protocol::api::site::protection::OriginLossRequest;
use levee_protocol::api::site::{InfoRequest, Replication, Role, refreshed_config};
use levee_protocol::api::{ApiError, PurgeRequest};
use levee_protocol::command::meta::{RoleChange, Seed};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{assignment, change_role, partitions, replication};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    codec::decode_refresh(cx.body)?;
    let current = assignment(cx)?;
    if current.shares_role() && current.config.standby_of().is_none() {
        partitions::share_fence(cx, &current).await?;
        return Ok(cx.request.endpoint.success(&json!({})));
    }
    let standby = replication(cx, InfoRequest { config: true, ..InfoRequest::default() }).await?;
    // A stream that has yet to adopt its rejoin reports its own configuration as its origin's.
    if let Some(site) = current.config.standby_of().filter(|_| standby.role == Role::Standby) {
        let copied = current.seed.filter(|seed| standby.last_seq >= seed.through);
        let config = match (copied, &standby.origin_config) {
            // On its own, so that a configuration that this site refuses does not keep the seed's space in use.
            (Some(seed), _) => release(cx, seed).await.map(|()| current.config.clone())?,
            (None, Some(origin)) => refreshed_config(&current.config, origin, site),
            (None, None) => current.config.clone(),
        };
        // First, because the request is repeated only while the configuration is outdated.
        partitions::follow_growth(cx, &current, &config).await?;
        change_role(cx, &current, config, RoleChange::InPlace { keeps_seed: copied.is_none() }).await?;
    }
    Ok(cx.request.endpoint.success(&json!({})))
}

pub(super) async fn name_record(cx: &Context<'_>) -> ApiResult {
    Box::pin(records::update(&cx.jetstream.replicator, cx.account, cx.request.stream)).await;
    Ok(cx.request.endpoint.success(&json!({})))
}

pub(super) async fn origin_loss(cx: &Context<'_>, request: OriginLossRequest) -> ApiResult {
    let current = assignment(cx)?;
    if request.group == current.group && current.config.standby_of().is_some() {
        let mut config = current.config.clone();
        config.set_origin_loss(request.origin_loss);
        change_role(cx, &current, config, RoleChange::InPlace { keeps_seed: true }).await?;
    }
    Ok(cx.request.endpoint.success(&json!({})))
}

/// Leaves only the diverged messages in a seed, and deletes it if there are none.
async fn release(cx: &Context<'_>, seed: Seed) -> Result<(), ApiError> {
    let name =
        cx.jetstream.nodes.meta().read(|meta| Some(meta.stream_of_group(seed.group)?.config.name.clone()));
    let Some(name) = name else { return Ok(()) };
    let (jetstream, account) = (cx.jetstream, cx.account);
    let after = InfoRequest { after_seq: seed.through, ..InfoRequest::default() };
    let left: Replication = jetstream.local_api.send(account, Endpoint::SiteInfo, &name, &after).await?;
    if left.stream != name {
        // Its log has not taken the new name yet, and refuses a purge.
        return Err(ApiError::not_available());
    }
    if left.messages_after == 0 {
        jetstream.local_api.send::<IgnoredAny>(account, Endpoint::StreamDelete, &name, &()).await?;
    } else if left.messages > left.messages_after {
        let purge = PurgeRequest { seq: seed.through + 1, ..PurgeRequest::default() };
        jetstream.local_api.send::<IgnoredAny>(account, Endpoint::StreamPurge, &name, &purge).await?;
    }
    Ok(())
}
