//! `LEVEE.SITE.PROMOTE.*`, from the meta leader: a standby takes its origin's configuration, and with it the next epoch.

use levee_meta::resources::copier;
use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{
    IMPORT_SITE, InfoRequest, PromoteRequest, Promoted, Replication, Role, SUSPENDED_SYNC_SITE_KEY,
    promoted_config,
};
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::meta::{RoleChange, StreamAssignment};
use levee_replica::stream::remote_info;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{assignment, body, change_role, gap, partitions, replication};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request: PromoteRequest = body(cx)?;
    if let Some(promoted) = Box::pin(partitions::promote::handle(cx, &request)).await? {
        return Ok(cx.request.endpoint.success(&promoted));
    }
    let current = assignment(cx)?;
    let before = replication(cx, InfoRequest { config: true, ..InfoRequest::default() }).await?;
    let (name, from) = (cx.request.stream, &request.from);
    let changed = matches!(before.role, Role::Standby | Role::Fenced);
    if changed && before.site != *from {
        return Err(other_origin(&before.site, from));
    }
    let mut left_zero_loss_mode = false;
    match before.role {
        Role::Mirror if before.site == *from => {
            return Err(ApiError::replication_refused("the stream is an ordinary mirror, not a standby"));
        }
        Role::Origin | Role::Mirror => {}
        Role::Fenced => {
            gap::prepare(cx, name).await?;
            cx.jetstream.local_api.send::<Replication>(cx.account, Endpoint::SiteReclaim, name, &()).await?;
        }
        // An earlier request was decided, and the stream is about to follow.
        Role::Standby if current.config.standby_of().is_none() => {
            drop(remote_info::decided(&cx.jetstream.host, &current).await?)
        }
        Role::Standby => left_zero_loss_mode = promote_standby(cx, &current, &before, &request).await?,
    }
    let replication = replication(cx, InfoRequest::default()).await?;
    if changed {
        let (epoch, seq) = (replication.epoch, before.last_seq);
        tracing::info!("stream '{name}' took over from site {from} after sequence {seq}, at epoch {epoch}");
    }
    Ok(cx.request.endpoint.success(&Promoted { changed, left_zero_loss_mode, replication }))
}

/// Returns whether that ends zero-loss mode.
async fn promote_standby(
    cx: &Context<'_>,
    current: &StreamAssignment,
    standby: &Replication,
    request: &PromoteRequest,
) -> Result<bool, ApiError> {
    let origin = standby.origin_config.as_deref().ok_or_else(never_reached)?;
    // A restore removes the key with its last update. The assignment learns of that only later.
    if let Some(backup) = origin.metadata.get(RESTORING_KEY).filter(|_| request.from == IMPORT_SITE) {
        return Err(ApiError::stream_being_restored(backup));
    }
    if request.planned && !standby.is_drained {
        return Err(not_drained());
    }
    if request.planned {
        copier::copy_now(&cx.jetstream.resources, cx.account, &request.from, cx.request.stream).await?;
    }
    let (config, leaves_zero_loss_mode) = taking_over(&current.config, origin, request);
    gap::prepare(cx, cx.request.stream).await?;
    change_role(cx, current, config, RoleChange::InPlace { keeps_seed: false }).await?;
    Ok(leaves_zero_loss_mode)
}

/// The configuration of a promoted standby, and whether that ends zero-loss mode.
pub(super) fn taking_over(
    standby: &StreamConfig,
    origin: &StreamConfig,
    request: &PromoteRequest,
) -> (StreamConfig, bool) {
    let was_zero_loss = origin.sync_site().is_some();
    let sync_site = (was_zero_loss && request.planned).then_some(request.from.as_str());
    let mut config = promoted_config(standby, origin, sync_site);
    // The former origin may lose its disks, so this stream remembers the mode too.
    config.metadata.remove(SUSPENDED_SYNC_SITE_KEY);
    if let Some(site) =
        origin.sync_site().or_else(|| origin.suspended_sync_site()).filter(|_| sync_site.is_none())
    {
        let site = if request.from == IMPORT_SITE { site } else { request.from.as_str() };
        config.metadata.insert(SUSPENDED_SYNC_SITE_KEY.to_owned(), site.to_owned());
    }
    (config, was_zero_loss && !request.planned)
}

pub(super) fn other_origin(site: &str, from: &str) -> ApiError {
    ApiError::replication_refused(format_args!("the stream's origin is in site {site}, not {from:?}"))
}

pub(super) fn never_reached() -> ApiError {
    ApiError::replication_refused(
        "the standby has never reached its origin, so it lacks the origin's configuration",
    )
}

pub(super) fn not_drained() -> ApiError {
    ApiError::replication_refused("the origin is not fenced yet, or the standby has not caught up with it")
}
