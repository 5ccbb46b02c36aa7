//! What Metadata needs to know of each server: whether it is in lame duck mode, and which of its replicas are not in sync. Servers
//! exchange that in the background, so that no Metadata request waits for a slow one.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_cluster::{Connection, Peers};
use levee_jetstream::{JetStream, health};
use levee_protocol::ids::{GroupId, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::server::Server;

const INTERVAL: Duration = Duration::from_secs(1);
/// The request has its effect even if the response is late.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct BrokerStates {
    own: Mutex<State>,
    /// A state holds only for its connection, because the server may have restarted.
    others: Mutex<BTreeMap<NodeId, (Connection, State)>>,
    changed: Notify,
}

/// Field names travel between servers.
#[derive(Clone, Default, Deserialize, Serialize)]
struct State {
    is_leaving: bool,
    /// `None` until the server has learned which replicas it has.
    out_of_sync: Option<BTreeSet<GroupId>>,
}

struct StateRpc;

impl Rpc for StateRpc {
    const CALL: Call = Call::BrokerState;
    type Request = Json<State>;
    type Response = Option<Json<State>>;
}

impl BrokerStates {
    /// Announces lame duck mode.
    pub(crate) fn leave(&self) {
        self.own.lock().is_leaving = true;
        self.changed.notify_one();
    }

    pub(crate) fn is_leaving(&self, jetstream: &JetStream, node: NodeId) -> bool {
        self.read(jetstream, node, |state| state.is_leaving).unwrap_or(false)
    }

    /// Whether a live server's replica is in sync, and will stay so.
    pub(crate) fn is_in_sync(&self, jetstream: &JetStream, node: NodeId, group: GroupId) -> bool {
        let has_it = |state: &State| {
            !state.is_leaving && state.out_of_sync.as_ref().is_some_and(|all| !all.contains(&group))
        };
        self.read(jetstream, node, has_it).unwrap_or(false)
    }

    fn read<T>(&self, jetstream: &JetStream, node: NodeId, read: impl FnOnce(&State) -> T) -> Option<T> {
        if node == jetstream.nodes.node() {
            return Some(read(&self.own.lock()));
        }
        let connection = jetstream.nodes.peers().connection(node)?;
        self.others.lock().get(&node).filter(|(of, _)| *of == connection).map(|(_, state)| read(state))
    }

    async fn exchange_with(&self, peers: &Peers, node: NodeId) {
        let Some(connection) = peers.connection(node) else {
            return;
        };
        let own = Json(self.own.lock().clone());
        if let Ok(Some(Json(state))) = peers.call(node, StateRpc, own, CALL_TIMEOUT).await {
            self.others.lock().insert(node, (connection, state));
        }
    }

    /// Records a peer's state, and returns this server's.
    fn on_request(&self, peers: &Peers, from: NodeId, state: State) -> State {
        if let Some(connection) = peers.connection(from) {
            self.others.lock().insert(from, (connection, state));
        }
        self.own.lock().clone()
    }
}

/// Keeps this server's state current, and exchanges it with the others. Runs until dropped.
pub(crate) async fn exchange(server: Arc<Server>) {
    let (jetstream, states, weak) = (&server.jetstream, &server.broker_states, Arc::downgrade(&server));
    let peers = jetstream.nodes.peers();
    peers.on_call(StateRpc, move |from, Json(state)| {
        let respond = |server: Arc<Server>| {
            server.broker_states.on_request(server.jetstream.nodes.peers(), from, state)
        };
        ready(weak.upgrade().map(respond).map(Json))
    });
    let mut knows_replicas = false;
    loop {
        knows_replicas |= jetstream.nodes.meta().group().is_some_and(|meta| meta.is_current());
        let out_of_sync = knows_replicas.then(|| health::replicas_out_of_sync(jetstream));
        states.own.lock().out_of_sync = out_of_sync;
        let nodes = jetstream.nodes.reachable();
        states.others.lock().retain(|node, _| nodes.contains(node));
        join_all(nodes.iter().map(|node| states.exchange_with(peers, *node))).await;
        let _ = tokio::time::timeout(INTERVAL, states.changed.notified()).await;
    }
}
