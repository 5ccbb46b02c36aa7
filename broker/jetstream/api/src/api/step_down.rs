//! Leadership transfer on request: of a stream, of a consumer (its stream's leader), and of the meta group.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_protocol::api::envelope;
use levee_protocol::api::response::Done;
use levee_protocol::api::{ApiError, Placement, StepDownRequest};
use levee_protocol::ids::NodeId;
use levee_raft::Group;
use levee_replica::stream::LeaderHandle;
use levee_runtime::clock;
use levee_upkeep::balance;
use levee_upkeep::membership::voters;

use crate::api::context::{ApiResult, Context};

/// How long a step-down waits for its preferred server to catch up. Well within the five seconds that clients wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn stream(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    transfer_stream_leadership(cx, &led, placement(cx)?).await
}

pub(super) async fn consumer(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    // Checks the state machine, because a new leader may not have started the driver yet.
    let name = cx.consumer()?;
    if led.replica.read(|machine, _| machine.consumer(&name).is_none()) {
        return Err(ApiError::consumer_not_found());
    }
    let placement = placement(cx)?;
    // Leader balancing tools also name the cluster. Consumer leaders are balanced with their streams: moved
    // one by one, each would take the others along, and the next would bring them back.
    if !placement.preferred.is_empty() && placement.cluster == cx.jetstream.nodes.identity().cluster {
        return Ok(cx.request.endpoint.success(&Done::OK));
    }
    transfer_stream_leadership(cx, &led, placement).await
}

pub(super) async fn meta(cx: &Context<'_>) -> ApiResult {
    let group = cx.jetstream.nodes.meta().group().ok_or_else(ApiError::not_available)?;
    let placement = placement(cx)?;
    let to = match successor(cx, group, &placement, None).await {
        Ok(voter) => voter,
        Err(error) => {
            let learner = placed_learner(cx, group, &placement).ok_or(error)?;
            voters::promote(&cx.jetstream.nodes, group, learner).await.map_err(ApiError::raft_general)?;
            learner
        }
    };
    group.transfer(to).await.map_err(ApiError::raft_general)?;
    Ok(cx.request.endpoint.success(&Done::OK))
}

/// A learner that is caught up and matches the placement.
fn placed_learner(cx: &Context<'_>, group: &Group, placement: &Placement) -> Option<NodeId> {
    let (nodes, meta) = (&cx.jetstream.nodes, cx.jetstream.nodes.meta());
    group.status().learners.into_iter().find(|node| {
        let is_wanted = match placement.preferred.as_str() {
            "" => is_placed(cx, placement, *node),
            name => nodes.name(*node) == name,
        };
        let is_member = meta.read(|machine| machine.node(*node).is_some());
        is_wanted && is_member && nodes.is_connected(*node) && group.is_caught_up(*node)
    })
}

fn is_placed(cx: &Context<'_>, Placement { cluster, tags, .. }: &Placement, node: NodeId) -> bool {
    (cluster.is_empty() || *cluster == cx.jetstream.nodes.identity().cluster)
        && cx.jetstream.nodes.meta().read(|machine| machine.has_tags(node, tags))
}

/// The requested placement of the next leader.
fn placement(cx: &Context<'_>) -> Result<Placement, ApiError> {
    let request: StepDownRequest = envelope::parse_request(cx.body, cx.strictness())?;
    Ok(request.placement.unwrap_or_default())
}

/// A single-replica stream keeps its leader without an error: balancing tools request a step-down for every
/// stream and stop at the first errors.
async fn transfer_stream_leadership(cx: &Context<'_>, led: &LeaderHandle, placement: Placement) -> ApiResult {
    let group = led.replica.group();
    let is_moving = led.replica.assignment().moving.is_some();
    if !is_moving && group.status().voters == BTreeSet::from([cx.jetstream.nodes.node()]) {
        return Ok(cx.request.endpoint.success(&Done::OK));
    }
    let by_tags = balance::successor_by_tags(&cx.jetstream.nodes, &led.replica);
    let to = successor(cx, group, &placement, by_tags).await?;
    balance::pin(&cx.jetstream.balancer, group.id(), to);
    led.replica.transfer_leadership(to).await.map_err(ApiError::raft_general)?;
    Ok(cx.request.endpoint.success(&Done::OK))
}

/// The next leader. As in nats-server, a preferred server overrides the rest of the placement, and another replica takes
/// over if the preferred one can't. `by_tags` is the choice of the stream's leader tags.
async fn successor(
    cx: &Context<'_>,
    group: &Group,
    placement @ Placement { preferred, .. }: &Placement,
    by_tags: Option<NodeId>,
) -> Result<NodeId, ApiError> {
    if !preferred.is_empty() {
        let node = preferred_voter(cx, group, preferred)?;
        if catches_up(cx, group, node).await? {
            return Ok(node);
        }
    }
    let status = group.status();
    let followers = status.voters.iter().copied().filter(|node| *node != cx.jetstream.nodes.node());
    followers
        .filter(|node| {
            cx.jetstream.nodes.peers().is_connected(*node)
                && (!preferred.is_empty() || is_placed(cx, placement, *node))
        })
        // The follower with most of the log takes over fastest.
        .max_by_key(|node| {
            let replica = status.replicas.iter().find(|replica| replica.node == *node);
            let fitness = (group.can_take_over(*node), group.is_fit_to_lead(*node));
            (fitness, by_tags == Some(*node), replica.and_then(|replica| replica.matched))
        })
        .ok_or_else(|| ApiError::no_suitable_peers("no replacement peer connected"))
}

fn preferred_voter(cx: &Context<'_>, group: &Group, name: &str) -> Result<NodeId, ApiError> {
    if name == cx.jetstream.nodes.identity().name {
        return Err(ApiError::no_suitable_peers(format!("preferred server {name:?} is already leader")));
    }
    let named = group.status().voters.into_iter().find(|node| cx.jetstream.nodes.name(*node) == name);
    named.ok_or_else(|| ApiError::no_suitable_peers(format!("preferred server {name:?} not known")))
}

/// Whether a follower is connected and has nearly all of the log, or gets there soon. A transfer to one that is far behind
/// would time out and leave the group without a leader meanwhile.
async fn catches_up(cx: &Context<'_>, group: &Group, node: NodeId) -> Result<bool, ApiError> {
    let deadline = clock::monotonic() + CATCH_UP_TIMEOUT;
    while cx.jetstream.nodes.peers().is_connected(node) && clock::monotonic() < deadline {
        if !group.leadership().borrow().leading {
            return Err(ApiError::not_available());
        }
        if balance::is_current(&group.status(), node) {
            return Ok(true);
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    Ok(false)
}
