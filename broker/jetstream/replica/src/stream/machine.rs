//! A stream's Raft state machine: applies the core rules, then updates the message store and the checkpoint.
//!
//! The state lock is held until the message store is updated, so a reader never sees a sequence without its
//! message.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::stream::{
    Change, EntryId, Event, Loading, MessageView, ReadFailed, StreamMachine, SubjectSpans,
};
use levee_meta::checkpoint::{read_rows, require_store_format, undecodable, write_rows};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_raft::{CommittedEntry, ReplicatedMachine, Reply};
use levee_runtime::blocking::run_blocking;
use levee_runtime::tasks;
use levee_storage::{Batch, Error, MessageStore, Storage};

use crate::consumer::ScanPermits;
use crate::stream::lock::Holder;
use crate::stream::repair_wait::RepairedMessages;
use crate::stream::subject_spans::SpanBuilder;
use crate::stream::{RELOADING, Replica};

/// Number of messages that can be scanned in under a millisecond.
const INLINE_SCAN_MAX: u64 = 4096;
/// A stream that has shrunk by more is checkpointed promptly, so that the space is reclaimed.
const DEFERRABLE_SHRINKAGE_BYTES_MAX: u64 = 1 << 20;
/// The pause before cleaning is retried on a full disk.
const NO_SPACE_RETRY: Duration = Duration::from_millis(500);

/// The replicated half of a stream.
pub struct Machine {
    replica: Arc<Replica>,
    cleaner: Arc<Cleaner>,
    span_builder: Option<SpanBuilder>,
    /// The stream's size at the last checkpoint, while only routine commands have followed it. Erasing or tiering
    /// messages is not routine, because it takes effect on the disk only after a checkpoint.
    routine_since_bytes: Option<u64>,
}

/// Drops stored blocks that neither the log nor a reader needs, away from the apply task.
#[derive(Default)]
struct Cleaner {
    /// The index up to which the log is purged.
    purged: AtomicU64,
    /// Set when there may be new garbage since the current pass began.
    requested: AtomicBool,
    running: AtomicBool,
}

impl Cleaner {
    /// Records the purge index. True if the caller must `run` the cleaner.
    fn request(&self, purged: u64) -> bool {
        self.purged.fetch_max(purged, Ordering::SeqCst);
        self.requested.store(true, Ordering::SeqCst);
        !self.running.swap(true, Ordering::SeqCst)
    }

    /// Holds the messages only during a pass, so that a replica can close while this waits for disk space.
    async fn run(self: Arc<Self>, messages: Weak<MessageStore>) {
        while let Some(messages) = messages.upgrade() {
            self.requested.store(false, Ordering::SeqCst);
            let cleaner = Arc::clone(&self);
            // A stream that refuses publishes has no next checkpoint, which would request another pass.
            if matches!(tasks::offload(move || cleaner.pass(&messages)).await, Ok(true)) {
                tokio::time::sleep(NO_SPACE_RETRY).await;
                continue;
            }
            self.running.store(false, Ordering::SeqCst);
            // A caller of `request` in between saw `running` set and relies on this run.
            if !self.requested.load(Ordering::SeqCst) || self.running.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Returns whether work is left for lack of disk space.
    fn pass(&self, messages: &Arc<MessageStore>) -> bool {
        loop {
            match messages.clean(self.purged.load(Ordering::SeqCst)) {
                Ok(report) if report.more => continue,
                // The store logs a full disk once.
                Ok(_) | Err(Error::DiskFull { .. }) => {}
                Err(error) => tracing::warn!("cannot reclaim the space of removed messages yet: {error}"),
            }
            return messages.lacks_space();
        }
    }
}

impl Machine {
    /// A machine that applies to `replica`.
    #[must_use]
    pub fn new(replica: Arc<Replica>) -> Self {
        Self { replica, cleaner: Arc::default(), span_builder: None, routine_since_bytes: None }
    }

    /// Loads the replica's subject spans, and keeps them up to date from now on. The last checkpoint is applied up to the log
    /// index `checkpointed_next`, exclusive.
    pub(super) fn with_subject_spans(
        self,
        checkpointed_next: u64,
        permits: Arc<ScanPermits>,
    ) -> Result<Self, Error> {
        self.replica.messages.load_subject_spans(checkpointed_next)?;
        Ok(Self { span_builder: Some(SpanBuilder::new(&self.replica, permits)), ..self })
    }
}

/// The machine as of the last checkpoint of `group`.
pub fn load(storage: &Storage, group: GroupId) -> Result<StreamMachine, Error> {
    let mut loading = Loading::default();
    read_rows(storage, group, |kind, key, value| loading.take(kind, key, value))?;
    loading.finish().map_err(|error| undecodable(group, &error))
}

/// A command's view of the messages. Most commands read few; a long scan continues as blocking work.
struct BlockingScanView<'a>(&'a dyn MessageView);

impl MessageView for BlockingScanView<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        self.0.record(seq)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.scan(from, visit)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.0.subject_spans()
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let (mut read, mut next) = (0, None);
        self.0.outlines(from, &mut |seq, record| {
            if read == INLINE_SCAN_MAX {
                next = Some(seq);
                return ControlFlow::Break(());
            }
            read += 1;
            visit(seq, record)
        })?;
        match next {
            Some(next) => run_blocking(|| self.0.outlines(next, visit)),
            None => Ok(()),
        }
    }
}

