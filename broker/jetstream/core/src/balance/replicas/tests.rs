//! Plans against a real meta machine, which also carries them out.

use levee_protocol::api::{AccountLimits, Placement, StreamConfig, leader_tags};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::time::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::meta::MetaReply;

const NOW: Timestamp = Timestamp(1_000_000_000);
const AMPLE: Limit = Limit { stored_max: u64::MAX, reserved_max: u64::MAX };

struct Cluster {
    meta: MetaMachine,
    measured: Measurements,
}

impl Cluster {
    /// One server for each list of tags, numbered from 1.
    fn new(tags: &[&str], unique_tag: &str) -> Self {
        let mut cluster = Self { meta: MetaMachine::new(), measured: Measurements::default() };
        for (id, tags) in (1..).map(NodeId).zip(tags) {
            let node = NodeRegistration {
                id,
                name: format!("n{}", id.0),
                cluster_address: "127.0.0.1:1".into(),
                tags: tags.split_whitespace().map(str::to_owned).collect(),
                unique_tag: unique_tag.into(),
            };
            cluster.meta.apply(1, &MetaCommand::RegisterNode { now: NOW, node });
            cluster.measured.capacities.insert(id, Capacity { file: AMPLE, memory: AMPLE });
        }
        cluster
    }

    /// Creates a stream on the first `servers` servers.
    fn create(&mut self, config: StreamConfig, servers: u64, bytes: u64) -> GroupId {
        let group = self.meta.next_group();
        let command = MetaCommand::CreateStream {
            now: NOW,
            account: AccountName::global(),
            config: Box::new(StreamConfig { name: format!("S{group}"), ..config }),
            alive: (1..=servers).map(NodeId).collect(),
            limits: AccountLimits::default(),
            restoring: false,
            has_default_replicas: false,
        };
        assert!(matches!(self.meta.apply(1, &command), MetaReply::Created(_)));
        self.measured.sizes.insert(group, bytes);
        group
    }

    fn layout(&self) -> Layout<'_> {
        Layout::new(&self.meta, &self.measured)
    }

    fn check(&self, group: GroupId, from: u64, to: u64) -> Result<(), Obstacle> {
        self.layout().check(Move { group, from: NodeId(from), to: NodeId(to) })
    }

    /// Starts a move as the meta leader does: the target is the only live server without a replica.
    fn start(&mut self, Move { group, from, to }: Move) -> Vec<NodeId> {
        let stream = self.meta.stream_of_group(group).unwrap();
        let command = MetaCommand::MoveStream {
            now: NOW,
            account: AccountName::global(),
            name: StreamName::parse(&stream.config.name).unwrap(),
            from: Some(from),
            tags: Vec::new(),
            alive: stream.replicas.iter().copied().chain([to]).collect(),
        };
        let MetaReply::Updated { assignment, .. } = self.meta.apply(1, &command) else {
            panic!("meta refuses {command:?}")
        };
        assert!(assignment.replicas.contains(&to) && !assignment.replicas.contains(&from));
        assignment.replicas
    }

    /// Carries out a whole plan, and returns how many moves it had.
    fn rebalance(&mut self) -> usize {
        let mut layout = self.layout();
        let moves: Vec<Move> = std::iter::from_fn(|| layout.next_move()).collect();
        for next in &moves {
            assert_eq!(self.layout().check(*next), Ok(()));
            let replicas = self.start(*next);
            self.meta.apply(1, &MetaCommand::EndMove { now: NOW, group: next.group, replicas });
        }
        moves.len()
    }

    fn loads(&self) -> Vec<(u64, u64)> {
        self.meta.nodes().map(|node| self.layout().load(node.id)).collect()
    }
}

fn replicated(num_replicas: i32) -> StreamConfig {
    StreamConfig { num_replicas, ..StreamConfig::default() }
}

#[test]
fn new_servers_get_their_share_with_the_fewest_moves() {
    let mut cluster = Cluster::new(&[""; 6], "");
    for _ in 0..8 {
        cluster.create(replicated(3), 3, 10);
    }

    assert_eq!(cluster.rebalance(), 12);
    assert_eq!(cluster.loads(), [(4, 40); 6]);
}

