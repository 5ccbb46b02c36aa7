//! A stream's open transactions, as a standby gets them and as the commands report them (broker/design/kafka.md).
//! Feature level 4.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;
use crate::transaction::{OpenTransaction, SeqRange};

/// The most transactions that a [`TransactionSummary`] names.
const NAMES_MAX: usize = 8;

/// The transactions that an origin has open at a cut. Field names are persisted.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct TransactionTable {
    /// Counts the transactions that have opened and ended. An end takes no sequence, so a standby confirms it by this number.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// When the origin last committed a transaction, in nanoseconds since the epoch, or 0.
    #[prost(sint64, tag = "2")]
    pub committed_at: i64,
    /// The ranges up to this sequence are left out, because the feed has sent them with an earlier cut.
    #[prost(uint64, tag = "3")]
    pub since: u64,
    /// Every open transaction, also those without a later range.
    #[prost(message, repeated, tag = "4")]
    pub open: Vec<OpenTransaction>,
}

impl TransactionTable {
    /// One table that does what `earlier` and this one do.
    #[must_use]
    pub fn after(&self, earlier: Option<&Self>) -> Self {
        let Some(earlier) = earlier else { return self.clone() };
        let known: BTreeMap<_, _> = earlier.open.iter().map(|open| (open.id, open)).collect();
        let open = self.open.iter().map(|open| self.continued(known.get(&open.id).copied(), open));
        Self { since: self.since.min(earlier.since), open: open.collect(), ..*self }
    }

    /// One of its transactions, with the ranges that were left out taken from `known`.
    #[must_use]
    pub fn continued(&self, known: Option<&OpenTransaction>, open: &OpenTransaction) -> OpenTransaction {
        let earlier = known.iter().flat_map(|known| &known.ranges).take_while(|one| one.first <= self.since);
        let mut ranges: Vec<SeqRange> =
            earlier.map(|one| SeqRange { last: one.last.min(self.since), ..*one }).collect();
        for range in &open.ranges {
            match ranges.last_mut() {
                Some(last) if last.last.saturating_add(1) == range.first => last.last = range.last,
                Some(_) | None => ranges.push(*range),
            }
        }
        OpenTransaction { ranges, name: open.name.clone(), ..*open }
    }
}

/// How far a copy of a stream has its transactions. Backups store it: never renumber or reuse a tag.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
#[serde(default)]
pub struct TransactionSummary {
    /// When the last one that it has was committed, in nanoseconds since the epoch, or 0.
    #[prost(sint64, tag = "1")]
    pub committed_at: i64,
    /// How many are open.
    #[prost(uint64, tag = "2")]
    pub open: u64,
    /// How many records those have.
    #[prost(uint64, tag = "3")]
    pub records: u64,
    /// The `transactional.id` of the oldest ones.
    #[prost(string, repeated, tag = "4")]
    pub names: Vec<String>,
}

impl TransactionSummary {
    /// `open` is ordered by age.
    pub fn new<'a>(committed_at: i64, open: impl Iterator<Item = &'a OpenTransaction>) -> Self {
        let mut summary = Self { committed_at, ..Self::default() };
        for open in open.filter(|open| !open.is_aborted) {
            (summary.open, summary.records) = (summary.open + 1, summary.records + open.count);
            summary.names.extend((summary.names.len() < NAMES_MAX).then(|| open.name.clone()));
        }
        summary
    }
}

/// What the copy is left with when its open transactions are aborted.
impl fmt::Display for TransactionSummary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.committed_at {
            0 => write!(out, "it has no committed transaction")?,
            at => write!(out, "it has the transactions that were committed until {}", Timestamp(at))?,
        }
        if self.open == 0 {
            return Ok(());
        }
        let records = if self.records == 1 { "record" } else { "records" };
        let names: Vec<String> = self.names.iter().map(|name| format!("{name:?}")).collect();
        write!(out, ", and aborts {} {records} of {}", self.records, names.join(", "))?;
        match self.open.saturating_sub(names.len() as u64) {
            0 => Ok(()),
            more => write!(out, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::TransactionId;

    fn table(since: u64, open: &[(u64, &[(u64, u64)])]) -> TransactionTable {
        let open = open.iter().map(|(producer, ranges)| OpenTransaction {
            id: TransactionId { producer: *producer, ..TransactionId::default() },
            ranges: ranges.iter().map(|&(first, last)| SeqRange { first, last }).collect(),
            ..OpenTransaction::default()
        });
        TransactionTable { since, open: open.collect(), ..TransactionTable::default() }
    }

    #[test]
    fn a_table_continues_the_one_before_however_often_it_is_applied() {
        let earlier = table(0, &[(1, &[(1, 2), (5, 6)]), (2, &[(3, 4)])]);
        let next = table(6, &[(1, &[(7, 7), (9, 9)]), (3, &[(8, 8)])]);

        let once = next.after(Some(&earlier));

        assert_eq!(once, table(0, &[(1, &[(1, 2), (5, 7), (9, 9)]), (3, &[(8, 8)])]));
        assert_eq!(next.after(Some(&once)), once);
        assert_eq!(earlier.after(Some(&once)), earlier);
    }
}
