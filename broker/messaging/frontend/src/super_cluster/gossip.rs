//! What the servers of this cluster exchange: the addresses of their gateway ports, the clusters that they have reached, and
//! early interest. Other clusters learn the first two.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::AccountTable;
use levee_router::super_cluster::replies::ReturnPath;
use levee_runtime::clock;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::documents::{GOSSIP, Info};
use super::handle::Handle;
use super::registry::ClusterGateway;
use crate::server_link::line;

/// Reports are repeated, so a peer that has restarted or missed one catches up.
const INTERVAL: Duration = Duration::from_secs(1);
/// Other clusters get the list of clusters in every so many rounds. Two that know each other only from that list would otherwise
/// never reconnect after a partition.
const ROUNDS_PER_INTRODUCTION: u64 = 5;
/// For so long after another server has reached a discovered cluster, this one keeps dialing it.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(12);
/// A peer that has sent no report for so long has no gateway.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Deserialize, Serialize)]
struct Report {
    /// The sender's address, unless it is in lame duck mode.
    url: Option<String>,
    /// The addresses of the clusters to which it has a connection.
    clusters: BTreeMap<String, Vec<String>>,
}

/// Another cluster waits for responses on `filter`, and its interest may not have reached the receiver.
#[derive(Message)]
struct EarlyInterest {
    #[prost(string, tag = "1")]
    account: String,
    #[prost(bytes = "vec", tag = "2")]
    filter: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    return_path: Vec<u8>,
}

/// What is known of a connected peer's gateway.
enum PeerGateway {
    SilentSince(Instant),
    At(Option<String>),
}

/// Makes every server of this cluster send the response to a request along `path`. The peers learn of that before they get the
/// request, on the same ordered links.
pub(super) fn expect_response(
    gateway: &ClusterGateway,
    table: &AccountTable,
    path: ReturnPath<'_>,
    reply: &[u8],
) {
    let outbound = gateway.outbound_to(path.cluster);
    let filter = match outbound.as_ref().and_then(|outbound| outbound.interest.as_ref()) {
        Some(interest) => {
            let Some(filter) = interest.unexpected_inbox(table, reply) else { return };
            interest.expect_response(&table.name, &filter, path.prefix);
            filter.into()
        }
        None => reply.to_vec(),
    };
    let early = EarlyInterest { account: table.name.to_string(), filter, return_path: path.prefix.to_vec() };
    send_to_peers(&gateway.peers, Forward::EarlyInterest, &early.encode_to_vec().into());
}

fn on_early_interest(gateway: &Weak<ClusterGateway>, frame: Bytes) -> Option<()> {
    let EarlyInterest { account, filter, return_path } = EarlyInterest::decode(frame).ok()?;
    let outbound = gateway.upgrade()?.outbound_to(ReturnPath::of(&return_path)?.cluster)?;
    outbound.interest.as_ref()?.expect_response(&AccountName::parse(&account).ok()?, &filter, &return_path);
    Some(())
}

/// Runs until dropped.
pub(super) async fn run(gateway: Arc<ClusterGateway>) {
    let known = Arc::new(Mutex::new(BTreeMap::new()));
    let (weak, received) = (Arc::downgrade(&gateway), Arc::clone(&known));
    let on_report = move |from: NodeId, frame: Bytes| match (serde_json::from_slice(&frame), weak.upgrade()) {
        (Ok(Report { url, clusters }), Some(gateway)) => {
            received.lock().insert(from, PeerGateway::At(url));
            for (name, urls) in &clusters {
                gateway.discover(name, urls);
            }
        }
        (Ok(_), None) => {}
        (Err(error), _) => tracing::error!(peer = %from, "invalid gateway report from a server: {error}"),
    };
    gateway.peers.on_forward(Forward::GatewayReport, Arc::new(on_report));
    let weak = Arc::downgrade(&gateway);
    // Without a connection to that cluster, this server could not send the response anyway.
    gateway.peers.on_forward(
        Forward::EarlyInterest,
        Arc::new(move |_, frame| on_early_interest(&weak, frame).unwrap_or(())),
    );
    for round in 1..=u64::MAX {
        let url = gateway.gate.is_open().then(|| gateway.advertised.to_string());
        let report = Report { url, clusters: gateway.reachable_clusters() };
        let frame = serde_json::to_vec(&report).expect("names are strings");
        send_to_peers(&gateway.peers, Forward::GatewayReport, &frame.into());
        take_stock(&gateway, &mut known.lock(), report.url);
        if round % ROUNDS_PER_INTRODUCTION == 0 {
            gateway.inbound().iter().for_each(|inbound| introduce_clusters(&gateway, inbound));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sends a server of another cluster the addresses of the third clusters that this server has reached.
pub(super) fn introduce_clusters(gateway: &ClusterGateway, inbound: &Handle) {
    for (gateway, gateway_urls) in gateway.reachable_clusters() {
        if gateway != inbound.other.gateway {
            inbound
                .send(line("INFO", &Info { gateway, gateway_urls, gateway_cmd: GOSSIP, ..Info::default() }));
        }
    }
}

/// Updates the addresses of this cluster, and sends a change to the other clusters.
fn take_stock(gateway: &ClusterGateway, known: &mut BTreeMap<NodeId, PeerGateway>, own_url: Option<String>) {
    let peers = gateway.peers.peers();
    known.retain(|node, _| peers.iter().any(|peer| peer.node == *node));
    let (mut urls, mut servers_without) = (Vec::from_iter(own_url), Vec::new());
    for peer in peers {
        match known.entry(peer.node).or_insert_with(|| PeerGateway::SilentSince(clock::monotonic())) {
            PeerGateway::At(url) => urls.extend(url.clone()),
            PeerGateway::SilentSince(since) => {
                servers_without.extend((since.elapsed() > SILENCE_MAX).then_some(peer.name))
            }
        }
    }
    urls.sort();
    urls.dedup();
    let mut state = gateway.state.lock();
    state.servers_without = servers_without;
    if state.urls != urls {
        state.urls = urls;
        drop(state);
        let info = line("INFO", &gateway.info());
        gateway.inbound().iter().for_each(|inbound| inbound.send(info.clone()));
    }
}

fn send_to_peers(peers: &Peers, kind: Forward, frame: &Bytes) {
    for peer in peers.peers() {
        // A disconnected peer gets no request either, and the next report when it returns.
        let _ = peers.forward(peer.node, kind, frame.clone());
    }
}