#[test]
fn the_choice_of_streams_evens_out_bytes() {
    let mut cluster = Cluster::new(&[""; 2], "");
    for bytes in [1, 1, 100, 100] {
        cluster.create(replicated(1), 1, bytes);
    }

    cluster.rebalance();

    assert_eq!(cluster.loads(), [(2, 101); 2]);
}

#[test]
fn tags_and_zones_restrict_the_target() {
    let mut cluster = Cluster::new(&["az:1 ssd", "az:2 ssd", "az:2", "az:3 !jetstream", "az:4"], "az:");
    let any = cluster.create(replicated(2), 2, 0);
    let placement = Some(Placement { tags: vec!["ssd".into()], ..Placement::default() });
    let on_ssd = cluster.create(StreamConfig { placement, ..replicated(2) }, 2, 0);
    let metadata = [(leader_tags::KEY.to_owned(), "az:1,az:2".to_owned())].into();
    let led_by_tags = cluster.create(StreamConfig { metadata, ..replicated(2) }, 2, 0);

    assert_eq!(cluster.check(any, 2, 3), Ok(()));
    assert_eq!(cluster.check(any, 1, 3), Err(Obstacle::Placement));
    assert_eq!(cluster.check(any, 1, 4), Err(Obstacle::Placement));
    assert_eq!(cluster.check(any, 1, 2), Err(Obstacle::Replicas));
    assert_eq!(cluster.check(on_ssd, 2, 3), Err(Obstacle::Placement));
    assert_eq!(cluster.check(led_by_tags, 2, 3), Ok(()));
    assert_eq!(cluster.check(led_by_tags, 1, 5), Err(Obstacle::LeaderTags));
    assert_eq!(cluster.check(led_by_tags, 2, 5), Err(Obstacle::LeaderTags));
}

#[test]
fn a_target_keeps_headroom_and_honors_reservations() {
    let mut cluster = Cluster::new(&[""; 2], "");
    let file = Limit { stored_max: 100, reserved_max: 100 };
    cluster.measured.capacities.insert(NodeId(2), Capacity { file, memory: Limit::default() });
    let small = cluster.create(replicated(1), 1, 89);
    let large = cluster.create(replicated(1), 1, 91);
    let reserving = cluster.create(StreamConfig { max_bytes: 101, ..replicated(1) }, 1, 0);
    let in_memory = cluster.create(StreamConfig { storage: StorageType::Memory, ..replicated(1) }, 1, 0);

    assert_eq!(cluster.check(small, 1, 2), Ok(()));
    for group in [large, reserving, in_memory] {
        assert_eq!(cluster.check(group, 1, 2), Err(Obstacle::Capacity));
    }
}

#[test]
fn a_stream_that_is_moving_or_lacks_a_server_stays() {
    let mut cluster = Cluster::new(&[""; 4], "");
    let (moving, degraded) = (cluster.create(replicated(1), 1, 0), cluster.create(replicated(2), 2, 0));
    cluster.start(Move { group: moving, from: NodeId(1), to: NodeId(3) });
    cluster.measured.capacities.remove(&NodeId(2));

    assert_eq!(cluster.check(moving, 3, 4), Err(Obstacle::Busy));
    assert_eq!(cluster.check(degraded, 1, 4), Err(Obstacle::Offline));
}

proptest! {
    #[test]
    fn meta_accepts_every_plan_and_a_second_one_is_empty(
        zones in prop::collection::vec(1..=4_u8, 1..4),
        streams in prop::collection::vec((1..=3_i32, 0..1000_u64), 0..16),
        is_unique in any::<bool>(),
    ) {
        let tags: Vec<String> = [1, 2, 3].iter().chain(&zones).map(|zone| format!("az:{zone}")).collect();
        let tags: Vec<&str> = tags.iter().map(String::as_str).collect();
        let mut cluster = Cluster::new(&tags, if is_unique { "az:" } else { "" });
        for (replicas, bytes) in streams {
            cluster.create(replicated(replicas), 3, bytes);
        }

        cluster.rebalance();

        prop_assert_eq!(cluster.rebalance(), 0);
        let counts = || cluster.loads().into_iter().map(|(replicas, _)| replicas);
        prop_assert!(is_unique || counts().max().unwrap() <= counts().min().unwrap() + 1);
    }
}
