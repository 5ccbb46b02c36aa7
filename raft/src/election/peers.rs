//! Node liveness. Nodes that share groups exchange one heartbeat several times a second for all their
//! groups together. Any other frame from a node counts as a heartbeat too.
//!
//! Safety does not depend on node heartbeats. They only let replicas decide when to campaign without frequent
//! heartbeats in every group. Leadership still requires votes, and reads confirm it with a quorum.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use levee_protocol::ids::{GroupId, NodeId};
use parking_lot::RwLock;
use tokio::time::Instant;

use crate::config::Config;
use crate::election::ROUND;
use crate::replication::codec::{Malformed, Reader, Writer as _};

/// The most that one round of the election loop adds to a peer's silence. If the round takes longer, this node was stalled, and
/// may not have read what the peer sent.
const ROUND_MAX: Duration = ROUND.saturating_add(Duration::from_millis(10));

/// The liveness of the other nodes.
#[derive(Debug)]
pub(crate) struct Peers {
    start: Instant,
    /// Time without contact after which a node counts as down.
    timeout: Duration,
    /// The shorter time after which it loses its leaderships.
    failure_timeout: Duration,
    /// When the election loop last ran, in milliseconds after `start`.
    round_at: AtomicU64,
    /// A random id that changes with each start of this node.
    incarnation: u64,
    known: RwLock<HashMap<NodeId, Peer>>,
}

#[derive(Debug)]
struct Peer {
    /// Time of the last contact, in milliseconds after `start`.
    contact_at: AtomicU64,
    /// The incarnation in its last heartbeat; 0 before the first.
    incarnation: AtomicU64,
    /// When that heartbeat arrived.
    heartbeat_at: AtomicU64,
    was_unresponsive: AtomicBool,
}

/// Liveness changes between two polls.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct LivenessChanges {
    pub(crate) unresponsive: Vec<NodeId>,
    pub(crate) recovered: Vec<NodeId>,
}

impl Peers {
    pub(crate) fn new(config: &Config) -> Self {
        let incarnation = RandomState::new().hash_one("incarnation").max(1);
        Self {
            start: Instant::now(),
            timeout: config.election_max,
            failure_timeout: config.failure_timeout,
            round_at: AtomicU64::new(0),
            incarnation,
            known: RwLock::default(),
        }
    }

    /// Records contact with the node.
    pub(crate) fn record_contact(&self, peer: NodeId) {
        let now = self.millis();
        if let Some(known) = self.known.read().get(&peer) {
            known.contact_at.store(now, Ordering::Relaxed);
            return;
        }
        let fresh = Peer {
            contact_at: AtomicU64::new(now),
            incarnation: AtomicU64::new(0),
            heartbeat_at: AtomicU64::new(0),
            was_unresponsive: AtomicBool::new(false),
        };
        self.known.write().insert(peer, fresh);
    }

    /// Time since the last contact with the node, or since this node started if there was none.
    pub(crate) fn since_contact(&self, peer: NodeId) -> Duration {
        self.since(self.known.read().get(&peer).map_or(0, |known| known.contact_at.load(Ordering::Relaxed)))
    }

    /// Whether there was recent contact with the node.
    pub(crate) fn is_alive(&self, peer: NodeId) -> bool {
        self.since_contact(peer) < self.timeout
    }

    /// Whether the node has been silent for so long that the groups which it leads hold elections.
    pub(crate) fn has_failed(&self, peer: NodeId) -> bool {
        self.until_failed(peer).is_zero()
    }

    /// How much longer the node may stay silent before it has failed.
    pub(crate) fn until_failed(&self, peer: NodeId) -> Duration {
        // The caller may be the first task to run after a stall.
        let stall = self.stall();
        self.failure_timeout.saturating_sub(self.since_contact(peer).saturating_sub(stall))
    }

    /// Begins a round of the election loop. The time by which it is late does not count against any peer. Returns the
    /// time since the last round without that.
    pub(crate) fn discount_stall(&self) -> Duration {
        let span = u64::try_from(self.stall().as_millis()).unwrap_or(u64::MAX);
        let now = self.millis();
        for known in self.known.read().values() {
            let heard = known.contact_at.load(Ordering::Relaxed);
            known.contact_at.fetch_max(heard.saturating_add(span).min(now), Ordering::Relaxed);
        }
        self.since(self.round_at.swap(now, Ordering::AcqRel)).min(ROUND_MAX)
    }

    /// How overdue the next round of the election loop is.
    fn stall(&self) -> Duration {
        self.since(self.round_at.load(Ordering::Acquire)).saturating_sub(ROUND_MAX)
    }

    /// Returns the nodes that became unresponsive or responsive again since the last call.
    pub(crate) fn poll_changes(&self) -> LivenessChanges {
        let mut turned = LivenessChanges::default();
        for (peer, known) in self.known.read().iter() {
            let is_silent = self.since(known.contact_at.load(Ordering::Relaxed)) >= self.failure_timeout;
            match (known.was_unresponsive.swap(is_silent, Ordering::Relaxed), is_silent) {
                (false, true) => turned.unresponsive.push(*peer),
                (true, false) => turned.recovered.push(*peer),
                (false, false) | (true, true) => {}
            }
        }
        turned
    }

