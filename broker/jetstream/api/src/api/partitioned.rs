//! Requests that name a partitioned stream. No stream has that name, so they reach the meta leader.

use std::collections::BTreeMap;

use futures::future::join_all;
use levee_broker_core::meta::protection;
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::consumer_span::MISSING_KEY;
use levee_protocol::api::endpoints::{Endpoint, Scope};
use levee_protocol::api::response::{Purged, StreamDescribed};
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::api::{
    ApiError, PurgeRequest, StreamConfig, StreamInfo, StreamInfoRequest, code, envelope,
};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, StreamName};
use levee_protocol::topic::{self, KeyRule};
use levee_replica::log;
use levee_replica::stream::{members, remote_info};

use crate::api::context::{ApiResult, Context};
use crate::api::stream_info::{LIST_TIMEOUT, without_leader};

/// The partitions of the stream in a request that would otherwise go to that stream's leader.
pub(super) fn addressed(cx: &Context<'_>) -> Vec<StreamAssignment> {
    let is_elsewhere = matches!(cx.request.endpoint.scope(), Scope::Local | Scope::Meta);
    if is_elsewhere || cx.jetstream.server.directory().group(cx.account, cx.request.stream).is_some() {
        return Vec::new();
    }
    cx.jetstream.nodes.meta().read(|meta| meta.partitions(cx.account, cx.request.stream).cloned().collect())
}

