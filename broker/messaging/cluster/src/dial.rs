//! Opens links. One task per address dials: configured addresses forever, members' addresses while they are
//! members, and gossiped addresses until they have been useless for a while and no missing node is expected
//! there.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use levee_protocol::ids::NodeId;
use levee_raft::AddressBook;
use levee_router::peer_frames;
use levee_router::peer_queue::{FRAME_BYTES_MAX, Link};
use levee_runtime::backoff::Backoff;
use levee_runtime::clock;
use levee_runtime::rng::Rng;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use crate::outgoing::Outgoing;
use crate::proto::peer_client::PeerClient;
use crate::routes::{Responder, look_up};
use crate::timeouts::{HEARTBEAT_INTERVAL, PING_INTERVAL};
use crate::tls::TlsError;
use crate::{PeerEvent, Peers, reachable};

enum Ended {
    /// The link was established and then broke.
    Broke,
    /// There is a link to that node, opened from another address.
    Linked(NodeId),
    /// We dialed ourselves.
    Ourselves,
    Refused(String),
    /// Logged like a refusal, but the server there may only hang.
    TlsTimeout(String),
    Failed(String),
}

impl Peers {
    /// Dials these cluster members whenever they have no link, until the list changes. All configured nodes
    /// may be gone, and with them the gossip about the others.
    pub fn dial_members(&self, mut members: Vec<(NodeId, String)>) {
        // A node that advertised only a wildcard address has to dial the others.
        members.retain(|(_, address)| reachable(address, None).is_some());
        self.state.lock().members.clone_from(&members);
        self.dial_discovered(members);
    }

    /// Whether a node that belongs to a cluster has ever refused this one, which proves that the cluster exists. A member does
    /// that to a server with a new store until it notices that the old one is gone.
    #[must_use]
    pub fn was_refused_by_member(&self) -> bool {
        self.state.lock().was_refused_by_member
    }
}

/// Maintains a link to the node at `address`.
pub(super) async fn dial(peers: Arc<Peers>, address: String) {
    let mut rng = Rng::new();
    let mut backoff = BACKOFF;
    let mut useless_since: Option<Instant> = None;
    let mut logged: Option<String> = None;
    loop {
        let ended = connect(&peers, &address).await;
        peers.record_dial(
            &address,
            if let Ended::Refused(reason) = &ended { Some(reason.as_str()) } else { None },
        );
        match ended {
            Ended::Broke => {
                (backoff, useless_since, logged) = (BACKOFF, None, None);
            }
            Ended::Linked(node) => {
                useless_since.get_or_insert_with(clock::monotonic);
                while peers.link(node).is_some_and(|link| link.is_connected()) {
                    if should_stop_dialing(&peers, &address, useless_since) {
                        return;
                    }
                    tokio::time::sleep(BACKOFF_MAX).await;
                }
                backoff = BACKOFF;
            }
            // It stays in the set of dialed addresses, so that it is not dialed again.
            Ended::Ourselves if dialed_address(&address).is_some() && !peers.may_bootstrap() => return,
            // It may be a load balancer for several nodes, and a node that thinks it is alone bootstraps a
            // cluster.
            Ended::Ourselves if dialed_address(&address).is_some() => {
                (backoff, useless_since, logged) =
                    (Backoff::new(SELF_REDIAL_INTERVAL, BACKOFF_MAX), None, None);
            }
            Ended::Ourselves => return dial_others(&peers, &address).await,
            Ended::Refused(reason) | Ended::TlsTimeout(reason) => {
                useless_since.get_or_insert_with(clock::monotonic);
                if logged.as_ref() != Some(&reason) {
                    tracing::error!("cluster route {address}: {reason}");
                    let _ = peers
                        .events
                        .send(PeerEvent::Refused { address: address.clone(), reason: reason.clone() });
                    logged = Some(reason);
                }
                backoff = Backoff::new(BACKOFF_MAX, BACKOFF_MAX);
            }
            Ended::Failed(reason) => {
                useless_since.get_or_insert_with(clock::monotonic);
                // The first failure may only have been that the server had not started yet.
                if logged.as_ref().is_none_or(|logged| reason == NOT_A_CLUSTER_PORT && *logged != reason) {
                    tracing::info!("cluster route {address} can't be dialed yet: {reason}");
                    logged = Some(reason);
                }
            }
        }
        if should_stop_dialing(&peers, &address, useless_since) {
            return;
        }
        // Nodes that started together should not keep dialing together.
        let pause = rng.jitter(backoff.next_delay(), 1.0..1.5);
        // Cancel safe: both only wait.
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = peers.arrived.notified() => backoff = BACKOFF,
        }
    }
}

