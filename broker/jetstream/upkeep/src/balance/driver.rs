//! The task that moves the leaders of this server's streams to where they belong, in one step each second.
//!
//! Both leader tags and balancing follow the current state, whatever led to it. An imbalance must last for a few seconds, so
//! that short-lived streams do not cost others their leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::balance::leaders::{self, LedStream, Transfer, improves_balance};
use levee_broker_core::balance::stability::{SETTLE_DELAY, Stability};
use levee_cluster::Connection;
use levee_protocol::ids::NodeId;
use levee_replica::stream::LeaderHandle;
use levee_runtime::clock;
use levee_runtime::metric_names::{LEADERS_MISPLACED, STREAM_LEADERS};
use levee_runtime::rng::Rng;
use tokio::time::Instant;

use crate::balance::survey::Survey;
use crate::balance::{Balancer, offer, transfer};

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Transfers in one step. Each resumes a group on all its servers and restarts its consumers.
const TRANSFERS_MAX: usize = 32;
/// A peer that is silent for this long has missed several heartbeats, which counts as an outage.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Elections spread a lost server's leaders unevenly. They are balanced after this long, which a restart rarely takes.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// How long a peer must have led too few streams before it is offered some.
const UNEVEN_AFTER: Duration = Duration::from_secs(8);
/// A server that refused a whole offer gets none for this long, so that other servers get theirs.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(2);
/// The youngest leadership that is transferred for leader tags. For balance it is [`SETTLE_DELAY`].
const TAGS_TENURE_MIN: Duration = Duration::from_secs(3);

