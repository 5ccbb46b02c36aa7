//! Corrupt values become findings, and are rewritten from another store's copies.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_protocol::ids::{GroupId, Seq};
use levee_storage::{
    Confirmed, Finding, Item, MemoryDisk, Offer, Options, Relocation, Storage, Table, VerifyPosition, Wanted,
};
use proptest::prelude::*;

use crate::stream::{GROUP, Stream, append, block, block_entry, written};

const MESSAGES: u64 = 30;

fn text(number: u64) -> String {
    format!("{number:08}").repeat(16 << 10)
}

/// A store with small segments, and no caches that would hide corruption.
fn open(dir: &Path) -> Arc<Storage> {
    let options = Options {
        value_segment_bytes: 4 << 20,
        prepared_log_bytes: 0,
        read_cache_bytes: 0,
        tail_bytes: 0,
        ..super::defaults()
    };
    Storage::open(dir, options).unwrap()
}

/// Publishes large messages, one per block. The log keeps the last ten, and no checkpoint covers the last five.
fn fill(storage: &Arc<Storage>) -> Stream {
    let mut stream = Stream::open(storage);
    for number in 1..=MESSAGES {
        stream.publish(&[&text(number)], number.cast_signed());
        match number {
            20 => stream.clean(),
            25 => stream.checkpoint(),
            _ => {}
        }
    }
    stream
}

fn assert_whole(storage: &Arc<Storage>) {
    let stream = Stream::open(storage);
    let expected: Vec<_> = (1..=25).map(|number| (number, text(number))).collect();
    assert!(stream.scan(0) == expected);
    assert_eq!(stream.log.read(20, MESSAGES, usize::MAX).unwrap().len(), 10);
    assert_eq!(verify(storage, GROUP), []);
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        fs::read_dir(dir.join("values")).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

fn flip(segment: &Path, offset: usize) {
    let mut bytes = fs::read(segment).unwrap();
    bytes[offset] ^= 0x10;
    fs::write(segment, bytes).unwrap();
}

fn halve(segment: &Path) {
    let bytes = fs::metadata(segment).unwrap().len();
    fs::File::options().write(true).open(segment).unwrap().set_len(bytes / 2).unwrap();
}

fn verify(storage: &Storage, group: GroupId) -> Vec<Finding> {
    let (mut next, mut corrupt) = (Some(VerifyPosition::default()), Vec::new());
    while let Some(from) = next {
        let step = storage.verify(group, from, 100).unwrap();
        corrupt.extend(step.corrupt);
        next = step.next;
    }
    corrupt
}

/// The description of the only finding, which must be confirmed.
fn only_wanted(storage: &Storage) -> Wanted {
    let [finding] = storage.findings(GROUP)[..] else { panic!("{:?}", storage.findings(GROUP)) };
    match storage.confirm(GROUP, &finding, Seq(0)).unwrap() {
        Confirmed::Corrupt(wanted) => wanted,
        other => panic!("{other:?}"),
    }
}

fn offer(peer: &Storage, wanted: Wanted) -> Offer {
    peer.offer(GROUP, &[wanted], usize::MAX).unwrap().remove(0)
}

/// Repairs all findings, and returns how many needed the peer.
fn repair(storage: &Arc<Storage>, peer: &Storage) -> usize {
    let mut fetched = 0;
    for finding in storage.findings(GROUP) {
        let copy = match storage.confirm(GROUP, &finding, Seq(0)).unwrap() {
            Confirmed::Dismissed => continue,
            Confirmed::Local(wanted, copy) => (wanted, copy),
            Confirmed::Corrupt(wanted) | Confirmed::OnlyInLog(wanted) => {
                let Offer::Copy(copy) = offer(peer, wanted) else { panic!("no copy of {wanted:?}") };
                fetched += 1;
                (wanted, copy)
            }
        };
        written(|done| storage.rewrite(GROUP, vec![copy], done)).unwrap();
    }
    assert!(!storage.is_corrupt(GROUP));
    fetched
}

fn peer() -> Arc<Storage> {
    fill(&Storage::in_memory(MemoryDisk::new())).storage
}

#[test]
fn a_store_opens_with_lost_segments_and_repairs_them_for_good() {
    let damages: [fn(&Path); 3] = [
        |dir| fs::remove_file(&segments(dir)[1]).unwrap(),
        |dir| segments(dir).iter().for_each(|segment| halve(segment)),
        |dir| fs::remove_dir_all(dir.join("values")).unwrap(),
    ];
    let peer = peer();
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        drop(fill(&open(dir.path())));
        damage(dir.path());

        let storage = open(dir.path());
        storage.check_value_files().unwrap();

        assert!(repair(&storage, &peer) > 1);
        drop(storage);
        assert_whole(&open(dir.path()));
    }
}

