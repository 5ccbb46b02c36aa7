//! A cursor that reads a point-in-time archive from a live stream.
//!
//! It advances at the client's pace. Messages are copied before they are removed if they have not been read
//! yet: otherwise the archive would have neither the old nor the new value of an overwritten key. An archive
//! whose copies need too much memory is aborted.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_broker_core::threshold::Threshold;
use levee_protocol::api::StreamState;
use levee_protocol::archive::Writer;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Record, RecordRef};
use levee_replica::stream::tier_reads::FetchFailed;
use levee_replica::stream::{ArchiveReader, Replica};
use levee_tier::Fetch;
use parking_lot::Mutex;

use crate::backup::tiered::TieredPart;

/// Bytes of messages that are read at once.
const SLICE_BYTES: Threshold<usize> = Threshold::new("archive.slice", 256 << 10, 256);
/// Limit on the copied bytes of one archive. Small in tests.
const COPIES_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// Approximate memory overhead of a copy.
const COPY_BYTES: usize = 256;

/// Why an archive cannot be completed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum Aborted {
    #[error(
        "too much was removed from the stream before it was sent: begin again when less is overwritten or purged, or over a \
         faster connection"
    )]
    TooMuchRemoved,
    #[error(transparent)]
    Read(#[from] ReadFailed),
    #[error("{0}")]
    ByReplica(String),
}

/// The part of a stream that an archive has yet to read.
pub(crate) struct ArchiveCursor(Mutex<CursorState>);

struct CursorState {
    /// The next message to be read.
    next: Seq,
    /// The last one that belongs to the archive.
    last: Seq,
    /// Messages that were removed before they were read.
    copies: BTreeMap<Seq, Record>,
    copied_bytes: usize,
    tiered: TieredPart,
    /// The tiered message before which the last slice ended, because it was not cached.
    missed: Option<Seq>,
    aborted: Option<Aborted>,
}

/// Takes the messages that a cursor reads.
pub(crate) trait MessageSink {
    fn add(&mut self, seq: Seq, record: RecordRef<'_>);
}

impl MessageSink for Writer {
    fn add(&mut self, seq: Seq, record: RecordRef<'_>) {
        self.message(record.subject, record.timestamp.0, seq.0, record.header, record.payload);
    }
}

/// The messages read in one step.
struct Slice<'a> {
    writer: &'a mut dyn MessageSink,
    bytes: usize,
    /// Where the next one begins, once this one is full.
    next: Option<Seq>,
}

impl ArchiveCursor {
    /// Starts reading the stream. `state` must be current: nothing may be applied until this returns.
    pub(crate) fn begin(replica: &Replica, state: &StreamState) -> Arc<Self> {
        let reading = Arc::new(Self(Mutex::new(CursorState {
            next: state.first_seq,
            last: state.last_seq,
            copies: BTreeMap::new(),
            copied_bytes: 0,
            tiered: TieredPart::default(),
            missed: None,
            aborted: None,
        })));
        replica.register_cursor(Arc::<Self>::downgrade(&reading));
        reading
    }

    /// Waits for the message that the next slice begins with, if it is tiered. It stays cached while the result is held.
    pub(crate) async fn fetch(&self, replica: &Replica) -> Result<Option<Fetch>, FetchFailed> {
        let (seq, begun) = {
            let state = self.0.lock();
            let Some(seq) = state.missed else { return Ok(None) };
            (seq, replica.tier_reader.begin_fetch(state.tiered.objects(), seq))
        };
        replica.finish_fetch(seq, begun).await
    }

    /// Adds the next slice of messages to the archive. True if there are more.
    pub(crate) fn slice(&self, replica: &Replica, writer: &mut dyn MessageSink) -> Result<bool, Aborted> {
        let mut slice = Slice { writer, bytes: 0, next: None };
        replica.try_read_messages(|machine, view| {
            let mut state = self.0.lock();
            let mut tiered = std::mem::take(&mut state.tiered);
            let next_wanted = |from| tiered.next_wanted(machine, from);
            let view = replica.tier_reader.messages(tiered.objects(), view, &next_wanted);
            let more = state.slice(
                &|seq| machine.stored().contains(seq) || tiered.was_removed(seq),
                &view,
                &mut slice,
            );
            tiered.advance(state.next);
            state.tiered = tiered;
            more
        })
    }
}

impl ArchiveReader for ArchiveCursor {
    fn follow_manifest(&self, machine: &StreamMachine) {
        self.0.lock().tiered.follow(machine);
    }

