//! Which rows a checkpoint writes for the consumers of a stream.
//!
//! A ledger is one row. Rewriting a large one for every ack would cost more than the ack, so from feature level 4 on, its
//! progress reports are appended as further rows, and applied again when the stream is loaded. The ledger is rewritten, and
//! those rows are deleted, once they amount to its own size, and after any other change.
//!
//! ```text
//! key   := name | number, from 0 (u32, big endian)
//! value := (first live sequence | retention | length | progress command)+
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use levee_protocol::api::RetentionPolicy;
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand, Undecodable};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;
use prost::encoding::encode_varint;

use crate::consumer::Ledger;
use crate::old_rules::Rules;
use crate::rows::{RowKind, RowReader, StateRow};
use crate::threshold::Threshold;

/// A ledger with a smaller row is always rewritten. Small in tests, so that all of them use progress rows.
const LARGE_MIN: Threshold<usize> = Threshold::new("ledger.large", if cfg!(test) { 1 } else { 4096 }, 1);
/// The most progress rows of one ledger. A rewrite deletes them all in one write.
const ROWS_MAX: Threshold<u32> = Threshold::new("ledger.rows", 4096, 2);
/// A report is charged this much for each message, about what one takes in a ledger. A run of any length takes a few bytes, so
/// its size alone would not bound the work of applying it again.
const MESSAGE_BYTES: u64 = 4;

/// What [`Ledger::apply_progress`] depends on besides the ledger and the report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressContext {
    pub(crate) now: Timestamp,
    pub(crate) first_live: Seq,
    pub(crate) retention: RetentionPolicy,
}

/// How the stored ledgers differ from those in memory.
#[derive(Debug, Default)]
pub(super) struct LedgerRows {
    dirty: BTreeSet<ConsumerName>,
    /// Of the ledgers that have progress rows, or may get some.
    tails: BTreeMap<ConsumerName, Tail>,
}

/// The progress of one ledger since its row was written.
#[derive(Debug, Default)]
struct Tail {
    /// The number of stored progress rows.
    rows: u32,
    /// The value of the next one. `None` if the ledger must be rewritten instead.
    next: Option<Vec<u8>>,
    /// The bytes that further reports may be charged.
    budget: u64,
}

impl LedgerRows {
    /// Notes any change of a ledger, including its creation and deletion.
    pub(super) fn changed(&mut self, name: &ConsumerName) {
        self.dirty.insert(name.clone());
        if let Some(tail) = self.tails.get_mut(name) {
            tail.next = None;
        }
    }

    /// Notes that a report was applied to its ledger.
    pub(super) fn progressed(&mut self, report: &ConsumerProgress, context: ProgressContext) {
        self.dirty.insert(report.name.clone());
        if let Some(tail) = self.tails.get_mut(&report.name) {
            tail.next = tail.append(report, context);
        }
    }

    /// The number of changed ledgers.
    pub(super) fn unwritten_rows(&self) -> usize {
        self.dirty.len()
    }

    pub(super) fn dirty_rows(
        &mut self,
        ledgers: &BTreeMap<ConsumerName, Ledger>,
        level: FeatureLevel,
        rows: &mut Vec<StateRow>,
    ) {
        for name in std::mem::take(&mut self.dirty) {
            if let Some(Tail { rows: count, next: Some(next), .. }) = self.tails.get_mut(&name)
                && *count < ROWS_MAX.get()
            {
                rows.push(StateRow::put(
                    RowKind::ConsumerProgress,
                    &progress_key(&name, *count),
                    std::mem::take(next),
                ));
                *count += 1;
                continue;
            }
            let stale = 0..self.tails.remove(&name).map_or(0, |tail| tail.rows);
            rows.extend(
                stale.map(|number| StateRow::delete(RowKind::ConsumerProgress, &progress_key(&name, number))),
            );
            let Some(ledger) = ledgers.get(&name) else {
                rows.push(StateRow::delete(RowKind::Consumer, name.as_str().as_bytes()));
                continue;
            };
            let row = ledger_row(ledger);
            let bytes = row.value.as_ref().map_or(0, Vec::len);
            rows.push(row);
            if level.stores_progress_rows() && bytes >= LARGE_MIN.get() {
                self.tails.insert(name, Tail { rows: 0, next: Some(Vec::new()), budget: bytes as u64 });
            }
        }
    }

