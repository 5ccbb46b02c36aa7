//! Lets a server that has lost its store directory join again under its name (broker/design/membership.md).
//!
//! It is a new node with a new id, so Raft is safe whatever is decided here. But the removal of the old member is permanent.
//! So the meta leader first establishes that the old member is gone, and that no stream depends on it.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use levee_broker_core::meta::{Fate, MetaReply};
use levee_cluster::calls::Call;
use levee_cluster::kinds::Forward;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::advisory;
use levee_meta::server::Server;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::NodeId;
use levee_runtime::clock;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long no member must have heard from the old one. A server that runs dials its peers several times in this time.
const SILENCE_MIN: Duration = Duration::from_secs(5);
/// How long after the new server's start a member may still have processed what the old one sent before it.
const OVERLAP_MAX: Duration = Duration::from_secs(3);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the log repeats an obstacle.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most streams that a message names.
const NAMED_MAX: usize = 5;

/// The meta leader's attempts, by the node that wants a member's name.
#[derive(Default)]
pub(super) struct Replacements(BTreeMap<NodeId, Attempt>);

struct Attempt {
    at: Instant,
    logged: Option<(Obstacle, Instant)>,
}

/// Why a member is not replaced. The texts continue "the name belongs to node ..., which had another store directory".
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
enum Obstacle {
    #[error("and this server is a member under another name")]
    Renamed,
    #[error("and was still running after the new server had started")]
    Overlap,
    #[error("and without it there is no quorum for {0}")]
    NoQuorum(String),
    #[error("and had the only replica of {0}, which another site may have taken over")]
    OtherSite(String),
}

impl Replacements {
    /// Forgets the nodes that have disconnected.
    pub(super) fn prune(&mut self, server: &Server) {
        self.0.retain(|node, _| server.nodes.is_connected(*node));
    }

    /// Registers `node` in the place of `holder`, which has its name, if that is safe now. Returns whether it did.
    pub(super) async fn attempt(
        &mut self,
        server: &Server,
        holder: &NodeRegistration,
        node: &NodeRegistration,
    ) -> bool {
        if self.0.get(&node.id).is_some_and(|last| last.at.elapsed() < ATTEMPT_INTERVAL) {
            return false;
        }
        let outcome = replace(server, holder, node).await;
        let now = clock::monotonic();
        let attempt = self.0.entry(node.id).or_insert(Attempt { at: now, logged: None });
        attempt.at = now;
        outcome.unwrap_or_else(|obstacle| {
            attempt.report(server, holder, node.id, obstacle);
            false
        })
    }
}

impl Attempt {
    fn report(&mut self, server: &Server, holder: &NodeRegistration, node: NodeId, obstacle: Obstacle) {
        let NodeRegistration { id, name, .. } = holder;
        let reason = format!(
            "the name {name} belongs to the server with the id {id}, which had another store directory, {obstacle}; if that directory is lost for \
             good, remove its server: `levee server remove {name}`; if not, start the server with it, or give the new one \
             another server_name"
        );
        let is_due = self
            .logged
            .as_ref()
            .is_none_or(|(logged, at)| *logged != obstacle || at.elapsed() > LOG_INTERVAL);
        if is_due {
            tracing::error!("server {name} ({node}) can't join: {reason}");
            self.logged = Some((obstacle, self.at));
        }
        // A lost notification is repeated later.
        let _ = server.nodes.peers().forward(node, Forward::JoinRefused, reason.into());
    }
}

/// False if it is too early to tell whether `holder` is gone, or if the proposal failed.
async fn replace(
    server: &Server,
    holder: &NodeRegistration,
    node: &NodeRegistration,
) -> Result<bool, Obstacle> {
    if server.nodes.meta().read(|meta| meta.node(node.id).is_some()) {
        return Err(Obstacle::Renamed);
    }
    if !is_gone(server, holder.id, node.id).await? {
        return Ok(false);
    }
    let alive = server.nodes.reachable();
    let streams_with = |wanted: Fate| -> Vec<String> {
        server.nodes.meta().read(|meta| {
            let streams = meta.fates(holder.id, &alive).filter(|(_, fate)| *fate == wanted);
            streams.map(|(stream, _)| format!("'{} > {}'", stream.account, stream.config.name)).collect()
        })
    };
    let (blocking, emptied) = (streams_with(Fate::Blocks), streams_with(Fate::Emptied));
    if !blocking.is_empty() {
        return Err(Obstacle::NoQuorum(list(&blocking)));
    }
    // Only a stream's own log records that it is fenced, so the empty stream would accept writes beside the promoted one.
    if !emptied.is_empty() && server.links().has_remotes() {
        return Err(Obstacle::OtherSite(list(&emptied)));
    }
    let command =
        MetaCommand::ReplaceNode { now: server.clock().now(), lost: holder.id, node: node.clone(), alive };
    match server.nodes.meta().propose(&command).await {
        Ok(MetaReply::Registered) => {}
        outcome => {
            tracing::debug!("server {} can't be replaced yet: {outcome:?}", holder.name);
            return Ok(false);
        }
    }
    tracing::info!(
        "server {} has lost its store directory: its old id {} is removed, and its new id {} takes over its replicas",
        holder.name,
        holder.id,
        node.id
    );
    for stream in emptied {
        tracing::warn!(
            "memory stream {stream} had no other replica, and starts again without messages and consumers"
        );
    }
    advisory::server_removed(server, holder);
    Ok(true)
}

