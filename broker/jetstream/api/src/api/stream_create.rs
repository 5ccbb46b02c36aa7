//! `$JS.API.STREAM.CREATE.*`: the meta group commits the stream, and its leader supplies the resulting info.

use std::collections::BTreeSet;

use levee_broker_core::meta::{MetaMachine, MetaReply, TooFewOnline};
use levee_copies::tiering;
use levee_meta::advisory;
use levee_meta::quota::Quota;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::consumer_span::MISSING_KEY;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::api::response::StreamCreated;
use levee_protocol::api::{
    Adjust, ApiError, StreamConfig, StreamConfigRequest, StreamSource, compression, confirmation, envelope,
    republish, stream_check, stream_metadata,
};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::{subject, topic};
use levee_replica::stream::remote_info;
use levee_upkeep::membership;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::JetStream;
use crate::api::context::{ApiResult, Context};
use crate::api::default_replicas::{self, Count};
use crate::api::option_change::OptionChange;
use crate::api::{fsync, partitioned, unchanged};

/// The error code of [`ApiError::no_suitable_peers`].
const NO_SUITABLE_PEERS: u16 = 10005;
/// Most wildcard filters of a stream or consumer: each may be compared with all others, on every replica.
const WILDCARDS_MAX: usize = 2000;

/// Reads and checks the configuration in a create or update request, with the options that it keeps.
pub(super) async fn requested_config<'a>(
    cx: &Context<'a>,
) -> Result<(StreamConfig, Count, OptionChange<'a>), ApiError> {
    let mut request: StreamConfigRequest = envelope::parse_request(cx.body, cx.strictness())?;
    // Clients base an update on the configuration in an info.
    request.config.metadata.remove(MISSING_KEY);
    let count = default_replicas::keep_stored(cx, &mut request.config);
    Box::pin(super::site::declarations::fit_stream(cx, &mut request.config)).await;
    let options = OptionChange::of_stream(cx, &mut request.config)?;
    let count = Box::pin(default_replicas::fill_in(cx, &mut request.config, count)).await;
    Ok((checked_config(cx, request.config, Adjust::from_pedantic(request.pedantic))?, count, options))
}

/// Validates a requested configuration.
pub(super) fn checked_config(
    cx: &Context<'_>,
    mut config: StreamConfig,
    adjust: Adjust,
) -> Result<StreamConfig, ApiError> {
    if matches!(cx.request.endpoint, Endpoint::StreamUpdate) && config.name.is_empty() {
        return Err(stream_check::name_required());
    }
    config.check_subject_name(cx.request.stream)?;
    let transformed =
        config.origins().flat_map(|origin| &origin.subject_transforms).map(|transform| &transform.src);
    check_wildcards(config.subjects.iter().chain(transformed))?;
    let limits = cx.limits(config.replica_count());
    match cx.request.endpoint {
        Endpoint::StreamUpdate => stream_check::validate_update(&mut config, &limits, adjust)?,
        // A sealed stream is never created as such, but it may have been when it was archived.
        Endpoint::StreamRestore => stream_check::validate_restored(&mut config, &limits)?,
        _ => stream_check::validate_create(&mut config, &limits, adjust)?,
    }
    // An archive can not be corrected before it is restored.
    if cx.request.endpoint == Endpoint::StreamRestore {
        fsync::drop_if_forbidden(cx, &mut config);
    } else {
        check_new_keys(cx, &config)?;
        fsync::check(cx, &mut config)?;
        cx.jetstream
            .nodes
            .meta()
            .read(|meta| topic::groups::check_config(&config, meta.whole_config(cx.account, &config.name)))?;
        LeaderTags::check(&config)?;
        check_changed_keys(cx, &config)?;
        tiering::check_config(&cx.jetstream.server, cx.account, &config)?;
    }
    super::tiers::limits(cx, &config)?.check_stream(&config)?;
    cx.jetstream.nodes.meta().read(|machine| machine.check_wildcards(cx.account, &config))?;
    check_origins(cx, &mut config, adjust)?;
    super::site::check_config(cx, &mut config)?;
    check_replicas(cx, config.num_replicas)?;
    check_cluster(cx, &config)?;
    config.store_metadata();
    Ok(config)
}

