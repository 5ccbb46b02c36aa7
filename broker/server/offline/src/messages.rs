//! Visits every readable message of a stream in order, and names the sequences of the others.
//!
//! A scan reads ahead and stops at the first error, which may belong to a later block. So after an error the walk reads
//! block by block, until one is intact. A large corrupt block is read message by message, because each has its own checksum.

use std::ops::ControlFlow;
use std::path::PathBuf;

use futures::executor::block_on;
use levee_copies::tiering::packer::Unpacked;
use levee_protocol::api::StorageType;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::time::Timestamp;
use levee_tier::Tier;

use super::report::{Problem, Sequences};
use super::stream::StoredStream;
use super::{Error, reason};

/// Limit on the ranges that are listed for one stream. The last one covers all further unreadable messages.
const PROBLEMS_MAX: usize = 1000;
/// Bytes of messages between two progress reports.
const PROGRESS_BYTES: u64 = 1 << 20;

type Selector<'a> = dyn Fn(Seq, &[u8]) -> bool + 'a;
type Visitor<'a> = dyn FnMut(Seq, RecordRef<'_>) -> Result<(), Error> + 'a;

/// The result of a walk.
#[derive(Default)]
pub(super) struct Walked {
    /// The number of visited messages.
    pub(super) messages: u64,
    /// Their size in a file stream.
    pub(super) bytes: u64,
    /// The first of them.
    pub(super) first: Option<(Seq, Timestamp)>,
    /// The time of the last of them.
    pub(super) last_time: Timestamp,
    pub(super) problems: Vec<Problem>,
}

/// Visits the stream's messages, the tiered ones only if it has its tier, and none whose sequence and subject `is_left_out`.
/// Fails only if the visitor does. `progress` receives bytes done and in all.
pub(super) fn walk(
    stream: &StoredStream<'_>,
    is_left_out: &Selector<'_>,
    progress: &mut dyn FnMut(u64, u64),
    visit: &mut Visitor<'_>,
) -> Result<Walked, Error> {
    let mut walk = Walk {
        stream,
        is_left_out,
        progress,
        visit,
        next: 1,
        follows_problem: false,
        walked: Walked::default(),
    };
    if let Some(tier) = stream.tier {
        walk.read_objects(tier)?;
    }
    walk.next = walk.next.max(stream.messages.last_tiered().0 + 1);
    while !walk.scan()? {
        while !walk.read_block()? {}
    }
    Ok(walk.walked)
}

struct Walk<'a, 'v> {
    stream: &'a StoredStream<'a>,
    is_left_out: &'a Selector<'a>,
    progress: &'a mut dyn FnMut(u64, u64),
    visit: &'a mut Visitor<'v>,
    /// Every message below this sequence was visited or reported.
    next: u64,
    /// Whether no message was visited since the last unreadable one.
    follows_problem: bool,
    walked: Walked,
}

impl Walk<'_, '_> {
    /// Visits the tiered messages, object by object.
    fn read_objects(&mut self, tier: &Tier) -> Result<(), Error> {
        let machine = &self.stream.machine;
        // Each further request would only wait for its timeout.
        let mut outage: Option<levee_tier::Error> = None;
        for object in machine.tier().objects_from(Seq::NONE) {
            let name = machine.tier().path(object);
            let read =
                outage.clone().map_or_else(|| block_on(Unpacked::read(tier, name.clone(), object)), Err);
            match read {
                Ok(unpacked) => {
                    for (seq, record) in unpacked.messages() {
                        self.report_absent_before(seq.0);
                        self.found(seq, record)?;
                    }
                }
                Err(error) => {
                    for (first, last) in machine.stored().runs(object.first.0, object.last.0) {
                        self.report(first, last, Some(PathBuf::from(&name)), error.to_string());
                    }
                    self.next = object.last.0 + 1;
                    outage = matches!(error, levee_tier::Error::Unavailable(_) | levee_tier::Error::Full(_))
                        .then_some(error);
                }
            }
        }
        Ok(())
    }

