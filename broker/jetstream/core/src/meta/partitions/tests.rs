use levee_protocol::api::StreamSource;
use levee_protocol::api::site::standby_config;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::time::Nanos;

use super::*;
use crate::old_rules::tests::changes_at;
use crate::rows::RowKind;

const NOW: Timestamp = Timestamp(1);

fn machine(level: FeatureLevel) -> MetaMachine {
    let mut meta = MetaMachine::new();
    let node = NodeRegistration {
        id: NodeId(1),
        name: "n1".into(),
        cluster_address: String::new(),
        tags: Vec::new(),
        unique_tag: String::new(),
    };
    meta.apply(1, &MetaCommand::RaiseLevel { level });
    meta.apply(2, &MetaCommand::RegisterNode { now: NOW, node });
    assert!(create(&mut meta, config("S", 10)));
    meta
}

fn config(name: &str, max_age: i64) -> StreamConfig {
    StreamConfig {
        name: name.into(),
        subjects: vec!["s.>".into()],
        max_age: Nanos(max_age),
        num_replicas: 1,
        metadata: [(topic::PARTITIONS_KEY.into(), "3".into())].into(),
        ..StreamConfig::default()
    }
}

/// Whether the command is accepted. A restart after it must change nothing.
fn apply(meta: &mut MetaMachine, command: &MetaCommand) -> bool {
    let reply = meta.apply(9, command);
    let loaded = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
    assert!(loaded.all_partitioned().eq(meta.all_partitioned()));
    !matches!(reply, MetaReply::Rejected(_))
}

fn create(meta: &mut MetaMachine, config: StreamConfig) -> bool {
    let (account, config, limits) = (AccountName::global(), Box::new(config), AccountLimits::default());
    let alive = vec![NodeId(1)];
    apply(
        meta,
        &MetaCommand::CreateStream {
            now: NOW,
            account,
            config,
            alive,
            limits,
            restoring: false,
            has_default_replicas: false,
        },
    )
}

fn update(meta: &mut MetaMachine, config: StreamConfig) -> bool {
    let (account, config, limits) = (AccountName::global(), Box::new(config), AccountLimits::default());
    let alive = vec![NodeId(1)];
    apply(meta, &MetaCommand::UpdateStream { now: NOW, account, config, alive, limits, leader: None })
}

fn delete(meta: &mut MetaMachine, name: &str) -> bool {
    let (account, name) = (AccountName::global(), StreamName::parse(name).unwrap());
    apply(meta, &MetaCommand::DeleteStream { now: NOW, account, name })
}

fn record(meta: &MetaMachine) -> &PartitionedStream {
    meta.partitioned(&AccountName::global(), "S").unwrap()
}

fn ages(meta: &MetaMachine) -> Vec<i64> {
    meta.all_streams().map(|one| one.config.max_age.0).collect()
}

/// For each changed row of a record, whether it is written and not deleted.
fn checkpoint(meta: &mut MetaMachine) -> Vec<bool> {
    let rows = meta.dirty_rows().into_iter().filter(|row| row.kind == RowKind::MetaPartitioned);
    rows.map(|row| row.value.is_some()).collect()
}

#[test]
fn differing_partitions_are_adopted_unchanged_and_an_update_of_the_stream_makes_them_equal() {
    let mut meta = machine(FeatureLevel(3));
    assert!(update(&mut meta, config("S~1", 20)));
    assert!(checkpoint(&mut meta).is_empty());

    assert!(apply(&mut meta, &MetaCommand::RaiseLevel { level: FeatureLevel(4) }));

    assert_eq!((checkpoint(&mut meta), ages(&meta)), (vec![true], vec![10, 20, 10]));
    assert_eq!(record(&meta).differing, [0, 2]);
    assert!(update(&mut meta, config("S~0", 10)) && !update(&mut meta, config("S~0", 11)));
    let whole = record(&meta).config.clone();
    assert!(update(&mut meta, whole));
    assert_eq!((ages(&meta), record(&meta).differing.len()), (vec![20; 3], 0));
    assert!(delete(&mut meta, "S"));
    assert_eq!((checkpoint(&mut meta), meta.all_partitioned().count()), (vec![false], 0));
}

#[test]
fn a_request_for_one_partition_leaves_all_with_the_same_configuration() {
    let mut meta = machine(FeatureLevel(4));
    assert!(delete(&mut meta, "S~1"));

    assert!(update(&mut meta, config("S~2", 20)));

    assert_eq!((ages(&meta), record(&meta).missing().collect()), (vec![20; 2], vec![1]));
    assert!(!create(&mut meta, config("S~1", 10)) && create(&mut meta, config("S~1", 20)));
    assert_eq!((ages(&meta), record(&meta).missing().count()), (vec![20; 3], 0));
}

#[test]
fn the_topic_id_and_the_creation_time_outlive_the_first_partition() {
    let mut meta = machine(FeatureLevel(4));
    let created = record(&meta).created;
    for born in [7, 8] {
        let (account, name) = (AccountName::global(), StreamName::parse("S").unwrap());
        assert!(apply(&mut meta, &MetaCommand::PinTopicId { account, name, born }));
    }

    assert!(delete(&mut meta, "S~0") && update(&mut meta, config("S", 20)));

    assert_eq!(Vec::from_iter(meta.all_streams().map(|one| one.config.topic_born())), [Some(7); 3]);
    assert_eq!(record(&meta).created, created);
    let copied = record(&meta).config.clone();
    assert!(delete(&mut meta, "S") && create(&mut meta, copied));
    assert_eq!(record(&meta).config.topic_born(), None);
}

#[test]
fn from_level_5_on_a_new_stream_has_its_topic_id() {
    let mut meta = machine(FeatureLevel(5));
    let (born, copied) = (record(&meta).created.0, record(&meta).config.clone());

    assert!(create(&mut meta, config("S", 10)) && update(&mut meta, config("S", 20)));

    assert_eq!(record(&meta).config.topic_born(), Some(born));
    assert!(delete(&mut meta, "S") && create(&mut meta, copied));
    assert!(record(&meta).config.topic_born() > Some(born));
}

#[test]
fn from_level_3_on_a_stream_has_partitions_and_a_node_has_a_number() {
    changes_at(3, [(1, None), (3, Some(1))], |level| {
        let meta = machine(level);
        (meta.all_streams().count(), meta.node_number(NodeId(1)))
    });
}

#[test]
fn from_level_4_on_no_partition_is_a_standby_alone() {
    changes_at(4, [true, false], |level| {
        let mut meta = machine(level);
        assert!(delete(&mut meta, "S~1"));
        create(&mut meta, standby_config(&config("S~1", 10), "east", 1))
    });
}

#[test]
fn from_level_4_on_a_source_follows_the_added_partitions() {
    changes_at(4, [1, 4], |level| {
        let (mut meta, mut grown) = (machine(level), config("S", 10));
        let sources = vec![StreamSource { name: "S".into(), ..StreamSource::default() }];
        assert!(create(
            &mut meta,
            StreamConfig { name: "R".into(), sources, num_replicas: 1, ..StreamConfig::default() }
        ));
        grown.set_partition_count(4);
        assert!(update(&mut meta, grown));
        meta.all_streams().map(|one| one.config.sources.len()).sum::<usize>()
    });
}