/// Refuses a mistyped `levee.` key that the request adds, or a default that would have no effect. Logs other unknown keys.
fn check_new_keys(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    let old = cx.jetstream.nodes.meta().read(|meta| meta.whole_config(cx.account, &config.name).cloned());
    let confirms = config.metadata.get(confirmation::KEY).filter(|_| config.standby_of().is_none());
    if confirms.is_some() && confirms != old.as_ref().and_then(|old| old.metadata.get(confirmation::KEY)) {
        confirmation::check(config)?;
    }
    if let Some(warning) = stream_metadata::check_new_keys(config, old.as_ref())? {
        tracing::warn!("stream '{} > {}': {warning}", cx.account, config.name);
    }
    Ok(())
}

/// Validates the keys that the request sets or changes. A stored value may be invalid, and must not block an update.
fn check_changed_keys(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    // A standby has the metadata of its origin, whose site may be upgraded first.
    if config.standby_of().is_some() {
        return Ok(());
    }
    if config.needs_copy_destination()
        && (config.allow_atomic || config.allow_batched || config.allow_msg_counter)
    {
        return Err(ApiError::stream_invalid_config(format_args!(
            "metadata {}: confirmed can not be combined with batches or counters, whose retries do not make missing copies",
            republish::KEY
        )));
    }
    cx.jetstream.nodes.meta().read(|meta| {
        let old = StreamName::parse(&config.name).ok().and_then(|name| meta.stream(cx.account, &name));
        let is_new = |key: &str| {
            let value = config.metadata.get(key);
            value.is_some() && value != old.and_then(|old| old.config.metadata.get(key))
        };
        if is_new(compression::KEY) {
            compression::in_metadata(config)?;
        }
        let has_topic_keys = config.metadata.keys().any(|key| topic::is_key(key) && is_new(key));
        if has_topic_keys || old.is_some_and(|old| old.partition().is_some() || old.config.is_compacted()) {
            topic::check(config)?;
            topic::check_added_partitions(meta.whole_config(cx.account, config.whole_name()), config)?;
        }
        if is_new(republish::KEY) {
            republish::check(config)?;
        }
        Ok(())
    })
}

/// Validates against the existing streams that this one mirrors or sources: a mirror serves direct gets if
/// its origin allows them, and there must be no cycle.
fn check_origins(cx: &Context<'_>, config: &mut StreamConfig, adjust: Adjust) -> Result<(), ApiError> {
    cx.jetstream.nodes.meta().read(|machine| machine.expand_sources(cx.account, config));
    // As on nats-server, the settings of an origin with `external` are not compared, wherever it is.
    let find = |origin: &StreamSource| {
        let name = StreamName::parse(&origin.name).ok().filter(|_| origin.external.is_none())?;
        cx.jetstream
            .nodes
            .meta()
            .read(|machine| machine.stream(cx.account, &name).map(|known| known.config.clone()))
    };
    let is_smaller = |origin: &StreamConfig, size: i32| size > 0 && origin.max_msg_size > size;
    if let Some(origin) = config.mirror.as_ref().and_then(find) {
        if is_smaller(&origin, config.max_msg_size) {
            return Err(ApiError::mirror_max_msg_size_too_small());
        }
        if adjust == Adjust::Refuse && config.mirror_direct != origin.allow_direct {
            return Err(ApiError::pedantic("origin stream has direct get set, mirror has it disabled"));
        }
        config.mirror_direct = origin.allow_direct;
    }
    if config.sources.iter().filter_map(find).any(|origin| is_smaller(&origin, config.max_msg_size)) {
        return Err(ApiError::source_max_msg_size_too_small());
    }
    let domain = cx.jetstream.nodes.domain();
    let mut near = config.origins().filter(|origin| origin.is_near(domain));
    if let Some(origin) =
        near.find(|origin| cx.jetstream.server.directory().partitions(cx.account, &origin.name).is_some())
    {
        return Err(match (origin.opt_start_seq, &config.mirror) {
            (1.., None) => ApiError::needs_one_sequence("a start sequence", &origin.name),
            _ => ApiError::stream_is_partitioned(&origin.name),
        });
    }
    cx.jetstream.nodes.meta().read(|machine| machine.check_cycle(cx.account, config, domain))
}

