//! The task that moves the leaders of this server's streams to where they belong, in one step each second.
//!
//! Leader tags apply at all times. Balancing runs in rounds, which begin when a server has settled after a start or an
//! outage, when one stays down, when replicas have moved, or when the option is turned on. Creating and deleting streams
//! starts none, so it never costs other streams their leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::balance::leaders::{self, LedStream, Transfer, improves_balance};
use levee_broker_core::balance::stability::{SETTLE_DELAY, Stability};
use levee_cluster::Connection;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::NodeId;
use levee_replica::stream::LeaderHandle;
use levee_runtime::clock;
use levee_runtime::metric_names::{LEADERS_MISPLACED, STREAM_LEADERS};
use levee_runtime::rng::Rng;

use crate::balance::survey::Survey;
use crate::balance::{Balancer, offer, transfer};

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Transfers in one step. Each resumes a group on all its servers and restarts its consumers.
const TRANSFERS_MAX: usize = 32;
/// A peer that is silent for this long has missed several heartbeats, which counts as an outage.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Elections spread a lost server's leaders unevenly. They are balanced after this long, which a restart rarely takes.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// A round ends when it has had nothing to do for this long.
const ROUND_IDLE: Duration = Duration::from_secs(20);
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
    is_enabled: bool,
    /// When balancing is active.
    round: Range<Duration>,
}

/// Another member of the cluster, as a target of transfers.
#[derive(Default)]
struct Peer {
    connection: Option<Connection>,
    stability: Stability,
    is_settled: bool,
    /// When it was last healthy. `None` once it counts as lost.
    healthy_at: Option<Duration>,
    retry_at: Duration,
    /// As of its last response.
    declines_balance: bool,
}

impl Peer {
    /// True once in each outage that lasts for [`LOST_AFTER`].
    fn observe_loss(&mut self, now: Duration, is_healthy: bool) -> bool {
        if is_healthy {
            self.healthy_at = Some(now);
        }
        self.healthy_at.take_if(|at| now >= *at + LOST_AFTER).is_some()
    }
}

impl Driver {
    fn observe(&mut self, balancer: &Balancer) {
        self.own.observe(self.now, !balancer.host.server.groups().is_impaired(balancer.host.nodes.node()));
        balancer.is_settled.store(self.own.is_settled(self.now), Ordering::Relaxed);
        balancer.pins.prune(&balancer.host);

        let has_settled = self.observe_peers(balancer);
        let was_enabled =
            std::mem::replace(&mut self.is_enabled, balancer.is_enabled.load(Ordering::Relaxed));
        if has_settled || (self.is_enabled && !was_enabled) {
            self.begin_round(self.now);
        }

        if self.survey.generation != balancer.host.server.directory().generation() || has_settled {
            let earlier = std::mem::replace(&mut self.survey, Survey::take(&balancer.host.server));
            if self.survey.has_moves_since(&earlier) {
                // Delayed, because moves come in series and change leaders themselves.
                self.begin_round(self.now + SETTLE_DELAY);
            }
            metrics::gauge!(STREAM_LEADERS).set(self.survey.leaders_on(balancer.host.nodes.node()) as f64);
            metrics::gauge!(LEADERS_MISPLACED).set(self.survey.misplaced as f64);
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
                peer.declines_balance = false;
                balancer.is_drained.store(false, Ordering::Relaxed);
            }
            let was_settled = std::mem::replace(&mut peer.is_settled, peer.stability.is_settled(self.now));
            has_settled |= peer.is_settled && !was_settled;
            if peer.observe_loss(self.now, is_healthy) {
                self.begin_round(self.now);
            }
        }
        has_settled
    }

    /// Begins a round at `start`, or extends the one that is active or about to be.
    fn begin_round(&mut self, start: Duration) {
        let earliest = if self.now < self.round.end { self.round.start.min(start) } else { start };
        self.round = earliest..self.round.end.max(start + ROUND_IDLE);
    }

    fn plan(&mut self, balancer: &Balancer) -> Vec<Transfer> {
        let is_balancing = self.is_enabled && self.round.contains(&self.now);
        if !is_balancing && self.survey.misplaced == 0 {
            return Vec::new();
        }
        let own_leaders = self.survey.leaders_on(balancer.host.nodes.node());
        let is_lighter = |node| is_balancing && improves_balance(own_leaders, self.survey.leaders_on(node));
        // A first-release server fails its clients' publishes in any handover, whichever servers take part in it.
        let peers = balancer.host.nodes.peers();
        let may_transfer = peers.peers().iter().all(|peer| peers.supports(peer.node, FeatureLevel::V2));

        let (mut streams, mut has_work) = (Vec::new(), false);
        for stream in &self.survey.led {
            let may_balance = is_balancing && !balancer.pins.contains(stream.group);
            let mut is_wanted = false;
            for (node, rank) in &stream.candidates {
                let Some(peer) = self.peers.get(node).filter(|peer| peer.is_settled) else { continue };
                let balances = may_balance && *rank == stream.rank && is_lighter(*node);
                is_wanted |= balances || *rank < stream.rank;
                has_work |= balances && !peer.declines_balance;
            }
            if is_wanted && may_transfer {
                streams.extend(self.movable(balancer, stream, may_balance));
            }
        }
        // The round stays open for a target that is still catching up.
        if has_work {
            self.begin_round(self.now);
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
            self.peers.get(&node).is_some_and(|peer| peer.is_settled && peer.retry_at <= self.now)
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
            peer.declines_balance = acceptance.declines_balance;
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
    fn each_long_outage_is_one_loss_and_a_restart_is_none() {
        let (mut peer, outages) = (Peer::default(), [11..30, 101..200, 301..400]);
        let is_healthy = |second: &u64| !outages.iter().any(|outage| outage.contains(second));

        let losses =
            (0..500).filter(|second| peer.observe_loss(Duration::from_secs(*second), is_healthy(second)));

        assert_eq!(losses.collect::<Vec<_>>(), [130, 330]);
    }

    #[test]
    fn a_round_is_extended_while_it_lasts_and_a_later_one_keeps_its_delay() {
        let (mut driver, at) = (Driver::default(), Duration::from_secs);
        let mut begin = |now, start| {
            driver.now = at(now);
            driver.begin_round(at(start));
            driver.round.clone()
        };

        assert_eq!(begin(0, 10), at(10)..at(10) + ROUND_IDLE);
        assert_eq!(begin(5, 15), at(10)..at(15) + ROUND_IDLE);
        assert_eq!(begin(6, 6), at(6)..at(15) + ROUND_IDLE);
        assert_eq!(begin(500, 510), at(510)..at(510) + ROUND_IDLE);
    }
}