/// Runs for as long as the server does.
pub async fn run(balancer: Arc<Balancer>) {
    if balancer.host.nodes.meta().caught_up().wait_for(|caught_up| *caught_up).await.is_err() {
        return;
    }
    let (started, mut driver) = (clock::monotonic(), Driver::default());
    loop {
        driver.now = started.elapsed();
        driver.observe(&balancer);
        let transfers = driver.plan(&balancer);
        driver.perform(&balancer, &transfers).await;
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

/// Times count from the start of the task.
#[derive(Default)]
struct Driver {
    now: Duration,
    own: Stability,
    peers: BTreeMap<NodeId, Peer>,
    survey: Survey,
    /// When a peer last became healthy.
    arrived_at: Option<Instant>,
}

/// Another member of the cluster, as a target of transfers.
#[derive(Default)]
struct Peer {
    connection: Option<Connection>,
    stability: Stability,
    is_settled: bool,
    /// When it was last seen to be settled.
    settled_at: Option<Duration>,
    /// Since when it has led at least two streams fewer than this server.
    lighter_since: Option<Duration>,
    retry_at: Duration,
}

impl Peer {
    /// Whether it may be restarting. Leaders that were balanced without it would have to move again.
    fn is_awaited(&self, now: Duration) -> bool {
        !self.is_settled && self.settled_at.is_some_and(|at| now < at + LOST_AFTER)
    }

    fn observe_load(&mut self, now: Duration, is_lighter: bool) {
        self.lighter_since = is_lighter.then(|| self.lighter_since.unwrap_or(now));
    }

    fn lacks_leaders(&self, now: Duration) -> bool {
        self.lighter_since.is_some_and(|since| now >= since + UNEVEN_AFTER)
    }

    fn takes_offers(&self, now: Duration) -> bool {
        self.is_settled && self.retry_at <= now
    }
}

impl Driver {
    fn observe(&mut self, balancer: &Balancer) {
        self.own.observe(self.now, !balancer.host.server.groups().is_impaired(balancer.host.nodes.node()));
        balancer.is_settled.store(self.own.is_settled(self.now), Ordering::Relaxed);
        balancer.pins.prune(&balancer.host);
        balancer.drain.end_after_election(&balancer.host);

        let has_settled = self.observe_peers(balancer);
        if self.survey.generation != balancer.host.server.directory().generation() || has_settled {
            self.survey = Survey::take(&balancer.host.server);
            metrics::gauge!(STREAM_LEADERS).set(self.survey.leaders_on(balancer.host.nodes.node()) as f64);
            metrics::gauge!(LEADERS_MISPLACED).set(self.survey.misplaced as f64);
        }

        // An operator's step-downs do not displace this server's other leaders, until the cluster changes.
        let chosen = balancer.pins.count_since(self.arrived_at);
        let own = self.survey.leaders_on(balancer.host.nodes.node()).saturating_sub(chosen);
        for (node, peer) in &mut self.peers {
            peer.observe_load(self.now, improves_balance(own, self.survey.leaders_on(*node)));
        }
    }

    /// True if a peer has just settled.
    fn observe_peers(&mut self, balancer: &Balancer) -> bool {
        let mut members: BTreeSet<NodeId> =
            balancer.host.nodes.meta().read(|machine| machine.nodes().map(|node| node.id).collect());
        members.remove(&balancer.host.nodes.node());
        self.peers.retain(|node, _| members.contains(node));
        let mut has_settled = false;
        for node in members {
            let peer = self.peers.entry(node).or_default();
            let connection = balancer.host.nodes.peers().connection(node);
            if std::mem::replace(&mut peer.connection, connection) != connection {
                // A restart may fit between two steps.
                peer.stability.observe(self.now, false);
            }
            let is_healthy = connection.is_some()
                && balancer.host.nodes.peers().silent_for(node) < SILENCE_MAX
                && !balancer.host.server.groups().is_impaired(node);
            if peer.stability.observe(self.now, is_healthy) {
                self.arrived_at = Some(clock::monotonic());
                balancer.drain.end();
            }
            let was_settled = std::mem::replace(&mut peer.is_settled, peer.stability.is_settled(self.now));
            has_settled |= peer.is_settled && !was_settled;
            if peer.is_settled {
                peer.settled_at = Some(self.now);
            }
        }
        has_settled
    }

    fn plan(&self, balancer: &Balancer) -> Vec<Transfer> {
        let is_balancing = balancer.is_enabled.load(Ordering::Relaxed)
            && self.peers.values().any(|peer| peer.lacks_leaders(self.now))
            && !self.peers.values().any(|peer| peer.is_awaited(self.now));
        if !is_balancing && self.survey.misplaced == 0 {
            return Vec::new();
        }

        let mut streams = Vec::new();
        for stream in &self.survey.led {
            let may_balance = is_balancing && !balancer.pins.contains(stream.group);
            let mut is_wanted = false;
            for (node, rank) in &stream.candidates {
                let Some(peer) = self.peers.get(node).filter(|peer| peer.takes_offers(self.now)) else {
                    continue;
                };
                let balances = may_balance && *rank == stream.rank && peer.lacks_leaders(self.now);
                is_wanted |= balances || *rank < stream.rank;
            }
            if is_wanted {
                streams.extend(self.movable(balancer, stream, may_balance));
            }
        }
        // Streams that the target keeps refusing must not be the only ones that it is offered.
        let first = Rng::new().draw().checked_rem(streams.len() as u64).unwrap_or(0);
        streams.rotate_left(first as usize);
        leaders::plan(balancer.host.nodes.node(), &streams, &self.survey.leaders, TRANSFERS_MAX)
    }

    /// The stream with the candidates that could take over now. `None` if it has to stay for the moment.
    fn movable(&self, balancer: &Balancer, stream: &LedStream, may_balance: bool) -> Option<LedStream> {
        let LeaderHandle { replica, leader } = balancer.host.local_leader(stream.group)?;
        // Absolute, so that a wall clock that was set back does not hold the leader.
        let tenure = Duration::from_nanos(balancer.host.server.clock().now().0.abs_diff(leader.since().0));
        if tenure < TAGS_TENURE_MIN || transfer::is_busy(balancer, &replica) {
            return None;
        }
        let is_ready = |node: NodeId| {
            self.peers.get(&node).is_some_and(|peer| peer.takes_offers(self.now))
                && replica.group().can_take_over(node)
        };
        let candidates = stream.candidates.iter().copied().filter(|(node, _)| is_ready(*node)).collect();
        Some(LedStream { candidates, may_balance: may_balance && tenure >= SETTLE_DELAY, ..*stream })
    }

    async fn perform(&mut self, balancer: &Balancer, transfers: &[Transfer]) {
        let _transferring = balancer.transferring.lock().await;
        if balancer.is_stopping.load(Ordering::SeqCst) {
            return;
        }
        let mut by_target: BTreeMap<NodeId, Vec<Transfer>> = BTreeMap::new();
        for transfer in transfers {
            by_target.entry(transfer.to).or_default().push(*transfer);
        }
        let offers = by_target.into_iter().map(|(to, transfers)| async move {
            let acceptance = offer::send(balancer.host.nodes.peers(), to, &transfers).await;
            let accepted = transfers.iter().filter(|transfer| acceptance.groups.contains(&transfer.group.0));
            let accepted: Vec<Transfer> = accepted.copied().collect();
            transfer::hand_over_all(balancer, to, accepted).await;
            (to, acceptance)
        });
        for (to, acceptance) in join_all(offers).await {
            let peer = self.peers.entry(to).or_default();
            if acceptance.declines_balance {
                peer.lighter_since = None;
            }
            if acceptance.groups.is_empty() {
                peer.retry_at = self.now + REFUSAL_BACKOFF;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancing_waits_for_a_restart_but_not_for_a_lost_server() {
        let at = Duration::from_secs;
        let peer = Peer { settled_at: Some(at(100)), ..Peer::default() };

        assert!(peer.is_awaited(at(129)) && !peer.is_awaited(at(130)));
        assert!(!Peer::default().is_awaited(at(1)));
    }

    #[test]
    fn only_a_lasting_imbalance_counts() {
        let (mut peer, uneven) = (Peer::default(), [10..15, 16..22, 100..110]);

        let due = (0..200).filter(|second| {
            let now = Duration::from_secs(*second);
            peer.observe_load(now, uneven.iter().any(|span| span.contains(second)));
            peer.lacks_leaders(now)
        });

        assert_eq!(due.collect::<Vec<_>>(), [108, 109]);
    }
}
