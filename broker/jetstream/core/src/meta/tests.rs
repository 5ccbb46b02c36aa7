//! Tests of the meta machine through its public interface.

use levee_protocol::api::confirmation::BUS_MARK;
use levee_protocol::api::{
    AccountLimits, ExternalStream, Placement, StorageType, StreamConfig, StreamSource,
};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{LAST_RESORT_TAG, NodeRegistration, ResourceChange, StreamAssignment};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_protocol::time::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::old_rules::tests::changes_at;

const NOW: Timestamp = Timestamp(1_000_000_000);

pub(super) fn cluster(nodes: u64) -> MetaMachine {
    let mut meta = MetaMachine::new();
    for id in 1..=nodes {
        assert_eq!(meta.apply(id, &register(id, &format!("n{id}"), "127.0.0.1:1")), MetaReply::Registered);
    }
    meta
}

fn register(id: u64, name: &str, cluster_address: &str) -> MetaCommand {
    let node = NodeRegistration {
        id: NodeId(id),
        name: name.into(),
        cluster_address: cluster_address.into(),
        tags: Vec::new(),
        unique_tag: String::new(),
    };
    MetaCommand::RegisterNode { now: NOW, node }
}

pub(super) fn config(name: &str, subjects: &[&str], num_replicas: i32) -> StreamConfig {
    let subjects = subjects.iter().map(|subject| (*subject).to_owned()).collect();
    StreamConfig { name: name.into(), subjects, num_replicas, ..StreamConfig::default() }
}