/// Rejects more wildcard filters than can be compared pairwise quickly.
pub(super) fn check_wildcards<'a>(filters: impl Iterator<Item = &'a String>) -> Result<(), ApiError> {
    let wild = filters.filter(|filter| subject::has_wildcard(filter.as_bytes())).count();
    if wild <= WILDCARDS_MAX {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!(
        "{wild} subjects have wildcards, and at most {WILDCARDS_MAX} may"
    )))
}

/// More than one replica needs other nodes, which a node without a cluster's name never has.
pub(super) fn check_replicas(cx: &Context<'_>, replicas: i32) -> Result<(), ApiError> {
    if replicas > 1 && !cx.jetstream.nodes.identity().has_cluster_name() {
        return Err(ApiError::replicas_not_supported());
    }
    Ok(())
}

/// There is one cluster to place streams in.
pub(super) fn check_cluster(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    let in_super_cluster = cx.jetstream.server.router().gateway_name();
    let own = in_super_cluster.unwrap_or_else(|| &cx.jetstream.nodes.identity().cluster);
    let wanted = config.placement.as_ref().map_or("", |placement| &placement.cluster);
    if own.is_empty() || wanted.is_empty() || wanted == own {
        return Ok(());
    }
    Err(ApiError::no_suitable_peers(match in_super_cluster {
        None => "no suitable peers for placement",
        Some(_) => {
            "no suitable peers for placement: each cluster has its own JetStream. Use that cluster's domain, or move the stream with `levee site switchover`"
        }
    }))
}

/// Checks that an existing stream's nodes can reserve this many bytes; a new stream is checked on placement.
/// The permit must be held until the meta group commits.
pub(super) async fn check_reservation<'a>(
    cx: &Context<'a>,
    config: &StreamConfig,
) -> Result<Option<SemaphorePermit<'a>>, ApiError> {
    let turn =
        lock_reservations(&cx.jetstream.server.permits().reservations, cx.jetstream.host.quota(), config)
            .await;
    let holders: BTreeSet<NodeId> = cx.jetstream.nodes.meta().read(|meta| {
        let single = StreamName::parse(&config.name).ok().and_then(|name| meta.stream(cx.account, &name));
        let streams = single.into_iter().chain(meta.partitions(cx.account, &config.name));
        let asked_for =
            |stream: &StreamAssignment| if stream.has_default_replicas { 1 } else { stream.replicas.len() };
        streams.flat_map(|stream| stream.replicas.iter().copied().take(asked_for(stream))).collect()
    });
    // All nodes count, because partitions are spread over them.
    let mut nodes = holders.clone();
    nodes.extend(cx.jetstream.nodes.alive());
    let with_capacity = nodes_with_capacity(cx, config, &Vec::from_iter(nodes));
    if holders.iter().all(|node| with_capacity.contains(node)) {
        Ok(turn)
    } else {
        Err(config.storage.exceeded())
    }
}

/// Waits until no other reservation is in progress. `None` at once if the stream reserves nothing or no limit
/// applies.
async fn lock_reservations<'a>(
    lock: &'a Semaphore,
    quota: &Quota,
    config: &StreamConfig,
) -> Option<SemaphorePermit<'a>> {
    if config.max_bytes <= 0 || !is_bounded(quota, config) {
        return None;
    }
    lock.acquire().await.ok()
}

fn is_bounded(quota: &Quota, config: &StreamConfig) -> bool {
    quota.check_reserved(config.storage, u64::MAX).is_err()
}

/// The nodes with capacity for what a request asks. Replicas that were not requested keep none from succeeding.
pub(super) fn nodes_with_capacity(cx: &Context<'_>, config: &StreamConfig, nodes: &[NodeId]) -> Vec<NodeId> {
    let unasked = |meta: &MetaMachine, node| meta.unasked_reservations_on(node, cx.account, config);
    nodes_with_room(cx.jetstream, cx.account, config, nodes, unasked)
}

