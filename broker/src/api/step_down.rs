//! Leaders that are asked to hand over: of a stream, of a consumer (which is its stream's), of meta.

use std::collections::BTreeSet;

use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::response::Done;
use levee_protocol::api::{ApiError, Placement, StepDownRequest};
use levee_protocol::ids::NodeId;
use levee_raft::Group;

use crate::api::context::{Answer, Context};
use crate::stream::Led;

pub(super) async fn stream(cx: &Context<'_>) -> Answer {
    let led = cx.led()?;
    hand_over_stream(cx, &led, placement(cx)?).await
}

pub(super) async fn consumer(cx: &Context<'_>) -> Answer {
    let led = cx.led()?;
    // It is known before a leader that has just begun has built it.
    let name = cx.consumer()?;
    if led.replica.read(|machine, _| machine.consumer(&name).is_none()) {
        return Err(ApiError::consumer_not_found());
    }
    let placement = placement(cx)?;
    // Whoever spreads leaders names the cluster as well. Those of consumers are spread with their streams: one by one, each
    // would take the others along, and the next would bring them back.
    if !placement.preferred.is_empty() && placement.cluster == cx.jetstream.identity().cluster {
        return Ok(cx.request.endpoint.success(&Done::OK));
    }
    hand_over_stream(cx, &led, placement).await
}

pub(super) async fn meta(cx: &Context<'_>) -> Answer {
    let group = cx.jetstream.meta().group().ok_or_else(ApiError::not_available)?;
    let to = successor(cx, group, placement(cx)?)?;
    group.transfer(to).await.map_err(ApiError::raft_general)?;
    Ok(cx.request.endpoint.success(&Done::OK))
}

/// Where the leader is wanted.
fn placement(cx: &Context<'_>) -> Result<Placement, ApiError> {
    let request: StepDownRequest = envelope::parse_request(cx.body, Strictness::Strict)?;
    Ok(request.placement.unwrap_or_default())
}

/// A stream that is on this node alone stays, and that is no error: whoever spreads leaders asks for all streams, and ends
/// at the first refusals.
async fn hand_over_stream(cx: &Context<'_>, led: &Led, placement: Placement) -> Answer {
    let group = led.replica.group();
    let is_moving = led.replica.assignment().moving.is_some();
    if !is_moving && group.status().voters == BTreeSet::from([cx.jetstream.node()]) {
        return Ok(cx.request.endpoint.success(&Done::OK));
    }
    let to = successor(cx, group, placement)?;
    led.replica.hand_over(to).await.map_err(ApiError::raft_general)?;
    Ok(cx.request.endpoint.success(&Done::OK))
}

/// Who is to lead.
fn successor(cx: &Context<'_>, group: &Group, placement: Placement) -> Result<NodeId, ApiError> {
    let status = group.status();
    let here = cx.jetstream.node();
    let mut candidates: Vec<NodeId> = status
        .voters
        .iter()
        .copied()
        .filter(|node| *node != here && cx.jetstream.peers().is_connected(*node))
        .collect();
    let Placement { cluster, tags, preferred } = placement;
    let is_elsewhere = !cluster.is_empty() && cluster != cx.jetstream.identity().cluster;
    candidates
        .retain(|node| !is_elsewhere && cx.jetstream.meta().read(|machine| machine.has_tags(*node, &tags)));
    let preferred = Some(preferred).filter(|name| !name.is_empty());
    match preferred {
        Some(name) if name == cx.jetstream.identity().name => {
            Err(ApiError::no_suitable_peers(format!("preferred server {name:?} is already leader")))
        }
        Some(name) => candidates
            .into_iter()
            .find(|node| cx.jetstream.node_name(*node) == name)
            .ok_or_else(|| ApiError::no_suitable_peers(format!("preferred server {name:?} not known"))),
        // Whoever has most of the log takes over fastest.
        None => candidates
            .into_iter()
            .max_by_key(|node| {
                let replica = status.replicas.iter().find(|replica| replica.node == *node);
                (group.is_fit_to_lead(*node), replica.and_then(|replica| replica.matched))
            })
            .ok_or_else(|| ApiError::no_suitable_peers("no replacement peer connected")),
    }
}