/// Applies a command to the state machine, then to the message store. Also returns whether it erased messages.
fn apply(replica: &Replica, id: EntryId, command: &StreamCommand) -> Result<(Reply, bool), Error> {
    let log_index = id.index;
    if let StreamCommand::RaiseLevel { level } = command {
        require_store_format(&replica.storage, *level)?;
    }
    replica.tally_before(command);
    let mut machine = replica.write_lock(Holder::Command(command));
    let outcome =
        machine.apply_entry(id, command, &BlockingScanView(&RepairedMessages(replica))).map_err(|error| {
            if let ReadFailed::Lost(..) | ReadFailed::Repairing(..) = error {
                replica.storage.set_stopped_at(replica.group_id, Some(log_index));
            }
            Error::Engine(error.to_string())
        })?;
    let readings = replica.archive_cursors();
    for reading in &readings {
        reading.follow_manifest(&machine);
        // Not the changes: a promotion's late arrivals leave the stream before they leave the store.
        for event in &outcome.events {
            if let Event::Removed { first, last } = event {
                reading.copy_before_removal(*first, *last, &RepairedMessages(replica));
            }
        }
    }
    let mut is_stored = false;
    for change in outcome.changes {
        match change {
            Change::Stored { first_seq, holes } => {
                is_stored = true;
                let (StreamCommand::Publish(block) | StreamCommand::Restore(block)) = command else {
                    unreachable!("only a publish stores messages")
                };
                replica.messages.stored(log_index, block, first_seq, &holes);
                replica.note_stored(log_index, block, first_seq, &holes);
            }
            Change::Removed { first, last } => remove(&replica.messages, first, last, &outcome.erased)?,
            Change::Tiered { first, last, summary } => replica.messages.tiered(first, last, summary)?,
        }
    }
    if !is_stored && matches!(command, StreamCommand::Publish(_) | StreamCommand::Restore(_)) {
        // The rejected block is still on disk.
        replica.messages.refused(log_index);
    }
    let has_erased = !(outcome.erased.is_empty() && outcome.overwritten.is_empty());
    if !outcome.overwritten.is_empty() {
        replica.messages.erase_removed(log_index, outcome.overwritten);
    }
    if !outcome.events.is_empty() {
        replica.note_removals(&outcome.events);
    }
    replica.update_cached(&machine);
    replica.applied_next.store(log_index + 1, Ordering::Release);
    let forgotten = machine.take_discarded_index();
    drop(machine);
    if let Some(forgotten) = forgotten {
        tasks::spawn_blocking("drop evicted stream state", move || drop(forgotten));
    }
    if !outcome.events.is_empty() && replica.leader.load().is_some() {
        replica.events.lock().extend(outcome.events);
    }
    Ok((Box::new(outcome.reply), has_erased))
}

