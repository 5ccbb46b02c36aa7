//! Fits what an application declares to a stream that this site has taken over (broker/design/failover.md).
//!
//! The application was written for the other site, and must start here without a change.

use std::time::Duration;

use levee_broker_core::meta::protected::ProtectedName;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{InfoRequest, Replication, SYNC_SITE_KEY};
use levee_protocol::api::stream_check::REPLICAS_MAX;
use levee_protocol::api::{
    ApiError, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, DeliverPolicy, PersistMode,
    StreamConfig, code, leader_tags,
};
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::LeaderHandle;

use crate::api::context::{Context, non_retryable};
use crate::api::{stream_create, tiers};

/// After this long, meta's record alone says whether the stream was taken over.
const STATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces the settings of a create or an update that belong to another site with those that the stream has here.
pub(in crate::api) async fn fit_stream(cx: &Context<'_>, config: &mut StreamConfig) {
    let (meta, name) = (cx.jetstream.nodes.meta(), cx.request.stream);
    let current = meta.read(|meta| meta.whole_config(cx.account, name).cloned());
    let is_declared =
        |current: &StreamConfig| current.standby_of().is_none() && config.standby_of().is_none();
    let Some(current) = current.filter(is_declared) else { return };
    if differences(config, &current).is_empty() {
        return;
    }
    let Some(first) = meta.read(|meta| meta.streams_named(cx.account, name)).into_iter().next() else {
        return;
    };
    let record = meta.read(|meta| meta.protected_name(cx.account, &first.config.name).cloned());
    if record.is_none() && cx.jetstream.server.links().sites_of(cx.account).is_empty() {
        return;
    }
    // The record follows a promotion only after a moment.
    let info = cx.jetstream.local_api.send::<Replication>(
        cx.account,
        Endpoint::SiteInfo,
        first.config.name.as_str(),
        &(),
    );
    let state = tokio::time::timeout(STATE_TIMEOUT, info).await.ok().and_then(Result::ok);
    let record = match &state {
        Some(state) => ProtectedName::of(state, record.as_ref()),
        None => record.filter(|record| record.group == first.group.0),
    };
    if !record.as_ref().is_some_and(is_taken_over) {
        return;
    }

    let (declared, is_create) = (config.clone(), cx.request.endpoint == Endpoint::StreamCreate);
    (config.storage, config.persist_mode) = (current.storage, current.persist_mode);
    if is_create {
        config.num_replicas = current.num_replicas;
        config.placement.clone_from(&current.placement);
        keep(leader_tags::KEY, config, &current);
    } else {
        fit_servers(cx, config, &current);
    }
    // The promotion has ended zero-loss mode, which would stop all publishing again.
    let is_lost = |site: &str| {
        state.as_ref().is_some_and(|state| state.unfenced_site == site)
            && !cx.jetstream.server.links().status().iter().any(|link| link.site == site && link.connected)
    };
    if declared
        .sync_site()
        .is_some_and(|site| is_create || site == cx.jetstream.nodes.domain() || is_lost(site))
    {
        keep(SYNC_SITE_KEY, config, &current);
    }
    let kept = differences(&declared, config);
    if !kept.is_empty() {
        let (account, kept) = (cx.account, kept.join(", "));
        tracing::info!(
            "stream '{account} > {name}' has come from another site, and differs from a request: {kept}"
        );
    }
}

/// A migration ends with a promotion too, but involves no other site.
fn is_taken_over(record: &ProtectedName) -> bool {
    record.has_taken_over() && !record.peers.is_empty()
}

