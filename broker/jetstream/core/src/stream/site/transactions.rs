//! Open transactions in copies of a stream (broker/design/kafka.md). Feature level 4.
//!
//! A standby has its origin's table as of the last cut that it has reached. A history that may lack acknowledged writes begins
//! by aborting all open transactions, because the rest of their records may be among those.

use std::collections::BTreeSet;

use levee_protocol::api::StreamConfig;
use levee_protocol::api::site::Role;
use levee_protocol::feed::{Cut, Runs, TransactionSummary, TransactionTable};
use levee_protocol::time::Timestamp;
use levee_protocol::transaction::{OpenTransaction, SeqRange, TransactionId, Verdict};

use super::cut::PendingCut;
use super::{Site, SiteMut};

impl Site<'_> {
    /// The version that a standby confirms. Until its feed has led it to a cut, its own may be that of another history.
    #[must_use]
    pub const fn confirmed_transactions(self) -> u64 {
        match self.state.standby() {
            Some(standby) if standby.has_caught_up => self.messages.transactions.version,
            Some(_) | None => 0,
        }
    }

    /// The table for a cut, without the ranges up to `since`. `None` if the stream has never had a transaction.
    pub(crate) fn transaction_table(self, since: u64) -> Option<TransactionTable> {
        let later = |open: &OpenTransaction| {
            let ranges = &open.ranges[open.ranges.partition_point(|range| range.last <= since)..];
            let ranges = ranges.iter().map(|range| SeqRange { first: range.first.max(since + 1), ..*range });
            OpenTransaction { ranges: ranges.collect(), name: open.name.clone(), ..*open }
        };
        let (version, committed_at) =
            (self.messages.transactions.version, self.messages.transactions.committed_at.0);
        let open = self.messages.transactions.open().map(later).collect();
        (version > 0).then_some(TransactionTable { version, committed_at, since, open })
    }

    /// Of a standby that is on its way to a cut with transactions: the last sequence that its own table covers.
    pub(crate) fn transactions_known_through(self) -> Option<u64> {
        self.state.cut().filter(|cut| cut.transactions.is_some())?.point
    }

    /// The live messages that no copy which is made now may show. Beyond its last cut, a standby may have only a part of a
    /// committed transaction.
    #[must_use]
    pub fn uncommitted(self) -> Runs {
        let open = self
            .messages
            .transactions
            .open()
            .flat_map(|open| &open.ranges)
            .map(|range| (range.first, range.last));
        let unknown = self.transactions_known_through().map(|seq| (seq + 1, self.messages.last));
        open.chain(unknown).flat_map(|(first, last)| self.messages.live_runs(first, last)).collect()
    }

    /// `None` if the stream has never had a transaction.
    pub(super) fn transaction_summary(self) -> Option<TransactionSummary> {
        (self.messages.transactions.version > 0).then(|| {
            TransactionSummary::new(
                self.messages.transactions.committed_at.0,
                self.messages.transactions.open(),
            )
        })
    }

    /// Whether `config` makes this standby an ordinary mirror, which would never learn how its open transactions end.
    pub(in crate::stream) fn becomes_mirror(self, config: &StreamConfig) -> bool {
        let has_same_origin = |old: &StreamConfig| old.name == config.name && old.mirror == config.mirror;
        self.role() == Role::Standby
            && config.standby_of().is_none()
            && self.config().is_some_and(has_same_origin)
    }
}

impl SiteMut<'_> {
    /// Of a standby that has reached a cut.
    pub(super) fn take_transactions(&mut self, table: &TransactionTable) {
        let listed: BTreeSet<TransactionId> = table.open.iter().map(|open| open.id).collect();
        let ended: Vec<TransactionId> =
            self.messages.transactions.open().map(|open| open.id).filter(|id| !listed.contains(id)).collect();
        let transactions = &mut self.messages.transactions;
        for id in ended {
            transactions.remove(id);
        }
        (transactions.version, transactions.committed_at) = (table.version, Timestamp(table.committed_at));
        self.continue_transactions(table, u64::MAX);
    }

    /// Adds the ranges of a table, up to `last_seq`.
    fn continue_transactions(&mut self, table: &TransactionTable, last_seq: u64) {
        let transactions = &mut self.messages.transactions;
        for open in &table.open {
            let known = transactions.get(open.id);
            let mut open = table.continued(known, open);
            open.ranges.retain_mut(|range| {
                range.last = range.last.min(last_seq);
                range.first <= range.last
            });
            if !open.ranges.is_empty() && known != Some(&open) {
                transactions.put(open);
            }
        }
    }

    /// Ends the open transactions of a stream that has begun a history, unless that has every acknowledged write.
    pub(super) fn settle_transactions(&mut self) {
        let Some(summary) = self.read().transaction_summary().filter(|_| !self.read().is_frozen()) else {
            return;
        };
        let fork = self.read().recorded_lineage().and_then(|lineage| lineage.promotions.last());
        let is_lossless = fork.is_some_and(|fork| fork.is_lossless);
        self.state.edit().aborted = (!is_lossless).then_some(summary);
        if !is_lossless {
            self.abort_transactions();
        }
    }

    /// Ticks then remove their records. Those of a standby's pending cut are included.
    pub(super) fn abort_transactions(&mut self) {
        if let Some(table) = self.state.cut().and_then(|cut| cut.transactions.clone()) {
            self.continue_transactions(&table, self.messages.last);
        }
        let open: Vec<TransactionId> = self.messages.transactions.open().map(|open| open.id).collect();
        for id in open {
            self.messages.transactions.mark_ended(id, Verdict::Abort, self.clock);
            self.messages.transactions.abort(id);
        }
    }
}

impl PendingCut {
    /// The sequences beyond the last cut, and up to `last_seq`, that the origin has aborted or may yet abort.
    pub(super) fn late_uncommitted(&self, last_seq: u64) -> Runs {
        let Some((table, point)) = self.transactions.as_ref().zip(self.point) else { return Runs::default() };
        let open = table.open.iter().flat_map(|open| &open.ranges);
        // The removals of such a cut are incomplete, so aborted records may still be here.
        let all = (self.seq == Cut::OPEN).then_some((point + 1, last_seq));
        open.map(|range| (range.first.max(point + 1), range.last)).chain(all).collect()
    }
}