/// Info and purge cover all partitions, unless they concern sequences, which each partition assigns by itself.
pub(super) async fn handle(cx: &Context<'_>, partitions: Vec<StreamAssignment>) -> ApiResult {
    let (endpoint, refusal) = (cx.request.endpoint, ApiError::stream_is_partitioned(cx.request.stream));
    if endpoint == Endpoint::StreamInfo {
        let request: StreamInfoRequest = envelope::parse_request(cx.body, cx.strictness())?;
        if request.deleted_details || !request.subjects_filter.is_empty() {
            return Err(refusal);
        }
        let mut info = sum(cx, from_leaders(cx, &partitions).await, &partitions).await?;
        super::spanning::count_once(cx, &mut info).await;
        return Ok(endpoint.success(&StreamDescribed { total: 0, offset: 0, limit: 0, info }));
    }
    if endpoint != Endpoint::StreamPurge {
        return Err(refusal);
    }
    let request: PurgeRequest = envelope::parse_request(cx.body, cx.strictness())?;
    if request.seq > 0 || request.keep > 0 {
        return Err(refusal);
    }
    let purge = |one: &StreamAssignment| {
        cx.jetstream.local_api.send(cx.account, endpoint, &one.config.name, &request)
    };
    let purges: Vec<_> = partitions.iter().map(purge).collect();
    let outcomes: Vec<Result<Purged, ApiError>> = join_all(purges).await;
    let (mut count, mut unreached, mut failure) = (0, Vec::new(), None);
    for (partition, outcome) in partitions.iter().zip(outcomes) {
        match outcome {
            Ok(done) => count += done.purged,
            Err(error) if matches!(error.err_code, code::NOT_AVAILABLE | code::STREAM_OFFLINE) => {
                unreached.push(partition.config.name.as_str());
                failure = failure.or(Some(error));
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(mut error) = failure {
        // With another description, the dispatcher does not repeat the purge.
        error.description.push_str("; all partitions were purged, except perhaps ");
        error.description.push_str(&unreached.join(", "));
        return Err(error);
    }
    Ok(endpoint.success(&Purged::count(count)))
}

/// Waits until every server can reach the partitions as meta has just decided them. Returns the info of the
/// stream or partition in the request. A partition without a quorum adopts the decision when it returns.
pub(super) async fn decided(
    cx: &Context<'_>,
    partitions: &[StreamAssignment],
    action: Action,
) -> Result<StreamInfo, ApiError> {
    let infos = remote_info::adopted(&cx.jetstream.host, &with_quorum(cx, partitions), LIST_TIMEOUT).await;
    if with_quorum(cx, partitions).iter().any(|one| !infos.contains_key(&one.group)) {
        return Err(ApiError::not_available());
    }
    let info = sum(cx, infos, partitions).await?;
    let waits: Vec<_> = with_quorum(cx, partitions)
        .iter()
        .map(|one| remote_info::reachable(&cx.jetstream.server, one.group, one.revision))
        .collect();
    join_all(waits).await;
    advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, action);
    match partitions.iter().find(|one| one.config.name == cx.request.stream) {
        Some(named) => remote_info::decided(&cx.jetstream.host, named).await,
        None => Ok(info),
    }
}

/// The partitions that have a leader or can elect one.
fn with_quorum<'a>(cx: &Context<'_>, partitions: &'a [StreamAssignment]) -> Vec<&'a StreamAssignment> {
    partitions.iter().filter(|one| members::has_quorum(&cx.jetstream.nodes, one)).collect()
}

/// The infos that the partitions' leaders give, as of these assignments.
async fn from_leaders(cx: &Context<'_>, partitions: &[StreamAssignment]) -> BTreeMap<GroupId, StreamInfo> {
    let wanted = with_quorum(cx, partitions).iter().map(|one| (one.group, one.revision)).collect();
    remote_info::from_leaders(&cx.jetstream.host, wanted, LIST_TIMEOUT).await
}

/// The info of all partitions together. Any replica stands in for a leader that has not responded. A partition without one counts as
/// empty, and the metadata names it.
async fn sum(
    cx: &Context<'_>,
    mut infos: BTreeMap<GroupId, StreamInfo>,
    partitions: &[StreamAssignment],
) -> Result<StreamInfo, ApiError> {
    let unled: Vec<_> = partitions.iter().filter(|one| !infos.contains_key(&one.group)).collect();
    let mut held = remote_info::from_replicas(&cx.jetstream.host, &unled).await;
    if infos.is_empty() && held.is_empty() {
        return Err(ApiError::not_available());
    }
    let (mut all, mut missing) = (Vec::new(), Vec::new());
    for one in partitions {
        // A replica without a leader may lack the latest configuration.
        let of_replica =
            held.remove(&one.group).map(|info| StreamInfo { config: one.config.clone(), ..info });
        all.push(infos.remove(&one.group).or(of_replica).unwrap_or_else(|| {
            missing.extend(one.partition().map(|own| own.index.to_string()));
            without_leader(cx.jetstream, one)
        }));
    }
    let mut info = StreamInfo::of_partitions(all).ok_or_else(ApiError::not_available)?;
    cx.jetstream.nodes.domain().clone_into(&mut info.domain);
    info.config = info.config.shown();
    if !missing.is_empty() {
        info.config.metadata.insert(MISSING_KEY.to_owned(), missing.join(","));
    }
    Ok(info)
}

/// Refuses another key while the partitions have messages.
pub(super) async fn check_key(
    cx: &Context<'_>,
    partitions: &[StreamAssignment],
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let Some(old) = partitions.iter().find(|one| KeyRule::of(&one.config) != KeyRule::of(config)) else {
        return Ok(());
    };
    let infos = from_leaders(cx, partitions).await;
    topic::check_key(&old.config, config, infos.values().map(|info| info.state.messages).sum())?;
    if infos.len() < partitions.len() { Err(ApiError::not_available()) } else { Ok(()) }
}

/// A topic's id derives from its first existing partition. This pins the id if creating or deleting the stream in the request
/// would make that another one.
pub(super) async fn keep_topic_id(cx: &Context<'_>) -> Result<(), ApiError> {
    let (meta, name) = (cx.jetstream.nodes.meta(), cx.stream()?);
    let deletes =
        matches!(cx.request.endpoint, Endpoint::StreamDelete | Endpoint::SitePrune | Endpoint::BackupReplace);
    let first = meta.read(|meta| {
        let whole = if deletes {
            meta.partitioned_of(meta.stream(cx.account, &name)?)?
        } else {
            meta.partitioned(cx.account, name.as_str()).filter(|whole| whole.missing().next() == Some(0))?
        };
        let first = meta.partitions(cx.account, whole.name()).next()?;
        let is_replaced = !deletes || first.config.name == name.as_str();
        // A standby gets the id with its origin's configuration.
        let is_derived = whole.config.topic_born().is_none() && whole.config.mirror.is_none();
        let whole_name = StreamName::parse(whole.name()).ok()?;
        (is_replaced && is_derived).then_some((whole_name, first.group, first.created))
    });
    let Some((name, group, created)) = first else { return Ok(()) };
    // A partition may be deleted because its servers are lost. Its lineage began here, unless it was promoted or restored.
    let position = log::positions(&cx.jetstream.host, &[group]).await.remove(&group);
    let born = position.map_or(created.0, |position| position.lineage.born);
    let pin = MetaCommand::PinTopicId { account: cx.account.clone(), name, born };
    meta.propose(&pin).await.map(drop).map_err(|error| cx.failed(&error))
}

/// A plain stream that gets partitions is renamed, which its consumers and standbys would not survive. A site that protects the
/// whole account replaces the standby, which costs nothing while the stream is empty.
pub(super) async fn check_renaming(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    if !(cx.stream_exists()
        && cx.jetstream.nodes.meta().read(|meta| meta.is_for_partitions(cx.account, config)))
    {
        return Ok(());
    }
    let api = &cx.jetstream.local_api;
    let info: StreamInfo = api.send(cx.account, Endpoint::StreamInfo, &config.name, &()).await?;
    let site: Replication = api.send(cx.account, Endpoint::SiteInfo, &config.name, &()).await?;
    let mut are_replaced = true;
    for lag in &site.standbys {
        let is_covered = |meta: &_| protection::is_covered(meta, cx.account, &lag.site, &config.name);
        are_replaced &= site.messages == 0
            && lag.stream == config.name
            && lag.connected
            && cx.jetstream.nodes.meta().read(is_covered)?;
    }
    if info.state.consumer_count == 0 && are_replaced && site.role == Role::Origin {
        let nodes = &cx.jetstream.nodes;
        return nodes.meta().read(|meta| {
            meta.check_unread(cx.account, &config.name, |origin| origin.is_near(nodes.domain()))
        });
    }
    Err(ApiError::stream_invalid_config(
        "partitioning renames the stream, so it must have no consumers and no copy in another site, except an empty one that `protect --all` covers",
    ))
}
