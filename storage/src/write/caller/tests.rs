use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, ThreadId};

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use tempfile::TempDir;

use super::*;
use crate::write::job::Work;
use crate::write::space::now;
use crate::{Done, EntryLog, LogEntry, LogId, Options, Sync, kind};

const GROUP: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);
const QUICK: Duration = Duration::from_micros(100);
const DEADLINE: Duration = Duration::from_secs(60);

/// Runs rounds back to back, and returns when the last one ended.
fn rounds(turns: &mut Turns, mut at: Instant, kind: RoundKind, count: u32, each: Duration) -> Instant {
    for _ in 0..count {
        turns.begin(kind, at);
        at += each;
        turns.end_round(at);
    }
    at
}

fn after_streak() -> (Turns, Instant) {
    let mut turns = Turns::new(QUICK);
    let ended = rounds(&mut turns, now(), RoundKind::SmallAppends(GROUP), STREAK_MIN, QUICK);
    (turns, ended)
}

#[test]
fn only_the_group_with_a_recent_streak_may_claim() {
    let (mut turns, at) = after_streak();

    assert!(turns.may_claim(GROUP, at + PAUSE_MAX * QUICK));
    assert!(!turns.may_claim(GROUP, at + 2 * PAUSE_MAX * QUICK));
    assert!(!turns.may_claim(OTHER, at));
    turns.claim();
    assert!(!turns.may_claim(GROUP, at), "one claim at a time");
}

#[test]
fn other_appends_and_slow_rounds_end_a_streak_but_quick_checkpoints_do_not() {
    let continues = |kind, each| {
        let (mut turns, at) = after_streak();
        let at = rounds(&mut turns, at, kind, 1, each);
        let at = rounds(&mut turns, at, RoundKind::SmallAppends(GROUP), 1, QUICK);
        turns.may_claim(GROUP, at)
    };

    assert!(continues(RoundKind::Upkeep, QUICK));
    assert!(!continues(RoundKind::Upkeep, 2 * QUICK));
    assert!(!continues(RoundKind::SmallAppends(GROUP), 2 * QUICK));
    assert!(!continues(RoundKind::SmallAppends(OTHER), QUICK));
    assert!(!continues(RoundKind::OtherAppends, QUICK));
}

#[test]
fn the_writer_thread_polls_only_while_callers_claim() {
    let mut turns = Turns::new(QUICK);
    assert!(!turns.keeps_polling());

    assert!(!turns.claim(), "the first claim must wake it");
    assert!(turns.keeps_polling() && turns.keeps_polling());
    turns.end_claim();
    assert!(turns.claim());
    turns.end_claim();

    assert!(turns.keeps_polling());
    assert!(!turns.keeps_polling());
}

/// A store with a writer thread, and an unsynced log, whose rounds are quick on any disk.
struct Store {
    storage: Arc<Storage>,
    log: EntryLog,
    _dir: TempDir,
}

impl Store {
    fn open(on_stall: impl Fn() + Send + std::marker::Sync + 'static) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let quick_write = Duration::from_millis(50);
        let options = Options { prepared_log_bytes: 0, quick_write, ..Options::default() };
        let storage = Storage::open(dir.path(), options).unwrap();
        storage.allow_caller_writes(Box::new(on_stall));
        Self { log: storage.entry_log(GROUP, Sync::Never).unwrap(), storage, _dir: dir }
    }

    fn append_then(&self, done: Done) {
        let index = self.log.last().map_or(0, |last| last.index + 1);
        let id = LogId { raft_term: 1, node: NodeId(1), index };
        self.log.append(vec![LogEntry { id, kind: kind::INLINE, payload: Bytes::from_static(b"x") }], done);
    }

    /// Returns a receiver of the thread that wrote the entry.
    fn append(&self) -> Receiver<ThreadId> {
        let (sender, written) = channel();
        self.append_then(Box::new(move |result| {
            result.unwrap();
            sender.send(thread::current().id()).unwrap();
        }));
        written
    }

    /// Appends until the claim is granted, which takes longer on a busy machine.
    fn claim(&self) -> WriteClaim<'_> {
        let began = now();
        loop {
            if let Some(claim) = self.storage.claim_write(GROUP) {
                return claim;
            }
            assert!(began.elapsed() < DEADLINE, "no claim was granted");
            self.append().recv().unwrap();
        }
    }

    /// Repeats an attempt until it succeeds. The writer thread may take any single append at a poll.
    fn eventually(&self, attempt: impl Fn(WriteClaim<'_>) -> bool) {
        assert!((0..1000).any(|_| attempt(self.claim())));
    }
}

#[test]
fn a_claimant_writes_its_append_and_runs_the_callback() {
    let store = Store::open(|| ());

    store.eventually(|claim| {
        let written = store.append();
        claim.write();
        written.recv().unwrap() == thread::current().id()
    });
}

#[test]
fn the_writer_thread_writes_what_a_blocked_claimant_has_queued() {
    let store = Store::open(|| ());
    let _claim = store.claim();

    let writer = store.append().recv_timeout(DEADLINE).unwrap();

    assert_ne!(writer, thread::current().id());
}

#[test]
fn a_claimant_leaves_other_jobs_to_the_writer_thread() {
    let store = Store::open(|| ());
    let claim = store.claim();
    let (sender, barrier) = channel();
    let done = Box::new(move |_| sender.send(thread::current().id()).unwrap());

    store.storage.push_with_callback(None, Work::Barrier, 0, done);
    let written = store.append();
    claim.write();

    assert_ne!(barrier.recv().unwrap(), thread::current().id());
    written.recv().unwrap();
}

#[test]
fn a_slow_write_of_a_claimant_is_reported_while_it_lasts() {
    let (report, stalls) = channel();
    let stalls = Arc::new(parking_lot::Mutex::new(stalls));
    let store = Store::open(move || _ = report.send(()));
    let caller = thread::current().id();

    store.eventually(|claim| {
        let (stalls, (sender, outcome)) = (Arc::clone(&stalls), channel());
        stalls.lock().try_iter().for_each(drop);
        store.append_then(Box::new(move |_| {
            let is_reported =
                thread::current().id() == caller && stalls.lock().recv_timeout(DEADLINE).is_ok();
            sender.send(is_reported).unwrap();
        }));
        claim.write();
        outcome.recv().unwrap()
    });
}
