use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;

use levee_protocol::ids::GroupId;

use super::*;
use crate::gc::pressure::Pressure;

/// The maximum segment size. Logs as small as these use an eighth of it.
const SEGMENT_BYTES: u64 = 512 << 10;

fn value(number: u8, bytes: usize) -> Vec<u8> {
    vec![number; bytes]
}

fn of_any_group(values: &[Vec<u8>]) -> Vec<GroupValue<'_>> {
    values.iter().map(|value| (GroupFilter::ALL, &value[..])).collect()
}

fn append(log: &ValueLog, number: u8, bytes: usize) -> ValuePointer {
    log.append(&of_any_group(&[value(number, bytes)])).unwrap()[0].pointer
}

fn pointers(appended: io::Result<Vec<StoredValue>>) -> Vec<ValuePointer> {
    appended.unwrap().iter().map(|value| value.pointer).collect()
}

fn read(log: &ValueLog, place: ValuePointer) -> Option<Vec<u8>> {
    log.read(place).unwrap().map(|value| value.to_vec())
}

fn is_sealed(log: &ValueLog, place: ValuePointer) -> bool {
    log.census().dead().any(|number| number == place.segment)
}

#[test]
fn values_are_read_back_also_after_the_log_was_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let sizes = [1, 4096, 100_000, 5000, 12_345];
    let places: Vec<ValuePointer> = {
        let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
        let values: Vec<Vec<u8>> = sizes.iter().map(|bytes| value(7, *bytes)).collect();
        pointers(log.append(&of_any_group(&values)))
    };

    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let later = append(&log, 8, 9000);

    for (place, bytes) in places.iter().zip(sizes) {
        assert_eq!(read(&log, *place), Some(value(7, bytes)));
    }
    assert_eq!(read(&log, later), Some(value(8, 9000)));
}

#[test]
fn a_full_segment_is_sealed_and_one_that_is_not_full_is_continued() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let first = append(&log, 1, 100_000);
    let second = append(&log, 2, 10_000);
    drop(log);

    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let third = append(&log, 3, 10_000);

    assert_eq!([first.segment, second.segment, third.segment], [1, 2, 2]);
    assert_eq!(read(&log, second), Some(value(2, 10_000)));
}

#[test]
fn a_partial_write_at_the_end_of_a_segment_is_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let before = append(&ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap(), 1, 5000);
    let file = File::options().write(true).open(dir.path().join(format!("{:020}.values", 1))).unwrap();
    file.write_all_at(&[9; 777], file.metadata().unwrap().len()).unwrap();

    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let after = append(&log, 2, 5000);

    assert_eq!(read(&log, before), Some(value(1, 5000)));
    assert_eq!(read(&log, after), Some(value(2, 5000)));
}

#[test]
fn segments_without_a_live_value_are_removed_except_the_active_one() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let dead = append(&log, 1, 100_000);
    let live = append(&log, 2, 100_000);
    let appended_to = append(&log, 3, 10);
    let held = log.segments();

    let mut census = log.census();
    census.count(live.segment, live.len.into());
    assert!(census.dead().eq([dead.segment]));
    log.remove_dead(&census).unwrap();

    assert_eq!(read(&log, dead), None);
    assert_eq!(read(&log, live), Some(value(2, 100_000)));
    assert_eq!(read(&log, appended_to), Some(value(3, 10)));
    assert_eq!(held[&dead.segment].read(dead).unwrap(), value(1, 100_000), "a held segment stays readable");
    assert!(!dir.path().join(format!("{:020}.values", dead.segment)).exists());
}

#[test]
fn space_of_a_removed_segment_is_freed_in_steps_once_it_has_no_readers() {
    const STEPS: usize = 3;
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let dead = append(&log, 1, STEPS * (8 << 20) - 10_000);
    append(&log, 2, 10);
    let file = File::open(dir.path().join(format!("{:020}.values", dead.segment))).unwrap();
    let held = log.segments();
    log.remove_dead(&log.census()).unwrap();

    assert!(!log.free_some());
    assert_eq!(
        held[&dead.segment].read(dead).unwrap().len(),
        dead.len as usize,
        "a held segment stays readable"
    );
    drop(held);

    let mut left = vec![file.metadata().unwrap().len()];
    while left.len() <= STEPS {
        assert_eq!(log.free_some(), left.len() < STEPS);
        left.push(file.metadata().unwrap().len());
    }
    assert!(left.is_sorted_by(|before, after| before > after), "{left:?}");
    assert_eq!(left.last(), Some(&0));
}