    /// Applies the stored progress rows to the stored ledgers. Each ledger is rewritten at its next change.
    pub(super) fn load(
        ledgers: &mut BTreeMap<ConsumerName, Ledger>,
        progress: StoredProgress,
    ) -> Result<Self, Undecodable> {
        let mut loaded = Self::default();
        for ((name, number), value) in progress.0 {
            let missing = |row: &str| Undecodable(format!("consumer {name} lacks {row}"));
            let ledger = ledgers.get_mut(&name).ok_or_else(|| missing("its ledger"))?;
            let tail = loaded.tails.entry(name.clone()).or_default();
            if number != tail.rows {
                return Err(missing(&format!("progress row {}", tail.rows)));
            }
            tail.rows += 1;
            replay(ledger, &value)?;
        }
        Ok(loaded)
    }
}

impl Tail {
    /// Returns the next row with this report, unless that exceeds the budget.
    fn append(&mut self, report: &ConsumerProgress, context: ProgressContext) -> Option<Vec<u8>> {
        let mut value = self.next.take()?;
        let delivered = report.delivered.iter().map(|run| u64::from(run.count));
        let settled =
            report.settled.iter().map(|run| run.last.0.saturating_sub(run.first.0).saturating_add(1));
        let messages = delivered.chain(settled).fold(0, u64::saturating_add);
        self.budget = self.budget.checked_sub(messages.saturating_mul(MESSAGE_BYTES))?;

        let progress = Progress { now: context.now, consumers: vec![report.clone()] };
        let command = StreamCommand::Progress(progress).encode().into_bytes();
        self.budget = self.budget.checked_sub(command.len() as u64)?;
        encode_varint(context.first_live.0, &mut value);
        value.push(match context.retention {
            RetentionPolicy::Limits => 0,
            RetentionPolicy::Interest => 1,
            RetentionPolicy::WorkQueue => 2,
        });
        encode_varint(command.len() as u64, &mut value);
        value.extend_from_slice(&command);
        Some(value)
    }
}

/// The progress rows of a stream that is being loaded, by consumer and number.
#[derive(Debug, Default)]
pub(crate) struct StoredProgress(BTreeMap<(ConsumerName, u32), Vec<u8>>);

impl StoredProgress {
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let (name, number) = key
            .split_last_chunk()
            .ok_or_else(|| Undecodable("consumer's progress row has no number".into()))?;
        self.0.insert((name_of_key(name)?, u32::from_be_bytes(*number)), value.to_vec());
        Ok(())
    }
}

/// The row with the whole ledger.
pub(crate) fn ledger_row(ledger: &Ledger) -> StateRow {
    StateRow::put(RowKind::Consumer, ledger.name.as_str().as_bytes(), ledger.encode())
}

/// The consumer that a key names.
pub(crate) fn name_of_key(key: &[u8]) -> Result<ConsumerName, Undecodable> {
    let name = str::from_utf8(key).ok().and_then(|name| ConsumerName::parse(name).ok());
    name.ok_or_else(|| Undecodable("consumer row has an invalid name".into()))
}

fn progress_key(name: &ConsumerName, number: u32) -> Vec<u8> {
    [name.as_str().as_bytes(), &number.to_be_bytes()].concat()
}

fn replay(ledger: &mut Ledger, value: &[u8]) -> Result<(), Undecodable> {
    let mut reader = RowReader::new(RowKind::ConsumerProgress, value);
    while !reader.is_empty() {
        let first_live = Seq(reader.number()?);
        let retention = match reader.number()? {
            0 => RetentionPolicy::Limits,
            1 => RetentionPolicy::Interest,
            2 => RetentionPolicy::WorkQueue,
            _ => return Err(reader.corrupt()),
        };
        let StreamCommand::Progress(progress) =
            StreamCommand::decode(Bytes::copy_from_slice(reader.text()?))?
        else {
            return Err(reader.corrupt());
        };
        for report in &progress.consumers {
            ledger.apply_progress(report, progress.now, first_live, retention);
        }
    }
    Ok(())
}