/// An update still scales or moves the stream if this site can do that.
fn fit_servers(cx: &Context<'_>, config: &mut StreamConfig, current: &StreamConfig) {
    let can_place = |config: &StreamConfig| {
        stream_create::check_cluster(cx, config).is_ok()
            && cx.jetstream.nodes.meta().read(|meta| meta.can_place(config))
    };
    let replicas = std::mem::replace(&mut config.num_replicas, current.num_replicas);
    // No update both moves and scales.
    if config.placement.is_some() && (replicas.max(1) != current.num_replicas || !can_place(config)) {
        config.placement.clone_from(&current.placement);
    }
    config.num_replicas = replicas;
    let can_scale =
        config.persist_mode == PersistMode::Default && tiers::limits(cx, config).is_ok() && can_place(config);
    if !can_scale && (0..=REPLICAS_MAX).contains(&replicas) {
        config.num_replicas = current.num_replicas;
    }
}

fn keep(key: &str, config: &mut StreamConfig, current: &StreamConfig) {
    config.metadata.remove(key);
    config.metadata.extend(current.metadata.get(key).map(|value| (key.to_owned(), value.clone())));
}

/// The settings that each site has for itself and that differ, such as "replicas 1 instead of 3".
pub(super) fn differences(declared: &StreamConfig, actual: &StreamConfig) -> Vec<String> {
    let pairs = own_settings(declared).into_iter().zip(own_settings(actual));
    pairs
        .filter(|(declared, actual)| declared != actual)
        .map(|((name, declared), (_, actual))| format!("{name} {actual} instead of {declared}"))
        .collect()
}

fn own_settings(config: &StreamConfig) -> [(&'static str, String); 6] {
    let shown = |value: Option<&str>| match value {
        None | Some("") => "none".to_owned(),
        Some(value) => value.escape_debug().to_string(),
    };
    let places = config.placement.iter().flat_map(|place| std::iter::once(&place.cluster).chain(&place.tags));
    let places: Vec<&str> = places.map(String::as_str).filter(|word| !word.is_empty()).collect();
    [
        ("replicas", config.replica_count().to_string()),
        ("placement", shown(Some(&places.join(",")))),
        ("storage", config.storage.as_str().to_owned()),
        ("persist_mode", config.persist_mode.as_str().to_owned()),
        ("leader_tags", shown(config.metadata.get(leader_tags::KEY).map(String::as_str))),
        ("sync_site", shown(config.sync_site())),
    ]
}

/// Drops a consumer's number of replicas if a promotion would do so, or has done so. It shares those of its stream anyway.
pub(in crate::api) fn fit_consumer(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    request: &mut ConsumerCreateRequest,
) {
    let (asked, assignment) = (request.config.num_replicas, led.replica.assignment());
    if !(1..=REPLICAS_MAX).contains(&asked) {
        return;
    }
    let (stream, has) = (&assignment.config, assignment.config.num_replicas);
    let was_dropped = request.action == ConsumerCreateAction::Create
        && led
            .replica
            .read(|machine, _| machine.consumer(name).is_some_and(|it| it.config().num_replicas == 0));
    if asked <= has && !was_dropped {
        return;
    }
    let state = led.replica.read(|machine, _| machine.replication(&InfoRequest::default()));
    let mut record = cx
        .jetstream
        .nodes
        .meta()
        .read(|meta| ProtectedName::of(&state, meta.protected_name(cx.account, &stream.name)));
    // The machine's report lists no standbys, and meta's record may not have been written yet.
    record
        .iter_mut()
        .for_each(|record| record.peers.extend(cx.jetstream.server.links().sites_of(cx.account)));
    if record.as_ref().is_some_and(is_taken_over) {
        request.config.num_replicas = 0;
    }
}

/// Whether a watcher or another ordered push consumer creates itself again, to continue where it was.
pub(in crate::api) fn resumes_watcher(config: &ConsumerConfig) -> bool {
    config.is_ordered() && config.is_push() && config.deliver_policy == DeliverPolicy::ByStartSequence
}

/// The refusal of such a request. nats.go tries again if JetStream is unavailable, and ends the watcher at the error of a role.
pub(in crate::api) fn refusal_for_watcher(error: ApiError) -> ApiError {
    match error.err_code {
        code::STREAM_FENCED | code::STREAM_IS_STANDBY => non_retryable(&error.description),
        _ => error,
    }
}
