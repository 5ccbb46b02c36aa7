//! Reads that a follower forwards with its confirmation. All times are virtual.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use levee_protocol::ids::NodeId;
use levee_raft::{Config, Confirmation, Error, Group, JoinMode, LocalNetwork, ReadIndex};
use levee_storage::{MemoryDisk, Sync};

use crate::counting::Counting;
use crate::groups::{GROUP, leads};
use crate::support::{Cluster, Node, ids, put, until};

#[tokio::test(start_paused = true)]
async fn with_three_voters_a_forwarded_read_sends_no_probe() {
    let mut led = Led::by_first(3, 3, Config::default()).await;

    for follower in [2, 3] {
        let confirmation = led.group(follower).confirmation();
        assert!(led.is_confirmed_by(follower));
        assert_eq!(led.probes(confirmation).await.unwrap(), 0);
    }
    assert_eq!(led.probes(None).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn with_five_voters_a_forwarded_read_needs_exactly_one_more_answer() {
    let mut led = Led::by_first(5, 5, Config::default()).await;

    for follower in 2..=5 {
        let confirmation = led.group(follower).confirmation();
        assert!(!led.is_confirmed_by(follower));
        assert_eq!(led.probes(confirmation).await.unwrap(), 1);
        assert_eq!(led.probes(None).await.unwrap(), 2);
    }

    led.cut(&[1], &[2, 4, 5]);
    led.probes(led.group(2).confirmation()).await.unwrap();
    let counted_twice = led.probes(led.group(3).confirmation()).await;
    assert!(matches!(counted_twice, Err(Error::NoQuorum { .. })), "{counted_twice:?}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_voted_for_the_next_leader_does_not_confirm_the_deposed_one() {
    let mut led = Led::by_first(3, 3, patient()).await;
    led.cut(&[1], &[2, 3]);
    let next = led.written_on_another_leader().await;
    assert!(leads(&led.cluster, 1), "it has not noticed");

    let follower = 2 + 3 - next;

    assert!(!led.is_confirmed_by(follower) && !led.is_confirmed_by(next));
    assert!(led.group(next).is_confirmed_by(&led.group(follower).confirmation().unwrap()));
    assert!(led.probes(led.group(follower).confirmation()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_and_its_last_follower_are_no_quorum_of_five() {
    let mut led = Led::by_first(5, 5, patient()).await;
    led.cut(&[1, 2], &[3, 4, 5]);
    led.written_on_another_leader().await;
    assert!(leads(&led.cluster, 1), "it has not noticed");

    assert!(!led.is_confirmed_by(2));
    assert!(led.probes(led.group(2).confirmation()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn pre_votes_change_no_confirmation() {
    let led = Led::by_first(3, 3, Config::default()).await;
    let requests = || led.requests[1].load(Ordering::Relaxed);
    let before = requests();

    led.cut(&[1], &[2]);
    until("the follower asks for pre-votes", || (requests() > before).then_some(())).await;

    assert!(led.is_confirmed_by(2) && led.is_confirmed_by(3));
}

#[tokio::test(start_paused = true)]
async fn a_learner_confirms_nothing() {
    let mut led = Led::by_first(4, 3, Config::default()).await;
    led.add_learner(4).await;

    assert!(!led.is_confirmed_by(4));
    assert_eq!(led.probes(led.group(4).confirmation()).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn in_a_joint_membership_only_a_voter_of_both_sets_makes_a_quorum_with_the_leader() {
    let mut led = Led::by_first(4, 3, patient()).await;
    led.add_learner(4).await;
    led.cut(&[1], &[2, 3, 4]);
    let leader = led.group(1);
    let _change = tokio::spawn(async move { leader.choose_voters(ids([1, 2, 4])).await });
    let is_joint = || led.group(1).election_state().voters.len() == 2;
    until("the membership is joint", || is_joint().then_some(())).await;

    assert_eq!([2, 3, 4].map(|follower| led.is_confirmed_by(follower)), [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn a_confirmation_counts_only_in_its_own_group() {
    let mut led = Led::by_first(3, 3, Config::default()).await;
    let mut encoded = led.group(2).confirmation().unwrap().encode();

    // The encoding begins with the group.
    encoded[0] += 1;

    let foreign = Confirmation::decode(&encoded).unwrap();
    assert!(!led.group(1).is_confirmed_by(&foreign));
    assert_eq!(led.probes(Some(foreign)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn quiesced_replicas_stay_quiesced() {
    let config = Config { quiesce_after: Duration::from_millis(200), ..Config::default() };
    let mut led = Led::by_first(3, 3, config).await;
    let are_quiesced = |led: &Led| led.cluster.nodes.values().all(|node| node.is_at_rest(GROUP));
    until("all replicas to quiesce", || are_quiesced(&led).then_some(())).await;

    assert_eq!(led.probes(led.group(2).confirmation()).await.unwrap(), 0);

    assert!(are_quiesced(&led));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_lost_its_state_confirms_nothing_until_it_follows_again() {
    let mut led = Led::by_first(3, 3, Config::default()).await;
    let (closed, groups) = (led.group(2), Arc::clone(&led.cluster.nodes[&2].groups));

    groups.mark_lost(GROUP, None).await.unwrap();
    assert_eq!(closed.confirmation(), None);

    groups.prepare_rebuild(GROUP, &ids(1..=3)).await.unwrap();
    led.cut(&[1], &[2]);
    let rebuilt = led.cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Existing).await;
    assert_eq!(rebuilt.confirmation(), None);

    led.cluster.network.heal();
    until("it follows the leader", || rebuilt.confirmation()).await;
    assert!(led.is_confirmed_by(2));
}

/// A leader that is cut off keeps its leadership for long.
fn patient() -> Config {
    Config { quorum_lost_after: Duration::from_secs(10), ..Config::default() }
}

/// A group that node 1 leads.
struct Led {
    cluster: Cluster,
    index: ReadIndex,
    /// The number of requests that each node has sent in the group.
    requests: Vec<Arc<AtomicUsize>>,
}

impl Led {
    async fn by_first(nodes: u64, voters: u64, config: Config) -> Self {
        let network = LocalNetwork::new(7);
        let requests: Vec<Arc<AtomicUsize>> = (0..nodes).map(|_| Arc::default()).collect();
        let nodes = (1..).zip(&requests).map(|(number, requests)| {
            let transport = Arc::new(Counting(network.transport(NodeId(number)), Arc::clone(requests)));
            (number, Node::new(NodeId(number), MemoryDisk::new(), transport, config.clone()))
        });
        let nodes = nodes.collect();
        let mut cluster = Cluster { network, nodes, config, sync: Sync::Always };
        for (_, node) in cluster.nodes.range_mut(..=voters) {
            node.open(GROUP, JoinMode::Bootstrap(ids(1..=voters))).await;
        }
        let elected = cluster.nodes[&cluster.leader(GROUP).await].group(GROUP);
        until("node 1 catches up", || elected.is_caught_up(NodeId(1)).then_some(())).await;
        elected.transfer(NodeId(1)).await.unwrap();
        until("node 1 leads", || leads(&cluster, 1).then_some(())).await;
        let mut led = Self { cluster, index: ReadIndex::default(), requests };
        put(&led.group(1), "first").await.unwrap();
        let has_applied = |voter| led.cluster.nodes[&voter].payloads(GROUP).len() == 1;
        until("all voters follow", || (1..=voters).all(has_applied).then_some(())).await;
        // The first round probes all voters.
        led.probes(None).await.unwrap();
        led
    }

    fn group(&self, number: u64) -> Group {
        self.cluster.nodes[&number].group(GROUP)
    }

    fn is_confirmed_by(&self, follower: u64) -> bool {
        self.group(1).is_confirmed_by(&self.group(follower).confirmation().expect("it follows a leader"))
    }

    /// Confirms a read on node 1, and returns how many requests that took.
    async fn probes(&mut self, confirmation: Option<Confirmation>) -> Result<usize, Error> {
        let (leader, before) = (self.group(1), self.requests[0].load(Ordering::Relaxed));
        self.index.confirm_with(&leader, confirmation).await?;
        Ok(self.requests[0].load(Ordering::Relaxed) - before)
    }

    fn cut(&self, these: &[u64], those: &[u64]) {
        for one in these {
            those.iter().for_each(|other| self.cluster.network.partition(NodeId(*one), NodeId(*other)));
        }
    }

    async fn add_learner(&mut self, number: u64) {
        self.cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Joining).await;
        self.group(1).add_learner(NodeId(number)).await.unwrap();
    }

    /// Returns the next leader, once it has acknowledged a write.
    async fn written_on_another_leader(&self) -> u64 {
        let others = || self.cluster.nodes.keys().copied().skip(1);
        let next = until("another leader", || others().find(|number| leads(&self.cluster, *number))).await;
        put(&self.group(next), "second").await.unwrap();
        next
    }
}