#[test]
fn new_values_never_take_the_place_of_lost_ones() {
    for damage in [halve as fn(&Path), |segment| fs::remove_file(segment).unwrap()] {
        let dir = tempfile::tempdir().unwrap();
        let mut stream = Stream::open(&open(dir.path()));
        for number in 1..=2 {
            stream.publish(&[&text(number)], 1);
        }
        stream.clean();
        drop(stream);
        let lost = segments(dir.path()).remove(0);
        damage(&lost);
        let length = fs::metadata(&lost).ok().map(|file| file.len());

        let mut stream = Stream::open(&open(dir.path()));
        for number in 3..=4 {
            stream.publish(&[&text(number)], 1);
        }

        assert_eq!(fs::metadata(&lost).ok().map(|file| file.len()), length);
        let error = stream.messages.record(Seq(2)).unwrap_err();
        assert_eq!(error.finding().unwrap().sequences, Some((Seq(2), Seq(2))));
    }
}

#[test]
fn a_segment_that_is_deleted_while_it_is_open_is_saved_without_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let storage = fill(&open(dir.path())).storage;
    segments(dir.path()).iter().for_each(|segment| fs::remove_file(segment).unwrap());

    storage.check_value_files().unwrap();

    assert_eq!(storage.findings(GROUP).len(), MESSAGES as usize);
    assert_eq!(repair(&storage, &Storage::in_memory(MemoryDisk::new())), 0);
    drop(storage);
    assert_whole(&open(dir.path()));
}

#[test]
fn a_failed_read_names_its_sequences_and_leads_to_the_other_corrupt_blocks_of_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let stream = fill(&open(dir.path()));
    let storage = Arc::clone(&stream.storage);
    let segment = segments(dir.path()).remove(0);
    flip(&segment, 200 << 10);
    flip(&segment, 350 << 10);

    let error = stream.messages.scan(Seq(0), &mut |_, _| ControlFlow::Continue(())).unwrap_err();

    assert_eq!(error.finding().unwrap().sequences, Some((Seq(2), Seq(2))));
    assert_eq!(only_wanted(&storage).item, Item::Block(1));
    assert_eq!(stream.text(4), Some(text(4)));
    storage.check_value_files().unwrap();
    assert_eq!(repair(&storage, &peer()), 2);
    drop(stream);
    assert_whole(&storage);
}

/// Two streams with the same block of three messages, of which the first two are removed. Only the second has
/// cleaned it. Returns the disk of each.
fn one_with_a_block_and_one_with_its_record() -> [(Stream, MemoryDisk); 2] {
    [false, true].map(|is_cleaned| {
        let disk = MemoryDisk::new();
        let options = Options { read_cache_bytes: 0, tail_bytes: 0, ..super::defaults() };
        let mut stream = Stream::open(&Storage::open_memory(disk.clone(), options).unwrap());
        stream.publish(&["stays", "goes", "goes"], 1);
        stream.remove(2, 3);
        if is_cleaned {
            stream.clean()
        } else {
            stream.checkpoint()
        }
        (stream, disk)
    })
}

#[test]
fn a_block_is_replaced_with_the_records_that_a_peer_has_relocated() {
    let [(stream, disk), (peer, _)] = one_with_a_block_and_one_with_its_record();
    assert!(disk.flip_bit(Table::Blocks, 0));
    assert!(stream.messages.record(Seq(1)).is_err());
    let wanted = only_wanted(&stream.storage);
    let Offer::Records(records) = offer(&peer.storage, wanted) else { panic!("the peer has the block") };
    let relocate = |records| stream.storage.relocate_from(GROUP, &wanted, records).unwrap();

    assert_eq!(relocate(&records), Relocation::NeedsPurge);
    stream.log.purge_to(stream.log.last().unwrap()).unwrap();
    assert_eq!(relocate(&[]), Relocation::Incomplete);
    assert_eq!(relocate(&records), Relocation::Done);

    assert_eq!(stream.scan(0), [(1, "stays".to_owned())]);
    assert_eq!((verify(&stream.storage, GROUP), disk.table_bytes(Table::Blocks)), (Vec::new(), 0));
}