fn alive(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

pub(super) fn create(meta: &mut MetaMachine, config: &StreamConfig, nodes: &[u64]) -> MetaReply {
    let config = Box::new(config.clone());
    meta.apply(
        9,
        &MetaCommand::CreateStream {
            now: NOW,
            account: AccountName::global(),
            config,
            alive: alive(nodes),
            limits: AccountLimits::default(),
            restoring: false,
            has_default_replicas: false,
        },
    )
}

fn restore(meta: &mut MetaMachine, config: &StreamConfig, nodes: &[u64]) -> MetaReply {
    let (account, config) = (AccountName::global(), Box::new(config.clone()));
    let command = MetaCommand::CreateStream {
        now: NOW,
        account,
        config,
        alive: alive(nodes),
        limits: AccountLimits::default(),
        restoring: true,
        has_default_replicas: false,
    };
    meta.apply(9, &command)
}

#[test]
fn a_stream_that_is_restored_holds_its_name_and_subjects_and_is_hidden_until_it_is_complete() {
    let mut meta = cluster(1);
    let (config, account) = (config("A", &["a"], 1), AccountName::global());
    let end = |meta: &mut MetaMachine, group, complete| {
        meta.apply(9, &MetaCommand::EndRestore { now: NOW, group, complete })
    };
    let first = created(restore(&mut meta, &config, &[1]));

    assert_eq!(meta.streams(&account).count(), 0);
    assert_eq!(refusal(create(&mut meta, &config, &[1])).0, 10058);
    match restore(&mut meta, &config, &[1]) {
        MetaReply::Exists(again) => assert_eq!(*again, first, "a retry continues the restore"),
        other => panic!("{other:?}"),
    }
    let other = StreamConfig { max_msgs: 5, ..config.clone() };
    assert_eq!(refusal(restore(&mut meta, &other, &[1])).0, 10130);
    assert_eq!(refusal(update(&mut meta, &config, &[1])).0, 10059);
    assert_eq!(refusal(create(&mut meta, &self::config("B", &["a"], 1), &[1])).0, 10065);
    assert!(matches!(end(&mut meta, first.group, false), MetaReply::Deleted(_)));
    assert_eq!(refusal(end(&mut meta, first.group, true)).0, 10059);

    let second = created(restore(&mut meta, &config, &[1]));
    assert!(matches!(end(&mut meta, second.group, true), MetaReply::Updated { .. }));
    assert_eq!(meta.streams(&account).count(), 1);
    assert_eq!(refusal(end(&mut meta, second.group, false)).0, 10059);
    assert_eq!(refusal(restore(&mut meta, &config, &[1])).0, 10130, "now it is there");
}

fn update(meta: &mut MetaMachine, config: &StreamConfig, nodes: &[u64]) -> MetaReply {
    let config = Box::new(config.clone());
    meta.apply(
        9,
        &MetaCommand::UpdateStream {
            now: NOW,
            account: AccountName::global(),
            config,
            alive: alive(nodes),
            limits: AccountLimits::default(),
            leader: None,
        },
    )
}

fn delete(meta: &mut MetaMachine, name: &str) -> MetaReply {
    let name = StreamName::parse(name).unwrap();
    meta.apply(9, &MetaCommand::DeleteStream { now: NOW, account: AccountName::global(), name })
}

fn created(reply: MetaReply) -> StreamAssignment {
    match reply {
        MetaReply::Created(assignment) => *assignment,
        other => panic!("not created: {other:?}"),
    }
}

fn refusal(reply: MetaReply) -> (u16, String) {
    match reply {
        MetaReply::Rejected(error) => (error.err_code, error.description),
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn a_group_number_is_never_used_twice() {
    let mut meta = cluster(1);

    let first = created(create(&mut meta, &config("A", &["a"], 1), &[1]));
    assert!(matches!(delete(&mut meta, "A"), MetaReply::Deleted(_)));
    let second = created(create(&mut meta, &config("A", &["a"], 1), &[1]));

    assert_eq!((first.group, second.group), (GroupId(16), GroupId(17)));
    assert_eq!(meta.stream_of_group(GroupId(16)), None);
    assert_eq!(meta.stream_of_group(GroupId(17)), Some(&second));
}

#[test]
fn the_same_stream_again_is_the_existing_one_and_a_different_one_is_refused() {
    let mut meta = cluster(3);
    let first = created(create(&mut meta, &config("A", &["a"], 3), &[1, 2, 3]));

    let again = create(&mut meta, &config("A", &["a"], 3), &[1]);
    assert_eq!(again, MetaReply::Exists(Box::new(first)), "alive nodes do not matter any more");

    let different = create(&mut meta, &config("A", &["b"], 3), &[1, 2, 3]);
    assert_eq!(refusal(different).0, 10058);
}

#[test]
fn subjects_of_two_streams_of_an_account_do_not_overlap() {
    let mut meta = cluster(1);
    created(create(&mut meta, &config("A", &["orders.*"], 1), &[1]));

    assert_eq!(refusal(create(&mut meta, &config("B", &["x", "orders.eu"], 1), &[1])).0, 10065);
    let b = created(create(&mut meta, &config("B", &["orders.eu.berlin"], 1), &[1]));
    assert_eq!(refusal(update(&mut meta, &config("B", &["*.eu"], 1), &[1])).0, 10065);

    let account = AccountName::global();
    assert_eq!(meta.stream_for_subject(&account, b"orders.eu.berlin"), Some(&b));
    assert_eq!(meta.stream_for_subject(&account, b"orders.eu").map(|a| a.config.name.as_str()), Some("A"));
    assert_eq!(meta.stream_for_subject(&account, b"nothing"), None);
    assert_eq!(meta.stream_for_subject(&AccountName::system(), b"orders.eu"), None);
}

/// A stream with numbered subjects.
fn numbered(name: &str, count: usize, ending: &str) -> StreamConfig {
    let subjects = (0..count).map(|number| format!("{name}.{number}{ending}")).collect();
    StreamConfig { subjects, ..config(name, &[], 1) }
}

#[test]
fn streams_with_very_many_subjects_are_soon_compared() {
    let mut meta = cluster(1);

    // Pairwise comparison would take hundreds of millions of steps each time.
    created(create(&mut meta, &numbered("A", 200_000, ""), &[1]));
    created(create(&mut meta, &numbered("B", 2000, ".*"), &[1]));
    let mut overlapping = numbered("C", 1999, ".*");
    overlapping.subjects.push("*.199999".to_owned());
    assert_eq!(refusal(create(&mut meta, &overlapping, &[1])).0, 10065);
    let sources = (0..10_000).map(|number| StreamSource {
        name: "A".to_owned(),
        filter_subject: format!("*.{number}.x"),
        ..StreamSource::default()
    });
    created(create(
        &mut meta,
        &StreamConfig { sources: sources.collect(), ..numbered("D", 50_000, "") },
        &[1],
    ));
}

#[test]
fn subjects_that_would_take_long_to_compare_are_refused_before() {
    let mut meta = cluster(1);
    let account = AccountName::global();
    let existing = numbered("A", 50_000, ".*");
    assert_eq!(meta.check_wildcards(&account, &existing), Ok(()));
    created(create(&mut meta, &existing, &[1]));

    assert_eq!(meta.check_wildcards(&account, &numbered("B", 100, ".*")), Ok(()));
    assert_eq!(meta.check_wildcards(&account, &numbered("B", 100_000, "")), Ok(()));
    assert!(meta.check_wildcards(&account, &numbered("B", 2000, ".*")).is_err());
    let mut changed = existing;
    changed.subjects.push("more.*".to_owned());
    assert_eq!(meta.check_wildcards(&account, &changed), Ok(()), "it captures the others already");
    assert_eq!(meta.check_wildcards(&AccountName::system(), &numbered("B", 2000, ".*")), Ok(()));
}

/// Wildcard subjects whose prefixes can all match the same subject.
fn branching() -> impl Iterator<Item = String> {
    let token = |number: i32, bit: i32| if (number >> bit) & 1 == 0 { "a." } else { "*." };
    let start = move |number: i32| (0..12).map(|bit| token(number, bit)).collect::<String>();
    (0..1 << 12).map(move |number| format!("{}*.{number}", start(number)))
}

#[test]
fn subjects_without_wildcards_may_take_long_to_compare_with_those_that_have_some() {
    let mut meta = cluster(1);
    let account = AccountName::global();
    let reading = |name: &str, count: usize, origin: &str| {
        let sources = branching().map(|filter_subject| StreamSource {
            name: origin.to_owned(),
            filter_subject,
            ..StreamSource::default()
        });
        StreamConfig { sources: sources.collect(), ..numbered(name, count, "") }
    };

    assert!(meta.check_wildcards(&account, &reading("B", 8000, "A")).is_err());
    assert_eq!(meta.check_wildcards(&account, &reading("B", 3000, "A")), Ok(()));
    created(create(&mut meta, &reading("B", 3000, "A"), &[1]));
    assert_eq!(meta.check_wildcards(&account, &reading("C", 3000, "A")), Ok(()));
    assert!(meta.check_wildcards(&account, &reading("C", 3000, "B")).is_err(), "B is compared again");

    created(create(
        &mut meta,
        &StreamConfig { subjects: branching().collect(), ..config("A", &[], 1) },
        &[1],
    ));
    assert_eq!(meta.check_wildcards(&account, &numbered("D", 100, "")), Ok(()));
    assert!(meta.check_wildcards(&account, &numbered("D", 8000, "")).is_err());
}

#[test]
fn replicas_need_nodes() {
    let mut meta = cluster(3);
    let none = (10005, "no suitable peers for placement".to_owned());
    assert_eq!(refusal(create(&mut meta, &config("A", &["a"], 5), &[1, 2, 3])), none);
    assert_eq!(refusal(create(&mut meta, &config("A", &["a"], 3), &[1, 3])), none, "2 is not alive");
    assert_eq!(refusal(create(&mut meta, &config("A", &["a"], 2), &[1, 77])), none, "77 is not a member");

    let mut tagged = config("A", &["a"], 1);
    tagged.placement = Some(Placement { tags: vec!["nope".into()], ..Placement::default() });
    let text = "no suitable peers for placement, tags not matched ['nope']";
    assert_eq!(refusal(create(&mut meta, &tagged, &[1, 2, 3])), (10005, text.to_owned()));
}

/// Four nodes in two zones, with one fast node in each.
fn tagged_cluster(unique_tag: &str) -> MetaMachine {
    let mut meta = MetaMachine::new();
    let tags: [&[&str]; 4] = [&["az:a", "fast"], &["az:a"], &["az:b", "fast"], &["az:b"]];
    for (id, tags) in (1..).zip(tags) {
        let node = NodeRegistration {
            id: NodeId(id),
            name: format!("n{id}"),
            cluster_address: "127.0.0.1:1".to_owned(),
            tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
            unique_tag: unique_tag.to_owned(),
        };
        meta.apply(id, &MetaCommand::RegisterNode { now: NOW, node });
    }
    meta
}

#[test]
fn a_new_stream_takes_offline_nodes_only_if_it_must_and_keeps_a_quorum_online() {
    let check = |meta: &MetaMachine, config: &StreamConfig, online: &[u64], offline: &[u64]| {
        meta.offline_for_create(config, &alive(online), &alive(offline))
    };
    let (meta, replicas) = (cluster(5), |count| config("A", &["a"], count));

    assert_eq!(check(&meta, &replicas(3), &[2, 3, 4], &[1, 5]), Ok(alive(&[])));
    assert_eq!(check(&meta, &replicas(3), &[2, 3], &[1, 4, 5]), Ok(alive(&[1])));
    assert_eq!(check(&meta, &replicas(5), &[1, 2, 3], &[4, 5]), Ok(alive(&[4, 5])));
    assert_eq!(check(&meta, &replicas(5), &[1, 2, 3], &[4]), Ok(alive(&[])), "all together are too few");
    for (count, online) in [(1, &[][..]), (2, &[1]), (3, &[1]), (4, &[1, 2]), (5, &[1, 2])] {
        assert_eq!(check(&meta, &replicas(count), online, &[3, 4, 5]), Err(TooFewOnline), "{count}");
    }
    let fast = placed("A", 2, &["fast"]);
    assert_eq!(check(&tagged_cluster(""), &fast, &[1, 2, 4], &[3]), Err(TooFewOnline));
}

#[test]
fn an_offline_replica_is_in_a_zone_of_its_own() {
    let mut meta = tagged_cluster("az:");
    let MetaCommand::RegisterNode { now, mut node } = register(5, "n5", "127.0.0.1:1") else { panic!() };
    node.tags = vec!["az:c".to_owned()];
    meta.apply(5, &MetaCommand::RegisterNode { now, node });
    let config = config("A", &["a"], 3);

    assert_eq!(meta.offline_for_create(&config, &alive(&[1, 2, 3]), &alive(&[4, 5])), Ok(alive(&[5])));
    assert_eq!(created(create(&mut meta, &config, &[1, 2, 3, 5])).replicas, alive(&[1, 3, 5]));
    assert_eq!(meta.offline_for_create(&config, &alive(&[1, 2]), &alive(&[3, 4, 5])), Err(TooFewOnline));
}

#[test]
fn a_stream_grows_onto_an_offline_node_only_if_the_online_ones_give_it_a_full_quorum() {
    let mut meta = cluster(5);
    let one = created(create(&mut meta, &config("A", &["a"], 1), &[1]));
    let check = |meta: &MetaMachine, count, online: &[u64]| {
        let offline: Vec<u64> = (1..=5).filter(|node| !online.contains(node)).collect();
        meta.offline_for_update(&one, &config("A", &["a"], count), &alive(online), &alive(&offline))
    };

    assert_eq!(check(&meta, 3, &[1, 2]), Ok(alive(&[3])));
    assert_eq!(check(&meta, 3, &[1, 4, 5]), Ok(alive(&[])));
    assert_eq!(check(&meta, 5, &[1, 2, 3, 4]), Ok(alive(&[5])));
    assert_eq!(check(&meta, 5, &[1, 2, 3]), Err(TooFewOnline));
    assert_eq!(check(&meta, 2, &[1]), Err(TooFewOnline));
}

fn placed(name: &str, num_replicas: i32, tags: &[&str]) -> StreamConfig {
    let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
    let placement = Some(Placement { tags, ..Placement::default() });
    StreamConfig { placement, ..config(name, &[name], num_replicas) }
}

#[test]
fn streams_are_where_their_tags_are_and_move_with_them() {
    let mut meta = tagged_cluster("");
    let all = [1, 2, 3, 4];

    created(create(&mut meta, &placed("FAST", 2, &["FAST"]), &all));
    assert_eq!(replicas(&meta, "FAST"), [1, 3]);
    created(create(&mut meta, &placed("SLOW", 2, &["!fast"]), &all));
    assert_eq!(replicas(&meta, "SLOW"), [2, 4]);
    created(create(&mut meta, &placed("BOTH", 1, &["az:b", "fast"]), &all));
    assert_eq!(replicas(&meta, "BOTH"), [3]);
    let text = "no suitable peers for placement, tags not matched ['az:b', 'fast']";
    let refused = refusal(create(&mut meta, &placed("X", 2, &["az:b", "fast"]), &all));
    assert_eq!(refused, (10005, text.to_owned()));

    update(&mut meta, &placed("FAST", 2, &["az:b"]), &all);
    assert_eq!(replicas(&meta, "FAST"), [3, 4], "what fits stays");
    assert_eq!(refusal(move_replica(&mut meta, "FAST", 3, &all)).0, 10075, "no other node fits");
}

#[test]
fn a_node_that_is_excluded_keeps_its_replicas_and_gets_no_others() {
    let mut meta = cluster(3);
    created(create(&mut meta, &config("OLD", &["old"], 2), &[1, 2, 3]));
    let MetaCommand::RegisterNode { now, mut node } = register(1, "n1", "127.0.0.1:1") else {
        unreachable!()
    };
    node.tags = vec!["!jetstream".to_owned()];
    meta.apply(4, &MetaCommand::RegisterNode { now, node });

    assert_eq!(created(create(&mut meta, &config("NEW", &["new"], 2), &[1, 2, 3])).replicas, alive(&[2, 3]));
    let text = "no suitable peers for placement, exclude tag set";
    let refused = refusal(create(&mut meta, &config("X", &["x"], 3), &[1, 2, 3]));
    assert_eq!(refused, (10005, text.to_owned()));
    update(&mut meta, &config("OLD", &["old"], 3), &[1, 2, 3]);
    assert_eq!(replicas(&meta, "OLD"), [1, 2, 3]);
}

#[test]
fn a_last_resort_gets_only_the_replicas_that_no_other_node_can_take() {
    let (mut meta, all) = (cluster(3), [1, 2, 3]);
    let MetaCommand::RegisterNode { now, mut node } = register(1, "n1", "127.0.0.1:1") else {
        unreachable!()
    };
    node.tags = vec![LAST_RESORT_TAG.to_owned()];
    meta.apply(4, &MetaCommand::RegisterNode { now, node });
    created(create(&mut meta, &config("OLD", &["old"], 1), &all));
    assert_eq!(replicas(&meta, "OLD"), [1], "the rule of earlier levels");
    meta.apply(5, &MetaCommand::RaiseLevel { level: FeatureLevel(7) });

    for name in ["A", "B", "C"] {
        assert!(!created(create(&mut meta, &config(name, &[name], 2), &all)).replicas.contains(&NodeId(1)));
    }
    created(create(&mut meta, &config("WIDE", &["wide"], 3), &all));
    update(&mut meta, &config("WIDE", &["wide"], 2), &all);
    assert_eq!(replicas(&meta, "WIDE"), [2, 3]);
}

#[test]
fn a_node_reserves_the_max_bytes_of_its_streams() {
    let mut meta = cluster(2);
    let limited = |name, max_bytes| StreamConfig { max_bytes, ..config(name, &[name], 1) };
    for (name, max_bytes) in [("a", 100), ("b", 10), ("c", -1), ("d", 1)] {
        created(create(&mut meta, &limited(name, max_bytes), &[1, 2]));
    }
    let promised =
        |node, storage, but_for| meta.reserved_on(NodeId(node), storage, &AccountName::global(), but_for);

    assert_eq!((replicas(&meta, "a"), replicas(&meta, "b")), (vec![1], vec![2]));
    assert_eq!((promised(1, StorageType::File, ""), promised(2, StorageType::File, "")), (100, 11));
    assert_eq!(promised(1, StorageType::File, "a"), 0);
    assert_eq!(promised(1, StorageType::Memory, ""), 0);
}

#[test]
fn a_standalone_node_matches_every_placement() {
    let mut meta = MetaMachine::new();
    meta.apply(1, &register(1, "n1", ""));

    let made = created(create(&mut meta, &placed("A", 1, &["nowhere", "!else"]), &[1]));
    assert_eq!(made.replicas, alive(&[1]));
}

#[test]
fn replicas_are_in_different_zones_if_that_is_configured_and_the_stream_does_not_choose_one() {
    let mut meta = tagged_cluster("az:");
    let all = [1, 2, 3, 4];

    for name in ["A", "B", "C"] {
        created(create(&mut meta, &config(name, &[name], 2), &all));
        let replicas = replicas(&meta, name);
        assert!(replicas[0] <= 2 && replicas[1] >= 3, "{replicas:?}");
    }
    assert_eq!(refusal(create(&mut meta, &config("X", &["x"], 3), &all)).0, 10005);
    created(create(&mut meta, &placed("NAMED", 2, &["az:b"]), &all));
    assert_eq!(replicas(&meta, "NAMED"), [3, 4]);
}

#[test]
fn scaling_keeps_the_nodes_that_hold_the_stream() {
    let mut meta = cluster(3);
    let first = created(create(&mut meta, &config("A", &["a"], 1), &[2, 3]));
    assert_eq!(first.replicas, alive(&[2]));

    let MetaReply::Updated { assignment, replicas_before } =
        update(&mut meta, &config("A", &["a"], 3), &[1, 2, 3])
    else {
        panic!("refused");
    };
    assert_eq!((assignment.replicas.clone(), replicas_before), (alive(&[2, 1, 3]), alive(&[2])));
    assert_eq!((assignment.revision, assignment.group), (2, first.group));
    end_move(&mut meta, "A", &assignment.replicas);

    let MetaReply::Updated { assignment, .. } = update(&mut meta, &config("A", &["a"], 1), &[1, 2, 3]) else {
        panic!("refused");
    };
    assert_eq!(assignment.replicas, alive(&[2]));
}

#[test]
fn an_update_that_changes_nothing_is_not_a_new_revision() {
    let mut meta = cluster(1);
    created(create(&mut meta, &config("A", &["a"], 1), &[1]));

    let MetaReply::Updated { assignment, .. } = update(&mut meta, &config("A", &["a"], 1), &[1]) else {
        panic!("refused")
    };

    assert_eq!(assignment.revision, 1);
    assert_eq!(refusal(update(&mut meta, &config("X", &["x"], 1), &[1])).0, 10059);
    assert_eq!(refusal(delete(&mut meta, "X")).0, 10059);
}

#[test]
fn a_node_name_belongs_to_one_node_until_it_leaves() {
    let mut meta = cluster(2);

    assert_eq!(meta.apply(3, &register(3, "n1", "x:1")), MetaReply::NameTaken { by: NodeId(1) });
    assert_eq!(meta.apply(4, &register(1, "n1", "moved:1")), MetaReply::Registered);
    assert_eq!(meta.node(NodeId(1)).unwrap().cluster_address, "moved:1");
    assert_eq!(remove(&mut meta, 1, &[2]), MetaReply::Removed);
    assert_eq!(meta.apply(6, &register(3, "n1", "x:1")), MetaReply::Registered);
    assert_eq!(meta.apply(7, &register(1, "again", "x:1")), MetaReply::WasRemoved, "for good");
}

fn remove(meta: &mut MetaMachine, node: u64, nodes: &[u64]) -> MetaReply {
    meta.apply(9, &MetaCommand::RemoveNode { now: NOW, node: NodeId(node), alive: alive(nodes) })
}

fn evacuate(meta: &mut MetaMachine, node: u64, nodes: &[u64]) -> MetaReply {
    meta.apply(9, &MetaCommand::EvacuateNode { now: NOW, node: NodeId(node), alive: alive(nodes) })
}

fn fill_up(meta: &mut MetaMachine, nodes: &[u64]) {
    assert_eq!(
        meta.apply(9, &MetaCommand::FillUp { now: NOW, alive: alive(nodes) }),
        MetaReply::ReplicasAdded
    );
}

fn move_replica(meta: &mut MetaMachine, stream: &str, from: u64, nodes: &[u64]) -> MetaReply {
    let name = StreamName::parse(stream).unwrap();
    let (account, from, alive) = (AccountName::global(), NodeId(from), alive(nodes));
    meta.apply(9, &MetaCommand::MoveReplica { now: NOW, account, name, from, alive })
}

fn replicas(meta: &MetaMachine, stream: &str) -> Vec<u64> {
    let name = StreamName::parse(stream).unwrap();
    let assignment = meta.stream(&AccountName::global(), &name).unwrap();
    let mut replicas: Vec<u64> = assignment.replicas.iter().map(|node| node.0).collect();
    replicas.sort_unstable();
    replicas
}

#[test]
fn a_replica_moves_only_with_a_target_node_and_a_live_quorum() {
    let mut meta = cluster(4);
    let made = created(create(&mut meta, &config("A", &["a"], 3), &[1, 2, 3]));

    assert_eq!(refusal(move_replica(&mut meta, "X", 1, &[1, 2, 3, 4])).0, 10059);
    assert_eq!(refusal(move_replica(&mut meta, "A", 4, &[1, 2, 3, 4])).0, 10040);
    assert_eq!(refusal(move_replica(&mut meta, "A", 3, &[1, 2, 3])).0, 10075, "4 is not alive");
    assert_eq!(refusal(move_replica(&mut meta, "A", 3, &[1, 4])).0, 10075, "the quorum is lost");
    let MetaReply::Updated { assignment, replicas_before } = move_replica(&mut meta, "A", 3, &[1, 2, 4])
    else {
        panic!("refused")
    };

    assert_eq!(replicas(&meta, "A"), [1, 2, 4]);
    assert_eq!(replicas_before, made.replicas);
    assert_eq!((assignment.revision, &assignment.founders), (2, &made.replicas));
    assert_eq!(assignment.added, [NodeId(4)].into());
    assert_eq!(refusal(move_replica(&mut meta, "A", 3, &[1, 2, 3, 4])).0, 10040, "it went");
}

fn move_stream(meta: &mut MetaMachine, stream: &str, from: Option<u64>, nodes: &[u64]) -> MetaReply {
    let (account, name) = (AccountName::global(), StreamName::parse(stream).unwrap());
    let (from, alive, tags) = (from.map(NodeId), alive(nodes), Vec::new());
    meta.apply(9, &MetaCommand::MoveStream { now: NOW, account, name, from, tags, alive })
}

fn cancel_move(meta: &mut MetaMachine, stream: &str) -> MetaReply {
    let (account, name) = (AccountName::global(), StreamName::parse(stream).unwrap());
    meta.apply(9, &MetaCommand::CancelMove { now: NOW, account, name })
}

fn end_move(meta: &mut MetaMachine, stream: &str, at: &[NodeId]) {
    let group = assignment(meta, stream).group;
    let ended = meta.apply(9, &MetaCommand::EndMove { now: NOW, group, replicas: at.to_vec() });
    assert_eq!(ended, MetaReply::MoveEnded);
}

fn assignment(meta: &MetaMachine, stream: &str) -> StreamAssignment {
    meta.stream(&AccountName::global(), &StreamName::parse(stream).unwrap()).unwrap().clone()
}

#[test]
fn a_move_can_be_cancelled_until_it_completes() {
    let mut meta = cluster(4);
    let all = [1, 2, 3, 4];
    let before = created(create(&mut meta, &config("A", &["a"], 3), &[1, 2, 3])).replicas;
    assert_eq!(refusal(cancel_move(&mut meta, "A")).0, 10129);
    assert_eq!(refusal(cancel_move(&mut meta, "X")).0, 10059);
    assert_eq!(refusal(move_stream(&mut meta, "A", Some(4), &all)).0, 10040);
    assert_eq!(refusal(move_stream(&mut meta, "A", Some(1), &[1, 2, 3])).0, 10005, "4 is not alive");

    assert!(matches!(move_stream(&mut meta, "A", None, &all), MetaReply::Updated { .. }));
    assert_eq!(assignment(&meta, "A").replicas[..2], before[..2], "the preferred leader stays");
    assert_eq!(refusal(move_stream(&mut meta, "A", Some(4), &all)).0, 10124);
    assert_eq!(refusal(update(&mut meta, &config("A", &["a"], 1), &all)).0, 10124);
    update(&mut meta, &config("A", &["a", "b"], 3), &all);
    assert!(matches!(cancel_move(&mut meta, "A"), MetaReply::Updated { .. }));
    assert_eq!(assignment(&meta, "A").replicas, before);
    assert_eq!(assignment(&meta, "A").config.subjects, ["a", "b"], "the rest of it stays");

    end_move(&mut meta, "A", &alive(&[2, 3, 4]));
    assert!(assignment(&meta, "A").moving.is_some(), "it has not been there");
    end_move(&mut meta, "A", &before);
    assert_eq!(assignment(&meta, "A").moving, None);
    assert_eq!(refusal(cancel_move(&mut meta, "A")).0, 10129);
}

#[test]
fn scaling_and_placement_changes_can_be_cancelled_but_not_a_removal() {
    let mut meta = cluster(4);
    let all = [1, 2, 3, 4];
    let before = created(create(&mut meta, &config("A", &["a"], 1), &all));

    update(&mut meta, &config("A", &["a"], 3), &all);
    assert_eq!(refusal(move_stream(&mut meta, "A", None, &all)).0, 10226);
    assert!(matches!(cancel_move(&mut meta, "A"), MetaReply::Updated { .. }));
    let after = assignment(&meta, "A");
    assert_eq!((after.replicas.clone(), &after.config), (before.replicas.clone(), &before.config));
    end_move(&mut meta, "A", &before.replicas);

    // A replica removal cannot be cancelled, and does not block scaling.
    move_replica(&mut meta, "A", before.replicas[0].0, &all);
    assert!(assignment(&meta, "A").moving.is_some());
    assert_eq!(refusal(cancel_move(&mut meta, "A")).0, 10129);
    assert!(matches!(update(&mut meta, &config("A", &["a"], 3), &all), MetaReply::Updated { .. }));

    // A node that was removed meanwhile is not restored.
    let held = assignment(&meta, "A").replicas;
    end_move(&mut meta, "A", &held);
    update(&mut meta, &config("A", &["a"], 1), &all);
    let (stays, goes) = (held[0], held[1]);
    remove(&mut meta, goes.0, &all);
    assert!(matches!(cancel_move(&mut meta, "A"), MetaReply::Updated { .. }));
    let back = assignment(&meta, "A").replicas;
    assert!(back.contains(&stays) && !back.contains(&goes), "{back:?}");
    assert!(meta.can_add_missing_replicas(&alive(&all)), "it lacks one");
}

#[test]
fn a_stream_is_not_moved_and_scaled_at_once() {
    let mut meta = tagged_cluster("");
    let all = [1, 2, 3, 4];
    created(create(&mut meta, &placed("A", 1, &["az:b"]), &all));

    assert_eq!(refusal(update(&mut meta, &placed("A", 2, &["az:a"]), &all)).0, 10123);
    let anywhere = update(&mut meta, &config("A", &["A"], 2), &all);
    assert!(matches!(anywhere, MetaReply::Updated { .. }), "{anywhere:?}");
}

#[test]
fn an_evacuation_moves_what_other_nodes_can_take_and_keeps_the_node() {
    let mut meta = cluster(4);
    created(create(&mut meta, &config("THREE", &["a"], 3), &[1, 2, 3]));
    created(create(&mut meta, &config("ALL", &["b"], 4), &[1, 2, 3, 4]));
    created(create(&mut meta, &config("ONE", &["c"], 1), &[3]));

    assert_eq!(evacuate(&mut meta, 3, &[1, 2, 3, 4]), MetaReply::Evacuated);

    assert_eq!(replicas(&meta, "THREE"), [1, 2, 4]);
    assert_eq!(replicas(&meta, "ALL"), [1, 2, 3, 4], "no node is left to take it");
    assert_ne!(replicas(&meta, "ONE"), [3]);
    assert!(meta.node(NodeId(3)).is_some());
    assert!(!meta.can_add_missing_replicas(&alive(&[1, 2, 3, 4])));
}

#[test]
fn a_removed_node_has_its_replicas_reassigned_and_missing_ones_are_added_later() {
    let mut meta = cluster(3);
    created(create(&mut meta, &config("THREE", &["a"], 3), &[1, 2, 3]));
    created(create(&mut meta, &config("ONE", &["b"], 1), &[3]));

    remove(&mut meta, 3, &[1, 2]);
    assert_eq!(replicas(&meta, "THREE"), [1, 2], "one less");
    assert_eq!(replicas(&meta, "ONE"), [3], "no other node has its data");
    assert!(!meta.can_add_missing_replicas(&alive(&[1, 2])));

    meta.apply(9, &register(4, "n3", "x:1"));
    assert!(meta.can_add_missing_replicas(&alive(&[1, 2, 4])));
    fill_up(&mut meta, &[1, 2, 4]);
    assert_eq!(replicas(&meta, "THREE"), [1, 2, 4]);
    assert_eq!(replicas(&meta, "ONE"), [3], "node 3 is down and has the only copy");
    assert!(!meta.can_add_missing_replicas(&alive(&[1, 2, 4])));

    fill_up(&mut meta, &[1, 2, 3, 4]);
    assert_ne!(replicas(&meta, "ONE"), [3], "it came back with its disk, though it is no member any more");
    let loaded = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
    assert!(loaded.was_removed(NodeId(3)));
}

#[test]
fn a_stream_without_a_quorum_stays_where_it_is_when_a_node_is_removed() {
    let mut meta = cluster(4);
    created(create(&mut meta, &config("A", &["a"], 3), &[1, 2, 3]));

    remove(&mut meta, 3, &[1, 4]);
    assert_eq!(replicas(&meta, "A"), [1, 2, 3], "only 1 of them is alive");

    fill_up(&mut meta, &[1, 2, 4]);
    assert_eq!(replicas(&meta, "A"), [1, 2, 4], "2 came back");
}

#[test]
fn a_stream_without_a_live_replica_is_neither_scaled_nor_moved() {
    let mut meta = cluster(3);
    created(create(&mut meta, &config("A", &["a"], 1), &[3]));

    assert_eq!(refusal(update(&mut meta, &config("A", &["a"], 3), &[1, 2])).0, 10118);
    let other = StreamConfig { max_msgs: 5, ..config("A", &["a"], 1) };
    assert!(matches!(update(&mut meta, &other, &[1, 2]), MetaReply::Updated { .. }), "it stays where it is");

    update(&mut meta, &config("A", &["a"], 3), &[1, 2, 3]);
    assert_eq!(replicas(&meta, "A"), [1, 2, 3]);
}

fn cluster_at(level: FeatureLevel, nodes: u64) -> MetaMachine {
    let mut meta = cluster(nodes);
    meta.apply(9, &MetaCommand::RaiseLevel { level });
    meta
}

fn grow(meta: &mut MetaMachine, name: &str, nodes: &[u64]) -> usize {
    let (account, stream) = (AccountName::global(), StreamName::parse(name).unwrap());
    meta.apply(9, &MetaCommand::GrowStream { now: NOW, account, name: stream, alive: alive(nodes) });
    replicas(meta, name).len()
}

#[test]
fn an_evacuated_node_got_new_replicas() {
    changes_at(8, [true, false], |level| {
        let mut meta = cluster_at(level, 2);
        evacuate(&mut meta, 1, &[1, 2]);
        let mut meta = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
        created(create(&mut meta, &config("A", &["a"], 1), &[1, 2])).replicas == [NodeId(1)]
    });
}

#[test]
fn an_update_without_a_count_did_not_keep_it() {
    changes_at(8, [1, 3], |level| {
        let mut meta = cluster_at(level, 3);
        created(create(&mut meta, &config("A", &["a"], 3), &[1, 2, 3]));
        update(&mut meta, &config("A", &["a"], 0), &[1, 2, 3]);
        replicas(&meta, "A").len()
    });
}

#[test]
fn of_the_stored_streams_only_levees_own_grow_and_only_to_three() {
    let mut meta = cluster_at(FeatureLevel(7), 3);
    for (bus, spec) in [("open", "{}"), ("single", r#"{"replicas":1}"#)] {
        let (path, body) = (vec!["buses".to_owned(), bus.to_owned()], Some(format!(r#"{{"spec":{spec}}}"#)));
        let change = ResourceChange { account: AccountName::global(), path, revision: 0, body };
        meta.apply(9, &MetaCommand::ChangeResource(change));
        let metadata = [(BUS_MARK.to_owned(), bus.to_owned())].into();
        created(create(&mut meta, &StreamConfig { metadata, ..config(bus, &[bus], 1) }, &[1]));
    }
    for name in ["$KAFKA_groups", "ORDERS"] {
        created(create(&mut meta, &config(name, &[name], 1), &[1]));
    }
    let names = ["$KAFKA_groups", "open", "single", "ORDERS"];
    assert_eq!(names.map(|name| grow(&mut meta, name, &[1, 2, 3])), [1; 4]);

    meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(8) });

    assert_eq!(names.map(|name| grow(&mut meta, name, &[1, 2])), [1; 4]);
    assert_eq!(names.map(|name| grow(&mut meta, name, &[1, 2, 3])), [3, 3, 1, 1]);
}

#[test]
fn a_move_whose_target_dies_gets_another_target() {
    let mut meta = cluster(3);
    created(create(&mut meta, &config("A", &["a"], 1), &[1]));
    move_replica(&mut meta, "A", 1, &[1, 2]);
    assert_eq!(replicas(&meta, "A"), [2]);

    evacuate(&mut meta, 2, &[3]);
    assert_eq!(replicas(&meta, "A"), [2], "the node that has it is down too");
    evacuate(&mut meta, 2, &[1, 3]);
    let [next] = replicas(&meta, "A")[..] else { panic!("one replica") };
    assert_ne!(next, 2);

    end_move(&mut meta, "A", &[NodeId(next)]);
    evacuate(&mut meta, next, &[4 - next, 2]);
    assert_eq!(replicas(&meta, "A"), [next], "the move is complete, and no other node has it");
}

proptest! {
    /// `apply` checks the invariants of the machine that runs.
    #[test]
    fn any_commands_leave_rows_that_load_as_a_valid_machine(
        steps in prop::collection::vec((0_u8..18, 0_usize..5, 1_u64..7, 1_i32..4, 1_u32..4, 0_u8..3), 0..60),
    ) {
        let mut meta = cluster(4);
        meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(3) });
        for (step, stream, node, replicas, partitions, subject) in steps {
            let (name, now) = (["A", "A", "A~0", "A~2", "B"][stream], NOW);
            let mut config = config(name, &[&format!("s.{subject}")], replicas);
            config.set_partition_count(partitions);
            let up: Vec<u64> = meta.nodes().map(|node| node.id.0).filter(|id| *id != node).collect();
            let one = meta.all_streams().nth(stream).cloned();
            let holders = meta.all_streams().filter_map(|stream| {
                let left = moves::holders(stream).iter().find(|holder| up.contains(&holder.0))?;
                Some((stream.group, vec![*left]))
            });
            let recover = MetaCommand::Recover { now, lost: alive(&[node]), holders: holders.collect(), gaps: [].into() };

            match (step, one, meta.node(NodeId(node)).cloned()) {
                (0..=2, ..) => update(&mut meta, &config, &up),
                (3, ..) => restore(&mut meta, &config, &up),
                (4, ..) => delete(&mut meta, name),
                (5, ..) => remove(&mut meta, node, &up),
                (6, ..) => meta.apply(9, &recover),
                (7, ..) => meta.apply(9, &register(node + 4, &format!("n{node}"), "127.0.0.1:1")),
                (8, ..) => meta.apply(9, &MetaCommand::FillUp { now, alive: alive(&up) }),
                (9, ..) => meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(4) }),
                (10, Some(one), _) => move_stream(&mut meta, &one.config.name, None, &up),
                (11, Some(one), _) => cancel_move(&mut meta, &one.config.name),
                (12, Some(StreamAssignment { group, replicas, .. }), _) => {
                    meta.apply(9, &MetaCommand::EndMove { now, group, replicas })
                }
                (13, Some(StreamAssignment { group, .. }), _) => {
                    meta.apply(9, &MetaCommand::EndRestore { now, group, complete: subject > 0 })
                }
                (14, _, Some(old)) => {
                    let (lost, node) = (old.id, NodeRegistration { id: NodeId(node + 20), ..old });
                    meta.apply(9, &MetaCommand::ReplaceNode { now, lost, node, alive: alive(&up) })
                }
                _ => create(&mut meta, &config, &up),
            };
        }

        let loaded = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
        prop_assert_eq!(loaded.check_invariants(), Ok(()));
        prop_assert_eq!(loaded.all_rows(), meta.all_rows());
    }

    #[test]
    fn rows_rebuild_the_machine(steps in prop::collection::vec((0_u8..7, 0_usize..5, 1_i32..4), 0..40)) {
        let mut meta = cluster(5);
        let mut stored = std::collections::BTreeMap::new();
        for (index, (step, stream, replicas)) in steps.into_iter().enumerate() {
            let name = format!("S{stream}");
            let config = config(&name, &[&format!("s.{stream}.{replicas}")], replicas);
            match step {
                0 | 1 => create(&mut meta, &config, &[1, 2, 3]),
                2 => update(&mut meta, &config, &[1, 2, 3]),
                3 => evacuate(&mut meta, 1, &[1, 2, 3, 4]),
                4 => remove(&mut meta, stream as u64 + 1, &[2, 3, 4, 5]),
                5 => move_replica(&mut meta, &name, 2, &[1, 2, 3, 5]),
                _ => delete(&mut meta, &name),
            };
            if index % 3 == 0 {
                keep(&mut stored, meta.dirty_rows());
            }
        }
        keep(&mut stored, meta.dirty_rows());

        let mut rows: Vec<StateRow> = stored.into_values().collect();
        rows.sort();
        let mut all = meta.all_rows();
        all.sort();
        prop_assert_eq!(&rows, &all);
        let loaded = MetaMachine::load(rows.into_iter()).unwrap();
        prop_assert_eq!(&loaded.under_replicated, &meta.under_replicated);
        let mut again = loaded.all_rows();
        again.sort();
        prop_assert_eq!(&again, &all);
        let account = AccountName::global();
        for assignment in meta.streams(&account) {
            let subject = assignment.config.subjects[0].as_bytes();
            prop_assert_eq!(loaded.stream_for_subject(&account, subject), Some(assignment));
        }
    }
}

use crate::rows::{RowKind, StateRow};

fn keep(stored: &mut std::collections::BTreeMap<(RowKind, Vec<u8>), StateRow>, rows: Vec<StateRow>) {
    for row in rows {
        let key = (row.kind, row.key.clone());
        if row.value.is_some() {
            stored.insert(key, row);
        } else {
            stored.remove(&key);
        }
    }
}

#[test]
fn every_changed_stream_is_reported_as_touched() {
    let mut meta = cluster(1);
    assert_eq!(meta.take_touched(), Touched::All, "a new machine reports all streams");
    let touched = |meta: &mut MetaMachine| match meta.take_touched() {
        Touched::Groups(groups) => groups.into_iter().map(|group| group.0).collect::<Vec<_>>(),
        Touched::All => panic!("only some changed"),
    };

    create(&mut meta, &config("A", &["a"], 1), &[1]);
    create(&mut meta, &config("B", &["b"], 1), &[1]);
    assert_eq!(touched(&mut meta), [16, 17]);
    update(&mut meta, &config("B", &["b", "c"], 1), &[1]);
    assert_eq!(touched(&mut meta), [17]);
    delete(&mut meta, "A");
    assert_eq!(touched(&mut meta), [16]);
    refusal(create(&mut meta, &config("C", &["b"], 1), &[1]));
    assert_eq!(touched(&mut meta), [0_u64; 0]);

    let mut loaded = MetaMachine::load(meta.all_rows().into_iter()).unwrap();
    assert_eq!(loaded.take_touched(), Touched::All);
}

#[test]
fn the_time_of_a_command_that_changes_nothing_else_is_kept() {
    let mut meta = cluster(1);
    meta.dirty_rows();

    let (account, name) = (AccountName::global(), StreamName::parse("NONE").unwrap());
    refusal(meta.apply(9, &MetaCommand::DeleteStream { now: Timestamp(NOW.0 + 7), account, name }));

    let rows = meta.dirty_rows();
    assert_eq!(MetaMachine::load(rows.into_iter()).unwrap().clock, Timestamp(NOW.0 + 7));
    assert!(meta.dirty_rows().is_empty());
}

#[test]
fn streams_of_one_name_are_never_created_at_the_same_time() {
    let mut meta = cluster(1);
    let first = created(create(&mut meta, &config("A", &["a"], 1), &[1]));
    delete(&mut meta, "A");
    let second = created(create(&mut meta, &config("A", &["a"], 1), &[1]));

    assert!(second.created > first.created);
}

#[test]
fn the_mirrors_of_a_stream_are_known_while_they_mirror_it() {
    let mut meta = cluster(1);
    let (account, origin) = (AccountName::global(), StreamName::parse("A").unwrap());
    let names = |meta: &MetaMachine| -> Vec<String> {
        meta.mirrors_of(&account, &origin).map(|mirror| mirror.config.name.clone()).collect()
    };
    let mirror = |of: Option<&str>| {
        let mirror = of.map(|name| StreamSource { name: name.into(), ..StreamSource::default() });
        StreamConfig { mirror, ..config("M", &[], 1) }
    };
    created(create(&mut meta, &mirror(Some("A")), &[1]));
    assert_eq!(names(&meta), ["M"]);
    assert_eq!(names(&MetaMachine::load(meta.all_rows().into_iter()).unwrap()), ["M"]);

    update(&mut meta, &mirror(None), &[1]);
    assert_eq!(names(&meta), [""; 0]);
    delete(&mut meta, "M");
    created(create(&mut meta, &mirror(Some("B")), &[1]));
    assert_eq!(names(&meta), [""; 0]);
}

/// A stream that sources `origins` with their filters. One named `A` captures `a.>`.
fn gathering(name: &str, origins: &[(&str, &str)]) -> StreamConfig {
    let sources = origins.iter().map(|(origin, filter)| StreamSource {
        name: (*origin).to_owned(),
        filter_subject: (*filter).to_owned(),
        ..StreamSource::default()
    });
    let subject = format!("{}.>", name.to_lowercase());
    StreamConfig { sources: sources.collect(), ..config(name, &[subject.as_str()], 1) }
}

#[test]
fn no_stream_gets_its_own_messages_back_from_others() {
    let mut meta = cluster(1);
    let cycle = (10052, "detected cycle".to_owned());

    created(create(&mut meta, &gathering("A", &[("B", "")]), &[1]));
    assert_eq!(refusal(create(&mut meta, &gathering("B", &[("A", "")]), &[1])), cycle);
    assert_eq!(refusal(create(&mut meta, &gathering("B", &[("A", "a.x")]), &[1])), cycle, "A has it back");
    created(create(&mut meta, &gathering("B", &[("C", "c.>")]), &[1]));
    created(create(&mut meta, &gathering("C", &[]), &[1]));
    assert_eq!(refusal(update(&mut meta, &gathering("C", &[("A", "")]), &[1])), cycle);

    let mirror = Some(StreamSource { name: "C".into(), ..StreamSource::default() });
    created(create(&mut meta, &StreamConfig { mirror, ..config("M", &[], 1) }, &[1]));
    assert_eq!(refusal(update(&mut meta, &gathering("C", &[("M", "x")]), &[1])), cycle);
}

/// Makes the stream address its sources by an API prefix.
fn calling(api: &str, mut config: StreamConfig) -> StreamConfig {
    for source in &mut config.sources {
        source.external = Some(ExternalStream { api: api.to_owned(), deliver: String::new() });
    }
    config
}

#[test]
fn no_stream_gets_its_own_messages_back_by_the_clusters_own_prefix() {
    let cycle = (10052, "detected cycle".to_owned());
    for api in ["", "$JS.API"] {
        let mut meta = cluster(1);

        created(create(&mut meta, &calling(api, gathering("A", &[("B", "")])), &[1]));

        let back = calling(api, gathering("B", &[("A", "")]));
        assert_eq!(refusal(create(&mut meta, &back, &[1])), cycle, "{api:?}");
        let itself = calling(api, gathering("C", &[("C", "x")]));
        assert_eq!(refusal(create(&mut meta, &itself, &[1])), cycle, "{api:?}");
    }
}

#[test]
fn messages_that_would_come_back_by_the_clusters_domain_are_found_before() {
    let (mut meta, account) = (cluster(1), AccountName::global());
    created(create(&mut meta, &calling("$JS.hub.API", gathering("A", &[("B", "")])), &[1]));

    let back = gathering("B", &[("A", "")]);

    assert!(meta.check_cycle(&account, &back, "hub").is_err());
    assert_eq!(meta.check_cycle(&account, &back, "leaf"), Ok(()), "A reads another B");
}

#[test]
fn streams_may_exchange_what_each_of_them_captures() {
    let mut meta = cluster(1);

    created(create(&mut meta, &gathering("A", &[("B", "b.>"), ("C", "c.>")]), &[1]));
    created(create(&mut meta, &gathering("B", &[("A", "a.>"), ("A", "c.>")]), &[1]));
    created(create(&mut meta, &gathering("C", &[("A", "a.>"), ("A", "b.>")]), &[1]));
    // D gets some messages twice, but no stream sources D.
    created(create(&mut meta, &gathering("D", &[("A", ""), ("B", ""), ("C", "")]), &[1]));
    assert!(matches!(update(&mut meta, &gathering("A", &[("B", "b.>")]), &[1]), MetaReply::Updated { .. }));
}

#[test]
fn an_account_reserves_no_more_than_its_limit() {
    let mut meta = cluster(3);
    let limits = AccountLimits { max_streams: 3, max_storage: 1000, ..AccountLimits::default() };
    let with = |name: &str, max_bytes, num_replicas| {
        Box::new(StreamConfig { max_bytes, ..config(name, &[name], num_replicas) })
    };
    let mut create = |account: &str, config: Box<StreamConfig>| {
        let account = AccountName::parse(account).unwrap();
        let alive = alive(&[1, 2, 3]);
        match meta.apply(
            9,
            &MetaCommand::CreateStream {
                now: NOW,
                account,
                config,
                alive,
                limits,
                restoring: false,
                has_default_replicas: false,
            },
        ) {
            MetaReply::Rejected(error) => Some(error.err_code),
            _ => None,
        }
    };

    assert_eq!(create("A", with("a", 200, 3)), None);
    assert_eq!(create("A", with("b", 401, 1)), Some(10047), "600 of 1000 are reserved");
    assert_eq!(create("B", with("b", 401, 1)), None, "an account of its own");
    assert_eq!(create("A", with("b", 400, 1)), None);
    assert_eq!(create("A", with("c", -1, 1)), Some(10047), "a stream without a bound takes something, too");
    assert_eq!(create("A", with("a", 200, 3)), None, "it exists");
    let in_memory = Box::new(StreamConfig { storage: StorageType::Memory, ..*with("m", 9999, 1) });
    assert_eq!(create("A", in_memory), None, "memory is not bounded");
    assert_eq!(create("A", with("d", 1, 1)), Some(10027));

    let mut update = |max_bytes, num_replicas| {
        let (account, config) = (AccountName::parse("A").unwrap(), with("a", max_bytes, num_replicas));
        match meta.apply(
            9,
            &MetaCommand::UpdateStream {
                now: NOW,
                account,
                config,
                alive: alive(&[1, 2, 3]),
                limits,
                leader: None,
            },
        ) {
            MetaReply::Rejected(error) => Some(error.err_code),
            _ => None,
        }
    };
    assert_eq!(update(201, 3), Some(10047));
    assert_eq!(update(100, 3), None);
    assert_eq!(update(200, 3), None);
}

#[test]
fn a_raised_level_reaches_old_and_new_streams_survives_a_checkpoint_and_never_falls() {
    let mut meta = cluster(1);
    create(&mut meta, &config("OLD", &["old"], 1), &[1]);
    let stored = meta.dirty_rows().into_iter().filter_map(|row| row.value).collect::<Vec<_>>().concat();
    assert!(!String::from_utf8_lossy(&stored).contains("\"level\""), "rows are those of the first release");

    meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(2) });
    meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(1) });
    create(&mut meta, &config("NEW", &["new"], 1), &[1]);

    let loaded = MetaMachine::load(meta.dirty_rows().into_iter()).unwrap();
    assert_eq!(loaded.level(), FeatureLevel(2));
    let levels: Vec<FeatureLevel> = loaded.all_streams().map(|stream| stream.level).collect();
    assert_eq!(levels, [FeatureLevel(2); 2]);
}