/// The nodes with room to reserve the stream's `max_bytes` or, without that, those that allow its storage type. A node
/// that seems full has the `ignored` bytes too. Runs on the meta leader, which assumes that all nodes have its own limits.
pub(super) fn nodes_with_room(
    jetstream: &JetStream,
    account: &AccountName,
    config: &StreamConfig,
    nodes: &[NodeId],
    ignored: impl Fn(&MetaMachine, NodeId) -> u64,
) -> Vec<NodeId> {
    // A node gets an even share of the partitions' replicas.
    let replicas = config.partition_count() as usize * config.replica_count();
    let share =
        if config.is_partitioned() { replicas.div_ceil(nodes.len().max(config.replica_count())) } else { 1 };
    let wanted = config.reserved_local_bytes().saturating_mul(share as u64);
    let quota = jetstream.host.quota();
    if !is_bounded(quota, config) {
        return nodes.to_vec();
    }
    jetstream.nodes.meta().read(|machine| {
        let has_room = |node: &NodeId| {
            let reserved = match wanted {
                0 => 1,
                _ => machine.reserved_on(*node, config.storage, account, config.name.as_str()),
            };
            let fits =
                |reserved: u64| quota.check_reserved(config.storage, reserved.saturating_add(wanted)).is_ok();
            fits(reserved) || (wanted > 0 && fits(reserved.saturating_sub(ignored(machine, *node))))
        };
        nodes.iter().copied().filter(has_room).collect()
    })
}

/// Proposes a new stream to the meta group once there are enough nodes, placing it on those with capacity. If
/// too few of those are online, a minority of its replicas goes to offline ones.
pub(super) async fn propose(
    cx: &Context<'_>,
    config: StreamConfig,
    count: Count,
    restoring: bool,
) -> Result<MetaReply, ApiError> {
    membership::wait_for_nodes(&cx.jetstream.nodes, config.replica_count()).await;
    let _turn =
        lock_reservations(&cx.jetstream.server.permits().reservations, cx.jetstream.host.quota(), &config)
            .await;
    let (command, shortage) = command(cx, config.clone(), count, restoring)?;
    let fits_fewer = || {
        let is_new = cx.jetstream.nodes.meta().read(|meta| meta.stored_config(cx.account, &config).is_none());
        count == Count::Omitted && is_new && default_replicas::count_of_new(cx, &config) < config.num_replicas
    };
    match unchanged::decide_stream(cx, &command).await {
        // Another request has taken the room. This error makes the dispatcher repeat the request.
        Ok(MetaReply::Rejected(_)) if fits_fewer() => Err(ApiError::not_available()),
        Ok(MetaReply::Rejected(error)) => Err(shortage.explain(error)),
        Ok(decided) => Ok(decided),
        Err(error) => Err(cx.failed(&error)),
    }
}

pub(super) fn command(
    cx: &Context<'_>,
    config: StreamConfig,
    count: Count,
    restoring: bool,
) -> Result<(MetaCommand, Shortage), ApiError> {
    let nodes = cx.jetstream.nodes.alive();
    let mut alive = nodes_with_capacity(cx, &config, &nodes);
    let is_full = alive.len() < nodes.len();
    if is_full && !cx.jetstream.nodes.identity().has_cluster_name() {
        return Err(config.storage.exceeded());
    }
    avoid_impaired(cx, &config, &mut alive);
    let offline = nodes_with_capacity(cx, &config, &cx.jetstream.nodes.members_except(&nodes));
    let offline =
        cx.jetstream.nodes.meta().read(|machine| machine.offline_for_create(&config, &alive, &offline));
    // Proposed even if too few are online, because the stream may exist.
    alive.extend(offline.iter().flatten());
    let limits = super::tiers::meta_limits(cx, &config)?;
    let command = MetaCommand::CreateStream {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        config: Box::new(config),
        alive,
        limits,
        restoring,
        has_default_replicas: count == Count::Omitted,
    };
    Ok((command, Shortage { is_full, offline: offline.err() }))
}

