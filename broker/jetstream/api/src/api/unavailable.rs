//! Which failed attempts at a request are retried, and the error once no attempt is left.
//!
//! "Temporarily unavailable" without an addition tells the client that its request has changed nothing.

use bytes::Bytes;
use levee_cluster::CallError;
use levee_meta::unavailable::{self, Failure as _, outcome_unknown};
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::{Endpoint, Request, Scope};
use levee_protocol::ids::AccountName;
use levee_replica::stream::members;
use levee_upkeep::rebuild::offline;

use crate::JetStream;
use crate::api::context::{ApiResult, describe, non_retryable};

/// Whether the request failed because there is no leader now, and can be retried.
pub(super) fn is_unavailable(answer: &ApiResult) -> bool {
    matches!(answer, Err(error) if *error == ApiError::not_available() || *error == outcome_unknown())
}

/// Marks a handler's request for a retry as an unknown outcome. Even if its last step had no effect, an earlier one may have.
/// The handler of a request that is not idempotent asks for a retry only if it has changed nothing.
pub(super) fn handler_outcome(request: &Request<'_>, answer: ApiResult) -> ApiResult {
    if is_unavailable(&answer) && !is_read(request.endpoint) && !is_non_idempotent(request) {
        return Err(outcome_unknown());
    }
    answer
}

/// Converts the outcome of a peer RPC into a response or an error.
pub(super) fn peer_outcome(
    account: &AccountName,
    request: &Request<'_>,
    answer: Result<Bytes, CallError>,
) -> ApiResult {
    let failure = match answer {
        // The peer asks for a retry, and does not say how far it got.
        Ok(answer) if answer.is_empty() => return handler_outcome(request, Err(ApiError::not_available())),
        Ok(answer) => return Ok(answer.into()),
        Err(failure) => failure,
    };
    if is_read(request.endpoint) {
        return Err(unavailable::because(describe(account, request), failure));
    }
    let retried = Err(unavailable::failed(describe(account, request), &failure));
    if !failure.is_outcome_unknown() {
        retried
    } else if is_non_idempotent(request) {
        Err(non_retryable("it may have been done"))
    } else {
        Err(outcome_unknown())
    }
}

/// Whether a request is not idempotent, and so must not be retried once executed. Removals and moves would
/// report nothing left to do, a generated name would create a second consumer, a reset would redeliver what
/// was delivered since, two snapshots would arrive interleaved, and a merge could add its messages twice.
pub(super) fn is_non_idempotent(request: &Request<'_>) -> bool {
    if request.endpoint == Endpoint::ConsumerCreate {
        return request.consumer.is_empty();
    }
    matches!(
        request.endpoint,
        Endpoint::MessageDelete
            | Endpoint::BackupMerge
            | Endpoint::ConsumerDelete
            | Endpoint::ConsumerReset
            | Endpoint::StreamDelete
            | Endpoint::StreamPurge
            | Endpoint::EraseStart
            | Endpoint::StreamSnapshot
            | Endpoint::StreamPeerRemove
            | Endpoint::StreamPeerEvacuate
            | Endpoint::StreamCancelMove
            | Endpoint::ServerRemove
            | Endpoint::AccountStreamMove
            | Endpoint::AccountStreamCancelMove
    )
}

/// Whether a request changes nothing. One that is not listed only gets a more cautious error.
pub(super) fn is_read(endpoint: Endpoint) -> bool {
    matches!(
        endpoint,
        Endpoint::AccountInfo
            | Endpoint::StreamInfo
            | Endpoint::StreamNames
            | Endpoint::StreamList
            | Endpoint::MessageGet
            | Endpoint::ConsumerInfo
            | Endpoint::ConsumerLanes
            | Endpoint::ConsumerNames
            | Endpoint::ConsumerList
            | Endpoint::ErasePlan
            | Endpoint::EraseStatus
            | Endpoint::UpgradeStatus
            | Endpoint::RebalancePlan
            | Endpoint::RebalanceStatus
            | Endpoint::SiteStatus
            | Endpoint::SiteCheck
            | Endpoint::SiteInfo
            | Endpoint::BackupContents
            | Endpoint::BackupRead
            | Endpoint::BackupAccounts
            | Endpoint::BackupResources
    )
}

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
