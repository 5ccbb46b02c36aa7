//! The messages that one reader has loaded between its attempts. It keeps them itself, because a shared cache might evict them
//! before the next attempt.
//!
//! They cannot become wrong: a stored message never changes, and the state machine decides which ones are live.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use levee_broker_core::stream::{MessageView, ReadFailed, SubjectSpan};
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_storage::Uncached;

/// A reader that needs more bytes at once, or more attempts, reads the rest under the lock.
const HELD_BYTES_MAX: usize = 64 << 20;
const ATTEMPTS_MAX: u32 = 1 << 16;
/// So does one that has had no use for this many loads in a row, because messages are removed faster than they are read.
const WASTED_LOADS_MAX: u32 = 4;
/// A load ends after this many bytes, or after a quarter of those that are held.
const LOAD_BYTES: usize = 512 << 10;
/// Loads of contents double up to this many messages, and then grow by a quarter, so that little is read in vain.
const DOUBLING_MAX: usize = 32;
/// A scan that begins this many sequences behind the last load has jumped, so its loads start small again.
const JUMP_MIN: u64 = 256;

/// What a scan needs of each message.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Detail {
    Outlines,
    Contents,
}

/// What an attempt did not find in memory.
pub(super) enum Miss {
    Records(Vec<Seq>),
    /// A scan that began at `from`, after it has visited so many messages.
    Scan {
        from: Seq,
        detail: Detail,
        visited: usize,
        uncached: Uncached,
    },
    Part(SubjectSpan, u8),
}

#[derive(Default)]
pub(super) struct Loaded {
    /// The store's generation and its last tiered sequence. A load during a change of either may have skipped live messages.
    pub(super) layout: (u32, Seq),
    pub(super) first_bounds: (Seq, Seq),
    records: BTreeMap<Seq, Held<Result<Option<Record>, ReadFailed>>>,
    windows: Vec<Held<Window>>,
    /// By the span's first sequence and the number of the part.
    parts: BTreeMap<(u64, u8), Held<(SubjectSpan, Bytes)>>,
    held_bytes: usize,
    attempts: u32,
    wasted_loads: u32,
    /// By `Detail`: where a scan begins that continues the last one, and the messages that were loaded since the last jump.
    scanned: [(Range<u64>, usize); 2],
    /// Where the last scan with a miss began, and where its uncached sequences ended.
    last_scan: Option<(Seq, u64)>,
}

struct Held<T> {
    value: T,
    bytes: usize,
    /// Whether the last load has added it.
    is_new: bool,
    /// Whether the current attempt has used it.
    is_used: Cell<bool>,
}

impl<T> Held<T> {
    fn new(value: T, bytes: usize) -> Self {
        Self { value, bytes, is_new: true, is_used: Cell::new(false) }
    }

    fn used(&self) -> &T {
        self.is_used.set(true);
        &self.value
    }

    /// Whether it stays for the next attempt.
    fn stays(&mut self, held_bytes: &mut usize, was_useful: &mut bool) -> bool {
        let is_used = self.is_used.take();
        if is_used {
            *held_bytes += self.bytes;
            *was_useful |= std::mem::take(&mut self.is_new);
        }
        is_used
    }
}

impl Loaded {
    pub(super) fn new(layout: (u32, Seq), first_bounds: (Seq, Seq)) -> Self {
        Self { layout, first_bounds, ..Self::default() }
    }

    /// The result of reading a message, if it is known.
    pub(super) fn record(&self, seq: Seq) -> Option<Result<Option<Record>, ReadFailed>> {
        match self.records.get(&seq) {
            Some(held) => Some(held.used().clone()),
            None => self.window(seq, Detail::Contents)?.record(seq).map(|record| Ok(Some(record))),
        }
    }

    /// The window with which a scan continues at `seq`.
    pub(super) fn window(&self, seq: Seq, detail: Detail) -> Option<&Window> {
        self.windows.iter().rfind(|held| held.value.serves(seq, detail)).map(Held::used)
    }

    pub(super) fn part(&self, span: SubjectSpan, part: u8) -> Option<Bytes> {
        let held = self.parts.get(&(span.first, part)).filter(|held| held.value.0 == span)?;
        Some(held.used().1.clone())
    }

    /// Drops what an attempt has not used, and keeps the parts that it has read. Returns whether another one is worth making.
    pub(super) fn end_attempt(&mut self, parts: Vec<(SubjectSpan, u8, Bytes)>) -> bool {
        let (mut bytes, mut was_useful) = (0, self.attempts == 0);
        self.records.retain(|_, held| held.stays(&mut bytes, &mut was_useful));
        self.windows.retain_mut(|held| held.stays(&mut bytes, &mut was_useful));
        self.parts.retain(|_, held| held.stays(&mut bytes, &mut was_useful));
        for (span, part, bytes) in parts {
            self.add_part(span, part, bytes);
        }
        self.held_bytes = bytes;
        self.attempts += 1;
        self.wasted_loads = if was_useful { 0 } else { self.wasted_loads + 1 };
        bytes < HELD_BYTES_MAX && self.attempts < ATTEMPTS_MAX && self.wasted_loads < WASTED_LOADS_MAX
    }

