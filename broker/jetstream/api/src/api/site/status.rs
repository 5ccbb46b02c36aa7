//! `LEVEE.SITE.STATUS`, from the meta leader.

use std::time::Duration;

use futures::future::{join, join_all};
use levee_broker_core::meta::{MetaMachine, protection};
use levee_protocol::api::backup::BackedUpResource;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::protection::StatusPage;
use levee_protocol::api::site::{Replication, Role, STATUS_PAGE, SiteStatus, StatusRequest, Unprotected};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::graph::Trigger;
use levee_protocol::ids::{AccountName, StreamName};

use crate::api::context::{ApiResult, Context};
use crate::api::site::body;

/// A stream without a leader must not make the whole status time out.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Leaves room in a response for a page of streams.
const TRIGGER_SUBJECTS_BYTES_MAX: usize = 64 << 10;

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    let StatusRequest { offset, triggers: wants_triggers } = body(cx)?;
    let (status, page, left_zero_loss, suspended_zero_loss) = cx.jetstream.nodes.meta().read(|meta| {
        let rules = meta.protect_rules().filter(|(account, _)| account == cx.account);
        let status = SiteStatus {
            site: cx.jetstream.nodes.domain().to_owned(),
            servers: meta.nodes().count(),
            feature_level: Some(meta.level()),
            protects: rules.map(|(_, rule)| rule.clone()).collect(),
            total: meta.streams(cx.account).count(),
            ..SiteStatus::default()
        };
        let page = || meta.streams(cx.account).skip(offset).take(STATUS_PAGE);
        let left_zero_loss = page().map(|stream| &stream.config).filter(|config| config.has_left_zero_loss());
        (
            status,
            page().map(configured).collect::<Vec<_>>(),
            left_zero_loss.map(|config| config.name.clone()).collect::<Vec<_>>(),
            page()
                .filter_map(|one| {
                    Some((one.config.name.clone(), one.config.suspended_sync_site()?.to_owned()))
                })
                .collect::<std::collections::BTreeMap<_, _>>(),
        )
    });
    let streams = join_all(page.into_iter().map(|stream| reported(cx, stream)));
    let (links, streams) = join(cx.jetstream.server.links().cluster_status(), streams).await;
    let unprotected =
        if offset == 0 { cx.jetstream.replicator.shared.unprotected.of(cx.account) } else { Vec::new() };
    let triggers = if wants_triggers { triggers(cx) } else { Vec::new() };
    let upgrade = crate::upgrade::automatic::site_upgrade(&cx.jetstream.nodes);
    let status = SiteStatus { links, streams, unprotected, triggers, upgrade, ..status };
    let (protection, without_standby) =
        cx.jetstream.nodes.meta().read(|meta| {
            (protection::of_account(meta, cx.account), without_standby(meta, cx.account, &status))
        });
    Ok(cx.request.endpoint.success(&StatusPage {
        status,
        protection,
        without_standby,
        left_zero_loss,
        suspended_zero_loss,
    }))
}

fn triggers(cx: &Context<'_>) -> Vec<Trigger> {
    let resources = cx.jetstream.nodes.meta().read(|meta| buses_and_triggers(meta, cx.account));
    Trigger::bounded(Trigger::among(&resources), TRIGGER_SUBJECTS_BYTES_MAX)
}

/// An account's resources without the event types, whose schemas are large.
pub(in crate::api) fn buses_and_triggers(meta: &MetaMachine, account: &AccountName) -> Vec<BackedUpResource> {
    let all = meta.resources_to_back_up(account);
    let relevant =
        all.filter(|resource| resource.path.get(2).is_none_or(|collection| collection == "triggers"));
    relevant.map(|resource| meta.backed_up(resource)).collect()
}

/// What meta says of a stream's role.
fn configured(stream: &StreamAssignment) -> Replication {
    let config = &stream.config;
    let role = match &config.mirror {
        Some(_) if config.standby_of().is_some() => Role::Standby,
        Some(_) => Role::Mirror,
        None if stream.fenced_by.is_some() => Role::Fenced,
        None => Role::Origin,
    };
    let followed = config.mirror.as_ref().and_then(|mirror| mirror.site());
    let site = followed.or(stream.fenced_by.as_deref()).unwrap_or_default().to_owned();
    Replication {
        stream: config.name.clone(),
        partition_of: stream.partition().map(|own| own.stream.to_owned()).unwrap_or_default(),
        role,
        site,
        origin_loss: config.origin_loss(),
        ..Replication::default()
    }
}

async fn reported(cx: &Context<'_>, configured: Replication) -> Replication {
    let info = cx.jetstream.local_api.send(cx.account, Endpoint::SiteInfo, &configured.stream, &());
    match tokio::time::timeout(STREAM_TIMEOUT, info).await {
        Ok(Ok(replication)) => Replication {
            origin_loss: configured.origin_loss,
            partition_of: configured.partition_of,
            ..replication
        },
        Ok(Err(error)) => Replication { error: error.description, ..configured },
        Err(_) => Replication { error: "the stream has no leader".to_owned(), ..configured },
    }
}

/// Those of the streams that are meant to have a standby, and have none that follows them.
fn without_standby(meta: &MetaMachine, account: &AccountName, status: &SiteStatus) -> Vec<Unprotected> {
    let mut found = Vec::new();
    for state in status.streams.iter().filter(|state| state.error.is_empty() && state.role != Role::Fenced) {
        let stream = StreamName::parse(&state.stream).ok().and_then(|name| meta.stream(account, &name));
        // The same response lists the records that do not parse.
        let Some(Ok(sites)) = stream.map(|stream| protection::standby_sites(meta, stream)) else { continue };
        for site in sites {
            let standbys = state.standbys.iter().filter(|lag| lag.site == site && !lag.is_rival());
            let is_down = status.links.iter().any(|link| link.site == site && !link.connected);
            if let Some(reason) =
                protection::shortfall(&site, standbys.map(|lag| lag.connected).max(), is_down)
            {
                found.push(Unprotected { site, stream: state.stream.clone(), reason });
            }
        }
    }
    found
}
