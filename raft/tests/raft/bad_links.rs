//! Links that pass heartbeats, but lose or delay entries and snapshots. All times are virtual.

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::NodeId;
use levee_raft::transport::{Frame, Lane, Receiver, ResponseFuture};
use levee_raft::{Config, JoinMode, LocalNetwork, LocalTransport, Transport};
use levee_storage::kind::INLINE;
use levee_storage::{MemoryDisk, Sync};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::groups::{GROUP, leads};
use crate::support::{Cluster, Node, ids, payload, put, put_somewhere, quick, until};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_leader_whose_large_requests_are_lost_is_replaced_and_takes_no_leaders_for_a_while() {
    let (cluster, uplinks) = led_by_first().await;
    let begun = Instant::now();

    uplinks[0].lock().loses_large = true;
    put_somewhere(&cluster, GROUP, &"x".repeat(4000)).await;

    assert!(begun.elapsed() < 8 * SECOND, "{:?}", begun.elapsed());
    assert!(!leads(&cluster, 1) && cluster.nodes[&1].groups.is_impaired(NodeId(1)));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_stays_until_the_others_have_a_quorum() {
    let (cluster, uplinks) = led_by_first().await;
    cluster.network.isolate(NodeId(3));
    uplinks[0].lock().loses_large = true;

    assert_eq!(elections_under_load(&cluster, 4000, 60).await, 0);
    assert!(leads(&cluster, 1), "it still serves reads");

    cluster.network.isolate(NodeId(1));
    until("it has lost its quorum", || (!leads(&cluster, 1)).then_some(())).await;
    cluster.network.unblock(NodeId(1), NodeId(2));
    cluster.network.unblock(NodeId(2), NodeId(1));
    sleep(5 * SECOND).await;
    cluster.network.heal();
    assert_ne!(cluster.leader(GROUP).await, 1);
}

#[tokio::test(start_paused = true)]
async fn elections_die_down_if_no_leader_can_commit() {
    let (cluster, uplinks) = led_by_first().await;
    uplinks.iter().for_each(|uplink| uplink.lock().loses_large = true);
    elections_under_load(&cluster, 4000, 240).await;

    let elections = elections_under_load(&cluster, 4000, 240).await;

    assert!(elections <= 8, "{elections}");
    uplinks.iter().for_each(|uplink| uplink.lock().loses_large = false);
    put_somewhere(&cluster, GROUP, "after").await;
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_equally_thin_links_moves_no_leader() {
    let (cluster, uplinks) = led_by_first().await;
    uplinks.iter().for_each(|uplink| uplink.lock().micros_per_byte = 2);

    assert_eq!(elections_under_load(&cluster, 300_000, 60).await, 0);
    assert_eq!(cluster.nodes[&1].groups.saturated_links().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_saturated_links_yields_only_if_the_others_have_a_better_one() {
    for (saturated, elections) in [(1, 1), (3, 0)] {
        let (cluster, uplinks) = led_by_first().await;

        uplinks[..saturated].iter().for_each(|uplink| uplink.lock().delay = SECOND);
        assert_eq!(elections_under_load(&cluster, 10, 60).await, elections);
        assert_eq!(leads(&cluster, 1), elections == 0);

        uplinks.iter().for_each(|uplink| uplink.lock().delay = Duration::ZERO);
        assert_eq!(elections_under_load(&cluster, 10, 60).await, 0);
        assert!(!cluster.nodes[&2].groups.is_impaired(NodeId(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_halves_its_chunks_in_flight_when_they_queue_but_not_for_distance() {
    for (micros_per_byte, expected) in [(0, 4), (1, 2)] {
        let (mut cluster, uplinks) = three_nodes(Config { keep_entries: 1, purge_batch: 1, ..quick() });
        let leader = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Bootstrap(ids([1]))).await;
        cluster.leader(GROUP).await;
        for _ in 0..128 {
            put(&leader, "x".repeat(64 << 10)).await.unwrap();
        }
        until("a purge", || leader.status().purged.filter(|purged| *purged > 120)).await;
        *uplinks[0].lock() = Uplink { delay: SECOND / 10, micros_per_byte, ..Uplink::default() };

        cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;
        leader.add_learner(NodeId(2)).await.unwrap();
        until("it has all", || (cluster.nodes[&2].payloads(GROUP).len() == 128).then_some(())).await;

        let chunks = uplinks[0].lock().chunks.clone();
        assert_eq!(
            chunks.iter().skip(8).map(|(_, in_flight)| *in_flight).max(),
            Some(expected),
            "{chunks:?}"
        );
    }
}

/// What happens to one node's requests, except the urgent ones.
#[derive(Default)]
struct Uplink {
    loses_large: bool,
    delay: Duration,
    /// Requests queue for this, as they do for a thin link or the receiver's disk.
    micros_per_byte: u64,
    busy_until: Option<Instant>,
    /// When each chunk of a snapshot is answered, and how many were in flight with it.
    chunks: Vec<(Instant, usize)>,
}

type Uplinks = [Arc<Mutex<Uplink>>; 3];

struct Shaped(Arc<LocalTransport>, Arc<Mutex<Uplink>>);

impl Transport for Shaped {
    fn start(&self, receiver: Weak<dyn Receiver>) {
        self.0.start(receiver);
    }

    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture {
        let (mut uplink, now, is_large) = (self.1.lock(), Instant::now(), frame.size() > 1500);
        if is_large && uplink.loses_large {
            return Box::pin(std::future::pending());
        }
        let sending = Duration::from_micros(uplink.micros_per_byte * frame.size() as u64);
        let sent_at = uplink.busy_until.unwrap_or(now).max(now) + sending;
        uplink.busy_until = Some(sent_at);
        let answered_at = sent_at + uplink.delay;
        if is_large && lane == Lane::Bulk {
            let in_flight = 1 + uplink.chunks.iter().filter(|(at, _)| *at > now).count();
            uplink.chunks.push((answered_at, in_flight));
        }
        drop(uplink);
        let response = self.0.call(to, lane, frame);
        Box::pin(async move { futures::future::join(response, sleep_until(answered_at)).await.0 })
    }

    fn call_urgently(&self, to: NodeId, frame: Frame) -> ResponseFuture {
        self.0.call_urgently(to, frame)
    }

    fn stop(&self) {
        self.0.stop();
    }
}

fn three_nodes(config: Config) -> (Cluster, Uplinks) {
    let (network, uplinks) = (LocalNetwork::new(7), Uplinks::default());
    let nodes = (1..).zip(&uplinks).map(|(number, uplink)| {
        let transport = Arc::new(Shaped(network.transport(NodeId(number)), Arc::clone(uplink)));
        (number, Node::new(NodeId(number), MemoryDisk::new(), transport, config.clone()))
    });
    let nodes = nodes.collect();
    (Cluster { network, nodes, config, sync: Sync::Always }, uplinks)
}

async fn led_by_first() -> (Cluster, Uplinks) {
    let (mut cluster, uplinks) = three_nodes(Config::default());
    cluster.found(GROUP).await;
    sleep(2 * SECOND).await;
    cluster.nodes[&cluster.leader(GROUP).await].group(GROUP).transfer(NodeId(1)).await.unwrap();
    sleep(2 * SECOND).await;
    (cluster, uplinks)
}

/// Proposes one entry a second on whichever node leads. Returns how many terms have begun meanwhile.
async fn elections_under_load(cluster: &Cluster, bytes: usize, seconds: u32) -> u64 {
    let replicas = || cluster.nodes.values().map(|node| node.group(GROUP));
    let raft_term = || replicas().map(|replica| replica.status().raft_term).max().unwrap();
    let (before, entry) = (raft_term(), payload("x".repeat(bytes)));
    for _ in 0..seconds {
        for leader in replicas().filter(|replica| replica.leadership().borrow().leading) {
            drop(leader.propose(INLINE, entry.clone()));
        }
        sleep(SECOND).await;
    }
    raft_term() - before
}