    fn copy_before_removal(&self, first: Seq, last: Seq, view: &dyn MessageView) {
        let mut rest = self.0.lock();
        let (first, last) = (first.max(rest.next), last.min(rest.last));
        if first > last || rest.aborted.is_some() {
            return;
        }
        if let Err(why) = rest.copy(first, last, view) {
            rest.abort(why);
        }
    }

    fn abort(&self, why: &str) {
        self.0.lock().abort(Aborted::ByReplica(why.to_owned()));
    }
}

impl CursorState {
    fn slice(
        &mut self,
        is_wanted: &dyn Fn(Seq) -> bool,
        view: &dyn MessageView,
        slice: &mut Slice<'_>,
    ) -> Result<bool, Aborted> {
        if let Some(why) = &self.aborted {
            return Err(why.clone());
        }
        let (last, end) = (self.last, self.last.next());
        let read = view.scan(self.next, &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            self.add_copies(seq, slice)?;
            slice.make_room(seq, record)?;
            if is_wanted(seq) {
                slice.add(seq, record);
            }
            // A repeated read continues here.
            self.next = seq.next();
            ControlFlow::Continue(())
        });
        self.missed = None;
        match read {
            Err(ReadFailed::Tiered(seq)) if seq > last => {}
            Err(ReadFailed::Tiered(seq)) => (self.missed, slice.next) = (Some(seq), Some(seq)),
            read => read?,
        }
        let is_last = slice.next.is_none() && self.add_copies(end, slice).is_continue();
        debug_assert!(
            !is_last || (self.copies.is_empty() && self.copied_bytes == 0),
            "a complete archive has every message that was removed meanwhile"
        );
        self.next = slice.next.unwrap_or(end);
        Ok(!is_last)
    }

    /// Adds the copies of messages before this one.
    fn add_copies(&mut self, before: Seq, slice: &mut Slice<'_>) -> ControlFlow<()> {
        while let Some(copy) = self.copies.first_entry().filter(|copy| *copy.key() < before) {
            let seq = *copy.key();
            slice.make_room(seq, copy.get().borrowed())?;
            let record = copy.remove();
            slice.add(seq, record.borrowed());
            self.copied_bytes -= copy_bytes(record.borrowed());
        }
        ControlFlow::Continue(())
    }

    fn copy(&mut self, mut first: Seq, last: Seq, view: &dyn MessageView) -> Result<(), Aborted> {
        let last_tiered = self.tiered.objects().last;
        if first <= last_tiered {
            if self.tiered.removed_ranges() >= COPIES_BYTES_MAX / COPY_BYTES {
                return Err(Aborted::TooMuchRemoved);
            }
            self.tiered.on_removed(first, last.min(last_tiered));
            first = last_tiered.next();
        }
        if first > last {
            return Ok(());
        }
        let room = COPIES_BYTES_MAX.saturating_sub(self.copied_bytes);
        let count = usize::try_from(last.0 - first.0 + 1).unwrap_or(usize::MAX);
        // Fail without reading if the overhead alone exceeds the limit.
        if count > room / COPY_BYTES {
            return Err(Aborted::TooMuchRemoved);
        }
        let known = self.copies.len();
        let read = if count == 1 {
            // A look-up does not read the rest of a large block.
            view.record(first).map(|record| {
                if let Some(record) = record {
                    self.add_copy(first, record.borrowed());
                }
            })
        } else {
            view.scan(first, &mut |seq, record| {
                if seq > last || self.copied_bytes > COPIES_BYTES_MAX {
                    return ControlFlow::Break(());
                }
                self.add_copy(seq, record);
                ControlFlow::Continue(())
            })
        };
        read?;
        if self.copied_bytes > COPIES_BYTES_MAX {
            return Err(Aborted::TooMuchRemoved);
        }
        if self.copies.len() - known == count { Ok(()) } else { Err(ReadFailed::missing(first).into()) }
    }

    fn add_copy(&mut self, seq: Seq, record: RecordRef<'_>) {
        debug_assert!(
            (self.next..=self.last).contains(&seq) && !self.copies.contains_key(&seq),
            "only unread messages are copied, each once"
        );
        self.copied_bytes += copy_bytes(record);
        self.copies.insert(seq, record.copied(seq));
    }

    fn abort(&mut self, why: Aborted) {
        self.copies = BTreeMap::new();
        self.copied_bytes = 0;
        self.aborted = Some(why);
    }
}

