//! The error for a request that found no leader in time, if its stream is known to be offline.

use levee_protocol::api::ApiError;
use levee_protocol::api::endpoint::{Endpoint, Request, Scope};
use levee_protocol::ids::AccountName;
use levee_replica::stream::members;
use levee_upkeep::rebuild::offline;

use crate::JetStream;

/// The error that replaces "temporarily unavailable", if there is a more exact one.
pub(super) async fn cause(
    jetstream: &JetStream,
    account: &AccountName,
    request: &Request<'_>,
) -> Option<ApiError> {
    let needs_stream = matches!(request.endpoint.scope(), Scope::Stream | Scope::Consumer | Scope::Replica);
    let error = match request.endpoint {
        // Other sites and `levee site` repeat these for as long as they are unavailable.
        Endpoint::SiteInfo
        | Endpoint::SiteFence
        | Endpoint::SiteReclaim
        | Endpoint::SiteLeader
        | Endpoint::SitePromote
        | Endpoint::SiteRejoin
        | Endpoint::SiteRefresh
        | Endpoint::SiteImport => None,
        Endpoint::ConsumerInfo => Some(ApiError::consumer_offline()),
        Endpoint::StreamCreate | Endpoint::StreamUpdate => Some(ApiError::stream_offline()),
        _ => needs_stream.then(ApiError::stream_offline),
    };
    match error.filter(|_| are_all_servers_down(jetstream, account, request.stream)) {
        None if needs_stream => offline::error(&jetstream.rebuilds, account, request.stream).await,
        error => error,
    }
}

fn are_all_servers_down(jetstream: &JetStream, account: &AccountName, stream: &str) -> bool {
    // Without a meta leader, this node may be the one that is cut off.
    let has_meta_leader = jetstream.nodes.meta().group().is_some_and(|meta| meta.leader_seen().is_some());
    let group = jetstream.server.directory().group(account, stream).filter(|_| has_meta_leader);
    let stream =
        group.and_then(|group| jetstream.nodes.meta().read(|meta| meta.stream_of_group(group).cloned()));
    stream.is_some_and(|stream| !members::may_be_led(&jetstream.nodes, &stream))
}
