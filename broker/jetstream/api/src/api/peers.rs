//! Moving replicas, and evacuating or removing nodes: `STREAM.PEER.*`, `CONSUMER.PEER.*`, `SERVER.EVACUATE`
//! and `SERVER.REMOVE`. The meta group commits the move. Stream leaders catch up the new replicas before the
//! old ones are removed, so removing and evacuating a replica are the same here.

use levee_broker_core::meta::MetaReply;
use levee_meta::advisory;
use levee_protocol::api::response::Done;
use levee_protocol::api::{ApiError, PeerRequest, ServerPeerRequest, envelope};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{NodeRegistration, StreamAssignment};
use levee_protocol::ids::NodeId;
use levee_replica::stream::members::peer_id;
use levee_upkeep::recovery;

use crate::api::context::{ApiResult, Context, removal_failed};

/// The most streams that a refused removal names.
const NAMED_MAX: usize = 5;

pub(super) async fn stream(cx: &Context<'_>) -> ApiResult {
    let peer = requested_peer(cx)?;
    let name = cx.stream()?;
    let assignment = cx.jetstream.nodes.meta().read(|machine| machine.stream(cx.account, &name).cloned());
    let assignment = assignment.ok_or_else(ApiError::stream_not_found)?;
    let command = MetaCommand::MoveReplica {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        name,
        from: holder(cx, &assignment, &peer).ok_or_else(ApiError::peer_not_member)?,
        alive: cx.jetstream.nodes.reachable(),
    };
    match cx.jetstream.nodes.meta().propose(&command).await {
        Ok(MetaReply::Updated { .. }) => Ok(cx.request.endpoint.success(&Done::OK)),
        Ok(MetaReply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(removal_failed(&error)),
    }
}

/// A consumer is placed with its stream and can't move alone.
pub(super) fn consumer(cx: &Context<'_>) -> ApiResult {
    let peer = requested_peer(cx)?;
    let led = cx.local_leader()?;
    led.leader.driver_named(cx.request.consumer).ok_or_else(ApiError::consumer_not_found)?;
    holder(cx, &led.replica.assignment(), &peer).ok_or_else(ApiError::peer_not_member)?;
    let mut error = ApiError::peer_remap_failed();
    error.description.push_str(": consumers are where their stream is, remove the peer from that");
    Err(error)
}

pub(super) async fn remove_server(cx: &Context<'_>) -> ApiResult {
    let (server, request) = match requested_server(cx) {
        // nats-server's procedure removes the lost servers after `META.RESCUE`, which here has removed them.
        Err(error) if error == ApiError::server_not_member() && was_lost(cx) => {
            return Ok(cx.request.endpoint.success(&Done::OK));
        }
        server => server?,
    };
    let members = cx.jetstream.nodes.meta().read(|machine| machine.nodes().count());
    if members == 1 {
        let mut error = ApiError::peer_remap_failed();
        error.description.push_str(": it is the only server of the cluster");
        return Err(error);
    }
    let alive = cx.jetstream.nodes.reachable();
    if !request.lose_streams {
        check_nothing_lost(cx, &server, &alive)?;
    }
    let command = MetaCommand::RemoveNode { now: cx.jetstream.server.clock().now(), node: server.id, alive };
    match cx.jetstream.nodes.meta().propose(&command).await {
        Ok(MetaReply::Removed) => {
            tracing::info!("server {} ({}) is removed from the cluster on request", server.name, server.id);
            advisory::server_removed(&cx.jetstream.server, &server);
            Ok(cx.request.endpoint.success(&Done::OK))
        }
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(removal_failed(&error)),
    }
}

fn check_nothing_lost(cx: &Context<'_>, server: &NodeRegistration, alive: &[NodeId]) -> Result<(), ApiError> {
    let named = |stream: &StreamAssignment| format!("'{} > {}'", stream.account, stream.config.name);
    let lost: Vec<String> = cx
        .jetstream
        .nodes
        .meta()
        .read(|meta| meta.lost_with(server.id, alive).into_iter().map(named).collect());
    if lost.is_empty() {
        return Ok(());
    }
    let (name, first) = (&server.name, lost[..lost.len().min(NAMED_MAX)].join(", "));
    let more =
        if lost.len() > NAMED_MAX { format!(" and {} more", lost.len() - NAMED_MAX) } else { String::new() };
    let remedy = if alive.contains(&server.id) {
        "no other server can take that. Add one, or change the placement"
    } else {
        "it is offline. Start it and try again"
    };
    let mut error = ApiError::peer_remap_failed();
    error.description = format!(
        "{}: server {name} has the only copy of {first}{more}, and {remedy}. To give those messages up, run `levee server remove {name} --lose-streams`",
        error.description
    );
    Err(error)
}

pub(super) async fn evacuate_server(cx: &Context<'_>) -> ApiResult {
    let (server, request) = requested_server(cx)?;
    let command = if request.undo {
        MetaCommand::UndoDrain { node: server.id }
    } else {
        let (now, alive) = (cx.jetstream.server.clock().now(), cx.jetstream.nodes.reachable());
        MetaCommand::EvacuateNode { now, node: server.id, alive }
    };
    match cx.jetstream.nodes.meta().propose(&command).await {
        Ok(MetaReply::DrainUndone) => {
            tracing::info!("server {} gets replicas again on request", server.name);
            Ok(cx.request.endpoint.success(&Done::OK))
        }
        Ok(MetaReply::Evacuated) => {
            tracing::info!("evacuating server {} on request", server.name);
            Ok(cx.request.endpoint.success(&Done::OK))
        }
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(cx.failed(&error)),
    }
}

fn was_lost(cx: &Context<'_>) -> bool {
    let request = envelope::parse_request::<ServerPeerRequest>(cx.body, cx.strictness());
    request.is_ok_and(|request| recovery::was_lost(&cx.jetstream.server, &request.peer))
}

fn requested_peer(cx: &Context<'_>) -> Result<String, ApiError> {
    let request: PeerRequest = envelope::parse_request(cx.body, cx.strictness())?;
    if request.peer.is_empty() { Err(ApiError::bad_request()) } else { Ok(request.peer) }
}

/// The node that the request names, by the server's name or by the id that peer lists show.
fn requested_server(cx: &Context<'_>) -> Result<(NodeRegistration, ServerPeerRequest), ApiError> {
    if envelope::is_empty_request(cx.body) {
        return Err(ApiError::bad_request());
    }
    let request: ServerPeerRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let is_meant = |node: &&NodeRegistration| match request.peer_id.as_str() {
        "" => node.name == request.peer,
        id => peer_id(node.id) == id,
    };
    let found = cx.jetstream.nodes.meta().read(|machine| machine.nodes().find(is_meant).cloned());
    Ok((found.ok_or_else(ApiError::server_not_member)?, request))
}

/// The stream's replica node with this name or peer id.
fn holder(cx: &Context<'_>, assignment: &StreamAssignment, peer: &str) -> Option<NodeId> {
    let is_meant = |node: &NodeId| peer_id(*node) == peer || cx.jetstream.nodes.name(*node) == peer;
    assignment.replicas.iter().copied().find(is_meant)
}