impl Slice<'_> {
    /// Counts a message towards this slice, or breaks if it belongs to the next one.
    fn make_room(&mut self, seq: Seq, record: RecordRef<'_>) -> ControlFlow<()> {
        if self.bytes >= SLICE_BYTES.get() {
            self.next = Some(seq);
            return ControlFlow::Break(());
        }
        self.bytes += record.framed_bytes();
        ControlFlow::Continue(())
    }

    fn add(&mut self, seq: Seq, record: RecordRef<'_>) {
        self.writer.add(seq, record);
    }
}

fn copy_bytes(record: RecordRef<'_>) -> usize {
    COPY_BYTES + record.framed_bytes()
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{PurgeRequest, StreamConfig};
    use levee_protocol::archive::{Bounds, Name, Reader};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;
    use levee_raft::ReplicatedMachine;
    use levee_replica::stream::testing::Logged;

    use super::*;

    /// Three of these are a slice.
    const LARGE: usize = 100_000;

    /// A stream with one message per key.
    struct Keys(Logged);

    impl Keys {
        fn new() -> Self {
            Self(Logged::new(StreamConfig {
                subjects: vec!["*".into()],
                max_msgs_per_subject: 1,
                ..StreamConfig::default()
            }))
        }

        /// Publishes `len` repetitions of a letter as the value of each key.
        fn put(&mut self, keys: &[&str], letter: u8, len: usize) {
            for key in keys {
                let mut block = BlockBuilder::default();
                block.push(key.as_bytes(), b"", &vec![letter; len]);
                self.0.apply(&StreamCommand::Publish(block.finish(Timestamp(2))));
            }
        }

        fn begin(&self) -> Arc<ArchiveCursor> {
            self.0.replica.read(|machine, _| ArchiveCursor::begin(&self.0.replica, &machine.state()))
        }
    }

    /// Sequence, key, and first letter of each message.
    fn messages(archive: Vec<u8>) -> Vec<(u64, String, u8)> {
        let mut reader = Reader::new(Bounds { message_bytes_max: LARGE, document_bytes_max: 0 });
        reader.feed(archive.into());
        let mut messages = Vec::new();
        while let Some(entry) = reader.next_entry().unwrap() {
            if let Name::Message { seq, subject } = entry.name {
                messages.push((seq, String::from_utf8(subject.to_vec()).unwrap(), entry.payload[0]));
            }
        }
        reader.finish().unwrap();
        messages
    }

    #[test]
    fn an_archive_has_the_values_that_keys_had_when_it_began() {
        let names = ["a", "b", "c", "d", "e", "f"];
        let mut keys = Keys::new();
        keys.put(&names, b'1', LARGE);
        let reading = keys.begin();
        let mut writer = Writer::new();

        assert_eq!(reading.slice(&keys.0.replica, &mut writer), Ok(true));
        keys.put(&["f", "a", "d"], b'2', 1);
        keys.put(&["d", "new"], b'3', 1);
        assert_eq!(reading.0.lock().copies.keys().copied().collect::<Vec<_>>(), [Seq(4), Seq(6)]);
        while reading.slice(&keys.0.replica, &mut writer).unwrap() {}
        writer.finish();

        let held = (1..).zip(names).map(|(seq, name)| (seq, name.to_owned(), b'1'));
        assert_eq!(messages(writer.take()), held.collect::<Vec<_>>());
        assert_eq!(reading.0.lock().copied_bytes, 0);
    }

    #[test]
    fn an_archive_that_needs_too_many_copies_is_aborted_and_the_stream_continues() {
        let names: Vec<String> = (0..COPIES_BYTES_MAX / LARGE + 1).map(|number| number.to_string()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut keys = Keys::new();
        keys.put(&names, b'1', LARGE);
        let reading = keys.begin();

        keys.0.apply(&StreamCommand::Purge { now: Timestamp(3), request: PurgeRequest::default() });
        keys.put(&["a"], b'2', 1);

        let given_up = reading.slice(&keys.0.replica, &mut Writer::new());
        assert_eq!(given_up, Err(Aborted::TooMuchRemoved));
        assert!(reading.0.lock().copies.is_empty());
        assert_eq!(keys.0.replica.read(|machine, _| machine.state().messages), 1);
    }

    #[test]
    fn an_archive_is_aborted_when_a_raft_snapshot_is_installed() {
        let mut keys = Keys::new();
        keys.put(&["a"], b'1', 1);
        let reading = keys.begin();

        keys.0.machine.reload().unwrap();

        assert!(reading.slice(&keys.0.replica, &mut Writer::new()).is_err());
    }
}