    /// Reads what an attempt has missed. A failure is kept, and the attempt that gets there sees it.
    pub(super) fn load(&mut self, miss: Miss, disk: &dyn MessageView) {
        let bytes_max = LOAD_BYTES.max(self.held_bytes / 4);
        match miss {
            Miss::Records(seqs) => self.load_records(seqs, bytes_max, disk),
            Miss::Scan { from, detail, visited, uncached: Uncached { seqs, is_block } } => {
                let last_scan = self.last_scan.replace((from, seqs.end));
                // How far a scan will go is unknown. Loads grow geometrically, which bounds the work of one that starts over.
                let starts_over = last_scan.is_some_and(|(begun, _)| begun == from);
                let (near, scanned) = &self.scanned[detail as usize];
                let scanned = if near.contains(&from.0) { *scanned } else { 0 };
                let done = scanned.max(if starts_over { visited } else { 0 });
                let len = match detail {
                    Detail::Outlines => 2 * done + 1,
                    Detail::Contents => (done + 1).min(DOUBLING_MAX).max(done / 4),
                };
                // A block that is missed twice does not stay in the cache, so all of it is copied.
                let takes_all = is_block && last_scan.is_some_and(|(_, end)| end == seqs.end);
                let next_min = Seq(if takes_all { seqs.end } else { 0 });
                let is_full = |window: &Window| {
                    window.seqs.end >= next_min
                        && (window.messages.len() >= len || window.text.len() >= bytes_max)
                };
                let window = Window::read(seqs, detail, is_full, disk);
                let near = from.0..window.seqs.end.0.saturating_add(JUMP_MIN);
                self.scanned[detail as usize] = (near, scanned + window.messages.len());
                let bytes = window.text.len() + window.messages.len() * size_of::<Message>();
                self.windows.push(Held::new(window, bytes));
            }
            Miss::Part(span, part) => {
                if let Some(bytes) = disk.subject_spans().and_then(|spans| spans.part(span, part)) {
                    self.add_part(span, part, bytes);
                }
            }
        }
    }

    fn load_records(&mut self, seqs: Vec<Seq>, bytes_max: usize, disk: &dyn MessageView) {
        let mut loaded_bytes = 0;
        for seq in seqs {
            let read = disk.record(seq);
            let bytes = if let Ok(Some(record)) = &read { record.borrowed().framed_bytes() } else { 0 };
            loaded_bytes += bytes;
            let is_last = read.is_err() || loaded_bytes >= bytes_max;
            self.records.insert(seq, Held::new(read, bytes));
            if is_last {
                return;
            }
        }
    }

    fn add_part(&mut self, span: SubjectSpan, part: u8, bytes: Bytes) {
        let len = bytes.len();
        self.parts.insert((span.first, part), Held::new((span, bytes), len));
    }
}

/// Copies of all stored messages in a range of sequences.
pub(super) struct Window {
    seqs: Range<Seq>,
    detail: Detail,
    messages: Vec<Message>,
    text: Vec<u8>,
    /// Why the next message is unreadable.
    failure: Option<ReadFailed>,
}

struct Message {
    seq: Seq,
    /// It lacks the subject.
    outline: RecordSummary<'static>,
    /// Where the subject, the header and the payload begin in the window's text, and where they end.
    offsets: [usize; 4],
}

impl Window {
    /// Reads from the start of `missed` on, until the window is full.
    fn read(
        missed: Range<u64>,
        detail: Detail,
        is_full: impl Fn(&Self) -> bool,
        disk: &dyn MessageView,
    ) -> Self {
        let from = Seq(missed.start);
        let mut window =
            Self { seqs: from..from, detail, messages: Vec::new(), text: Vec::new(), failure: None };
        let mut push = |seq: Seq, outline: RecordSummary<'_>, header: &[u8], payload: &[u8]| {
            let mut offsets = [window.text.len(); 4];
            for (end, part) in offsets[1..].iter_mut().zip([outline.subject, header, payload]) {
                window.text.extend_from_slice(part);
                *end = window.text.len();
            }
            window.messages.push(Message { seq, outline: outline.with_subject(&[]), offsets });
            window.seqs.end = seq.next();
            if is_full(&window) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let read = match detail {
            Detail::Outlines => disk.outlines(from, &mut |seq, outline| push(seq, outline, &[], &[])),
            Detail::Contents => {
                disk.scan(from, &mut |seq, record| push(seq, record.into(), record.header, record.payload))
            }
        };
        if read.is_ok() && !is_full(&window) {
            // The store has no more. Later sequences may yet be assigned.
            window.seqs.end = window.seqs.end.max(Seq(missed.end));
        }
        Self { failure: read.err(), ..window }
    }

    fn serves(&self, seq: Seq, detail: Detail) -> bool {
        if self.failure.is_some() {
            // The outline of an unreadable message may be readable.
            self.detail == detail && (self.seqs.start..=self.seqs.end).contains(&seq)
        } else {
            self.detail >= detail && self.seqs.contains(&seq)
        }
    }

    /// Where a scan continues after this window.
    pub(super) fn next(&self) -> Result<Seq, ReadFailed> {
        self.failure.clone().map_or(Ok(self.seqs.end), Err)
    }

    pub(super) fn scan(
        &self,
        from: Seq,
        mut visit: impl FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.messages_from(from).iter().try_for_each(|message| visit(message.seq, self.contents(message)))
    }

    pub(super) fn outlines(
        &self,
        from: Seq,
        mut visit: impl FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.messages_from(from).iter().try_for_each(|message| {
            visit(message.seq, message.outline.with_subject(self.contents(message).subject))
        })
    }

    fn record(&self, seq: Seq) -> Option<Record> {
        let message = self.messages_from(seq).first().filter(|message| message.seq == seq)?;
        Some(self.contents(message).copied(seq))
    }

    fn messages_from(&self, from: Seq) -> &[Message] {
        &self.messages[self.messages.partition_point(|message| message.seq < from)..]
    }

    fn contents(&self, message: &Message) -> RecordRef<'_> {
        let part = |at: usize| &self.text[message.offsets[at]..message.offsets[at + 1]];
        RecordRef {
            timestamp: message.outline.timestamp,
            subject: part(0),
            header: part(1),
            payload: part(2),
        }
    }
}
