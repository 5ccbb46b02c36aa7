//! `LEVEE.SITE.STATUS` and `LEVEE.SITE.PROTECT`, from the meta leader.

use std::time::Duration;

use futures::future::{join, join_all};
use levee_protocol::api::site::{ProtectRule, Replication, Role, STATUS_PAGE, SiteStatus, StatusRequest};
use levee_protocol::api::stream_check::REPLICAS_MAX;
use levee_protocol::api::{ApiError, Endpoint};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::graph::Trigger;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{body, require_link};
use crate::api::stream_create;

/// A stream without a leader must not make the whole status time out.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Leaves room in a response for a page of streams.
const TRIGGER_SUBJECTS_BYTES_MAX: usize = 64 << 10;

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    let StatusRequest { offset, triggers: wants_triggers } = body(cx)?;
    let (status, page) = cx.jetstream.nodes.meta().read(|meta| {
        let rules = meta.protect_rules().filter(|(account, _)| account == cx.account);
        let status = SiteStatus {
            site: cx.jetstream.nodes.domain().to_owned(),
            servers: meta.nodes().count(),
            feature_level: Some(meta.level()),
            protects: rules.map(|(_, rule)| rule.clone()).collect(),
            total: meta.streams(cx.account).count(),
            ..SiteStatus::default()
        };
        let page = meta.streams(cx.account).skip(offset).take(STATUS_PAGE);
        (status, page.map(configured).collect::<Vec<_>>())
    });
    let streams = join_all(page.into_iter().map(|stream| reported(cx, stream)));
    let (links, streams) = join(cx.jetstream.server.links().cluster_status(), streams).await;
    let unprotected =
        if offset == 0 { cx.jetstream.replicator.shared.unprotected.of(cx.account) } else { Vec::new() };
    let triggers = if wants_triggers { triggers(cx) } else { Vec::new() };
    Ok(cx.request.endpoint.success(&SiteStatus { links, streams, unprotected, triggers, ..status }))
}

fn triggers(cx: &Context<'_>) -> Vec<Trigger> {
    let resources: Vec<_> = cx.jetstream.nodes.meta().read(|meta| {
        // Not the event types, whose schemas are large.
        let all = meta.resources_to_back_up(cx.account);
        let relevant =
            all.filter(|resource| resource.path.get(2).is_none_or(|collection| collection == "triggers"));
        relevant.map(|resource| meta.backed_up(resource)).collect()
    });
    Trigger::bounded(Trigger::among(&resources), TRIGGER_SUBJECTS_BYTES_MAX)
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
    let info = cx.jetstream.local_api.request(cx.account, (Endpoint::SiteInfo, &configured.stream), &());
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

pub(super) async fn protect(cx: &Context<'_>) -> ApiResult {
    let rule: ProtectRule = body(cx)?;
    if !rule.remove {
        require_link(cx, &rule.from)?;
        if !(0..=REPLICAS_MAX).contains(&rule.replicas) {
            return Err(ApiError::stream_invalid_config(format_args!(
                "replicas must be 0 to {REPLICAS_MAX}"
            )));
        }
        stream_create::check_replicas(cx, rule.replicas)?;
    }
    let command = MetaCommand::SetProtectRule { account: cx.account.clone(), rule: rule.clone() };
    cx.jetstream.nodes.meta().propose(&command).await.map_err(|error| cx.failed(&error))?;
    Ok(cx.request.endpoint.success(&rule))
}