#[test]
fn the_raise_to_level_8_marks_the_buckets_of_connectors() {
    let mut meta = cluster(1);
    let description = levee_protocol::api::bucket::CONNECTORS_DESCRIPTION.to_owned();
    let before = created(create(&mut meta, &StreamConfig { description, ..config("KV_a", &["a"], 1) }, &[1]));
    create(&mut meta, &config("KV_b", &["b"], 1), &[1]);
    let mut raised = |level| {
        meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(level) });
        let marked = meta.all_streams().filter(|stream| stream.config.is_connector_bucket());
        marked.map(|stream| (stream.group, stream.revision)).collect::<Vec<_>>()
    };

    assert_eq!(raised(7), []);
    assert_eq!(raised(8), [(before.group, before.revision + 1)]);
}

#[test]
fn only_a_cluster_that_has_reached_the_floor_asks_for_an_upgrade() {
    let mut meta = MetaMachine::new();
    assert_eq!(meta.require_level("it", FeatureLevel::LATEST), Err(ApiError::not_available()));

    meta.apply(1, &MetaCommand::RaiseLevel { level: FeatureLevel::FLOOR });
    let refused = meta.require_level("it", FeatureLevel::LATEST).unwrap_err();
    assert!(refused.description.contains("`levee upgrade finalize`"), "{refused}");

    meta.apply(1, &MetaCommand::RaiseLevel { level: FeatureLevel::LATEST });

    assert!(!meta.is_level_pending());
    assert_eq!(meta.require_level("it", FeatureLevel::LATEST), Ok(()));
}