    /// Scans from `next` on. True at the end of the stream, false after a read error.
    fn scan(&mut self) -> Result<bool, Error> {
        let (stream, last) = (self.stream, self.stream.last_seq());
        let Some(from) = self.next_expected() else { return Ok(true) };
        let mut visited = Ok(());
        let scanned = stream.messages.scan(Seq(from), &mut |seq, record| {
            if seq > last {
                return ControlFlow::Break(());
            }
            self.report_absent_before(seq.0);
            visited = self.found(seq, record);
            if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        visited?;
        if scanned.is_ok() {
            self.report_absent_before(last.0 + 1);
        }
        Ok(scanned.is_ok())
    }

    /// Reads the block of the next message. True if it is intact, or if the stream has no more messages.
    fn read_block(&mut self) -> Result<bool, Error> {
        let stream = self.stream;
        let Some(first) = self.next_expected() else { return Ok(true) };
        let block = stream.store.check_block(&stream.messages, Seq(first));
        let last = block.last.min(stream.last_seq()).0;
        let fault = block.fault.as_ref().map(reason);
        let mut is_complete = true;
        while let Some(seq) = self.next_expected().filter(|seq| *seq <= last) {
            let read = block.has_readable_parts.then(|| stream.messages.record(Seq(seq)));
            self.next = seq + 1;
            let (file, why) = match (read, &fault) {
                (Some(Ok(Some(record))), _) => {
                    self.found(Seq(seq), record.borrowed())?;
                    continue;
                }
                (Some(Ok(None)), _) if !stream.has_state => continue,
                (_, Some(fault)) => (block.file.clone(), fault.clone()),
                (Some(Err(error)), None) => (stream.store.file_of_error(&error), reason(&error)),
                (_, None) => (None, ABSENT.to_owned()),
            };
            is_complete = false;
            self.report(seq, seq, file, why);
        }
        if let Some(fault) =
            fault.as_ref().filter(|_| is_complete && self.walked.problems.len() < PROBLEMS_MAX)
        {
            let reason = format!("{fault}; its messages, {first} to {last}, are readable one by one");
            self.walked.problems.push(Problem { file: block.file, ..Problem::new(reason) });
        }
        Ok(is_complete && fault.is_none())
    }

    /// The first sequence from `next` on that should have a message.
    fn next_expected(&self) -> Option<u64> {
        if self.stream.has_state {
            self.stream.machine.stored().runs(self.next, u64::MAX).next().map(|(first, _)| first)
        } else {
            (self.next <= self.stream.last_seq().0).then_some(self.next)
        }
    }

    fn found(&mut self, seq: Seq, record: RecordRef<'_>) -> Result<(), Error> {
        self.next = seq.0 + 1;
        if (self.is_left_out)(seq, record.subject)
            || (self.stream.has_state && !self.stream.machine.stored().contains(seq))
        {
            return Ok(());
        }
        self.follows_problem = false;
        let walked = &mut self.walked;
        let before = walked.bytes;
        walked.messages += 1;
        walked.bytes += RecordSummary::from(record).stored_bytes(StorageType::File);
        walked.first.get_or_insert((seq, record.timestamp));
        walked.last_time = record.timestamp;
        if walked.bytes / PROGRESS_BYTES > before / PROGRESS_BYTES {
            let machine = &self.stream.machine;
            let total = if self.stream.tier.is_some() { machine.bytes() } else { machine.local_bytes() };
            (self.progress)(walked.bytes, total.max(walked.bytes));
        }
        (self.visit)(seq, record)
    }

    /// Reports the live messages that a scan passed without finding them.
    fn report_absent_before(&mut self, end: u64) {
        let stream = self.stream;
        if stream.has_state && self.next < end {
            for (first, last) in stream.machine.stored().runs(self.next, end - 1) {
                self.report(first, last, None, ABSENT.to_owned());
            }
        }
    }

    /// Adds unreadable messages to the last problem if they continue it, and otherwise begins a new one.
    fn report(&mut self, first: u64, last: u64, file: Option<PathBuf>, reason: String) {
        let problems = &mut self.walked.problems;
        let (messages, is_full) = (last - first + 1, problems.len() >= PROBLEMS_MAX);
        let follows = std::mem::replace(&mut self.follows_problem, true);
        if let Some(before) = problems.last_mut().filter(|before| is_full || (follows && before.file == file))
            && let Some(sequences) = &mut before.sequences
        {
            sequences.last = Seq(last);
            sequences.messages += messages;
        } else {
            let sequences = Some(Sequences { first: Seq(first), last: Seq(last), messages });
            problems.push(Problem { file, sequences, reason });
        }
    }
}

const ABSENT: &str = "the index of messages has no entry";
