//! The bytes of the meta group's rows, as release 0.6.0 writes them.

use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::AccountName;

use crate::meta::tests::{cluster, config, create};
use crate::meta::{MetaMachine, MetaReply};
use crate::rows::StateRow;

fn text(rows: &[StateRow]) -> String {
    let line = |row: &StateRow| {
        let value = row.value.as_ref().map_or_else(|| "deleted".to_owned(), |value| escaped(value));
        format!("{:?} [{}] {value}\n", row.kind, escaped(&row.key))
    };
    rows.iter().map(line).collect()
}

fn escaped(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\\"", "\"")
}

/// Applies the bytes of a resource's change, which is how release 0.6.0 logs all that has such a row.
fn change(meta: &mut MetaMachine, index: u64, path: &str, revision: u64, body: Option<&str>) -> MetaReply {
    let (account, path) = (AccountName::global(), path.split('/').map(str::to_owned).collect());
    let change = ResourceChange { account, path, revision, body: body.map(str::to_owned) };
    let bytes = MetaCommand::ChangeResource(change).encode().into_bytes();
    meta.apply(index, &MetaCommand::decode(&bytes).unwrap())
}

#[test]
fn bytes_of_rows_are_pinned() {
    let (mut meta, mut partitioned) = (cluster(1), config("P", &["p"], 1));
    meta.apply(2, &MetaCommand::RaiseLevel { level: FeatureLevel(6) });
    partitioned.set_partition_count(2);
    create(&mut meta, &partitioned, &[1]);
    for (index, (path, revision, body)) in (10..).zip([
        ("S", 0, Some(r#"{"identity": "i", "epoch": 2}"#)),
        ("T", 0, Some("{}")),
        ("T", 11, None),
        ("buses/b", 0, Some("{}")),
        ("site/stopped/east", 0, Some("true")),
        ("site/stopped/east", 14, None),
        ("site/stopped/west", 0, None),
        ("site/excluded/east", 0, Some(r#"[ "TMP_*" ]"#)),
        ("site/protected_by/east", 0, Some("no JSON")),
        ("site/clients/home", 0, Some("{}")),
        ("site/unknown/east", 0, Some("1")),
    ]) {
        assert_eq!(change(&mut meta, index, path, revision, body), MetaReply::ResourceChanged, "{path}");
    }

    let (dirty, all) = (text(&meta.dirty_rows()), text(&meta.all_rows()));

    assert_eq!(dirty, include_str!("stored_rows.txt"));
    let mut kept: Vec<_> = dirty.lines().filter(|line| !line.ends_with("deleted")).collect();
    let mut listed: Vec<_> = all.lines().collect();
    kept.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, kept);
    assert_eq!(text(&MetaMachine::load(meta.all_rows().into_iter()).unwrap().all_rows()), all);
}

#[test]
fn below_its_feature_level_a_record_is_applied_as_a_resource() {
    let mut meta = MetaMachine::new();
    meta.apply(1, &MetaCommand::RaiseLevel { level: FeatureLevel(4) });

    let orphan = change(&mut meta, 2, "site/stopped/east", 0, Some("true"));
    let name = change(&mut meta, 3, "S", 0, Some("no JSON"));

    assert!(matches!(orphan, MetaReply::Rejected(_)), "{orphan:?}");
    assert_eq!((name, meta.resources().count()), (MetaReply::ResourceChanged, 1));
}