/// Why a command has fewer nodes to choose from than the meta state has.
pub(super) struct Shortage {
    pub(super) is_full: bool,
    pub(super) offline: Option<TooFewOnline>,
}

impl Shortage {
    /// Adds the cause to a failed placement.
    pub(super) fn explain(self, error: ApiError) -> ApiError {
        let mut error = name_offline_peers(error, self.offline);
        if self.is_full && error.err_code == NO_SUITABLE_PEERS {
            error.description.push_str(", insufficient storage");
        }
        error
    }
}

/// Keeps a single replica off impaired nodes if another can take it. Unlike a leader, it could not leave by itself.
fn avoid_impaired(cx: &Context<'_>, config: &StreamConfig, nodes: &mut Vec<NodeId>) {
    let (impaired, well): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().partition(|node| cx.jetstream.server.groups().is_impaired(**node));
    if config.replica_count() > 1 || impaired.is_empty() {
        return;
    }
    let well = nodes_with_capacity(cx, config, &well);
    let needed =
        cx.jetstream.nodes.meta().read(|machine| machine.offline_for_create(config, &well, &impaired));
    if !well.is_empty() && needed.is_ok() {
        *nodes = well;
    }
}

/// Adds to a failed placement that offline nodes are the cause, which the meta state does not know.
fn name_offline_peers(mut error: ApiError, cause: Option<TooFewOnline>) -> ApiError {
    if cause.is_some() && error.err_code == NO_SUITABLE_PEERS {
        error.description.push_str(", peer offline");
    }
    error
}

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let (config, count, options) = requested_config(cx).await?;
    crate::health::check_new_bucket(cx.jetstream, cx.account, &config)?;
    Box::pin(super::site::check_new_standby(cx, &config)).await?;
    Box::pin(partitioned::keep_topic_id(cx)).await?;
    let guard = options.lock(cx).await?;
    let decided = propose(cx, config, count, false).await?;
    drop(guard);
    let assignment = match decided {
        MetaReply::Created(assignment) => {
            advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, Action::Create);
            assignment
        }
        MetaReply::Exists(assignment) => assignment,
        MetaReply::Partitions(partitions) => {
            let info = Box::pin(partitioned::decided(cx, &partitions, Action::Create)).await?;
            return Ok(cx.request.endpoint.success(&StreamCreated { info, did_create: true }));
        }
        _ => return Err(ApiError::not_available()),
    };
    let info = remote_info::decided(&cx.jetstream.host, &assignment).await?;
    Ok(cx.request.endpoint.success(&StreamCreated { info, did_create: true }))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use levee_protocol::api::StorageType;

    use super::*;

    #[test]
    fn reservations_on_nodes_with_limits_are_serialized() {
        let (lock, quota) = (Semaphore::new(1), Quota::new(Some(100), None, []));
        let turn = |storage, max_bytes| {
            let config = StreamConfig { storage, max_bytes, ..StreamConfig::default() };
            lock_reservations(&lock, &quota, &config).now_or_never()
        };

        let first = turn(StorageType::File, 60).flatten();

        assert!(first.is_some());
        assert!(turn(StorageType::File, 60).is_none(), "both would find room for 60 of 100");
        assert!(turn(StorageType::File, -1).is_some() && turn(StorageType::Memory, 60).is_some());
        drop(first);
        assert!(turn(StorageType::File, 60).is_some());
    }

    #[test]
    fn a_stream_has_as_many_subjects_as_it_wants_but_only_so_many_with_wildcards() {
        let subjects = |count: usize, ending: &str| -> Vec<String> {
            (0..count).map(|number| format!("{number}.{ending}")).collect()
        };

        assert_eq!(check_wildcards(subjects(WILDCARDS_MAX + 1, "a").iter()), Ok(()));
        assert_eq!(check_wildcards(subjects(WILDCARDS_MAX, "*").iter()), Ok(()));
        assert!(check_wildcards(subjects(WILDCARDS_MAX + 1, "*").iter()).is_err());
    }
}
