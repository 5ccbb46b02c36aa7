//! The servers of the cluster as Kafka brokers. Meta numbers them, and each tells the others the addresses of its
//! listeners. A client is sent to the listeners that have the name of the one that it uses.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kafka_protocol::messages::BrokerId;
use kafka_protocol::protocol::StrBytes;
use levee_cluster::Connection;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_jetstream::JetStream;
use levee_protocol::ids::NodeId;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Beyond the round trip.
const CALL_TIMEOUT: Duration = Duration::from_millis(300);
/// A server that has missed two heartbeats is not listed.
pub(crate) const SILENCE_MAX: Duration = Duration::from_millis(2500);
/// A server that starts connects to the others before it opens its Kafka port.
const START_TIME_MAX: Duration = Duration::from_secs(30);

/// How long a client waits for a new server to be registered. It then tries its other addresses.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

type Address = (String, u16);
/// By the name of the listener, which is empty for the first.
pub(crate) type Addresses = BTreeMap<String, Address>;

/// A live server with a Kafka port.
#[derive(Clone)]
pub(crate) struct Broker {
    pub(crate) id: BrokerId,
    pub(crate) host: StrBytes,
    pub(crate) port: i32,
}

pub(crate) struct Brokers {
    own: Addresses,
    others: Mutex<BTreeMap<NodeId, Peer>>,
}

struct Peer {
    /// A restarted server may have another address.
    connection: Connection,
    since: Instant,
    addresses: Option<Addresses>,
}

struct AddressesRpc;

impl Rpc for AddressesRpc {
    const CALL: Call = Call::LogAddresses;
    type Request = ();
    type Response = Json<Addresses>;
}

impl Brokers {
    pub(crate) fn new(jetstream: &JetStream, own: Addresses) -> Self {
        let all = own.clone();
        jetstream.nodes.peers().on_call(AddressesRpc, move |_, ()| std::future::ready(Json(all.clone())));
        Self { own, others: Mutex::default() }
    }

    /// The servers that the clients of a listener can reach.
    pub(crate) async fn live(&self, jetstream: &JetStream, listener: &str) -> BTreeMap<NodeId, Broker> {
        let find = |(node, id)| async move {
            let (host, port) = self.address(jetstream, node, listener).await?;
            Some((node, Broker { id, host: host.into(), port: port.into() }))
        };
        let nodes =
            jetstream.nodes.reachable().into_iter().filter_map(|node| Some((node, id_of(jetstream, node)?)));
        join_all(nodes.map(find)).await.into_iter().flatten().collect()
    }

    async fn address(&self, jetstream: &JetStream, node: NodeId, listener: &str) -> Option<Address> {
        if node == jetstream.nodes.node() {
            return self.own.get(listener).cloned();
        }
        let peers = jetstream.nodes.peers();
        let connection = peers.connection(node).filter(|_| peers.silent_for(node) < SILENCE_MAX)?;
        let since = match self.others.lock().get(&node).filter(|known| known.connection == connection) {
            Some(Peer { addresses: Some(addresses), .. }) => return addresses.get(listener).cloned(),
            known => known.map_or_else(clock::monotonic, |known| known.since),
        };
        let timeout = peers.timeout_for(node, CALL_TIMEOUT);
        let addresses =
            peers.call(node, AddressesRpc, (), timeout).await.ok().map(|Json(addresses)| addresses);
        let address = addresses.as_ref().and_then(|addresses| addresses.get(listener)).cloned();
        self.others.lock().insert(node, Peer { connection, since, addresses });
        address
    }

    /// Why clients cannot reach the partitions that some server leads.
    pub(crate) fn misconfiguration(&self, jetstream: &JetStream) -> Option<String> {
        let others = self.others.lock();
        let mut connected = others
            .iter()
            .filter(|(node, peer)| jetstream.nodes.peers().connection(**node) == Some(peer.connection));
        connected.find_map(|(node, peer)| {
            let cause = match &peer.addresses {
                Some(addresses) => self.mismatch(addresses)?,
                None if peer.since.elapsed() > START_TIME_MAX => {
                    "has no Kafka port; every JetStream server needs levee.kafka".to_owned()
                }
                None => return None,
            };
            Some(format!("server {} {cause}", jetstream.nodes.name(*node)))
        })
    }

    /// What is wrong with another server's addresses.
    fn mismatch(&self, addresses: &Addresses) -> Option<String> {
        self.own.iter().find_map(|(name, own)| match addresses.get(name) {
            None => {
                Some(format!("has no Kafka listener {name:?}; every JetStream server needs the same ones"))
            }
            Some(address) if address == own => {
                let block = if name.is_empty() { String::new() } else { format!("listeners.{name}.") };
                Some(format!("has the same Kafka address as this one; set levee.kafka.{block}advertise"))
            }
            Some(_) => None,
        })
    }
}

/// Waits until the cluster has its feature level and this server has an id, and returns whether they have. Some clients never ask
/// again if the first Metadata response lists no broker.
pub(crate) async fn registered(jetstream: &JetStream) -> bool {
    let (meta, node) = (jetstream.nodes.meta(), jetstream.nodes.node());
    let registered = meta.wait_until(|meta| !meta.is_level_pending() && meta.node_number(node).is_some());
    tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await.is_ok()
}

/// `None` until meta has registered the server.
pub(crate) fn id_of(jetstream: &JetStream, node: NodeId) -> Option<BrokerId> {
    jetstream.nodes.meta().read(|meta| meta.node_number(node)).map(|number| BrokerId(number.cast_signed()))
}
