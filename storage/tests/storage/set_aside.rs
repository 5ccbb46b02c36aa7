//! A store with peers that cannot be opened, or has lost synced writes, is kept and replaced.

use std::fs;

use levee_protocol::ids::GroupId;
use levee_storage::{Error, Storage};
use tempfile::TempDir;

use crate::refused::fingerprint;
use crate::salvage::{
    A, GROUPS, HARMS, assert_intact, assert_lost_exactly, copy_of, delete, fill, newest, options,
};
use crate::stream::Stream;

/// A stopped store whose groups are only in the write-ahead log.
fn stopped() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    drop(Storage::open(dir.path(), options()).unwrap());
    fill(&Storage::open(dir.path(), options()).unwrap());
    dir
}

#[test]
fn a_store_with_a_damaged_log_or_manifest_is_kept_and_its_replacement_knows_what_it_had() {
    let whole = stopped();
    for part in [".log", "MANIFEST", "CURRENT"] {
        for (how, harm) in HARMS {
            println!("{part} {how}");
            let dir = copy_of(whole.path());
            harm(&newest(dir.path(), part));
            let content = |store: &std::path::Path| {
                ["db", "values"]
                    .map(|name| fingerprint(&store.join(name)).into_values().skip(1).collect::<Vec<_>>())
            };
            let before = content(dir.path());

            drop(Storage::open(dir.path(), options()).unwrap());

            let storage = Storage::open(dir.path(), options()).unwrap();
            let replaced = storage.replaced().unwrap().unwrap();
            assert_eq!((&replaced.path, replaced.is_exact), (&dir.path().join("set-aside/1"), true));
            assert_eq!(content(&replaced.path), before);
            assert_eq!(storage.node_row("id").unwrap().unwrap(), b"seven");
            GROUPS.into_iter().for_each(|group| assert_lost_exactly(&storage, group));
            storage.forget_replaced().unwrap();
            assert_eq!(storage.replaced().unwrap(), None);
        }
    }
}

#[test]
fn nothing_is_claimed_exactly_of_a_store_that_was_killed_while_it_wrote() {
    let dir = stopped();
    let state = fs::read(dir.path().join("raft-state")).unwrap();
    Stream::of_group(&Storage::open(dir.path(), options()).unwrap(), A).publish(&["the last one"], 0);
    fs::write(dir.path().join("raft-state"), state).unwrap();
    delete(&newest(dir.path(), ".log"));

    let storage = Storage::open(dir.path(), options()).unwrap();

    assert!(!storage.replaced().unwrap().unwrap().is_exact);
    assert!(!storage.loss(A).unwrap().unwrap().is_exact);
    assert_eq!(storage.node_row("id").unwrap().unwrap(), b"seven");
}

#[test]
fn a_start_continues_an_interrupted_move() {
    let dir = stopped();
    let moving = dir.path().join("set-aside/moving");
    fs::create_dir_all(&moving).unwrap();
    fs::rename(dir.path().join("db"), moving.join("db")).unwrap();

    let storage = Storage::open(dir.path(), options()).unwrap();

    GROUPS.into_iter().for_each(|group| assert_lost_exactly(&storage, group));
    assert_intact(&Storage::open(&storage.replaced().unwrap().unwrap().path, options()).unwrap(), A);
}

#[test]
fn a_fourth_damaged_store_is_refused_unchanged() {
    let dir = stopped();
    for number in 1..=3 {
        delete(&newest(dir.path(), "MANIFEST"));
        let storage = Storage::open(dir.path(), options()).unwrap();
        assert!(storage.replaced().unwrap().unwrap().path.ends_with(number.to_string()));
        assert_lost_exactly(&storage, GroupId::META);
    }
    delete(&newest(dir.path(), "MANIFEST"));
    let before = fingerprint(dir.path());

    let refused = Storage::open(dir.path(), options()).err().unwrap().to_string();

    assert!(refused.contains("already holds 3 damaged stores"), "{refused}");
    assert_eq!(fingerprint(dir.path()), before);
}

#[test]
fn a_held_lock_or_a_newer_format_sets_nothing_aside() {
    let dir = stopped();
    let running = Storage::open(dir.path(), options()).unwrap();
    delete(&newest(dir.path(), "MANIFEST"));
    assert!(matches!(Storage::open(dir.path(), options()), Err(Error::InUse { .. })));
    drop(running);

    fs::write(dir.path().join("format"), "levee store format 99\n").unwrap();
    assert!(matches!(Storage::open(dir.path(), options()), Err(Error::Format { .. })));

    assert!(!dir.path().join("set-aside").exists());
}
