//! `LEVEE.SITE.REJOIN.*`, from the meta leader: a stream becomes a standby of its copy that another site has promoted.

use levee_broker_core::feed::rejoin::{Rejoin, plan};
use levee_meta::remote_request::{RemoteAccount, call_at, request_at};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::response::MessageFound;
use levee_protocol::api::site::{
    FenceRequest, InfoRequest, RejoinRequest, Rejoined, Replication, Role, diverged_config, diverged_name,
    refreshed_config,
};
use levee_protocol::api::{ApiError, GetRequest, call, code};
use levee_protocol::command::meta::RoleChange;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{
    assignment, body, change_role, leases, partitions, replication, require_link, validate, zero_loss,
};
use crate::api::tiers;

/// How many sequences are searched for a message that both sites still have.
const COMPARED_MAX: usize = 16;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request: RejoinRequest = body(cx)?;
    if let Some(rejoined) = Box::pin(partitions::rejoin::handle(cx, &request)).await? {
        return Ok(cx.request.endpoint.success(&rejoined));
    }
    let (RejoinRequest { from, dry_run }, current) = (request, assignment(cx)?);
    require_link(cx, &from)?;
    let name = cx.request.stream;
    let origin = origin(cx, &from, name).await?;
    let mut local = replication(cx, InfoRequest::default()).await?;
    plan(&local, &origin, &from)?;
    if local.role != Role::Standby && !dry_run {
        local = fence(cx, &local, &from, origin.epoch).await?;
    }
    let (rejoin, rejoined) = compare(cx, &local, &origin, &from).await?;
    if rejoin == Rejoin::Rebuild {
        check_replaceable(&local)?;
    }
    let change = match rejoin {
        Rejoin::Done => None,
        Rejoin::InPlace => Some(RoleChange::InPlace { keeps_seed: false }),
        Rejoin::Rebuild => Some(RoleChange::Rebuild {
            diverged: Box::new(diverged_config(&current.config, &diverged_name(name, local.epoch))),
            common_seq: rejoined.common_seq,
        }),
    };
    if let Some(change) = change {
        let theirs = origin.origin_config.ok_or_else(ApiError::not_available)?;
        let mut config = refreshed_config(&current.config, &theirs, &from);
        zero_loss::remember(&mut config, &current.config, &theirs);
        if dry_run {
            validate(cx, &mut config)?;
            let limits = tiers::meta_limits(cx, &config)?;
            cx.jetstream.nodes.meta().read(|meta| {
                meta.check_role_change(cx.account, &limits, &config, current.revision, &change)
            })?;
        } else {
            change_role(cx, &current, config, change).await?;
            log(name, &from, &rejoined);
        }
    }
    Ok(cx.request.endpoint.success(&rejoined))
}

/// The state and the configuration of a stream in another site.
pub(super) async fn origin(cx: &Context<'_>, site: &str, name: &str) -> Result<Replication, ApiError> {
    let with_config = InfoRequest { config: true, ..InfoRequest::default() };
    request_at(
        &cx.jetstream.server,
        RemoteAccount { site, account: cx.account },
        Endpoint::SiteInfo,
        name,
        &with_config,
    )
    .await
}

/// From then on the stream's messages do not change.
pub(super) async fn fence(
    cx: &Context<'_>,
    local: &Replication,
    site: &str,
    epoch: u64,
) -> Result<Replication, ApiError> {
    let identity = local.lineage.as_ref().map(|lineage| lineage.identity.clone()).unwrap_or_default();
    let fence = FenceRequest { site: site.to_owned(), identity, epoch, planned: true };
    cx.jetstream.local_api.send(cx.account, Endpoint::SiteFence, &local.stream, &fence).await
}