/// Dials the other addresses of a route name that resolves to this node, now and periodically.
async fn dial_others(peers: &Peers, name: &str) {
    let since = Some(clock::monotonic());
    loop {
        let found = look_up(name.to_owned()).await;
        for address in found.iter().filter(|at| !peers.is_own_host(at.ip(), &found)).map(ToString::to_string)
        {
            if peers.state.lock().dialed.insert(address.clone()) {
                peers.spawn_dial(address);
            }
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
        if should_stop_dialing(peers, name, since) {
            return;
        }
    }
}

fn should_stop_dialing(peers: &Peers, address: &str, useless_since: Option<Instant>) -> bool {
    let useless_for = useless_since.map_or(Duration::ZERO, |since| since.elapsed());
    useless_for > USELESS_MAX && remove_address(peers, address, useless_for)
}

/// Stops dialing an address, unless it is configured or is the last known or gossiped address of a node
/// without a link: it may not be gossiped again once it is reachable. After a long time only cluster members
/// and the gossip of connected nodes count.
fn remove_address(peers: &Peers, address: &str, useless_for: Duration) -> bool {
    let is_long = useless_for > MISSED_MAX;
    let mut state = peers.state.lock();
    // Under the lock, so that a reload either finds the address in the set or dials it anew.
    if peers.is_configured(address) {
        return false;
    }
    let is_missed = |node: NodeId, at: &str| {
        let is_linked = state.peers.get(&node).is_some_and(|peer| peer.link.is_connected());
        at == address && node != peers.node && !is_linked
    };
    let is_missed_there = state.peers.iter().any(|(node, peer)| {
        let mut known = peer.identity.known.iter();
        // A node with an incoming link is alive, however long dialing it has failed.
        ((!is_long || peer.incoming != 0) && is_missed(*node, &peer.address))
            || ((!is_long || peer.is_up)
                && known.any(|known| is_missed(NodeId(known.node), &known.cluster_address)))
    });
    let is_missed_there = is_missed_there || state.members.iter().any(|(node, at)| is_missed(*node, at));
    if !is_missed_there {
        state.dialed.remove(address);
    }
    !is_missed_there
}

async fn connect(peers: &Arc<Peers>, address: &str) -> Ended {
    let failed = |error: &dyn std::error::Error| {
        // tonic says "transport error"; what happened is at the bottom.
        let mut root = error;
        while let Some(source) = root.source() {
            root = source;
        }
        let cause = root.to_string();
        // HTTP/2 reads the first letters of a text protocol, such as `INFO`, as a frame size.
        let is_text = cause.ends_with("frame with invalid size");
        Ended::Failed(if is_text { NOT_A_CLUSTER_PORT.to_owned() } else { cause })
    };
    let endpoint = match Endpoint::from_shared(format!("http://{address}")) {
        Ok(endpoint) => endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(peers.timeouts.ping)
            .keep_alive_while_idle(true),
        Err(error) => return Ended::Refused(format!("not an address to dial: {error}")),
    };
    let (channel, certificate) = match peers.open_channel(address, endpoint).await {
        Ok(opened) => opened,
        Err(error) if matches!(error.downcast_ref(), Some(TlsError::Timeout(_))) => {
            return Ended::TlsTimeout(error.to_string());
        }
        Err(error) if matches!(error.downcast_ref(), Some(TlsError::Mismatch(_))) => {
            return Ended::Refused(error.to_string());
        }
        Err(error) => return failed(&*error),
    };
    let mut client = PeerClient::new(channel)
        .max_decoding_message_size(FRAME_BYTES_MAX)
        .max_encoding_message_size(FRAME_BYTES_MAX);
    let connection = peers.next_connection.fetch_add(1, Ordering::Relaxed);
    let (admit, admitted) = oneshot::channel();
    let mut request = Request::new(Outgoing::new(peers.identity(), admitted, connection));
    let badge = peers.credentials_for(address);
    if let Some(badge) = &badge {
        badge.insert_into(request.metadata_mut());
    }
    let welcome = async {
        let mut incoming = client.link(request).await?.into_inner();
        let welcome = incoming.message().await?;
        Ok::<_, tonic::Status>((welcome, incoming))
    };
    let (welcome, incoming) = match tokio::time::timeout(CONNECT_TIMEOUT, welcome).await {
        Ok(Ok((Some(welcome), incoming))) => (welcome, incoming),
        Ok(Ok((None, _))) => return Ended::Failed("the server hung up".into()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            return Ended::Refused("a gRPC server, but not one of a cluster like ours".into());
        }
        Ok(Err(status)) if status.code() == Code::Unauthenticated => {
            peers.answered(address, Responder::Other);
            // Drop the cached credentials: they are outdated, or were accepted during a reload here.
            for peer in peers.state.lock().peers.values_mut().filter(|peer| peer.address == address) {
                peer.credentials = None;
            }
            let wants = if badge.is_some() { "takes another" } else { "asks for a" };
            return Ended::Refused(format!(
                "{}: the server there {wants} user and password; all servers need the same `cluster {{ authorization }}`",
                status.message()
            ));
        }
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            return Ended::Refused(status.message().to_owned());
        }
        Ok(Err(status)) => return failed(&status),
        Err(_) => return Ended::Failed("no welcome in time".into()),
    };
    let Some(identity) = welcome.identity else { return Ended::Failed("a welcome without a name".into()) };
    let vetted = peers.validate_certified_peer(&identity, certificate.as_ref());
    let responder = match vetted {
        Ok(None) => Responder::ThisNode,
        Ok(Some(_)) if !identity.jetstream => Responder::WithoutJetStream,
        Ok(Some(_)) | Err(_) => Responder::Other,
    };
    peers.answered(address, responder);
    let node = match vetted {
        Ok(None) => return Ended::Ourselves,
        Ok(Some(node)) => node,
        Err(refusal) => return Ended::Refused(refusal.to_string()),
    };
    if !welcome.refusal.is_empty() {
        peers.state.lock().was_refused_by_member |= !identity.cluster_uid.is_empty();
        return Ended::Refused(welcome.refusal);
    }
    peers.record_dial(address, None);
    let known: Vec<_> =
        identity.known.iter().map(|known| (NodeId(known.node), known.cluster_address.clone())).collect();
    let link = peers.register_peer(identity, dialed_address(address));
    if let Some(peer) = peers.state.lock().peers.get_mut(&node) {
        peer.credentials = badge;
    }
    if !peers.router.local_interest().attach(&link, connection) {
        return Ended::Linked(node);
    }
    // The hello was written before the link was connected.
    peers.send_identity(|other| other == node);
    // If the stream is gone already, `send_heartbeats` finds out at once.
    let _ = admit.send(Arc::clone(&link));
    peers.router.on_link_change();
    peers.update_peer_status(node);
    peers.dial_discovered(known);

    send_heartbeats(&link, incoming).await;

    if link.disconnect(connection) {
        peers.router.local_interest().detach(&link);
    }
    peers.router.on_link_change();
    peers.update_peer_status(node);
    // The peer may have since connected from another address, which was not dialed while this link existed.
    peers.dial_discovered(peers.address(node).map(|address| (node, address)));
    Ended::Broke
}

