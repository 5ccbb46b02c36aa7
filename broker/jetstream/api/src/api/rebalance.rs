//! `$JS.API.LEVEE.REBALANCE.PLAN`, `.MOVE` and `.STATUS`.

use levee_broker_core::meta::MetaReply;
use levee_meta::advisory;
use levee_protocol::api::ApiError;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::rebalance::ReplicaMove;
use levee_protocol::api::response::Done;
use levee_upkeep::balance::replicas;

use crate::api::context::{ApiResult, Context};

pub(super) async fn plan(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let plan = replicas::plan(&cx.jetstream.server).await?;
    Ok(cx.request.endpoint.success(&plan))
}

pub(super) async fn start_move(cx: &Context<'_>) -> ApiResult {
    let request: ReplicaMove = envelope::parse_request(cx.body, Strictness::Strict)?;
    if let Some(command) = replicas::move_command(&cx.jetstream.server, &request).await? {
        match cx.jetstream.nodes.meta().propose(&command).await {
            Ok(MetaReply::Updated { assignment, .. }) => {
                advisory::stream_action(
                    &cx.jetstream.server,
                    &assignment.account,
                    &request.stream,
                    Action::Modify,
                );
            }
            Ok(MetaReply::Rejected(error)) => return Err(error),
            Ok(_) => return Err(ApiError::not_available()),
            Err(error) => return Err(cx.failed(&error)),
        }
    }
    Ok(cx.request.endpoint.success(&Done::OK))
}

pub(super) fn status(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    Ok(cx.request.endpoint.success(&replicas::status(&cx.jetstream.nodes)))
}