/// Removes a range from the store, and has those of its messages overwritten that are in `erased`.
fn remove(messages: &MessageStore, mut first: Seq, last: Seq, erased: &[Seq]) -> Result<(), Error> {
    for seq in erased[erased.partition_point(|seq| *seq < first)..].iter().take_while(|seq| **seq <= last) {
        if first < *seq {
            messages.removed(first, Seq(seq.0 - 1))?;
        }
        messages.erased(*seq)?;
        first = seq.next();
    }
    if first <= last { messages.removed(first, last) } else { Ok(()) }
}

/// Whether a command is frequent and fast. The others may scan the whole stream.
const fn is_routine(command: &StreamCommand) -> bool {
    match command {
        StreamCommand::Publish(_)
        | StreamCommand::Progress(_)
        | StreamCommand::Return { .. }
        | StreamCommand::Tick { .. }
        | StreamCommand::RequestGap { .. }
        | StreamCommand::RenewLease { .. } => true,
        StreamCommand::Configure { .. }
        | StreamCommand::Purge { .. }
        | StreamCommand::DeleteMessage { .. }
        | StreamCommand::EraseMessage { .. }
        | StreamCommand::Erase { .. }
        | StreamCommand::SkipLost { .. }
        | StreamCommand::SkipUnsynced { .. }
        | StreamCommand::CreateConsumer { .. }
        | StreamCommand::DeleteConsumer { .. }
        | StreamCommand::PauseConsumer { .. }
        | StreamCommand::RestoreBegin { .. }
        | StreamCommand::RestoreConsumer { .. }
        | StreamCommand::RestoreEnd { .. }
        | StreamCommand::ResetConsumer { .. }
        | StreamCommand::RaiseLevel { .. }
        | StreamCommand::Site { .. }
        | StreamCommand::Tier { .. }
        | StreamCommand::UnconfirmedCopies { .. }
        | StreamCommand::Compact { .. }
        | StreamCommand::CopyConsumer { .. }
        | StreamCommand::AdvanceConsumer { .. }
        | StreamCommand::EndTransaction { .. }
        | StreamCommand::Restore(_) => false,
    }
}