/// A log under load whose first segment is a spare, full of ones, and whose second is full. Also returns the spare's value,
/// and a reader's hold on it.
fn with_spare(dir: &Path) -> (ValueLog, ValuePointer, Segments) {
    let log = ValueLog::open(dir, SEGMENT_BYTES, Arc::default()).unwrap();
    let dead = append(&log, 1, 300_000);
    append(&log, 2, 100_000);
    let held = log.segments();
    log.fit_spares(u64::MAX).unwrap();
    log.remove_dead(&log.census()).unwrap();
    (log, dead, held)
}

fn has_ones(dir: &Path) -> bool {
    let mut files = fs::read_dir(dir).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap());
    files.any(|bytes| bytes.chunks(64).any(|chunk| chunk == [1; 64]))
}

#[test]
fn a_dead_segment_is_overwritten_once_it_has_no_readers() {
    let dir = tempfile::tempdir().unwrap();
    let (log, dead, held) = with_spare(dir.path());
    append(&log, 3, 100_000);
    assert_eq!(held[&dead.segment].read(dead).unwrap(), value(1, 300_000));
    drop(held);
    let bytes = log.bytes();

    let places = [4, 5, 6].map(|number| (number, append(&log, number, 100_000)));

    assert_eq!(places.map(|(_, place)| place.segment), [4; 3], "it is full at the end of the file");
    assert!(log.bytes() - bytes <= 4096 && !has_ones(dir.path()));
    assert_eq!(read(&log, dead), None);
    drop(log);
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    for (number, place) in places {
        assert_eq!(read(&log, place), Some(value(number, 100_000)));
    }
}

#[test]
fn stale_bytes_go_with_a_wipe_and_when_the_load_ends() {
    for (is_reused, is_wiped) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (log, _, _) = with_spare(dir.path());
        let live = is_reused.then(|| append(&log, 3, 5000));
        assert!(has_ones(dir.path()));

        if is_wiped {
            log.drop_stale_bytes().unwrap();
        } else {
            assert_eq!(log.fit_spares(u64::MAX).unwrap(), is_reused);
        }

        assert!(!has_ones(dir.path()) && log.bytes() < 130_000);
        assert!(live.is_none_or(|live| read(&log, live) == Some(value(3, 5000))));
    }
}

#[test]
fn after_a_restart_spares_and_stale_ends_are_ordinary_garbage() {
    for is_reused in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (log, _, _) = with_spare(dir.path());
        let live = is_reused.then(|| append(&log, 3, 5000));
        drop(log);
        let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        assert!(files.map(|path| segment::parse_file_name(&path)).all(|parsed| parsed.is_some()));
        fs::write(dir.path().join("7.spare"), value(1, 4096)).unwrap();

        let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
        let lengths = log.segments().values().map(|segment| (segment.number, segment.bytes())).collect();
        let mut ranges = LiveRanges::new(&lengths);
        if let Some(live) = live {
            ranges.add(GroupFilter::ALL, live);
        }
        for (number, map) in ranges.finish() {
            log.wipe(number, &map, GroupFilter::of(GroupId(16))).unwrap();
        }

        assert!(!has_ones(dir.path()));
        assert!(live.is_none_or(|live| read(&log, live) == Some(value(3, 5000))));
    }
}

#[test]
fn a_wipe_spares_the_garbage_of_other_groups_and_learns_them_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || ValueLog::open(dir.path(), 64 << 20, Arc::default()).unwrap();
    let [erasing, other] = [16, 17].map(|group| GroupFilter::of(GroupId(group)));
    let put = |log: &ValueLog, group| log.append(&[(group, &value(1, 1 << 20))]).unwrap()[0].pointer;
    let wipe = |log: &ValueLog, live: &[ValuePointer]| {
        let mut ranges = LiveRanges::new(&BTreeMap::from([(1, log.segments()[&1].bytes())]));
        live.iter().for_each(|place| ranges.add(other, *place));
        log.wipe(1, &ranges.finish()[&1], erasing).unwrap();
    };
    // The ends of a value share their windows with its neighbors.
    let is_spared = |log: &ValueLog, place| read(log, place).unwrap()[1 << 19] == 1;
    let [old_dead, old_live] = [(); 2].map(|()| put(&open(), other));
    let log = open();
    let (erased, dead) = (put(&log, erasing), put(&log, other));

    wipe(&log, &[old_live]);
    wipe(&log, &[]);

    assert!(read(&log, erased) == Some(value(0, 1 << 20)));
    assert_eq!([old_dead, old_live, dead].map(|place| is_spared(&log, place)), [false, true, true]);
}

