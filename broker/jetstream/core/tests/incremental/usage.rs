//! Meta's totals of streams and reservations are the sums over its streams.

use levee_broker_core::meta::{AccountUsage, MetaMachine};
use levee_protocol::api::{AccountLimits, StorageType, StreamConfig};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::topic::PARTITIONS_KEY;
use proptest::prelude::*;

use crate::stream::START;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn cluster() -> MetaMachine {
    let mut meta = MetaMachine::new();
    for id in NODES {
        let (name, cluster_address) = (format!("n{}", id.0), format!("127.0.0.1:{}", id.0));
        let node =
            NodeRegistration { id, name, cluster_address, tags: Vec::new(), unique_tag: String::new() };
        meta.apply(1, &MetaCommand::RegisterNode { now: START, node });
    }
    meta.apply(1, &MetaCommand::RaiseLevel { level: FeatureLevel(4) });
    meta
}

fn config() -> impl Strategy<Value = StreamConfig> {
    let max_bytes = prop_oneof![1 => Just(-1), 6 => 1..1000_i64, 1 => Just(i64::MAX)];
    (0..4_u8, 1..4_i32, max_bytes, any::<bool>()).prop_map(
        |(number, num_replicas, max_bytes, is_partitioned)| {
            let (name, subjects) = ("S".repeat(usize::from(number) + 1), vec![format!("s{number}.*")]);
            let storage = if number == 0 { StorageType::Memory } else { StorageType::File };
            let mut config =
                StreamConfig { name, subjects, storage, num_replicas, max_bytes, ..StreamConfig::default() };
            config.metadata.extend(is_partitioned.then(|| (PARTITIONS_KEY.to_owned(), "2".to_owned())));
            config
        },
    )
}

fn check(meta: &MetaMachine, account: &AccountName, config: &StreamConfig) {
    let all = meta.streams(account).map(|stream| &stream.config);
    let others: Vec<_> = all.filter(|other| other.name != config.name && other.num_replicas != 2).collect();
    let reserving = others.iter().filter(|other| other.storage == config.storage);
    let reserved = reserving.map(|other| other.max_bytes.max(0).saturating_mul(other.num_replicas.into()));
    let expected = AccountUsage { streams: others.len(), reserved: reserved.fold(0, i64::saturating_add) };
    assert_eq!(meta.usage_besides(account, config, |replicas| replicas != 2), expected);

    for node in NODES {
        let others = meta.all_streams().filter(|stream| {
            let is_own = stream.account == *account && stream.config.is_named(&config.name);
            !is_own && stream.config.storage == config.storage && stream.replicas.contains(&node)
        });
        let expected = others.map(|stream| stream.config.reserved_local_bytes()).fold(0, u64::saturating_add);
        assert_eq!(meta.reserved_on(node, config.storage, account, &config.name), expected);
    }
}

proptest! {
    #[test]
    fn the_totals_follow_creates_updates_moves_and_deletes(
        steps in prop::collection::vec((0..6_u8, any::<bool>(), config(), config()), 1..40),
    ) {
        let mut meta = cluster();
        for (step, is_global, config, asked) in steps {
            let owner = if is_global { AccountName::global() } else { AccountName::parse("A").unwrap() };
            let (now, account, alive, limits) = (START, owner.clone(), NODES.to_vec(), AccountLimits::default());
            let (name, config) = (StreamName::parse(&config.name).unwrap(), Box::new(config));
            let command = match step {
                0..=2 => MetaCommand::CreateStream { now, account, config, alive, limits, restoring: false, has_default_replicas: false },
                3 => MetaCommand::UpdateStream { now, account, config, alive, limits, leader: None },
                4 => MetaCommand::MoveReplica { now, account, name, from: NODES[0], alive },
                _ => MetaCommand::DeleteStream { now, account, name },
            };

            meta.apply(1, &command);

            check(&meta, &owner, &asked);
            check(&MetaMachine::load(meta.all_rows().into_iter()).unwrap(), &owner, &asked);
        }
    }
}
