//! Checks that the server which is never restarted closes its sockets once the clients are gone.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::wait::wait_until;

use crate::deployment::{MACHINES, STEADY};
use crate::route::STALL_MAX;

pub(crate) struct Sockets {
    /// Servers open some of these on first use, and releases differ in their number. So they have a bound, and no baseline.
    with_peers: usize,
    others: usize,
}

impl Sockets {
    pub(crate) fn of(cluster: &Cluster) -> Result<Self> {
        let pid = cluster.node(STEADY).pid().context("the server does not run")?;
        let with_peers = on_cluster_ports(cluster, pid)?;
        let listeners = unix_listeners(pid)?;
        let mut sockets = Self { with_peers: 0, others: 0 };
        for descriptor in std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten() {
            let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
            match &*target.to_string_lossy() {
                target if with_peers.contains(target) => sockets.with_peers += 1,
                // A listener, such as that for `levee reload`, is no connection.
                target if listeners.contains(target) => {}
                target if target.starts_with("socket:") => sockets.others += 1,
                _ => {}
            }
        }
        Ok(sockets)
    }
}

/// This needs no warm-up, so short runs check it too. Returns a line for the summary.
pub(crate) async fn are_released(cluster: &Cluster, before: &Sockets) -> Result<String> {
    // A server dials each peer for the route, the votes, the snapshots and the logs (broker/design/raft.md).
    let dialed = 3 + (std::thread::available_parallelism()?.get() / 4).clamp(1, 8);
    // One machine is a spare.
    let with_peers_max = 2 * dialed * (MACHINES - 2);
    wait_until("the server closes its sockets", STALL_MAX, async || {
        let Sockets { with_peers, others } = Sockets::of(cluster)?;
        let line = format!(
            "sockets of {}: {with_peers} of at most {with_peers_max} with its peers; {} others before the load, {others} after it",
            cluster.node(STEADY).name(),
            before.others
        );
        ensure!(with_peers <= with_peers_max && others <= before.others, "{line}");
        Ok(Some(line))
    })
    .await
}

/// The connections from or to a cluster port, as the descriptors of a process name them.
fn on_cluster_ports(cluster: &Cluster, pid: u32) -> Result<BTreeSet<String>> {
    const LISTENING: &str = "0A";
    let mut ports = Vec::new();
    for node in cluster.nodes() {
        ports.push(format!(":{:04X}", node.cluster_address().parse::<SocketAddr>()?.port()));
    }
    let connection = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let has_port = ports.iter().any(|port| local.ends_with(port) || remote.ends_with(port));
        (has_port && state != LISTENING).then(|| format!("socket:[{inode}]"))
    };
    Ok(std::fs::read_to_string(format!("/proc/{pid}/net/tcp"))?.lines().filter_map(connection).collect())
}

/// The listening Unix sockets, named in the same way.
fn unix_listeners(pid: u32) -> Result<BTreeSet<String>> {
    const LISTENS: &str = "00010000";
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/unix"))?;
    let listener = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, _, _, LISTENS, _, _, inode, ..] => Some(format!("socket:[{inode}]")),
        _ => None,
    };
    Ok(table.lines().filter_map(listener).collect())
}