#[test]
fn partitions_are_created_grown_and_deleted_together_or_not_at_all() {
    let (mut meta, account) = (MetaMachine::new(), AccountName::global());
    meta.apply(1, &MetaCommand::RaiseLevel { level: FeatureLevel(3) });
    (1..=3).for_each(|id| drop(meta.apply(2, &register(id, &format!("n{id}"), "address"))));
    let with = |name: &str, count: &str| StreamConfig {
        metadata: [("levee.partitions".into(), count.into())].into(),
        ..config(name, &["s.>"], 3)
    };
    let grow = |meta: &mut MetaMachine, config: StreamConfig| {
        let (account, limits) =
            (account.clone(), AccountLimits { max_streams: 3, ..AccountLimits::default() });
        let command = MetaCommand::UpdateStream {
            now: NOW,
            account,
            config: Box::new(config),
            alive: alive(&[1, 2, 3]),
            limits,
            leader: None,
        };
        !matches!(meta.apply(9, &command), MetaReply::Rejected(_))
    };
    let streams = |meta: &MetaMachine| meta.all_streams().cloned().collect::<Vec<_>>();
    create(&mut meta, &with("S", "1"), &[1, 2, 3]);
    let plain = streams(&meta);

    assert!(!grow(&mut meta, with("S", "4")));
    assert_eq!(streams(&meta), plain);
    assert!(grow(&mut meta, with("S", "3")));
    let partitions = streams(&meta);
    let leaders: Vec<_> =
        partitions.iter().map(|one| (one.config.name.as_str(), one.replicas[0].0)).collect();
    assert_eq!((leaders, partitions[0].group), (vec![("S~0", 1), ("S~1", 2), ("S~2", 3)], plain[0].group));

    for refused in [with("S", "1"), with("S", "2"), with("S", "4"), with("S~1", "2"), with("T", "2")] {
        assert!(!grow(&mut meta, refused.clone()), "{refused:?}");
        assert!(matches!(create(&mut meta, &refused, &[1, 2, 3]), MetaReply::Rejected(_)), "{refused:?}");
    }
    assert_eq!(create(&mut meta, &with("S", "3"), &[1, 2, 3]), MetaReply::Partitions(partitions));
    meta.apply(
        9,
        &MetaCommand::DeleteStream {
            now: NOW,
            account: account.clone(),
            name: StreamName::parse("S").unwrap(),
        },
    );
    assert_eq!(streams(&meta), []);
}
