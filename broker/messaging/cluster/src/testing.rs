//! Peers for unit tests.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use levee_raft::GrpcTransport;
use levee_router::Router;
use levee_runtime::net::tcp;
use levee_runtime::tasks;
use tokio::sync::broadcast;

use crate::proto::Identity;
use crate::{Credentials, PeerEvent, Peers, PeersConfig, accept};

/// The peer connections of a node that listens at `address` and dials `routes`.
pub fn peers(node: NodeId, address: &str, routes: Vec<String>) -> Arc<Peers> {
    peers_beside(Router::new(), node, address, routes)
}

/// Like [`peers`], with a given router for the node's clients.
pub fn peers_beside(router: Arc<Router>, node: NodeId, address: &str, routes: Vec<String>) -> Arc<Peers> {
    let config = PeersConfig {
        node,
        server_name: format!("n{node}"),
        cluster_name: Some("C".to_owned()),
        version: "0".to_owned(),
        cluster_address: address.to_owned(),
        routes,
        client_urls: Vec::new(),
        jetstream: true,
        failure_timeout: levee_raft::Config::default().failure_timeout,
    };
    Peers::new(router, config)
}

impl Peers {
    /// Registers a connected node that sends nothing further.
    pub fn meet_silent(&self, node: NodeId, name: &str, meta: Bytes) {
        let identity =
            Identity { node: node.0, server_name: name.into(), jetstream: true, meta, ..Identity::default() };
        let link = self.register_peer(identity, None);
        link.connect(1, Vec::new());
        link.mark_received();
        if let Some(peer) = self.state.lock().peers.get_mut(&node) {
            peer.incoming = 1;
        }
        self.update_peer_status(node);
    }

    /// Disconnects a node of [`Self::meet_silent`].
    pub fn lose(&self, node: NodeId) {
        crate::receive::on_stream_end(self, node, 1);
    }
}

/// What a [`Node`] starts with.
pub struct Settings<'a> {
    /// The address of its cluster port.
    pub listen: SocketAddr,
    /// Its id.
    pub id: u64,
    /// Its server name.
    pub name: String,
    /// The name of its cluster, or empty.
    pub cluster: &'a str,
    /// The addresses that it dials.
    pub routes: &'a [SocketAddr],
    /// What it requires of peers and presents to them.
    pub credentials: Credentials,
    /// The router of its clients.
    pub router: Arc<Router>,
    /// The URLs that it advertises to clients.
    pub client_urls: Vec<String>,
}

impl<'a> Settings<'a> {
    /// A member of the cluster `C` on a free port, without clients.
    pub fn new(id: u64, routes: &'a [SocketAddr]) -> Self {
        Self {
            listen: ([127, 0, 0, 1], 0).into(),
            id,
            name: format!("n{id}"),
            cluster: "C",
            routes,
            credentials: Credentials::default(),
            router: Router::new(),
            client_urls: Vec::new(),
        }
    }

    /// Listens, and dials the routes.
    pub fn start(self) -> Node {
        let Self { listen, id, name, cluster, routes, credentials, router, client_urls } = self;
        // The port of a node that was just dropped is free as soon as its tasks have noticed.
        let mut tries = 0;
        let listener = loop {
            match tcp::listen(listen) {
                Ok(listener) => break listener,
                Err(error) => assert!(tries < 200, "{listen}: {error}"),
            }
            tries += 1;
            std::thread::sleep(Duration::from_millis(10));
        };
        let address = listener.local_addr().unwrap();
        let peers = Peers::new(
            router,
            PeersConfig {
                node: NodeId(id),
                server_name: name,
                cluster_name: (!cluster.is_empty()).then(|| cluster.into()),
                version: "0".into(),
                cluster_address: address.to_string(),
                routes: routes.iter().map(ToString::to_string).collect(),
                client_urls,
                jetstream: true,
                failure_timeout: levee_raft::Config::default().failure_timeout,
            },
        );
        peers.set_credentials(credentials);
        let tasks = tasks::Scope::default();
        let raft =
            GrpcTransport::new(NodeId(id), 1, String::new(), Arc::<Peers>::clone(&peers), Arc::default());
        let grpc = tonic::transport::Server::builder()
            .add_routes(peers.services(raft.service()))
            .serve_with_incoming(accept(listener, None, || Duration::from_secs(5)));
        tasks.spawn("cluster port", grpc);
        let events = peers.events();
        peers.start();
        Node { peers, address, events, tasks }
    }
}

/// A node with a cluster port and without JetStream.
pub struct Node {
    /// Its connections.
    pub peers: Arc<Peers>,
    /// The address of its cluster port.
    pub address: SocketAddr,
    /// All events since it began to dial.
    pub events: broadcast::Receiver<PeerEvent>,
    /// Its tasks, which end with it.
    pub tasks: tasks::Scope,
}

impl Node {
    /// Whether it is connected to exactly these nodes.
    pub fn knows(&self, others: &[u64]) -> bool {
        self.peers.peers().iter().map(|peer| peer.node.0).eq(others.iter().copied())
    }
}
