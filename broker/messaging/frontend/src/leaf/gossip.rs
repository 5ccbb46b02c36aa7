//! What the hubs of a cluster exchange: the addresses of their leaf ports, which they advertise to leaves, and their link
//! counts, for `max_leafnodes`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_cluster::kinds::Forward;
use levee_protocol::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{LeafLinks, accept};
use crate::admission::quota::Connected;
use crate::server_link::line;

/// Reports are repeated, so a peer that has restarted or missed one catches up.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Report {
    urls: Vec<String>,
    links: Connected,
}

/// Runs until dropped.
pub(super) async fn run(links: Arc<LeafLinks>) {
    let reports = Arc::new(Mutex::new(BTreeMap::<NodeId, Report>::new()));
    let received = Arc::clone(&reports);
    let receive = move |from: NodeId, frame: Bytes| match serde_json::from_slice(&frame) {
        Ok(report) => drop(received.lock().insert(from, report)),
        Err(error) => tracing::error!(peer = %from, "invalid leaf report from a server: {error}"),
    };
    links.peers.on_forward(Forward::LeafReport, Arc::new(receive));
    let mut websocket_urls = Vec::new();
    loop {
        let mut urls = report(&links);
        links.quota.retain_nodes(|node| links.peers.is_connected(node));
        reports.lock().retain(|node, _| links.peers.is_connected(*node));
        for (node, report) in &*reports.lock() {
            urls.extend(report.urls.iter().cloned());
            links.quota.take_report(*node, report.links.clone());
        }
        let advertised = links.sessions.info().ws_connect_urls;
        let before = (std::mem::replace(&mut *links.urls.lock(), urls.clone()), websocket_urls);
        if (&before.0, &before.1) != (&urls, &advertised) {
            for link in links.handles().iter().filter(|link| link.is_accepted) {
                link.send(line("INFO", &accept::info(&links, &links.settings(), link.id)));
            }
        }
        websocket_urls = advertised;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sends this node's report to its peers, and returns its addresses. It has none in lame duck mode.
fn report(links: &LeafLinks) -> Vec<String> {
    let settings = links.settings();
    let port = settings.port.as_ref().filter(|_| links.gate.is_open());
    let report =
        Report { urls: port.map(|port| port.urls.clone()).unwrap_or_default(), links: links.quota.here() };
    let frame = Bytes::from(serde_json::to_vec(&report).expect("names are strings"));
    for peer in links.peers.peers() {
        // A disconnected peer gets the next one.
        let _ = links.peers.forward(peer.node, Forward::LeafReport, frame.clone());
    }
    report.urls
}
