//! A bounded list of the latest entries of some kind, with one checkpoint row for each.

use std::collections::BTreeMap;
use std::ops::Range;

use levee_protocol::command::Undecodable;
use prost::Message;

use crate::invariants::{Checked, require};
use crate::rows::{RowKind, StateRow, number_of_key};

/// The oldest entries are dropped beyond this size. Like [`Entry::bytes`], it is part of the apply rules.
pub(super) const BYTES_MAX: usize = 4096 * ENTRY_BYTES;
/// What every entry counts for, apart from its own contents.
pub(super) const ENTRY_BYTES: usize = 64;

/// What a list holds.
pub(crate) trait Entry: Message + Default {
    /// Begins the key of an entry's row, which continues with its number. The rows are of the kind `State`. Both are persisted.
    const KEY_PREFIX: &'static [u8];

    /// What it counts for, which must be less than [`BYTES_MAX`].
    fn bytes(&self) -> usize;
}

/// The latest entries, which are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct Recent<T> {
    pub(super) entries: BTreeMap<u64, T>,
    pub(super) bytes: usize,
    /// The numbers that have rows.
    written: Range<u64>,
}

impl<T: Entry> Recent<T> {
    pub(super) fn check(&self) -> Checked {
        let Range { start, end } = self.numbers();
        require(
            end - start == self.entries.len() as u64,
            "a list of recent entries has consecutive numbers",
        )?;
        require(self.bytes <= BYTES_MAX, "a list of recent entries is bounded")
    }

    pub(super) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        let numbers = self.numbers();
        let written = std::mem::replace(&mut self.written, numbers.clone());
        let dropped = written.start..written.end.min(numbers.start);
        rows.extend(dropped.map(|number| StateRow::delete(RowKind::State, &Self::key(number))));
        rows.extend(self.entries.range(written.end..).map(Self::row));
    }

    pub(super) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.entries.iter().map(Self::row));
    }

    pub(super) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let number = number_of_key(RowKind::State, key.strip_prefix(T::KEY_PREFIX).unwrap_or_default())?;
        let entry = T::decode(value)
            .map_err(|error| Undecodable(format!("{} row: {error}", T::KEY_PREFIX.escape_ascii())))?;
        self.bytes += entry.bytes();
        self.entries.insert(number, entry);
        self.written = self.numbers();
        Ok(())
    }

    /// The newest entry always fits, so the numbers never begin again.
    pub(super) fn push(&mut self, entry: T) {
        self.bytes += entry.bytes();
        self.entries.insert(self.numbers().end, entry);
        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.entries.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
    }

    pub(super) fn numbers(&self) -> Range<u64> {
        let ends = self.entries.keys().next().zip(self.entries.keys().next_back());
        ends.map_or(0..0, |(first, last)| *first..last + 1)
    }

    fn key(number: u64) -> Vec<u8> {
        [T::KEY_PREFIX, &number.to_be_bytes()].concat()
    }

    fn row((number, entry): (&u64, &T)) -> StateRow {
        StateRow::put(RowKind::State, &Self::key(*number), entry.encode_to_vec())
    }
}