impl ReplicatedMachine for Machine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, Error> {
        let replica = &*self.replica;
        let id = EntryId { index: entry.index, raft_term: entry.raft_term };
        let command = StreamCommand::decode(entry.payload).map_err(|error| {
            Error::Undecodable(format!("log entry {} of group {}: {error}", entry.index, replica.group_id))
        })?;
        if let Some(skip) = replica.skips.before(entry.index) {
            self.routine_since_bytes = None;
            run_blocking(|| apply(replica, id, &skip))?;
        }
        let is_step = matches!(command, StreamCommand::Tick { .. }) && replica.is_sweeping();
        let is_routine = is_routine(&command) && !is_step;
        let applying = || apply(replica, id, &command);
        let (reply, has_erased) = if is_routine { applying() } else { run_blocking(applying) }?;
        if has_erased || !is_routine {
            self.routine_since_bytes = None;
        }
        Ok(reply)
    }

    fn routine_commands(&self) -> fn(&[u8]) -> bool {
        StreamCommand::is_progress
    }

    fn flushed(&mut self) {
        // After a snapshot, the group's applied index is current by now.
        if self.replica.applied_next.load(Ordering::Relaxed) == RELOADING {
            self.replica.applied_next.store(0, Ordering::Release);
        }
        if let Some(builder) = &mut self.span_builder {
            builder.on_applied(&self.replica);
        }
        let events = std::mem::take(&mut *self.replica.events.lock());
        if let Some(leader) = self.replica.leader()
            // A sweep may begin without an event, and needs ticks.
            && (!events.is_empty() || self.replica.is_sweeping())
        {
            leader.on_events(&events);
        }
        self.replica.changed.notify_waiters();
    }

    fn unwritten_rows(&self) -> usize {
        self.replica.machine.read().unwritten_rows()
    }

    fn may_defer_checkpoint(&self) -> bool {
        let shrinkage = self.routine_since_bytes.map(|before| before.saturating_sub(self.bytes()));
        shrinkage.is_some_and(|bytes| bytes <= DEFERRABLE_SHRINKAGE_BYTES_MAX)
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error> {
        self.routine_since_bytes = Some(self.bytes());
        let rows = self.replica.write_lock(Holder::Checkpoint).dirty_rows();
        write_rows(batch, self.replica.group_id, rows);
        self.replica.messages.checkpoint(batch);
        Ok(())
    }

    fn purged(&mut self, index: u64) {
        if !self.replica.messages.has_garbage(index) {
            return;
        }
        if self.cleaner.request(index) {
            let (cleaner, messages) = (Arc::clone(&self.cleaner), Arc::downgrade(&self.replica.messages));
            tasks::spawn("clean stored messages", cleaner.run(messages));
        }
    }

    fn purge_wanted(&self) -> Option<u64> {
        self.replica.messages.purge_wanted()
    }

    fn bytes(&self) -> u64 {
        self.replica.bytes.load(Ordering::Relaxed)
    }

    fn reload(&mut self) -> Result<(), Error> {
        self.routine_since_bytes = None;
        let replica = &*self.replica;
        let give_up_readings = || {
            for reading in replica.archive_cursors() {
                reading.abort("the stream was replaced by what another server has of it: begin again");
            }
        };
        replica.applied_next.store(RELOADING, Ordering::Release);
        replica.messages.reload()?;
        // Their messages are not there any more.
        give_up_readings();
        // This takes seconds with millions of subjects. Readers see the old state meanwhile.
        let loaded = load(&replica.storage, replica.group_id)?;
        require_store_format(&replica.storage, loaded.level())?;
        let mut machine = replica.write_lock(Holder::Snapshot);
        // Abort the archives that began since.
        give_up_readings();
        replica.update_cached(&loaded);
        let before = std::mem::replace(&mut *machine, loaded);
        drop(machine);
        drop(before);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{channel, sync_channel};
    use std::time::Duration;

    use levee_broker_core::rows::RowKind;
    use levee_protocol::api::{PurgeRequest, StreamConfig};
    use levee_protocol::command::meta::StreamAssignment;
    use levee_protocol::ids::{AccountName, NodeId};
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;
    use levee_runtime::clock::Clock;
    use levee_storage::kind::BLOCK;
    use levee_storage::{Durability, LogEntry, LogId, MemoryDisk, Sync, Table};

    use super::*;
    use crate::stream::StoredMessages;
    use crate::stream::testing::Logged;

    /// Whether another task runs while `work` waits on the only thread for tasks.
    fn others_go_on_beside(work: impl FnOnce() + Send + 'static) -> bool {
        tasks::spawn("waits", async move { work() });
        let (ran, other) = sync_channel(1);
        tasks::spawn("goes on meanwhile", async move {
            let _ = ran.send(());
        });
        other.recv_timeout(Duration::from_secs(10)).is_ok()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_go_on_while_a_purge_or_a_reader_waits_for_a_stream() {
        let mut stream = Logged::new(StreamConfig::default());
        let replica = Arc::clone(&stream.replica);
        let purge = StreamCommand::Purge { now: Timestamp(2), request: PurgeRequest::default() };

        let reader = replica.machine.read();
        assert!(others_go_on_beside(move || drop(stream.apply(&purge))));
        drop(reader);

        let writer = replica.machine.write();
        let read = Arc::clone(&replica);
        assert!(others_go_on_beside(move || drop(read.read(|machine, _| machine.state()))));
        drop(writer);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_go_on_while_a_command_reads_over_many_messages() {
        let mut stream = Logged::new(StreamConfig { subjects: vec!["*".into()], ..StreamConfig::default() });
        let mut block = BlockBuilder::default();
        (0..=INLINE_SCAN_MAX).for_each(|_| block.push(b"a", b"", b"x"));
        stream.apply(&StreamCommand::Publish(block.finish(Timestamp(1))));
        let replica = Arc::clone(&stream.replica);
        let (go_on, wait) = channel::<()>();
        let (tell, seen) = channel();

        assert!(others_go_on_beside(move || {
            let view = StoredMessages(&replica.messages);
            let read = BlockingScanView(&view).outlines(Seq(1), &mut |seq, _| {
                if seq.0 > INLINE_SCAN_MAX {
                    let _ = wait.recv();
                }
                tell.send(seq.0).unwrap();
                ControlFlow::Continue(())
            });
            read.unwrap();
        }));

        drop(go_on);
        assert!(seen.iter().eq(1..=INLINE_SCAN_MAX + 1), "each is seen once");
    }

    #[test]
    fn bytes_and_clock_are_readable_while_the_stream_is_locked() {
        let mut stream = Logged::new(StreamConfig { subjects: vec!["*".into()], ..StreamConfig::default() });
        let mut block = BlockBuilder::default();
        block.push(b"a", b"", b"stays");
        block.push(b"b", b"", b"goes");

        stream.apply(&StreamCommand::Publish(block.finish(Timestamp(1))));
        stream.apply(&StreamCommand::DeleteMessage { now: Timestamp(2), seq: Seq(2) });

        let machine = stream.replica.machine.write();
        assert_eq!(stream.replica.bytes.load(Ordering::Acquire), machine.state().bytes);
        assert!(machine.state().bytes > 0);
        assert_eq!(stream.replica.now(&Clock::scripted(Arc::new(|| Timestamp(1)))), Timestamp(2));
    }

    #[test]
    fn a_checkpoint_is_not_deferred_after_an_erasure_or_once_much_space_is_free() {
        let config = StreamConfig { subjects: vec!["*".into()], max_msgs: 2, ..StreamConfig::default() };
        let mut stream = Logged::new(config);
        let publish = |bytes| {
            let mut block = BlockBuilder::default();
            block.push(b"a", b"", &vec![0; bytes]);
            StreamCommand::Publish(block.finish(Timestamp(1)))
        };
        let mut is_deferred = |command| {
            stream.machine.checkpoint(&mut Batch::new()).unwrap();
            stream.apply(&command);
            stream.machine.may_defer_checkpoint()
        };

        assert!(is_deferred(publish(2 << 20)));
        assert!(is_deferred(publish(1)));
        assert!(!is_deferred(publish(1)), "the large message is removed");
        assert!(is_deferred(publish(1)));
        assert!(!is_deferred(StreamCommand::EraseMessage { now: Timestamp(2), seq: Seq(4) }));
    }

    #[test]
    fn a_reload_does_not_hold_the_lock_while_loading() {
        let mut stream = Logged::new(StreamConfig::default());
        let replica = Arc::clone(&stream.replica);
        let mut damaged = Batch::new();
        damaged.put_state(replica.group_id, RowKind::Subject as u8, b"a", b"");
        replica.storage.write(damaged, Durability::Ordered).unwrap();

        // Loading fails before taking the write lock, which would deadlock here.
        let reader = replica.machine.read();
        assert!(stream.machine.reload().is_err());
        drop(reader);
    }

    #[test]
    fn a_block_that_is_refused_as_a_whole_leaves_the_disk_with_the_log() {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let (account, config, nodes) = (AccountName::global(), StreamConfig::default(), vec![NodeId(1)]);
        let assignment = StreamAssignment::founded(account, GroupId(20), config, Timestamp::ZERO, nodes);
        let replica = Replica::load(&storage, assignment).unwrap();
        let log = storage.entry_log(GroupId(20), Sync::Always).unwrap();
        let mut machine = Machine::new(Arc::clone(&replica));
        let mut block = BlockBuilder::default();
        block.push(b"orders", b"", b"before the stream is configured");
        let payload = block.finish(Timestamp(1)).as_bytes().clone();
        let id = LogId { raft_term: 1, node: NodeId(1), index: 0 };
        let entry = LogEntry { id, kind: BLOCK, payload: payload.clone() };
        log.append(vec![entry], Box::new(|appended| appended.unwrap()));

        machine.apply(CommittedEntry { index: 0, raft_term: 1, kind: BLOCK, payload }).unwrap();
        let mut batch = Batch::new();
        machine.checkpoint(&mut batch).unwrap();
        storage.write(batch, Durability::Ordered).unwrap();
        log.purge_to(id).unwrap();
        assert!(disk.table_bytes(Table::Blocks) > 0);
        replica.messages.clean(id.index).unwrap();

        assert_eq!(disk.table_bytes(Table::Blocks), 0);
    }
}