#[test]
fn a_spare_that_another_program_deleted_is_replaced_by_a_new_file() {
    let dir = tempfile::tempdir().unwrap();
    let (log, dead, _) = with_spare(dir.path());
    fs::remove_file(segment::file_path(dir.path(), dead.segment, WriteMode::Synced)).unwrap();

    let place = append(&log, 3, 5000);

    assert_eq!(read(&log, place), Some(value(3, 5000)));
}

#[test]
fn a_paced_append_returns_the_pointers_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let values: Vec<Vec<u8>> = (0..7).map(|number| value(number, 100_001)).collect();

    let places = log.append_paced(&of_any_group(&values), 256 << 10).unwrap();

    assert!(places.iter().all(|place| place.segment == 1), "no segment is sealed within a call");
    assert!(places.into_iter().map(|place| read(&log, place).unwrap()).eq(values));
}

#[test]
fn survivors_of_the_emptiest_segments_are_copied_when_most_of_the_log_is_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let rows: Vec<Vec<ValuePointer>> = (0..6_u8)
        .map(|number| {
            let values: Vec<Vec<u8>> = (0..10).map(|_| value(number, 8192)).collect();
            pointers(log.append(&of_any_group(&values)))
        })
        .collect();
    append(&log, 9, 1);
    let mut census = log.census();
    // One value is live in each of the first segments, nine in each of the last.
    let live = |segment: usize| if segment < 4 { 1 } else { 9 };
    for (segment, places) in rows.iter().enumerate() {
        places.iter().take(live(segment)).for_each(|place| census.count(place.segment, place.len.into()));
    }

    let victims = log.victims(&census, Pressure::NONE);
    let copies = log.copy(&[rows[0][0], rows[1][0]].map(|place| (GroupFilter::ALL, place))).unwrap();

    assert!(victims.is_subset(&BTreeSet::from([1, 2, 3, 4])) && victims.len() >= 2, "{victims:?}");
    assert_eq!(
        log.victims(&census, Pressure { room: 10_000, ..Pressure::NONE }).len(),
        1,
        "only one segment's survivor fits"
    );
    for (copy, number) in copies.iter().zip(0..) {
        let copy = copy.unwrap();
        assert!(copy.segment > rows[5][0].segment);
        assert_eq!(read(&log, copy), Some(value(number, 8192)));
    }
    assert!(!is_sealed(&log, copies[0].unwrap()), "it is still appended to");
}

#[test]
fn segments_of_a_small_log_are_small_and_of_a_large_one_large() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let mut segments = vec![append(&log, 1, 50_000).segment];
    while segments.len() < 300 {
        segments.push(append(&log, 1, 50_000).segment);
    }
    let bytes_of = |segment: u64| log.segments()[&segment].bytes();
    let (first, last) = (segments[0], *segments.last().unwrap() - 1);

    assert!((SEGMENT_BYTES / 8..SEGMENT_BYTES / 4).contains(&bytes_of(first)));
    assert!((SEGMENT_BYTES..SEGMENT_BYTES * 9 / 8).contains(&bytes_of(last)));

    // The log shrinks, so the active segment counts as full.
    let appended_to = append(&log, 2, 200_000);
    log.remove_dead(&log.census()).unwrap();
    log.seal_full();
    assert!(is_sealed(&log, appended_to));
    assert!(append(&log, 3, 10).segment > appended_to.segment);
}

#[test]
fn little_garbage_is_copied_only_on_a_full_disk_and_only_if_that_frees_space() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let live = [200_000, 100_000, 1000]
        .map(|dead| log.append(&of_any_group(&[value(1, 600_000), value(2, dead)])).unwrap()[0].pointer);
    log.seal_full();
    let mut census = log.census();
    live.iter().for_each(|place| census.count(place.segment, place.len.into()));
    let full = Pressure { headroom: 0, garbage: census.garbage(), ..Pressure::NONE };

    assert!((300_000..320_000).contains(&full.garbage));
    assert!(log.victims(&census, Pressure { headroom: 700_000, ..full }).is_empty());
    assert!(log.victims(&census, Pressure { room: 599_999, ..full }).is_empty());
    assert_eq!(log.victims(&census, full), BTreeSet::from([1]));
    let _exported = log.segment(live[0]);
    assert_eq!(log.victims(&census, full), BTreeSet::from([2]));
    let _exported = log.segment(live[1]);
    assert!(log.victims(&census, full).is_empty());
}

