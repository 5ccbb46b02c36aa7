//! Fresh servers with one bus behind an HTTP address.

use std::path::Path;

use anyhow::ensure;
use serde_json::json;

use super::baseline::Baseline;
use super::block_on;
use super::http::Connection;
use crate::servers::{self, Binaries, Servers, Side, Site};
use crate::setup::{self, Storage};

pub(super) const BUS_PATH: &str = "/v1/buses/orders";
const STREAM: &str = "BUS_orders";

/// Levee, or nats-server behind the baseline.
pub struct Testbed {
    /// Where the stream's leader, or the baseline that is connected to it, serves HTTP.
    pub(super) address: String,
    _baseline: Option<Baseline>,
    /// The server processes.
    pub servers: Servers,
}

impl Testbed {
    /// Starts `nodes` servers, and creates the bus with a replica on each.
    pub fn start(binaries: &Binaries, side: Side, nodes: usize, scratch: &Path) -> anyhow::Result<Self> {
        if side == Side::Levee {
            return Self::start_levee(binaries, nodes, scratch);
        }
        let servers = Servers::start(binaries, side, nodes, scratch)?;
        setup::create_stream_called(&servers, STREAM, &["bus.orders.>"], Storage::File, json!({}))?;
        let (baseline, address) = Baseline::start(servers.address(leader(&servers)?))?;
        Ok(Self { address, _baseline: Some(baseline), servers })
    }

    fn start_levee(binaries: &Binaries, nodes: usize, scratch: &Path) -> anyhow::Result<Self> {
        let ports = servers::free_ports(nodes)?;
        let address = |node: usize| format!("127.0.0.1:{}", ports[node]);
        let options = |node: usize| {
            format!("levee {{ event_gateway {{ listen: '{}', allow_sinks: ['127.0.0.1'] }} }}", address(node))
        };
        let site = Site { name: "gateway", options: &options };
        let servers = Servers::start_site(binaries, Side::Levee, nodes, scratch, Some(site))?;
        block_on(async {
            Connection::open(&address(0)).await?.put(BUS_PATH, &json!({ "replicas": nodes })).await
        })?;
        Ok(Self { address: address(leader(&servers)?), _baseline: None, servers })
    }

    /// Fails unless the stream holds exactly this many events.
    pub(super) fn expect_stored(&self, accepted: u64) -> anyhow::Result<()> {
        let stored = &setup::stream_info(&self.servers, STREAM)?["state"]["messages"];
        ensure!(*stored == accepted, "{accepted} events were accepted, the stream has {stored}");
        Ok(())
    }
}

fn leader(servers: &Servers) -> anyhow::Result<usize> {
    if servers.nodes() == 1 {
        return Ok(0);
    }
    servers.wait_until(|servers| setup::leading_node(servers, STREAM))
}