    /// Records the incarnation in a node's heartbeat. If the node has restarted, returns the time of its
    /// previous process's last heartbeat, in milliseconds since this node started.
    pub(crate) fn record_heartbeat(&self, peer: NodeId, incarnation: u64) -> Option<u64> {
        let now = self.millis();
        let known = self.known.read();
        let known = known.get(&peer)?;
        let before = known.incarnation.swap(incarnation, Ordering::Relaxed);
        let last = known.heartbeat_at.swap(now, Ordering::Relaxed);
        (before != 0 && before != incarnation).then_some(last)
    }

    /// Encodes this node's heartbeat, with the groups that it no longer leads.
    pub(crate) fn encode_heartbeat(&self, stopped: &[GroupId]) -> Bytes {
        let mut head = BytesMut::with_capacity(8 + 5 * stopped.len());
        head.put_u64(self.incarnation);
        for group in stopped {
            head.put_number(group.0);
        }
        head.freeze()
    }

    /// When to do work that may wait for `delay_max`. The groups of a node get the same few instants, one in each
    /// [`ROUND`], so that their work shares a wakeup, a packet and an fsync.
    pub(crate) fn shared_deadline(&self, delay_max: Duration) -> Instant {
        let latest = Instant::now() + delay_max;
        let excess = (latest - self.start).as_nanos() % ROUND.as_nanos();
        latest - Duration::from_nanos(u64::try_from(excess).unwrap_or(0)).min(delay_max / 2)
    }

    /// Time elapsed since `moment`, which is in milliseconds since this node started.
    pub(crate) fn since(&self, moment: u64) -> Duration {
        Duration::from_millis(self.millis().saturating_sub(moment))
    }

    /// Milliseconds since this node started.
    pub(crate) fn millis(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Decodes a node heartbeat: the node's incarnation, and the groups that have stopped on it.
pub(crate) fn decode_heartbeat(head: &[u8]) -> Result<(u64, Vec<GroupId>), Malformed> {
    let (incarnation, rest) = head.split_first_chunk().ok_or(Malformed("beat"))?;
    let mut reader = Reader::new(rest);
    let mut stopped = Vec::new();
    while !reader.is_at_end() {
        stopped.push(GroupId(reader.number()?));
    }
    Ok((u64::from_be_bytes(*incarnation), stopped))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);
    const PATIENCE: Duration = Duration::from_millis(900);

    #[test]
    fn a_node_heartbeat_round_trips() {
        let peers = Peers::new(&Config::default());
        let stopped = [GroupId(3), GroupId(u64::MAX)];

        assert_eq!(
            decode_heartbeat(&peers.encode_heartbeat(&stopped)).unwrap(),
            (peers.incarnation, stopped.to_vec())
        );
        assert_eq!(decode_heartbeat(&peers.encode_heartbeat(&[])).unwrap(), (peers.incarnation, Vec::new()));
        assert!(decode_heartbeat(&[1, 2, 3]).is_err());
        assert!(decode_heartbeat(&[0, 0, 0, 0, 0, 0, 0, 1, 0x80]).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_alive_while_in_contact_and_each_change_is_reported_once() {
        let peers = Peers::new(&Config::default());
        assert!(peers.is_alive(PEER), "a node that just started gives the others time");
        peers.record_contact(PEER);
        tokio::time::advance(PATIENCE).await;
        assert!(!peers.is_alive(PEER));
        assert_eq!(peers.poll_changes(), LivenessChanges { unresponsive: vec![PEER], recovered: Vec::new() });
        assert_eq!(peers.poll_changes(), LivenessChanges::default());

        peers.record_contact(PEER);

        assert!(peers.is_alive(PEER));
        assert_eq!(peers.poll_changes(), LivenessChanges { unresponsive: Vec::new(), recovered: vec![PEER] });
        assert_eq!(peers.poll_changes(), LivenessChanges::default());
    }

    #[tokio::test(start_paused = true)]
    async fn a_local_pause_does_not_make_peers_unresponsive() {
        let peers = Peers::new(&Config::default());
        peers.record_contact(PEER);
        tokio::time::advance(PATIENCE * 3).await;
        assert!(!peers.has_failed(PEER), "not even before the election loop has noticed the pause");

        peers.discount_stall();

        assert_eq!(peers.since_contact(PEER), ROUND_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_fails_after_the_timeout_and_later_if_this_node_is_slow() {
        let silence_until_failed = async |round: Duration| {
            let (peers, began) = (Peers::new(&Config::default()), Instant::now());
            peers.record_contact(PEER);
            while !peers.has_failed(PEER) {
                tokio::time::advance(round).await;
                peers.discount_stall();
            }
            began.elapsed()
        };

        assert_eq!(silence_until_failed(ROUND).await, Config::default().failure_timeout);
        assert_eq!(silence_until_failed(ROUND * 3).await, ROUND * 3 * 7);
    }

    #[test]
    fn another_process_under_the_same_name_is_noticed() {
        let peers = Peers::new(&Config::default());
        peers.record_contact(PEER);

        assert_eq!(peers.record_heartbeat(PEER, 5), None);
        assert_eq!(peers.record_heartbeat(PEER, 5), None);
        assert!(peers.record_heartbeat(PEER, 6).is_some());
        assert_eq!(peers.record_heartbeat(PEER, 6), None);
    }
}
