//! What the servers of a cluster exchange about their clients: advertised URLs and connection counts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_cluster::kinds::Forward;
use levee_cluster::{PeerEvent, Peers};
use levee_protocol::ids::NodeId;
use tokio::sync::broadcast::error::RecvError;

use crate::admission::quota::Connected;
use crate::nats::Sessions;

/// Updates clients with the addresses of all nodes and the agreed cluster name as nodes join and leave. Runs
/// until dropped.
pub async fn gossip_connect_urls(peers: Arc<Peers>, sessions: Arc<Sessions>) {
    let mut events = peers.events();
    let mut had_others = false;
    loop {
        if !sessions.is_lame_duck() {
            let (mut own, others) = peers.client_urls();
            let (mut own_by_websocket, others_by_websocket) = peers.websocket_urls();
            had_others |= !others.is_empty() || !others_by_websocket.is_empty();
            if !had_others {
                // A lone node's clients already have a working address, which may be the only one reachable
                // from outside.
                own.clear();
                own_by_websocket.clear();
            }
            sessions.set_connect_urls(own, others);
            sessions.set_websocket_urls(own_by_websocket, others_by_websocket);
        }
        let (reported, (agreed, is_generated)) = (sessions.info().cluster, peers.cluster_name());
        if !reported.is_empty() && reported != agreed {
            sessions.change_info(|info| (info.cluster, info.cluster_dynamic) = (agreed, is_generated));
        }
        match events.recv().await {
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// How often connection counts are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Unchanged counts are resent after this many checks, in case a report was lost.
const REPEAT_AFTER: u32 = 20;

/// Exchanges connection counts with other nodes, for accounts with a connection limit. Runs until dropped.
pub async fn gossip_connected(peers: Arc<Peers>, sessions: Arc<Sessions>) {
    let receiver = Arc::clone(&sessions);
    let receive = move |from: NodeId, frame: Bytes| match serde_json::from_slice(&frame) {
        Ok(connected) => receiver.quota().take_report(from, connected),
        Err(error) => tracing::error!(peer = %from, "invalid connection counts from a server: {error}"),
    };
    peers.on_forward(Forward::Connected, Arc::new(receive));
    let mut events = peers.events();
    let mut reported = Connected::new();
    for round in 0_u32.. {
        let mut is_reported = round % REPEAT_AFTER != 0;
        // Cancel safe: an event that is not received stays queued.
        match tokio::time::timeout(POLL_INTERVAL, events.recv()).await {
            Err(_) | Ok(Ok(PeerEvent::Down(_) | PeerEvent::Changed(_) | PeerEvent::Refused { .. })) => {}
            Ok(Ok(PeerEvent::Up(_)) | Err(RecvError::Lagged(_))) => is_reported = false,
            Ok(Err(RecvError::Closed)) => return,
        }
        // Checked every round: a report may still be in flight when its node is known to be down.
        sessions.quota().retain_nodes(|node| peers.is_connected(node));
        let connected = sessions.quota().here();
        if connected.is_empty() && reported.is_empty() {
            // No account has a limit.
            continue;
        }
        if !is_reported || connected != reported {
            let frame = Bytes::from(serde_json::to_vec(&connected).expect("names are strings"));
            for peer in peers.peers() {
                // A disconnected peer gets the counts when it reconnects.
                let _ = peers.forward(peer.node, Forward::Connected, frame.clone());
            }
            reported = connected;
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_auth::users::AuthConfig;
    use levee_cluster::testing;
    use levee_config::connection_limits::{ConnectionLimits, SessionLimits};
    use levee_protocol::ids::AccountName;
    use levee_runtime::tasks;

    use super::*;
    use crate::nats::testing::{Server, wait_until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_of_a_node_that_is_gone_do_not_count_however_late_it_reported_them() {
        let account = AccountName::global();
        let one = ConnectionLimits { max_connections: Some(1), ..ConnectionLimits::default() };
        let limits = SessionLimits { accounts: [(account.clone(), one)].into(), ..SessionLimits::default() };
        let server = Server::with(limits, AuthConfig::default());
        let peers = testing::peers_beside(Arc::clone(&server.router), NodeId(1), "", Vec::new());
        let tasks = tasks::Scope::default();
        tasks.spawn("connected clients", gossip_connected(peers, Arc::clone(&server.sessions)));

        let quota = server.sessions.quota();
        quota.take_report(NodeId(2), [(account.clone(), 1)].into());

        wait_until("the place is free", || quota.take(&account).is_ok()).await;
    }
}