/// What the rejoin of a stream has to do, and its result.
pub(super) async fn compare(
    cx: &Context<'_>,
    local: &Replication,
    origin: &Replication,
    from: &str,
) -> Result<(Rejoin, Rejoined), ApiError> {
    let (mut rejoin, mut common_seq) = plan(local, origin, from)?;
    if let Some(seq) = divergence(cx, local, origin, from, rejoin, common_seq).await? {
        (rejoin, common_seq) = (Rejoin::Rebuild, seq);
    }
    if local.role != Role::Standby && has_reused_sequences(cx, local, origin, from, common_seq).await? {
        (rejoin, common_seq) = (Rejoin::Rebuild, 0);
    }
    if rejoin != Rejoin::Rebuild {
        return Ok((rejoin, Rejoined { changed: rejoin != Rejoin::Done, common_seq, ..Rejoined::default() }));
    }
    let follows = local.role == Role::Standby && local.site == from;
    if follows && differs_by(cx, &local.stream, from, common_seq).await? {
        // Where the histories part is unknown.
        common_seq = 0;
    }
    let after = InfoRequest { after_seq: common_seq, ..InfoRequest::default() };
    let counted: Replication =
        cx.jetstream.local_api.send(cx.account, Endpoint::SiteInfo, &local.stream, &after).await?;
    Ok((rejoin, diverged(local, common_seq, counted.messages_after)))
}

/// Refuses to replace a stream whose store has the only copy of its late arrivals.
pub(super) fn check_replaceable(local: &Replication) -> Result<(), ApiError> {
    let Some(late) = local.set_aside.as_ref().filter(|late| !late.is_stored) else { return Ok(()) };
    let why = if late.error.is_empty() { "try again when the copy is finished" } else { &late.error };
    Err(ApiError::replication_refused(format_args!(
        "the messages that the promotion of {} set aside are not in the stream {} yet: {why}",
        local.stream, late.stream
    )))
}

/// The result for a stream that is set aside.
pub(super) fn diverged(local: &Replication, common_seq: u64, messages: u64) -> Rejoined {
    let diverged_stream =
        if messages > 0 { diverged_name(&local.stream, local.epoch) } else { String::new() };
    Rejoined {
        changed: true,
        common_seq,
        diverged_messages: messages,
        diverged_stream,
        ..Rejoined::default()
    }
}

/// The last sequence that the two sites certainly share, if they may diverge before `common_seq`. No fork records a start from an older
/// disk.
async fn divergence(
    cx: &Context<'_>,
    local: &Replication,
    origin: &Replication,
    site: &str,
    rejoin: Rejoin,
    common_seq: u64,
) -> Result<Option<u64>, ApiError> {
    let own = cx.jetstream.local_api.call(cx.account, call::site_terms(&local.stream)).await?;
    let theirs = call_at(
        &cx.jetstream.server,
        RemoteAccount { site, account: cx.account },
        call::site_terms(&local.stream),
    )
    .await?;
    let seq = common_seq.min(theirs.last_seq);
    let (has_own, has_theirs) = (own.terms.of(seq).is_some(), theirs.terms.of(seq).is_some());
    if has_own && has_theirs {
        let diverged = own.terms.divergence(&theirs.terms, seq);
        let shared = diverged.unwrap_or(seq);
        if Box::pin(leases::is_in_doubt(cx, local, site, shared)).await? {
            return Ok(Box::pin(unproven_after(cx, &local.stream, site, true, shared))
                .await?
                .or(Some(shared)));
        }
        // A mirror that has gone back records no fork, and may end before its standby.
        return Ok(diverged.or_else(|| (seq < common_seq).then_some(seq)));
    }
    let is_verified = match rejoin {
        // The origin checks a standby whenever it subscribes.
        Rejoin::Done => !(has_own && theirs.terms.has_forgotten(seq)),
        // A switchover has compared the contents.
        Rejoin::InPlace => {
            let mut forks = origin.lineage.iter().flat_map(|lineage| &lineage.promotions);
            let is_planned = forks.find(|fork| fork.epoch > local.epoch).is_some_and(|fork| fork.is_lossless);
            is_planned && !has_theirs
        }
        Rejoin::Rebuild => false,
    };
    if is_verified {
        return Ok(None);
    }
    Box::pin(unproven_after(cx, &local.stream, site, has_theirs, common_seq)).await
}

