//! `$JS.API.STREAM.DELETE.*`

use levee_broker_core::meta::MetaReply;
use levee_copies::replication::records;
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::response::Done;
use levee_protocol::api::site::protection::PruneRequest;
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::command::MetaCommand;
use levee_replica::stream::remote_info;

use crate::api::context::{ApiResult, Context, removal_failed};
use crate::api::{partitioned, site};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    keep_records(cx).await?;
    delete(cx).await
}

/// Deletes a standby if its origin is gone.
pub(super) async fn prune(cx: &Context<'_>, PruneRequest { orphan_of }: PruneRequest) -> ApiResult {
    keep_records(cx).await?;
    site::require_orphan(cx, &orphan_of).await?;
    delete(cx).await
}

/// Records what must outlive the stream.
async fn keep_records(cx: &Context<'_>) -> Result<(), ApiError> {
    Box::pin(partitioned::keep_topic_id(cx)).await?;
    Box::pin(records::update(&cx.jetstream.replicator, cx.account, cx.request.stream)).await;
    Ok(())
}

async fn delete(cx: &Context<'_>) -> ApiResult {
    let command = MetaCommand::DeleteStream {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        name: cx.stream()?,
    };
    let deleted = match cx.jetstream.nodes.meta().propose(&command).await {
        Ok(MetaReply::Rejected(error)) => return Err(error),
        Ok(MetaReply::Deleted(assignment)) => vec![*assignment],
        Ok(MetaReply::Partitions(partitions)) => partitions,
        Err(error) => return Err(removal_failed(&error)),
        Ok(_) => return Err(ApiError::not_available()),
    };
    futures::future::join_all(
        deleted.into_iter().map(|stream| remote_info::await_deleted(&cx.jetstream.server, stream.group)),
    )
    .await;
    advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, Action::Delete);
    Ok(cx.request.endpoint.success(&Done::OK))
}