#[test]
fn a_relocated_record_is_repaired_from_a_peer_that_still_has_its_block() {
    let [(peer, _), (stream, disk)] = one_with_a_block_and_one_with_its_record();
    assert!(disk.flip_bit(Table::Kept, 0));
    assert!(stream.storage.export(GROUP).unwrap().any(|chunk| chunk.is_err()));

    assert_eq!(only_wanted(&stream.storage).item, Item::Record(Seq(1)));
    assert_eq!(repair(&stream.storage, &peer.storage), 1);
    assert_eq!(stream.scan(0), [(1, "stays".to_owned())]);
}

#[test]
fn a_peer_offers_neither_a_corrupt_block_nor_another_one_of_the_same_index() {
    let [(stream, disk), _] = one_with_a_block_and_one_with_its_record();
    let [(corrupt, peer_disk), _] = one_with_a_block_and_one_with_its_record();
    let mut diverged = Stream::open(&Storage::in_memory(MemoryDisk::new()));
    diverged.publish(&["stays", "goes", "gone"], 1);
    assert!(disk.flip_bit(Table::Blocks, 0) && peer_disk.flip_bit(Table::Blocks, 700));
    verify(&stream.storage, GROUP);
    let wanted = only_wanted(&stream.storage);

    assert_eq!(offer(&corrupt.storage, wanted), Offer::Corrupt);
    assert!(corrupt.storage.is_corrupt(GROUP));
    assert_eq!(offer(&diverged.storage, wanted), Offer::Missing);
    let other = block(&["stays", "goes", "gone"], 1).as_bytes().clone();
    assert!(written(|done| stream.storage.rewrite(GROUP, vec![(wanted, other)], done)).is_err());
}

#[test]
fn a_copy_that_arrives_after_its_entry_was_replaced_is_not_written() {
    let disk = MemoryDisk::new();
    let options = Options { tail_bytes: 0, ..super::defaults() };
    let Stream { storage, log, .. } = Stream::open(&Storage::open_memory(disk.clone(), options).unwrap());
    let [old, new] = ["old", "new"].map(|text| block_entry(0, &block(&[text], 1)));
    append(&log, vec![old.clone()]).unwrap();
    assert!(disk.flip_bit(Table::Blocks, 0));
    assert!(log.read_past_corruption(0, 1, 0).unwrap()[0].payload.is_empty());
    let wanted = only_wanted(&storage);

    log.truncate_after(None).unwrap();
    append(&log, vec![new.clone()]).unwrap();
    written(|done| storage.rewrite(GROUP, vec![(wanted, old.payload)], done)).unwrap();

    assert_eq!(log.read(0, 1, 0).unwrap(), [new]);
    assert!(!storage.is_corrupt(GROUP));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn verification_finds_any_flipped_bit_in_its_own_group_only(
        table in prop::sample::select(vec![Table::Entries, Table::Blocks, Table::BlockIndex, Table::Kept, Table::State]),
        choice in any::<u64>(),
    ) {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let mut stream = Stream::open(&storage);
        for number in 0..40 {
            stream.publish(&["one", "two", "three"], number);
            if number == 30 {
                stream.remove(2, 3);
                stream.clean();
            }
        }
        stream.checkpoint();
        prop_assert_eq!(verify(&storage, GROUP), []);
        prop_assume!(disk.flip_bit(table, choice));

        let found = verify(&storage, GROUP);

        prop_assert!(!found.is_empty());
        for finding in storage.findings(GROUP) {
            // Without its sequences, a block is found by its log index.
            let finding = Finding { sequences: None, ..finding };
            prop_assert_ne!(storage.confirm(GROUP, &finding, Seq(0)).unwrap(), Confirmed::Dismissed);
        }
        prop_assert_eq!(verify(&storage, GroupId(17)), []);
    }
}
