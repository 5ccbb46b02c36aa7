//! How a rejoined standby gets the messages that it had before, without transferring them.
//!
//! A stream's store never reuses a sequence, so a former origin with diverged messages can not be truncated. It is set aside,
//! and serves as the *seed* of a new standby. The standby tells its origin which messages the seed has; the origin lists
//! those that it still has and sends the others; the standby interleaves the two.

use std::ops::ControlFlow;

use levee_protocol::feed::{Runs, Update};
use levee_protocol::ids::Seq;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;

use crate::mirror::server::{BYTES_MAX, MESSAGES_MAX, empty_response, respond_to_standby};
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// Runs that a standby lists, about 8 MiB. Later messages are transferred.
const RUNS_MAX: usize = 2 << 20;
/// Messages that one update lists or carries.
const LISTED_MAX: Threshold<usize> =
    Threshold::new("seed.listed", if cfg!(test) { 32 } else { 32 * 1024 }, 4);
/// So many consecutive messages that the seed lacks are read by a scan and not one by one.
const SCANNED_MIN: Threshold<u64> = Threshold::new("seed.scanned", if cfg!(test) { 4 } else { 256 }, 2);

/// The messages of a seed in `after + 1..=through`.
#[must_use]
pub fn available(seed: &StreamMachine, after: u64, through: u64) -> Runs {
    seed.stored().runs(after + 1, through).take(RUNS_MAX).collect()
}

/// At the origin: what a standby's seed has.
#[derive(Debug)]
pub(super) struct Seeded(Vec<(u64, u64)>);

impl Seeded {
    pub(super) fn new(runs: &Runs) -> Self {
        Self(runs.iter().take(RUNS_MAX).collect())
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.next_from(seq) == Some(seq)
    }

    /// The first sequence of the seed that is not below `seq`.
    fn next_from(&self, seq: u64) -> Option<u64> {
        let run = self.0.get(self.0.partition_point(|(_, last)| *last < seq))?;
        Some(run.0.max(seq))
    }

    /// Fills in the messages of an update, and lists those that the seed has instead of reading them.
    pub(super) fn read(
        &mut self,
        update: &mut Update,
        machine: &StreamMachine,
        view: &dyn MessageView,
        request: &FetchRequest,
    ) -> Result<(), ReadFailed> {
        let Some(next) = self.next_from(request.from) else {
            self.0 = Vec::new();
            update.answer = respond_to_standby(machine, view, request)?;
            return Ok(());
        };
        let until = if request.until == 0 { u64::MAX } else { request.until };
        if next - request.from >= SCANNED_MIN.get() {
            let request = FetchRequest { until: until.min(next - 1), ..request.clone() };
            update.answer = respond_to_standby(machine, view, &request)?;
            return Ok(());
        }
        let mut answer = empty_response(machine, request.from);
        answer.through = answer.through.min(until).min(self.0.last().map_or(0, |(_, last)| *last));
        let (mut block, mut listed) = (BlockBuilder::timed(0), Vec::new());
        let live = machine.stored().runs(request.from, answer.through).flat_map(|(first, last)| first..=last);
        for (count, seq) in live.enumerate() {
            if count == LISTED_MAX.get() || is_full(&answer, &block) {
                answer.through = seq - 1;
                break;
            }
            if self.contains(seq) {
                listed.push((seq, seq));
            } else {
                let record = match view.record(Seq(seq)) {
                    Err(ReadFailed::Tiered(_)) if count > 0 => {
                        answer.through = seq - 1;
                        break;
                    }
                    Err(error) => {
                        let rest = machine
                            .stored()
                            .runs(seq + 1, answer.through)
                            .flat_map(|(first, last)| first..=last);
                        let unseeded = rest.take(LISTED_MAX.get() - count).filter(|seq| !self.contains(*seq));
                        view.load_also(
                            &error,
                            unseeded.take(MESSAGES_MAX.get() - answer.seqs.len()).map(Seq),
                        );
                        return Err(error);
                    }
                    Ok(record) => record.ok_or_else(|| ReadFailed::missing(Seq(seq)))?,
                };
                push(&mut answer, &mut block, seq, &record.borrowed());
            }
        }
        answer.pending = Some(machine.messages_from(Seq(answer.through + 1)));
        update.answer = finished(answer, block, machine.clock());
        update.seeded = Runs::from_iter(listed);
        Ok(())
    }
}

/// At the standby: the part of `update` that begins at `from`, as an update that carries all its messages. `sent` is the
/// parsed block of `update`. Fails if the seed no longer has a listed message.
pub fn resolve(
    update: &Update,
    sent: Option<&Block>,
    from: u64,
    seed: &StreamMachine,
    view: &dyn MessageView,
) -> Result<Update, ReadFailed> {
    let mut answer = FetchAnswer { from, through: update.answer.through, ..FetchAnswer::default() };
    let mut block = BlockBuilder::timed(0);
    let sent_records = sent.into_iter().flat_map(|block| (0..block.count()).map(|at| block.record(at)));
    let sent_seqs = update.answer.seqs.iter().copied();
    let mut sent = sent_seqs.zip(sent_records).skip_while(|(seq, _)| *seq < from).peekable();
    let mut listed = update.seeded.iter().flat_map(|(first, last)| first.max(from)..=last).peekable();
    if let Some(first) = listed.peek().copied() {
        let scanned = view.scan(Seq(first), &mut |seq, record| {
            match listed.peek() {
                Some(wanted) if seq.0 < *wanted => return ControlFlow::Continue(()),
                Some(wanted) if seq.0 == *wanted && seed.stored().contains(seq) => listed.next(),
                Some(_) | None => return ControlFlow::Break(()),
            };
            while let Some((earlier, record)) = sent.next_if(|(sent, _)| *sent < seq.0) {
                push(&mut answer, &mut block, earlier, &record);
            }
            push(&mut answer, &mut block, seq.0, &record);
            if is_full(&answer, &block) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        match scanned {
            // The part ends before a message that has to be fetched.
            Err(ReadFailed::Tiered(_)) if !answer.seqs.is_empty() => {}
            scanned => scanned?,
        }
    }
    match (listed.next(), answer.seqs.last()) {
        (Some(missing), None) => return Err(ReadFailed::missing(Seq(missing))),
        (Some(_), Some(last)) => answer.through = *last,
        (None, _) => sent.for_each(|(seq, record)| push(&mut answer, &mut block, seq, &record)),
    }
    let answer = finished(answer, block, seed.clock());
    Ok(Update {
        answer,
        removed_ids: update.removed_ids.clone(),
        cut: update.cut.clone(),
        ..Update::default()
    })
}

pub(crate) fn push(answer: &mut FetchAnswer, block: &mut BlockBuilder, seq: u64, record: &RecordRef<'_>) {
    answer.seqs.push(seq);
    block.push_timed(RecordFlags::COPIED, record);
}

pub(crate) fn is_full(answer: &FetchAnswer, block: &BlockBuilder) -> bool {
    answer.seqs.len() >= MESSAGES_MAX.get() || block.bytes() as u64 >= BYTES_MAX
}

pub(crate) fn finished(mut answer: FetchAnswer, block: BlockBuilder, now: Timestamp) -> FetchAnswer {
    if !answer.seqs.is_empty() {
        answer.block = block.finish(now).as_bytes().clone();
    }
    answer
}
