//! The position of an outbox, and the evidence of which history it refers to.

use serde::{Deserialize, Serialize};

use super::audit::Known;
use crate::history::History;

const WITNESSES_MAX: usize = 24;
const ID_RANGES_MAX: usize = 256;

/// A position that a release up to 0.2 saved has only the first three fields.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Position {
    pub(super) table: String,
    /// The transactions whose rows are all stored.
    pub(super) stored: Transactions,
    /// The poll whose rows are being stored.
    pub(super) poll: Option<Poll>,
    /// The table and the run of the server for which the position was verified.
    pub(super) server: Option<String>,
    /// Oldest first.
    #[serde(default)]
    pub(super) witnesses: Vec<Witness>,
    #[serde(default)]
    pub(super) history: History,
    /// The integer ids that have made message ids in this history.
    #[serde(default)]
    pub(super) used_ids: IdRanges,
    /// `None` until it is read from the table, at the start and whenever the table has another history.
    pub(super) known: Option<Known>,
}

impl Position {
    pub(super) fn new(table: &str, history: History) -> Self {
        Self { table: table.to_owned(), history, ..Self::default() }
    }

    /// The transactions that no later poll reads.
    pub(super) fn covered(&self) -> &Transactions {
        self.poll.as_ref().map_or(&self.stored, |poll| &poll.finished)
    }

    /// Adds the newest covered row, or notes that there is none. Returns whether that has changed anything.
    pub(super) fn add_witness(&mut self, newest: Option<Witness>) -> bool {
        if self.witnesses.last() == newest.as_ref() {
            return false;
        }
        let txid = newest.as_ref().map_or(0, |newest| newest.txid);
        self.witnesses.retain(|witness| witness.txid < txid);
        self.witnesses.extend(newest);
        if self.witnesses.len() > WITNESSES_MAX {
            // Distances grow with age, so the rows that a rewind repeats are in proportion to how far the server went back.
            let spacing = |index: &usize| {
                let (before, after) = (&self.witnesses[index - 1], &self.witnesses[index + 1]);
                (after.txid - before.txid) as f64 / (txid - before.txid) as f64
            };
            let closest = (1..WITNESSES_MAX).min_by(|a, b| spacing(a).total_cmp(&spacing(b)));
            self.witnesses.remove(closest.unwrap_or_default());
        }
        true
    }

    /// Makes the transactions from `end` on unread. Returns whether any were covered.
    pub(super) fn rewind(&mut self, end: i64) -> bool {
        if self.covered().end <= end {
            return false;
        }
        self.use_ids_of_poll();
        for transactions in self.poll.iter_mut().map(|poll| &mut poll.finished).chain([&mut self.stored]) {
            transactions.end = transactions.end.min(end);
            transactions.open.retain(|txid| *txid < end);
        }
        self.witnesses.retain(|witness| witness.txid < end);
        self.known = None;
        true
    }

    /// Notes the integer id of a row that was read.
    pub(super) fn use_id(&mut self, id: i64) {
        self.used_ids.insert(id, id);
        if let Some(known) = &mut self.known {
            known.add_id(id);
        }
    }

    /// Counts every id within the bounds of the poll as used.
    pub(super) fn use_ids_of_poll(&mut self) {
        if let Some(Poll { first_id, first_key: None, last_id, .. }) = self.poll {
            self.used_ids.insert(first_id, last_id);
        }
    }

    pub(super) fn begin_history(&mut self) {
        (self.history, self.used_ids, self.known) = (History::another(), IdRanges::default(), None);
    }
}

/// The transactions with ids below `end`, except those in `open`.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Transactions {
    pub(super) end: i64,
    pub(super) open: Vec<i64>,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Poll {
    pub(super) finished: Transactions,
    /// The [`Cursor`] of the first row that remains, and the number in that of the last.
    pub(super) first_id: i64,
    pub(super) first_key: Option<String>,
    pub(super) last_id: i64,
}

/// A row's place in the order of a poll: its integer id, or else its transaction id and its id as text.
pub(super) struct Cursor {
    pub(super) number: i64,
    pub(super) key: Option<String>,
}

/// A row that the position covers. A server that has it has not assigned its transaction id, or a lower one, again.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Witness {
    pub(super) txid: i64,
    pub(super) digest: String,
}

/// A set of ids, as the ascending starts and exclusive ends of its ranges. Beyond the limit the lowest ranges merge, so it may
/// have ids that were never inserted.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct IdRanges(pub(super) Vec<i64>);

impl IdRanges {
    pub(super) fn insert(&mut self, first: i64, last: i64) {
        let end = last.saturating_add(1);
        let from = self.0.partition_point(|bound| *bound < first);
        let to = self.0.partition_point(|bound| *bound <= end);
        let bounds = [from.is_multiple_of(2).then_some(first), to.is_multiple_of(2).then_some(end)];
        self.0.splice(from..to, bounds.into_iter().flatten());
        if self.0.len() > 2 * ID_RANGES_MAX {
            self.0.drain(1..3);
        }
    }

    /// The first and the last ids of the ranges that the set lacks.
    pub(super) fn holes(&self) -> (Vec<i64>, Vec<i64>) {
        let firsts = [i64::MIN].into_iter().chain(self.0.iter().copied().skip(1).step_by(2));
        let lasts = self.0.iter().step_by(2).map(|start| start.checked_sub(1)).chain([Some(i64::MAX)]);
        firsts.zip(lasts).filter_map(|(first, last)| Some((first, last?))).unzip()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_ids_merge_when_they_touch() {
        let mut ids = IdRanges::default();
        for (first, last, expected) in [
            (5, 5, &[5, 6][..]),
            (6, 7, &[5, 8]),
            (1, 2, &[1, 3, 5, 8]),
            (6, 6, &[1, 3, 5, 8]),
            (3, 4, &[1, 8]),
            (0, 9, &[0, 10]),
        ] {
            ids.insert(first, last);

            assert_eq!(ids.0, expected);
        }
    }

    #[test]
    fn a_full_set_of_ids_forgets_its_oldest_holes() {
        let mut ids = IdRanges::default();

        (0..1000).for_each(|number| ids.insert(2 * number, 2 * number));

        assert_eq!((ids.0.len(), &ids.0[..3]), (2 * ID_RANGES_MAX, &[0, 1489, 1490][..]));
    }

    #[test]
    fn witnesses_are_dense_among_recent_transactions() {
        let mut position = Position::default();

        for txid in 1..=10_000 {
            position.add_witness(Some(Witness { txid, digest: String::new() }));
        }

        let ages: Vec<i64> = position.witnesses.iter().map(|witness| 10_001 - witness.txid).collect();
        assert_eq!((ages.len(), ages[0], ages[WITNESSES_MAX - 1]), (WITNESSES_MAX, 10_000, 1));
        assert!(ages.windows(2).all(|pair| pair[0] <= 4 * pair[1]), "{ages:?}");
    }
}
