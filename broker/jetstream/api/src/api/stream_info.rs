//! `$JS.API.STREAM.INFO.*`, including the info of a stream that has no leader.

use std::time::Duration;

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope;
use levee_protocol::api::response::{SUBJECTS_PAGE, StreamDescribed};
use levee_protocol::api::{ApiError, ClusterInfo, PeerInfo, StreamAlternate, StreamInfo, StreamInfoRequest};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{NodeId, Seq, StreamName};
use levee_protocol::subject::Filter;
use levee_replica::stream::{members, remote_info};

use crate::JetStream;
use crate::api::context::{ApiResult, Context};
use crate::api::direct_get;
use crate::api::stream_info::subjects::Page;

mod subjects;

/// How long a list waits for leaders before it queries the other replicas. An info request for a stream that
/// can't elect a leader waits as long.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Most deleted sequences that are listed; nats-server lists all. Their count is always reported.
const DELETED_DETAILS_MAX: usize = 1_000_000;

pub(super) fn handle(cx: &Context<'_>) -> ApiResult {
    let request: StreamInfoRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let led = cx.local_leader()?;
    let from = usize::try_from(request.offset).unwrap_or(0);
    let permits = &cx.jetstream.server.permits().listings;
    // First, because the request is retried for as long as other listings hold the permits.
    let page = match Filter::parse(&request.subjects_filter) {
        Ok(filter) => subjects::page(permits, &led.replica, &filter, from, SUBJECTS_PAGE)
            .ok_or_else(ApiError::not_available)?,
        // A filter that no subject can match finds none, as if there was no filter.
        Err(_) => Page::default(),
    };
    let mut info = remote_info::of(&cx.jetstream.server, &led.replica);
    info.cluster.get_or_insert_with(|| members::this_node_leads(cx.jetstream.nodes.identity()));
    info.alternates = alternates(cx);
    info.config = info.config.shown();

    if request.deleted_details {
        info.state.deleted = led.replica.read(|machine, _| one_by_one(machine.deleted_outside_gaps()));
    }
    let Page { total, limit, subjects } = page;
    info.state.subjects = subjects;
    let (limit, offset) = if total > 0 { (limit, from) } else { (0, 0) };
    Ok(cx.request.endpoint.success(&StreamDescribed { total, offset, limit, info }))
}

/// Expands ranges into sequences, up to the limit.
fn one_by_one(runs: impl Iterator<Item = (Seq, Seq)>) -> Vec<u64> {
    runs.flat_map(|(first, last)| first.0..=last.0).take(DELETED_DETAILS_MAX).collect()
}

/// The response for a stream that lost its quorum, from the surviving replicas. `None` if it may have a
/// leader soon, or if subjects or deleted sequences are requested, which only a leader reports.
pub(super) async fn without_quorum(cx: &Context<'_>) -> Option<Vec<u8>> {
    if cx.request.endpoint != Endpoint::StreamInfo {
        return None;
    }
    let request: StreamInfoRequest = envelope::parse_request(cx.body, cx.strictness()).ok()?;
    if request.deleted_details || !request.subjects_filter.is_empty() {
        return None;
    }
    // A partitioned node can't tell which nodes are down: it may be the isolated one.
    cx.jetstream.nodes.meta().group()?.leader_seen()?;
    let name = StreamName::parse(cx.request.stream).ok()?;
    let stream = cx.jetstream.nodes.meta().read(|machine| machine.stream(cx.account, &name).cloned())?;
    if members::has_quorum(&cx.jetstream.nodes, &stream) {
        return None;
    }
    let mut info = remote_info::from_replicas(&cx.jetstream.host, &[&stream]).await.remove(&stream.group)?;
    info.alternates = alternates(cx);
    info.config = info.config.shown();
    cx.jetstream.api_stats.record(cx.account, false);
    Some(cx.request.endpoint.success(&StreamDescribed { total: 0, offset: 0, limit: 0, info }))
}

/// The stream and its mirrors, if it has any: a client may read the nearest. Reported only in a cluster.
fn alternates(cx: &Context<'_>) -> Vec<StreamAlternate> {
    if !cx.jetstream.nodes.identity().has_cluster_name() {
        return Vec::new();
    }
    let Ok(origin) = StreamName::parse(cx.request.stream) else { return Vec::new() };
    let mut names = vec![cx.request.stream.to_owned()];
    cx.jetstream.nodes.meta().read(|machine| {
        let mirrors = direct_get::known_mirrors(machine, cx.account, &origin);
        names.extend(mirrors.map(|mirror| mirror.config.name.clone()));
    });
    if names.len() == 1 {
        return Vec::new();
    }
    let (domain, cluster) = (cx.jetstream.nodes.domain(), &cx.jetstream.nodes.identity().cluster);
    let alternate = |name| StreamAlternate { name, domain: domain.to_owned(), cluster: cluster.clone() };
    names.into_iter().map(alternate).collect()
}

/// Stream info from the meta state alone, for when no replica is reachable.
#[must_use]
pub(super) fn without_leader(jetstream: &JetStream, stream: &StreamAssignment) -> StreamInfo {
    let cluster = jetstream.nodes.identity().has_cluster_name().then(|| {
        let peer = |node: &NodeId| PeerInfo {
            name: jetstream.nodes.name(*node),
            offline: !jetstream.nodes.is_connected(*node),
            peer: members::peer_id(*node),
            ..PeerInfo::default()
        };
        ClusterInfo {
            name: jetstream.nodes.identity().cluster.clone(),
            raft_group: format!("S-R{}-{}", stream.replicas.len(), stream.group),
            replicas: stream.replicas.iter().map(peer).collect(),
            ..ClusterInfo::default()
        }
    });
    StreamInfo {
        config: stream.config.clone(),
        created: stream.created,
        cluster,
        ts: jetstream.server.clock().now(),
        ..StreamInfo::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_sequences_are_listed_one_by_one_up_to_a_million() {
        let listed = one_by_one([(Seq(2), Seq(3)), (Seq(5), Seq(400_004))].into_iter());
        assert_eq!((listed.len(), &listed[..3], listed.last()), (400_002, &[2, 3, 5][..], Some(&400_004)));

        assert_eq!(one_by_one([(Seq(1), Seq(u64::MAX))].into_iter()).len(), DELETED_DETAILS_MAX);
    }
}