/// Sends heartbeats with the wall-clock time until the other side ends the stream or is lost.
async fn send_heartbeats(link: &Link, mut incoming: tonic::Streaming<crate::proto::Welcome>) {
    let mut beat = tokio::time::interval(HEARTBEAT_INTERVAL);
    while link.is_connected() {
        // Cancel safe: both only wait.
        tokio::select! {
            next = incoming.next() => match next {
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return,
            },
            _ = beat.tick() => {
                let _ = link.push(peer_frames::PING, &[&clock::wall().0.to_le_bytes()]);
            }
        }
    }
}

/// The socket address of a route that is one; a name is not looked up for it.
fn dialed_address(address: &str) -> Option<std::net::SocketAddr> {
    address.parse().ok()
}

const NOT_A_CLUSTER_PORT: &str = "it answers in another protocol and may be a client port; a route must point at the `cluster` port of a Levee server";

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
/// The redial interval for an address that led to this node: some thirty attempts before a node bootstraps a
/// cluster alone.
const SELF_REDIAL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const USELESS_MAX: Duration = Duration::from_secs(120);
/// A non-member that no node has been connected to for this long is no longer dialed. It dials the others
/// when it returns.
const MISSED_MAX: Duration = Duration::from_secs(3600);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const WINDOW_BYTES: u32 = 8 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{Identity, KnownNode};
    use crate::testing;

    /// Registers node 2 with its address and its known nodes.
    fn meet(peers: &Peers, instance: u64, address: &str, known: Vec<KnownNode>) {
        let (cluster_name, cluster_address) = ("C".to_owned(), address.to_owned());
        let identity =
            Identity { node: 2, instance, cluster_name, cluster_address, known, ..Identity::default() };
        peers.register_peer(identity, None);
    }

    #[tokio::test]
    async fn an_address_is_not_forgotten_while_a_node_is_missed_there() {
        let peers = testing::peers(NodeId(1), "10.0.0.1:1", Vec::new());
        let meet = |instance, address, known| meet(&peers, instance, address, known);
        let is_forgotten = |address| remove_address(&peers, address, USELESS_MAX);

        meet(1, "10.0.0.2:1", vec![KnownNode { node: 3, cluster_address: "10.0.0.3:1".to_owned() }]);
        assert!(!is_forgotten("10.0.0.2:1"), "the node was met there");
        assert!(!is_forgotten("10.0.0.3:1"), "the other one knows it there");
        assert!(is_forgotten("10.0.0.4:1"));

        meet(2, "10.0.0.5:1", Vec::new());
        assert!(is_forgotten("10.0.0.2:1"), "it is elsewhere now");
        assert!(is_forgotten("10.0.0.3:1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_led_here_is_followed_for_as_long_as_it_is_configured() {
        let name = "127.0.0.1:1";
        let peers = testing::peers(NodeId(1), "", vec![name.to_owned()]);
        let following = dial_others(&peers, name);
        tokio::pin!(following);
        assert!(tokio::time::timeout(2 * USELESS_MAX, &mut following).await.is_err());

        peers.set_routes(Vec::new());

        assert!(tokio::time::timeout(2 * LOOKUP_INTERVAL, &mut following).await.is_ok());
        assert!(peers.state.lock().dialed.is_empty());
    }

    #[tokio::test]
    async fn a_member_is_dialed_where_the_cluster_has_it_for_as_long_as_it_is_one() {
        let peers = testing::peers(NodeId(1), "127.0.0.1:1", Vec::new());
        let member = |node, address: &str| (NodeId(node), address.to_owned());
        let dialed = || peers.state.lock().dialed.iter().cloned().collect::<Vec<_>>();
        let own = member(1, "127.0.0.1:1");

        peers.dial_members(vec![
            own.clone(),
            member(2, "127.0.0.2:1"),
            member(3, "0.0.0.0:1"),
            member(4, ""),
        ]);
        assert_eq!(dialed(), ["127.0.0.2:1"]);
        assert!(!remove_address(&peers, "127.0.0.2:1", 2 * MISSED_MAX));

        peers.dial_members(vec![own]);
        assert!(remove_address(&peers, "127.0.0.2:1", USELESS_MAX), "it was removed");
    }

    #[tokio::test]
    async fn a_node_is_not_missed_for_ever_unless_another_one_still_has_it() {
        let peers = testing::peers(NodeId(1), "10.0.0.1:1", Vec::new());
        let known = KnownNode { node: 3, cluster_address: "10.0.0.3:1".to_owned() };
        meet(&peers, 1, "10.0.0.2:1", vec![known]);
        let is_forgotten = |address, is_up| {
            peers.state.lock().peers.get_mut(&NodeId(2)).expect("it was met").is_up = is_up;
            remove_address(&peers, address, 2 * MISSED_MAX)
        };

        assert!(!is_forgotten("10.0.0.3:1", true), "the other one is connected to it");
        assert!(is_forgotten("10.0.0.3:1", false));
        assert!(is_forgotten("10.0.0.2:1", false));
    }

    #[tokio::test]
    async fn a_route_to_a_client_port_is_reported_as_such() {
        use tokio::io::AsyncWriteExt as _;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let peers = testing::peers(NodeId(1), "127.0.0.1:1", Vec::new());
        let greet = async {
            let mut sockets = Vec::new();
            while let Ok((mut socket, _)) = listener.accept().await {
                socket.write_all(b"INFO {\"max_payload\":1048576}\r\n").await.ok();
                sockets.push(socket);
            }
        };
        // An attempt may also end with a closed connection or a timeout.
        let redial = async {
            while !matches!(connect(&peers, &address).await, Ended::Failed(reason) if reason == NOT_A_CLUSTER_PORT)
            {
                tokio::time::sleep(BACKOFF_MIN).await;
            }
        };

        tokio::select! {
            () = greet => panic!("the listener failed"),
            done = tokio::time::timeout(Duration::from_secs(30), redial) => done.expect("the cause is named"),
        }
    }
}
