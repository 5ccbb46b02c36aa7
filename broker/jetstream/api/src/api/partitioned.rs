//! Requests that name a partitioned stream. No stream has that name, so they reach the meta leader.

use futures::future::{join_all, try_join_all};
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::endpoint::Scope;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::response::{Purged, StreamDescribed};
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::api::{ApiError, Endpoint, PurgeRequest, StreamConfig, StreamInfo, StreamInfoRequest};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::Seq;
use levee_replica::stream::remote_info;

use crate::api::context::{ApiResult, Context, non_retryable};
use crate::api::stream_info::LIST_TIMEOUT;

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
        let request: StreamInfoRequest = envelope::parse_request(cx.body, Strictness::Strict)?;
        if request.deleted_details || !request.subjects_filter.is_empty() {
            return Err(refusal);
        }
        let info = info(cx, &partitions).await?;
        return Ok(endpoint.success(&StreamDescribed { total: 0, offset: 0, limit: 0, info }));
    }
    if endpoint != Endpoint::StreamPurge {
        return Err(refusal);
    }
    let request: PurgeRequest = envelope::parse_request(cx.body, Strictness::Strict)?;
    if request.seq > 0 || request.keep > 0 {
        return Err(refusal);
    }
    let purge = |one: &StreamAssignment| {
        cx.jetstream.local_api.request(cx.account, (endpoint, &one.config.name), &request)
    };
    let purges: Vec<_> = partitions.iter().map(purge).collect();
    let purged: Vec<Purged> = try_join_all(purges).await.map_err(|error| {
        if error == ApiError::not_available() {
            non_retryable("some partitions may have been purged")
        } else {
            error
        }
    })?;
    Ok(endpoint.success(&Purged::count(purged.iter().map(|one| one.purged).sum())))
}

/// Waits until every server can reach the partitions as meta has just decided them.
pub(super) async fn decided(
    cx: &Context<'_>,
    partitions: &[StreamAssignment],
    action: Action,
) -> Result<StreamInfo, ApiError> {
    let info = info(cx, partitions).await?;
    let waits: Vec<_> = partitions
        .iter()
        .map(|one| remote_info::reachable(&cx.jetstream.server, one.group, one.revision))
        .collect();
    join_all(waits).await;
    advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, action);
    Ok(info)
}

/// The counts of all partitions together, with the sequences that one stream with these counts would have.
async fn info(cx: &Context<'_>, partitions: &[StreamAssignment]) -> Result<StreamInfo, ApiError> {
    let wanted = partitions.iter().map(|one| (one.group, one.revision)).collect();
    let mut infos = remote_info::from_leaders(&cx.jetstream.host, wanted, LIST_TIMEOUT).await.into_values();
    let first = (infos.len() == partitions.len()).then(|| infos.next()).flatten();
    let StreamInfo { config, created, state: mut all, domain, ts, .. } =
        first.ok_or_else(ApiError::not_available)?;
    for StreamInfo { state, .. } in infos {
        if state.messages > 0 && (all.messages == 0 || state.first_ts < all.first_ts) {
            all.first_ts = state.first_ts;
        }
        all.messages += state.messages;
        all.bytes += state.bytes;
        all.num_subjects += state.num_subjects;
        all.num_deleted += state.num_deleted;
        all.consumer_count += state.consumer_count;
        all.last_seq.0 = all.last_seq.0.saturating_add(state.last_seq.0);
        all.last_ts = all.last_ts.max(state.last_ts);
    }
    if all.last_seq > Seq::NONE {
        all.first_seq = Seq(all.last_seq.0.saturating_sub(all.messages + all.num_deleted).saturating_add(1));
    }
    let config = StreamConfig { name: cx.request.stream.to_owned(), ..config.shown() };
    Ok(StreamInfo { config, created, state: all, domain, ts, ..StreamInfo::default() })
}

/// A plain stream that gets partitions is renamed, which its consumers and standbys would not survive.
pub(super) async fn check_renaming(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    if !(cx.stream_exists()
        && cx.jetstream.nodes.meta().read(|meta| meta.is_for_partitions(cx.account, config)))
    {
        return Ok(());
    }
    let api = &cx.jetstream.local_api;
    let info: StreamInfo = api.request(cx.account, (Endpoint::StreamInfo, &config.name), &()).await?;
    let site: Replication = api.request(cx.account, (Endpoint::SiteInfo, &config.name), &()).await?;
    if info.state.consumer_count == 0 && site.standbys.is_empty() && site.role == Role::Origin {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(
        "partitioning renames the stream, so it must have no consumers and no copy in another site",
    ))
}
