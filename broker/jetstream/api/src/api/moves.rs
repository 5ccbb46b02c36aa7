//! `ACCOUNT.STREAM.MOVE` moves one replica of a stream to another node. `STREAM.CANCEL_MOVE` and its account
//! variant cancel an unfinished move, including one caused by scaling or a new placement.

use levee_broker_core::meta::MetaReply;
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::{ApiError, MoveRequest, envelope};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_replica::stream::remote_info;

use crate::api::context::{ApiResult, Context, non_idempotent_failure, non_retryable};

pub(super) async fn begin(cx: &Context<'_>) -> ApiResult {
    let request: MoveRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let (account, name) = stream(cx)?;
    let command = MetaCommand::MoveStream {
        now: cx.jetstream.server.clock().now(),
        account: account.clone(),
        name,
        from: source_node(cx, &request)?,
        tags: request.tags,
        alive: cx.jetstream.nodes.reachable(),
    };
    propose_move(cx, &account, &command).await
}

pub(super) async fn cancel(cx: &Context<'_>) -> ApiResult {
    let (account, name) = stream(cx)?;
    let now = cx.jetstream.server.clock().now();
    let command = MetaCommand::CancelMove { now, account: account.clone(), name };
    propose_move(cx, &account, &command).await
}

/// The requested stream, in the account that the request names or else in the caller's.
fn stream(cx: &Context<'_>) -> Result<(AccountName, StreamName), ApiError> {
    let account = match cx.request.account {
        "" => cx.account.clone(),
        named => AccountName::parse(named).map_err(|_| ApiError::account_not_found())?,
    };
    // The streams of a removed account stay on disk, and must not keep a server from being drained.
    let has_streams = || cx.jetstream.nodes.meta().read(|meta| meta.streams(&account).next().is_some());
    if !cx.jetstream.server.accounts().exists(&account) && !has_streams() {
        return Err(ApiError::account_not_found());
    }
    let name = cx.stream()?;
    if cx.jetstream.server.directory().group(&account, name.as_str()).is_none() {
        return Err(ApiError::stream_not_found());
    }
    Ok((account, name))
}

/// The node to move the replica from, if the request names one.
fn source_node(cx: &Context<'_>, request: &MoveRequest) -> Result<Option<NodeId>, ApiError> {
    if request.server.is_empty() {
        return Ok(None);
    }
    if !["", &cx.jetstream.nodes.identity().cluster].contains(&request.cluster.as_str()) {
        return Err(ApiError::server_not_member());
    }
    let named = cx
        .jetstream
        .nodes
        .meta()
        .read(|machine| machine.nodes().find(|node| node.name == request.server).map(|node| node.id));
    named.map(Some).ok_or_else(ApiError::server_not_member)
}

async fn propose_move(cx: &Context<'_>, account: &AccountName, command: &MetaCommand) -> ApiResult {
    match cx.jetstream.nodes.meta().propose(command).await {
        Ok(MetaReply::Updated { assignment, .. }) => {
            advisory::stream_action(&cx.jetstream.server, account, cx.request.stream, Action::Modify);
            // A retry would find this move already in progress.
            let info = remote_info::decided(&cx.jetstream.host, &assignment).await.map_err(|_| {
                non_retryable("it is decided, but the stream has no leader that carries it out now")
            })?;
            Ok(cx.request.endpoint.success(&info))
        }
        Ok(MetaReply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(non_idempotent_failure(&error, "it may have been decided")),
    }
}
