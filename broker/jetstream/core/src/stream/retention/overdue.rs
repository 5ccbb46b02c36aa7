//! The messages that stay past their TTL because a trigger has not finished them. They would be gone without that trigger, so
//! they count toward no limit. Feature level 8, and broker/design/event-gateway.md.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::Undecodable;

use super::triggers::Size;
use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::messages::{Messages, indexed_bytes};
use crate::stream::reads::Reads;
use crate::stream::view::ReadFailed;

/// Lists only live messages.
#[derive(Debug, Default)]
pub(crate) struct Overdue {
    by_seq: BTreeMap<u64, Kept>,
    by_subject: BTreeMap<Box<[u8]>, u64>,
    size: Size,
    dirty: BTreeSet<u64>,
}

#[derive(Debug)]
struct Kept {
    bytes: u32,
    subject: Box<[u8]>,
}

impl Overdue {
    #[inline]
    pub(crate) fn size(&self) -> Size {
        self.size
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.by_seq.contains_key(&seq)
    }

    pub(crate) fn seqs(&self) -> impl Iterator<Item = u64> {
        self.by_seq.keys().copied()
    }

    /// Takes any message that the stream removes.
    #[inline]
    pub(crate) fn remove(&mut self, seq: u64) {
        if !self.by_seq.is_empty() {
            self.remove_listed(seq);
        }
    }

    #[cold]
    fn remove_listed(&mut self, seq: u64) {
        let Some(Kept { bytes, subject }) = self.by_seq.remove(&seq) else { return };
        self.size.remove(bytes);
        match self.by_subject.get_mut(&subject) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.by_subject.remove(&subject)),
        }
        self.dirty.insert(seq);
    }

    fn insert(&mut self, seq: u64, kept: Kept) {
        self.size.add(kept.bytes);
        *self.by_subject.entry(kept.subject.clone()).or_default() += 1;
        self.by_seq.insert(seq, kept);
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        rows.extend(std::mem::take(&mut self.dirty).into_iter().map(|seq| self.row(seq)));
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.seqs().map(|seq| self.row(seq)));
    }

    fn row(&self, seq: u64) -> StateRow {
        let value = self.by_seq.get(&seq).map(|kept| [&kept.bytes.to_le_bytes(), &*kept.subject].concat());
        StateRow { kind: RowKind::Overdue, key: seq.to_be_bytes().to_vec(), value }
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let seq = u64::from_be_bytes(RowReader::new(RowKind::Overdue, key).bytes()?);
        let bytes = u32::from_le_bytes(RowReader::new(RowKind::Overdue, value).bytes()?);
        self.insert(seq, Kept { bytes, subject: value[size_of::<u32>()..].into() });
        Ok(())
    }
}

impl Messages {
    /// Takes a message whose removal by its TTL was postponed, for any reason and perhaps not for the first time.
    pub(super) fn note_overdue(&mut self, seq: u64, reads: &Reads<'_>) -> Result<(), ReadFailed> {
        if self.triggers.covers(seq) && self.is_live(seq) && !self.overdue.contains(seq) {
            let kept = reads.outline(seq, self.tier.last(), |record| Kept {
                bytes: indexed_bytes(record.stored_bytes(self.storage)),
                subject: record.subject.into(),
            })?;
            self.overdue.insert(seq, kept);
            self.overdue.dirty.insert(seq);
        }
        Ok(())
    }

    /// Follows a removal that did not visit each message.
    pub(in crate::stream) fn drop_removed_overdue(&mut self) {
        let removed: Vec<u64> = self.overdue.seqs().filter(|seq| !self.is_live(*seq)).collect();
        removed.into_iter().for_each(|seq| self.overdue.remove(seq));
    }

    /// How many messages of a subject count toward its limit.
    #[inline]
    pub(crate) fn counted_of(&self, subject: u32) -> u64 {
        let entry = self.subjects.at(subject);
        if self.overdue.by_seq.is_empty() {
            return entry.count;
        }
        entry.count.saturating_sub(self.overdue.by_subject.get(entry.subject()).copied().unwrap_or(0))
    }
}
