use std::fs;
use std::ops::Range;
use std::path::Path;

use levee_protocol::ids::GroupId;
use proptest::prelude::*;

use super::*;
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::engine::{Durability, Engine, View, WriteSet};
use crate::options::Options;

/// The blocks of a segment, which are four ranges.
const SEGMENT: u64 = 1024;

fn open(dir: &Path) -> RocksEngine {
    let options = Options { prepared_log_bytes: 0, value_segment_bytes: 64 << 10, ..Options::default() };
    let engine = RocksEngine::open(dir, &options, &Arc::default()).unwrap();
    engine.move_small_blocks(&mut |_| Ok(())).unwrap();
    engine
}

fn key(generation: u32, index: u64) -> Vec<u8> {
    Keyspace { group: GroupId(16), generation }.numbered(index)
}

fn value(index: u64) -> Vec<u8> {
    index.to_be_bytes().repeat(8)
}

fn write(engine: &RocksEngine, fill: impl FnOnce(&mut WriteSet)) {
    let mut set = WriteSet::default();
    fill(&mut set);
    engine.write(set, Durability::Ordered).unwrap();
}

fn put(engine: &RocksEngine, indexes: Range<u64>) {
    write(engine, |set| indexes.for_each(|index| set.put(Table::Blocks, key(1, index), value(index).into())));
}

fn delete_range(engine: &RocksEngine, generation: u32, indexes: Range<u64>) {
    let range = KeyRange { from: key(generation, indexes.start), to: key(generation, indexes.end) };
    write(engine, |set| set.delete_range(Table::Blocks, range));
}

fn pointer(engine: &RocksEngine, index: u64) -> Option<ValuePointer> {
    RocksEngine::pointer(&engine.db(), &key(1, index)).unwrap()
}

fn link(engine: &RocksEngine, index: u64) {
    if let Some(place) = pointer(engine, index) {
        write(engine, |set| set.link(key(0, index), key(1, index), place));
    }
}

/// Runs a pass, and returns the segments that it removed and the steps that it took.
fn clean(engine: &RocksEngine) -> (usize, usize) {
    let mut steps = 0;
    let removed =
        engine.clean_values(true, &mut |set| engine.write(set, Durability::Ordered), &mut || steps += 1);
    (removed.unwrap(), steps)
}

fn filled(dir: &Path, segments: u64) -> RocksEngine {
    let engine = open(dir);
    (0..segments).for_each(|at| put(&engine, at * SEGMENT..(at + 1) * SEGMENT));
    clean(&engine);
    engine
}

#[test]
fn a_pass_reads_no_more_in_a_larger_store() {
    let passes = [3, 30].map(|segments| {
        let dir = tempfile::tempdir().unwrap();
        let engine = filled(dir.path(), segments);
        delete_range(&engine, 1, 0..SEGMENT);
        put(&engine, segments * SEGMENT..(segments + 1) * SEGMENT);
        clean(&engine)
    });

    assert_eq!(passes, [(1, 10); 2]);
}

#[test]
fn scattered_deletions_are_counted_over_several_passes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path(), 20);
    let deleted = (0..19 * SEGMENT).step_by(RANGE_POINTERS).chain(19 * SEGMENT..20 * SEGMENT);

    write(&engine, |set| deleted.for_each(|index| set.delete(Table::Blocks, key(1, index))));

    assert_eq!([(); 3].map(|()| clean(&engine)), [(0, 64), (1, 16), (0, 0)]);
}

#[test]
fn a_pointer_that_moves_behind_a_running_count_keeps_its_segment() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path(), 3);
    delete_range(&engine, 1, 0..2 * SEGMENT - 1);

    let census = engine.count_live(&mut || {
        link(&engine, 2 * SEGMENT - 1);
        delete_range(&engine, 1, SEGMENT..2 * SEGMENT);
    });

    assert!(census.unwrap().dead().eq([1]));
    assert!(engine.count_live(&mut || ()).unwrap().dead().eq([1]));
}

#[test]
fn a_pointer_that_does_not_decode_stops_cleaning_but_not_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let db = filled(dir.path(), 1).db();
    db.put_cf(db.pointers(), key(1, 300), b"corrupt").unwrap();
    drop(db);

    let engine = open(dir.path());

    assert!((0..2).all(|_| engine.count_live(&mut || ()).is_err()));
    delete_range(&engine, 1, 0..SEGMENT);
    assert_eq!(clean(&engine).0, 1);
}

#[test]
fn a_large_store_starts_before_it_finds_lost_values_and_writes_nothing_in_their_place() {
    let truncate: fn(&Path) =
        |path| fs::File::options().write(true).open(path).unwrap().set_len(4096).unwrap();
    for damage in [truncate, |path| fs::remove_file(path).unwrap()] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = filled(dir.path(), 8);
        // The second round loses a segment whose number the first has chosen.
        for (round, end) in [(1, 8 * SEGMENT), (2, 9 * SEGMENT)] {
            let lost = pointer(&engine, end - 1).unwrap().segment;
            drop(engine);
            damage(&dir.path().join(format!("values/{lost:020}.values")));

            engine = open(dir.path());
            let unread = engine.counts.lock().tallies.unread().unwrap();
            put(&engine, end..end + SEGMENT);
            while engine.count_unread().unwrap() {}

            assert_eq!(unread.start, Position::of(&key(1, 4 * SEGMENT)));
            assert!(pointer(&engine, end).unwrap().segment > lost);
            let mut found = 0;
            engine.find_lost_values(&mut |_| found += 1).unwrap();
            assert_eq!(found, round * SEGMENT);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn cleaning_frees_exactly_the_segments_without_a_pointer(
        steps in prop::collection::vec((0..8, 0..6 * SEGMENT, 256..2 * SEGMENT), 40),
    ) {
        let dir = tempfile::tempdir().unwrap();
        drop(filled(dir.path(), 6));
        let engine = open(dir.path());
        for (kind, from, count) in steps {
            let indexes = from..from + count;
            match kind {
                0 => put(&engine, indexes),
                1 => delete_range(&engine, 0, indexes),
                2 => delete_range(&engine, 1, indexes),
                3 => write(&engine, |set| indexes.for_each(|index| set.delete(Table::Blocks, key(1, index)))),
                4 => link(&engine, from),
                5 => _ = engine.count_unread().unwrap(),
                _ => _ = clean(&engine),
            }
        }

        let (tallied, mut scanned) = (engine.count_live(&mut || ()).unwrap(), engine.values.census());
        let read = engine.each_pointer(&mut |key, place| {
            scanned.count(place.segment, place.len.into());
            assert_eq!(engine.read(Table::Blocks, key)?.unwrap(), key[Keyspace::PREFIX_BYTES..].repeat(8));
            Ok(())
        });
        read.unwrap();
        prop_assert!(tallied.dead().eq(scanned.dead()));
        prop_assert_eq!(tallied.garbage(), scanned.garbage());
    }
}