#[test]
fn an_active_segment_is_sealed_for_its_garbage_but_not_with_a_stale_end_and_is_counted_again() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _, _) = with_spare(dir.path());
    let dead = append(&log, 3, 30_000);
    let census = log.census();
    let later = append(&log, 4, 100);
    log.seal_wasteful(&census);
    assert!(!is_sealed(&log, dead));

    log.drop_stale_bytes().unwrap();
    log.seal_wasteful(&census);
    log.remove_dead(&census).unwrap();

    assert!(is_sealed(&log, dead) && later.segment == dead.segment);
    assert_eq!(read(&log, later), Some(value(4, 100)));
}

#[test]
fn a_corrupt_header_costs_no_value() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let place = log.append(&[(GroupFilter::ALL, b"value")]).unwrap()[0].pointer;
    let path = dir.path().join(format!("{:020}.values", 1));
    let mut bytes = fs::read(&path).unwrap();
    bytes[14] ^= 1;
    fs::write(&path, bytes).unwrap();

    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();

    assert_eq!(log.read(place).unwrap().unwrap(), &b"value"[..]);
}

#[test]
fn a_segment_under_the_name_of_another_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    append(&ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap(), 1, 5000);
    let path = |number: u64| dir.path().join(format!("{number:020}.values"));
    fs::rename(path(1), path(2)).unwrap();

    let refused = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).err().unwrap().to_string();

    assert!(refused.contains("00002.values") && refused.contains("segment number"), "{refused}");
}

#[test]
fn volatile_values_use_separate_segments_that_are_not_continued_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let kept = append(&log, 1, 5000);
    let volatile = pointers(log.append_volatile(&of_any_group(&[value(2, 10_001), value(3, 70_000)])));
    let behind = append(&log, 4, 5000);
    log.sync().unwrap();
    drop(log);

    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    let later = log.append_volatile(&of_any_group(&[value(5, 5000)])).unwrap()[0].pointer;

    assert_eq!([kept.segment, volatile[0].segment, volatile[1].segment, behind.segment], [1, 2, 2, 1]);
    assert!(later.segment > 2);
    assert!(dir.path().join(format!("{:020}.volatile", 2)).exists());
    for (place, number, bytes) in [(volatile[0], 2, 10_001), (volatile[1], 3, 70_000), (later, 5, 5000)] {
        assert_eq!(read(&log, place), Some(value(number, bytes)));
    }
    assert!(!is_sealed(&log, later), "it is still appended to");
    let mut census = log.census();
    census.count(kept.segment, kept.len.into());
    log.remove_dead(&census).unwrap();
    assert!(!dir.path().join(format!("{:020}.volatile", 2)).exists());
}

#[test]
fn a_value_is_no_garbage_until_its_pointer_could_have_been_written() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap();
    append(&log, 1, 5000);
    let pending = log.append(&of_any_group(&[value(2, 5000)])).unwrap();
    let place = pending[0].pointer;
    append(&log, 3, 100_000);
    log.seal_full();
    let is_settled_through = |bytes| log.is_settled_through(&[(place.segment, bytes)].into());

    assert!(!is_sealed(&log, place));
    assert!(is_settled_through(place.offset) && !is_settled_through(place.offset + 1));

    drop(pending);
    assert!(is_sealed(&log, place));
    assert!(is_settled_through(u64::MAX));
}

#[test]
fn an_append_begins_another_segment_only_while_the_first_is_busy() {
    let dir = tempfile::tempdir().unwrap();
    let log = ValueLog::open(dir.path(), SEGMENT_BYTES, Arc::default()).unwrap().with_appenders(2);
    let before = append(&log, 1, 5000);

    let busy = log.active[0].lock();
    let beside = append(&log, 2, 5000);
    drop(busy);

    assert_ne!(beside.segment, before.segment);
    assert_eq!(append(&log, 3, 5000).segment, before.segment);
    assert_eq!(read(&log, beside), Some(value(2, 5000)));
    assert!(!is_sealed(&log, beside));
}
