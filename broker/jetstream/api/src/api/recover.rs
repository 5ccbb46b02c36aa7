//! `$JS.API.META.RESCUE` and `$JS.API.LEVEE.RECOVER.*`. The server that receives them handles them, with or without a meta leader.

use levee_meta::advisory;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::recovery::{RecoveryRequest, RescueRequest, Rescued};
use levee_upkeep::recovery;
use serde_json::json;

use crate::api::context::{ApiResult, Context};

pub(super) async fn plan(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let prepared = recovery::prepare(&cx.jetstream.server).await.map_err(ApiError::recovery_refused)?;
    Ok(cx.request.endpoint.success(&prepared.plan))
}

pub(super) async fn start(cx: &Context<'_>) -> ApiResult {
    let request: RecoveryRequest = envelope::parse_request(cx.body, Strictness::Strict)?;
    let mut prepared = recovery::prepare(&cx.jetstream.server).await.map_err(ApiError::recovery_refused)?;
    prepared.plan.leaves_gaps &= !request.no_gap;
    if prepared.plan.servers != request.servers {
        return Err(ApiError::recovery_refused("the connected servers are not those of the confirmed plan"));
    }
    recovery::start(&cx.jetstream.recovery, prepared).map_err(ApiError::recovery_refused)?;
    Ok(cx.request.endpoint.success(&cx.jetstream.recovery.status()))
}

pub(super) fn status(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    Ok(cx.request.endpoint.success(&cx.jetstream.recovery.status()))
}

/// As in nats-server, errors name the responding server too.
pub(super) async fn rescue(cx: &Context<'_>) -> ApiResult {
    let identity = cx.jetstream.nodes.identity();
    Ok(match try_rescue(cx).await {
        Ok(rescued) => Endpoint::MetaRescue.success(&rescued),
        Err(error) => {
            let tail =
                format!("\"server\":{},\"server_id\":{}", json!(identity.name), json!(identity.server_id));
            envelope::failure("meta_rescue_response", &error, &tail)
        }
    })
}

/// The reasons that begin with `raft:` are nats-server's.
async fn try_rescue(cx: &Context<'_>) -> Result<Rescued, ApiError> {
    if envelope::is_empty_request(cx.body) {
        return Err(ApiError::bad_request());
    }
    let RescueRequest { quorum_needed } = envelope::parse_request(cx.body, Strictness::Strict)?;
    let group = cx
        .jetstream
        .nodes
        .meta()
        .group()
        .ok_or_else(|| ApiError::rescue_not_applied("raft: log is empty"))?;
    let prev_quorum = group.stable_voters().len() / 2 + 1;
    let new_quorum = usize::try_from(quorum_needed).ok().filter(|quorum| (1..=prev_quorum).contains(quorum));
    let new_quorum = new_quorum.ok_or_else(|| {
        ApiError::rescue_not_applied("raft: rescue quorum must be between 1 and current quorum")
    })?;
    if group.leader_seen().is_some() {
        return Err(ApiError::rescue_not_applied("raft: leader is known"));
    }
    let prepared = recovery::prepare(&cx.jetstream.server).await.map_err(ApiError::rescue_not_applied)?;
    if prepared.plan.meta_source.is_none() {
        return Err(ApiError::rescue_not_applied("the connected servers are a quorum of the meta group"));
    }
    let survivors = prepared.plan.servers.iter().filter(|server| server.survives).count();
    if survivors < new_quorum {
        return Err(ApiError::rescue_not_applied(format!(
            "the quorum needs {new_quorum} servers, and the connected ones are {survivors}"
        )));
    }
    recovery::start(&cx.jetstream.recovery, prepared).map_err(ApiError::rescue_not_applied)?;
    let identity = cx.jetstream.nodes.identity();
    let rescued = Rescued {
        server: identity.name.clone(),
        server_id: identity.server_id.clone(),
        prev_quorum,
        new_quorum,
    };
    advisory::meta_rescue(&cx.jetstream.server, &rescued);
    Ok(rescued)
}