/// Where terms do not, only a message that both sites have proves that they agree up to it. Returns the last of those, or 0, if this site
/// has later ones up to `common_seq`. A site that is not known to report witnesses is asked for each message.
async fn unproven_after(
    cx: &Context<'_>,
    name: &str,
    site: &str,
    has_witnesses: bool,
    common_seq: u64,
) -> Result<Option<u64>, ApiError> {
    let mut last = common_seq;
    for _ in 0..COMPARED_MAX {
        let has_unproven = last < common_seq;
        let own = cx.jetstream.local_api.call(cx.account, call::site_witnesses(name, last)).await?;
        let Some((seq, time)) = own.at_or_before else { return Ok(has_unproven.then_some(0)) };
        let at = RemoteAccount { site, account: cx.account };
        // A promoted stream remembers the time of its last inherited message after removing it.
        let theirs = call_at(&cx.jetstream.server, at, call::site_witnesses(name, seq)).await?;
        let request = GetRequest { seq, ..GetRequest::default() };
        if theirs.latest == Some(time)
            || theirs.at_or_before == Some((seq, time))
            || (!has_witnesses
                && time_of(request_at(&cx.jetstream.server, at, Endpoint::MessageGet, name, &request).await)?
                    == Some(time))
        {
            return Ok(has_unproven.then_some(seq));
        }
        last = seq.saturating_sub(1);
        if has_witnesses {
            // Each step is a round trip between the sites, so it skips all that the other has removed.
            last = last.min(theirs.at_or_before.map_or(0, |(seq, _)| seq));
        }
    }
    Ok(Some(0))
}

fn time_of(response: Result<MessageFound, ApiError>) -> Result<Option<i64>, ApiError> {
    match response {
        Ok(response) => Ok(Some(response.message.time.0)),
        Err(error) if error.err_code == code::NO_MESSAGE_FOUND => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a former origin has a message up to `common_seq` that its successor never had. No term shows that after a snapshot
/// of a server's memory.
async fn has_reused_sequences(
    cx: &Context<'_>,
    local: &Replication,
    origin: &Replication,
    site: &str,
    common_seq: u64,
) -> Result<bool, ApiError> {
    let around = |seq| call::site_witnesses(&local.stream, seq);
    let own = cx.jetstream.local_api.call(cx.account, around(common_seq)).await?;
    let Some(newest) = own.at_or_before else { return Ok(false) };
    let theirs =
        call_at(&cx.jetstream.server, RemoteAccount { site, account: cx.account }, around(newest.0)).await?;
    let lineages = local.lineage.as_ref().zip(origin.lineage.as_ref());
    let successor = lineages.filter(|(own, theirs)| own.is_behind(theirs));
    let promoted_at = successor.and_then(|(_, theirs)| theirs.promotions.iter().map(|fork| fork.at).max());
    Ok(theirs.refute(newest, promoted_at))
}

/// Whether the two sites differ at or shortly before `common_seq`. A recovery commits the whole log of its survivor, and that
/// may be a deposed leader whose last entries the lost servers had replaced. The new epoch then begins too late.
async fn differs_by(cx: &Context<'_>, name: &str, site: &str, common_seq: u64) -> Result<bool, ApiError> {
    for seq in (1..=common_seq).rev().take(COMPARED_MAX) {
        let request = GetRequest { seq, ..GetRequest::default() };
        if let Some(ours) =
            time_of(cx.jetstream.local_api.send(cx.account, Endpoint::MessageGet, name, &request).await)?
            && let Some(theirs) = time_of(
                request_at(
                    &cx.jetstream.server,
                    RemoteAccount { site, account: cx.account },
                    Endpoint::MessageGet,
                    name,
                    &request,
                )
                .await,
            )?
        {
            return Ok(ours != theirs);
        }
    }
    Ok(false)
}

pub(super) fn log(
    name: &str,
    site: &str,
    Rejoined { common_seq, diverged_messages, diverged_stream, .. }: &Rejoined,
) {
    if *diverged_messages == 0 {
        return tracing::info!("stream '{name}' is now a standby of site {site}");
    }
    tracing::warn!(
        "stream '{name}' is now a standby of site {site}; {diverged_messages} messages after sequence {common_seq} never reached that site and are kept in stream '{diverged_stream}'"
    );
}
