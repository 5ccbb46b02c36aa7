//! Syncs that run beside the writer, and return in any order.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_storage::{Batch, Done, Durability, EntryLog, Error, MemoryDisk, Options, Storage, Sync};

use crate::stream::{GROUP, append, id, inline};

const OTHER: GroupId = GroupId(17);

/// A store whose syncs wait for `step`, which finishes the newest.
struct Held {
    disk: MemoryDisk,
    storage: Arc<Storage>,
    sender: Sender<(&'static str, bool)>,
    reports: Receiver<(&'static str, bool)>,
}

impl Held {
    fn new() -> Self {
        let (disk, (sender, reports)) = (MemoryDisk::new(), channel());
        let storage = Storage::in_memory(disk.clone());
        disk.hold_syncs();
        Self { disk, storage, sender, reports }
    }

    fn done(&self, name: &'static str) -> Done {
        let sender = self.sender.clone();
        Box::new(move |result| sender.send((name, result.is_ok())).unwrap())
    }

    fn append(&self, log: &EntryLog, name: &'static str) {
        let index = log.last().map_or(0, |last| last.index + 1);
        log.append(vec![inline(index, name.as_bytes())], self.done(name));
    }

    /// The jobs that were reported since the last call, and whether each succeeded.
    fn reported(&self) -> Vec<(&'static str, bool)> {
        self.reports.try_iter().collect()
    }
}

#[test]
fn an_append_is_reported_only_when_all_earlier_syncs_have_returned() {
    let held = Held::new();
    let logs = [GROUP, OTHER].map(|group| held.storage.entry_log(group, Sync::Always).unwrap());
    held.append(&logs[0], "first");
    held.append(&logs[1], "second");
    held.storage.submit(Batch::new(), Durability::Ordered, held.done("checkpoint"));

    held.storage.step();
    assert_eq!(held.reported(), []);
    held.append(&logs[0], "third");
    held.storage.step();
    held.storage.step();

    assert_eq!(held.reported(), ["first", "second", "checkpoint", "third"].map(|name| (name, true)));
}

#[test]
fn no_append_is_acknowledged_after_any_of_the_overlapping_syncs_has_failed() {
    for failing in 0..3 {
        let held = Held::new();
        let log = held.storage.entry_log(GROUP, Sync::Always).unwrap();
        ["a", "b", "c"].into_iter().for_each(|name| held.append(&log, name));

        for sync in 0..3 {
            held.disk.fail_after((sync == failing).then_some(0));
            held.storage.step();
        }

        assert_eq!(held.reported(), ["a", "b", "c"].map(|name| (name, false)), "sync {failing}");
        assert!(matches!(append(&log, vec![inline(3, b"d")]), Err(Error::Failed(_))));
    }
}

#[test]
fn an_unsynced_append_waits_for_the_vote_of_its_group_but_for_no_other_sync() {
    let held = Held::new();
    let synced = held.storage.entry_log(GROUP, Sync::Always).unwrap();
    let unsynced = held.storage.entry_log(OTHER, Sync::Never).unwrap();
    held.append(&synced, "synced");

    held.append(&unsynced, "before the vote");
    assert_eq!(held.reported(), [("before the vote", true)]);

    unsynced.save_vote(b"vote".to_vec(), held.done("vote"));
    held.append(&unsynced, "after the vote");
    assert_eq!(held.reported(), []);

    while held.storage.step() {}
    assert_eq!(held.reported(), ["synced", "vote", "after the vote"].map(|name| (name, true)));
}

#[test]
fn a_removal_waits_for_the_syncs_in_flight() {
    let held = Held::new();
    let log = held.storage.entry_log(GROUP, Sync::Always).unwrap();
    held.append(&log, "append");

    held.storage.remove_group(GROUP).unwrap();

    assert_eq!(held.reported(), [("append", true)]);
    assert_eq!(held.disk.unsynced_writes(), 0);
}

#[test]
fn concurrent_appends_to_a_slow_disk_are_reported_in_order_and_survive_a_restart() {
    const GROUPS: u64 = 6;
    const APPENDS: u64 = 400;
    let dir = tempfile::tempdir().unwrap();
    // Every disk is slower than this. The small memtables make RocksDB switch its log files.
    let options = Options { quick_write: Duration::ZERO, write_buffer_bytes: 4 << 20, ..Options::default() };
    let storage = Storage::open(dir.path(), options.clone()).unwrap();
    let payload = |index: u64| vec![index as u8; 1 + index as usize * 37 % 9000];

    std::thread::scope(|threads| {
        for group in 0..GROUPS {
            let sync = if group == 0 { Sync::Never } else { Sync::Always };
            let log = storage.entry_log(GroupId(16 + group), sync).unwrap();
            threads.spawn(move || {
                let (sender, reports) = channel();
                for index in 0..APPENDS {
                    let sender = sender.clone();
                    let done = move |result: Result<(), Error>| _ = sender.send(result.map(|()| index));
                    log.append(vec![inline(index, &payload(index))], Box::new(done));
                    // Two are in flight.
                    if let Some(earlier) = index.checked_sub(1) {
                        assert_eq!(reports.recv().unwrap().unwrap(), earlier);
                    }
                }
            });
        }
    });
    drop(storage);

    let storage = Storage::open(dir.path(), options).unwrap();
    for group in 0..GROUPS {
        let log = storage.entry_log(GroupId(16 + group), Sync::Always).unwrap();
        let entries = log.read(0, APPENDS, usize::MAX).unwrap();
        assert_eq!(log.last(), Some(id(APPENDS - 1)));
        assert!(entries.iter().all(|entry| entry.payload == payload(entry.id.index)));
    }
}