/// Asks every connected member, because the old member may be cut off from the leader only.
async fn is_gone(server: &Server, holder: NodeId, newcomer: NodeId) -> Result<bool, Obstacle> {
    let ask = |node: NodeId| async move {
        let response = server.nodes.peers().call(node, LastContactRpc, Json(holder), CONTACT_TIMEOUT).await;
        response.map(|Json(contact)| contact)
    };
    let members = server.nodes.alive().into_iter().filter(|node| *node != holder);
    match tokio::try_join!(ask(newcomer), try_join_all(members.map(ask))) {
        Ok((newcomer, members)) => judge(newcomer.uptime, &members),
        Err(error) => {
            tracing::debug!("can't tell yet whether server {holder} is gone: {error}");
            Ok(false)
        }
    }
}

/// Whether the members' contacts show that the old member is gone. A server that ran at the same time as the old member is
/// not its successor, but a second server with its name, and must not take over when that member restarts.
fn judge(newcomer_uptime: Duration, members: &[LastContact]) -> Result<bool, Obstacle> {
    if members
        .iter()
        .filter_map(|member| member.silence)
        .any(|silence| silence + OVERLAP_MAX < newcomer_uptime)
    {
        return Err(Obstacle::Overlap);
    }
    Ok(members
        .iter()
        .all(|member| !member.is_connected && member.silence.unwrap_or(member.uptime) >= SILENCE_MIN))
}

fn list(streams: &[String]) -> String {
    match streams.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => {
            format!("the streams {} and {} more", named.join(", "), rest.len())
        }
        _ if streams.len() == 1 => format!("the stream {}", streams.concat()),
        _ => format!("the streams {}", streams.join(", ")),
    }
}

/// Asks a server when it last heard from a node.
struct LastContactRpc;

impl Rpc for LastContactRpc {
    const CALL: Call = Call::LastContact;
    type Request = Json<NodeId>;
    type Response = Json<LastContact>;
}

/// Only durations, so that the servers' clocks need not agree.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LastContact {
    is_connected: bool,
    /// The time since the node's last frame. `None` if it has not connected since this server started.
    silence: Option<Duration>,
    /// How long this server has been running.
    uptime: Duration,
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(server: &Arc<Server>) {
    server.nodes.peers().serve(LastContactRpc, server, |server: Arc<Server>, Json(node): Json<NodeId>| {
        let peers = server.nodes.peers();
        let silence = Some(peers.silent_for(node)).filter(|silence| *silence != Duration::MAX);
        ready(Json(LastContact { is_connected: peers.is_connected(node), silence, uptime: peers.uptime() }))
    });
    let weak = Arc::downgrade(server);
    let on_refusal = move |_, reason: Bytes| {
        let reason = String::from_utf8_lossy(&reason);
        if weak.upgrade().is_some_and(|server| server.nodes.record_join_refusal(&reason)) {
            tracing::error!("this server can't join the cluster: {reason}");
        }
    };
    server.nodes.peers().on_forward(Forward::JoinRefused, Arc::new(on_refusal));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(silence: Option<u64>, uptime: u64) -> LastContact {
        LastContact {
            is_connected: false,
            silence: silence.map(Duration::from_secs),
            uptime: Duration::from_secs(uptime),
        }
    }

    #[test]
    fn a_member_is_gone_when_every_other_one_has_missed_it_for_long_enough() {
        let check = |other: LastContact| judge(Duration::from_secs(6), &[contact(Some(7), 100), other]);

        assert_eq!(check(contact(Some(6), 100)), Ok(true));
        assert_eq!(check(contact(None, 5)), Ok(true));
        assert_eq!(check(contact(Some(4), 100)), Ok(false));
        assert_eq!(check(contact(None, 1)), Ok(false), "that one has just started");
        assert_eq!(check(LastContact { is_connected: true, ..contact(Some(7), 100) }), Ok(false));
    }

    #[test]
    fn a_server_that_ran_beside_the_member_never_replaces_it() {
        let members = [contact(None, 3600), contact(Some(600), 3600)];

        assert_eq!(judge(Duration::from_secs(610), &members), Err(Obstacle::Overlap));
    }

    #[test]
    fn a_message_names_few_streams() {
        let streams: Vec<String> = "abcdefg".chars().map(String::from).collect();

        assert_eq!(list(&streams[..1]), "the stream a");
        assert_eq!(list(&streams[..5]), "the streams a, b, c, d, e");
        assert_eq!(list(&streams), "the streams a, b, c, d, e and 2 more");
    }
}
