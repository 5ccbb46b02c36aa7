//! On a full disk the store refuses messages, stays healthy, and accepts them again when space is freed.

use levee_storage::{Error, MemoryDisk, SpaceClass, Storage, Sync, Table};

use crate::stream::{GROUP, Stream, append, block, block_entry, inline, vote, written};

/// Waits until the store's free space sample expires.
fn settle() {
    std::thread::sleep(std::time::Duration::from_millis(120));
}

#[test]
fn a_full_disk_refuses_messages_lets_small_entries_pass_and_recovers() {
    let disk = MemoryDisk::new();
    let storage = Storage::in_memory(disk.clone());
    let log = storage.entry_log(GROUP, Sync::Always).unwrap();
    let message = |index| vec![block_entry(index, &block(&["x"], 1))];
    append(&log, message(0)).unwrap();

    disk.set_free(Some(200 << 20));
    settle();
    assert!(storage.check_space(SpaceClass::Messages).is_err());
    assert!(storage.check_space(SpaceClass::ProposedMessages).is_ok());
    // Proposed when there was space: a log that refused it would stall.
    append(&log, message(1)).unwrap();

    disk.set_free(Some(100 << 20));
    settle();
    assert!(matches!(append(&log, message(2)), Err(Error::DiskFull { .. })));
    assert!(storage.check_space(SpaceClass::ProposedMessages).is_err());
    assert!(storage.check_space(SpaceClass::SmallEntries).is_ok());
    append(&log, vec![inline(2, b"purge")]).unwrap();

    disk.set_free(Some(10 << 20));
    settle();
    assert!(matches!(append(&log, vec![inline(3, b"ack")]), Err(Error::DiskFull { .. })));
    vote(&log, b"votes always pass").unwrap();

    disk.set_free(None);
    settle();
    append(&log, message(3)).unwrap();
    assert_eq!(storage.failed(), None);
}

#[test]
fn an_import_without_space_is_refused_at_the_start_or_midway_and_leaves_nothing() {
    let mut source = Stream::open(&Storage::in_memory(MemoryDisk::new()));
    for _ in 0..20 {
        source.publish(&[&"large ".repeat(50_000)], 1);
    }
    source.checkpoint();
    let export = source.storage.export(GROUP).unwrap();
    let bytes = export.bytes().unwrap();
    assert!((6_000_000..7_000_000).contains(&bytes), "{bytes}");
    let mut chunks = export.map(Result::unwrap);
    let disk = MemoryDisk::new();
    let target = Storage::in_memory(disk.clone());

    disk.set_free(Some(256 << 20));
    assert!(matches!(target.import(GROUP, bytes), Err(Error::DiskFull { .. })));

    disk.set_free(None);
    settle();
    let mut import = target.import(GROUP, bytes).unwrap();
    let mut push = || written(|done| import.push(&chunks.next().unwrap(), done));
    push().unwrap();
    disk.set_free(Some(100 << 20));
    settle();
    assert!(matches!(push(), Err(Error::DiskFull { .. })));
    disk.set_free(None);
    settle();
    assert!(matches!(push(), Err(Error::Snapshot(_))), "one is missing");
    assert!(disk.table_bytes(Table::Blocks) > 0);

    drop(import);

    assert_eq!(disk.table_bytes(Table::Blocks), 0);
    assert_eq!(target.failed(), None);
    drop(target.import(GROUP, bytes).unwrap());
}

#[test]
fn mostly_dead_blocks_are_cleaned_only_if_their_live_records_fit() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    stream.publish(&["a", "b", "c", "d"], 1);
    stream.remove(2, 3);
    stream.checkpoint();
    stream.log.purge_to(stream.log.last().unwrap()).unwrap();
    let emptied = || stream.messages.clean(0).unwrap().cleaned_blocks;

    disk.set_free(Some(100 << 20));
    settle();
    assert_eq!((emptied(), stream.messages.lacks_space()), (0, true));

    disk.set_free(Some(200 << 20));
    settle();
    assert_eq!((emptied(), stream.messages.lacks_space()), (1, false));
}
