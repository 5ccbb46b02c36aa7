//! `LEVEE.SITE.REJOIN.*`, from the meta leader: a stream becomes a standby of its copy that another site has promoted.

use levee_broker_core::feed::rejoin::{Rejoin, plan};
use levee_meta::remote_request::request_at;
use levee_protocol::api::response::MessageFound;
use levee_protocol::api::site::{
    FenceRequest, InfoRequest, RejoinRequest, Rejoined, Replication, Role, diverged_config, refreshed_config,
};
use levee_protocol::api::{ApiError, Endpoint, GetRequest, code};
use levee_protocol::command::meta::RoleChange;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{assignment, body, change_role, replication, require_link, validate};
use crate::api::tiers;

/// How many sequences are searched for a message that both sites still have.
const COMPARED_MAX: usize = 16;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let (RejoinRequest { from, dry_run }, current) = (body(cx)?, assignment(cx)?);
    require_link(cx, &from)?;
    let name = cx.request.stream;
    let with_config = InfoRequest { config: true, ..InfoRequest::default() };
    let origin: Replication =
        request_at(&cx.jetstream.server, (&from, cx.account), (Endpoint::SiteInfo, name), &with_config)
            .await?;
    let mut local = replication(cx, InfoRequest::default()).await?;
    plan(&local, &origin, &from)?;
    if local.role != Role::Standby && !dry_run {
        // From here on its messages do not change.
        let identity = local.lineage.as_ref().map(|lineage| lineage.identity.clone()).unwrap_or_default();
        let fence = FenceRequest { site: from.clone(), identity, epoch: origin.epoch, planned: true };
        local = cx.jetstream.local_api.request(cx.account, (Endpoint::SiteFence, name), &fence).await?;
    }
    let (rejoin, mut common_seq) = plan(&local, &origin, &from)?;
    let follows = local.role == Role::Standby && local.site == from;
    if rejoin == Rejoin::Rebuild && follows && differs_by(cx, &from, common_seq).await? {
        // Where the histories part is unknown.
        common_seq = 0;
    }
    let diverged_messages = match rejoin {
        Rejoin::Done | Rejoin::InPlace => 0,
        Rejoin::Rebuild => {
            replication(cx, InfoRequest { after_seq: common_seq, ..InfoRequest::default() })
                .await?
                .messages_after
        }
    };
    let diverged_name = format!("{name}_DIVERGED_{}", local.epoch);
    let change = match rejoin {
        Rejoin::Done => None,
        Rejoin::InPlace => Some(RoleChange::InPlace { keeps_seed: false }),
        Rejoin::Rebuild => Some(RoleChange::Rebuild {
            diverged: Box::new(diverged_config(&current.config, &diverged_name)),
            common_seq,
        }),
    };
    let diverged_stream = if diverged_messages > 0 { diverged_name } else { String::new() };
    let rejoined = Rejoined { changed: change.is_some(), common_seq, diverged_messages, diverged_stream };
    if let Some(change) = change {
        let config = origin.origin_config.ok_or_else(ApiError::not_available)?;
        let mut config = refreshed_config(&current.config, &config, &from);
        if dry_run {
            validate(cx, &mut config)?;
            let limits = tiers::meta_limits(cx, &config)?;
            cx.jetstream.nodes.meta().read(|meta| {
                meta.check_role_change((cx.account, &limits), (&config, current.revision), &change)
            })?;
        } else {
            change_role(cx, &current, config, change).await?;
            log(name, &from, &rejoined);
        }
    }
    Ok(cx.request.endpoint.success(&rejoined))
}

/// Whether the two sites differ at or shortly before `common_seq`. A recovery commits the whole log of its survivor, and that
/// may be a deposed leader whose last entries the lost servers had replaced. The new epoch then begins too late.
async fn differs_by(cx: &Context<'_>, site: &str, common_seq: u64) -> Result<bool, ApiError> {
    let get = (Endpoint::MessageGet, cx.request.stream);
    let time_of = |response: Result<MessageFound, ApiError>| match response {
        Ok(response) => Ok(Some(response.message.time)),
        Err(error) if error.err_code == code::NO_MESSAGE_FOUND => Ok(None),
        Err(error) => Err(error),
    };
    for seq in (1..=common_seq).rev().take(COMPARED_MAX) {
        let request = GetRequest { seq, ..GetRequest::default() };
        if let Some(ours) = time_of(cx.jetstream.local_api.request(cx.account, get, &request).await)?
            && let Some(theirs) =
                time_of(request_at(&cx.jetstream.server, (site, cx.account), get, &request).await)?
        {
            return Ok(ours != theirs);
        }
    }
    Ok(false)
}

fn log(name: &str, site: &str, Rejoined { common_seq, diverged_messages, diverged_stream, .. }: &Rejoined) {
    if *diverged_messages == 0 {
        return tracing::info!("stream '{name}' is now a standby of site {site}");
    }
    tracing::warn!(
        "stream '{name}' is now a standby of site {site}; {diverged_messages} messages after sequence {common_seq} never reached that site and are kept in stream '{diverged_stream}'"
    );
}
