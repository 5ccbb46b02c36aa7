//! Transactions, and the last stable sequence, at which all readers stop (broker/design/kafka.md). Feature level 4.
//!
//! A transaction's records are stored like any others. The stream lists their sequences until it ends: a commit drops that
//! list, and an abort removes the records. Only a command ends a transaction, because the stream can not know whether the
//! coordinator has decided.
//!
//! A large abort takes several ticks, because each removal is a read. Until then its records are live, so counts and the subject
//! index include them, but readers skip them.

mod holds;
mod overfull;
mod table;

use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RecordRef};
use levee_protocol::subject::Filter;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{FREE_RUN, RunClaim};
use levee_protocol::transaction::{Ended, OpenTransaction, SeqRange, Ticket, TransactionId, Verdict};
use prost::Message as _;

pub(crate) use self::holds::Hold;
pub(crate) use self::table::Transactions;
use super::messages::{Messages, Removals};
use super::reads::Reads;
use super::state::Settings;
use super::{Event, MessageView, Outcome, ReadFailed, Reply, StreamMachine};
use crate::old_rules::{self, Rules};
use crate::threshold::Threshold;

/// Well below the number of producers that a stream keeps, which include those with an open transaction.
const OPEN_MAX: usize = 4096;
/// Of all open transactions. A batch needs a new range if another writer has stored a message since the one before.
/// A new standby gets them in one update, of which they may take half.
const RANGES_MAX: usize = 1 << 21;
/// An abort checks after this many sequences whether it has removed a full chunk.
const ABORT_STEP: Threshold<u64> = Threshold::new("abort.step", 256, 1);
/// A chunk also ends when this many subjects have lost their last message, because each costs a read of its previous one.
const ABORT_SUBJECTS_MAX: Threshold<usize> = Threshold::new("abort.subjects", 1024, 1);

impl StreamMachine {
    /// The last sequence that readers may see: the one before the first record of the oldest open transaction, or else the
    /// stream's last. A standby also holds back what its table does not cover yet.
    #[inline]
    #[must_use]
    pub fn stable_seq(&self) -> Seq {
        if !self.level.reads_past_aborts() {
            return self.committed_seq();
        }
        self.known_before(self.messages.transactions.first_undecided())
    }

    /// The sequence up to which all live messages are committed. Unlike the stable one, it waits for the removals of an abort.
    #[inline]
    pub(crate) fn committed_seq(&self) -> Seq {
        self.known_before(self.messages.transactions.first_seq())
    }

    #[inline]
    fn known_before(&self, open: Option<u64>) -> Seq {
        let last = self.site().transactions_known_through().unwrap_or(self.messages.last);
        Seq(open.map_or(last, |first| last.min(first.saturating_sub(1))))
    }

    /// Whether the message is live, not aborted, and not below a purge of all subjects. Other purges need its subject.
    #[inline]
    pub(super) fn is_kept(&self, seq: Seq) -> bool {
        self.messages.is_live(seq.0)
            && seq.0 >= self.messages.purged_below()
            && self.messages.transactions.end_of_gap(seq.0).is_none()
    }

    /// The first message at or after `from` that is live, not aborted, and not below a purge of all subjects.
    #[inline]
    pub(super) fn next_kept(&self, from: Seq) -> Option<Seq> {
        let mut seq = self.messages.next_live(from.0.max(self.messages.purged_below()))?;
        while let Some(last) = self.messages.transactions.end_of_gap(seq) {
            seq = self.messages.next_live(last + 1)?;
        }
        Some(Seq(seq))
    }

    /// Whether the counts may include aborted or purged messages.
    pub(crate) fn counts_hidden(&self) -> bool {
        self.messages.transactions.has_aborted() || self.counts_purged()
    }

    /// Whether the counts include messages that readers do not get: aborted ones, or those from an open transaction on.
    #[must_use]
    pub fn has_unstable(&self) -> bool {
        self.committed_seq() < self.last_seq()
    }

    /// The open transactions, oldest first.
    pub fn open_transactions(&self) -> impl Iterator<Item = &OpenTransaction> {
        self.messages.transactions.open()
    }

    /// Counts the transactions that have opened and ended. 0 if the stream has never had one.
    #[must_use]
    pub const fn transactions_version(&self) -> u64 {
        self.messages.transactions.version
    }

    /// When the last transaction was committed, or 0. Each commit raises it.
    pub(crate) const fn last_commit(&self) -> Timestamp {
        self.messages.transactions.committed_at
    }

    /// The transaction, if it is open.
    #[must_use]
    pub fn open_transaction(&self, id: TransactionId) -> Option<&OpenTransaction> {
        self.messages.transactions.get(id)
    }

    /// The ticket of a producer's latest transaction, if that takes batches of this epoch.
    #[must_use]
    pub fn open_ticket(&self, producer: u64, epoch: u32) -> Option<Ticket> {
        let open = self.messages.transactions.latest_of(producer)?;
        (open.id.epoch == epoch && !open.is_aborted).then(|| Ticket { id: open.id, name: open.name.clone() })
    }

    /// Fails if the stream's feature level or configuration allows no transactions.
    pub fn check_transactional(&self) -> Result<(), ApiError> {
        if !self.level.has_transactions() {
            return Err(ApiError::transactions_refused("the stream's feature level has none"));
        }
        self.config().map_or(Ok(()), |config| old_rules::check_transactional(config, self.level))
    }

    /// Whether a configuration must wait for the end of the open transactions, because it would act on their records, or for
    /// a large removal. A failover or a recovery never waits, since no transaction can end without it.
    #[must_use]
    pub fn postpones(&self, config: &StreamConfig, revision: u64) -> bool {
        let takes_none = || old_rules::check_transactional(config, self.level).is_err();
        let refuses = || takes_none() && !self.site().is_frozen() && config.standby_of().is_none();
        let awaits_transactions = self.has_unstable() && (refuses() || self.site().becomes_mirror(config));
        (awaits_transactions || self.sweeps_before(config)) && !self.missed_recovery(revision)
    }

    /// The newest readable message of every subject that matches one of `filters`, ascending.
    pub fn last_stable_per_subject(
        &self,
        filters: &[Filter],
        view: &dyn MessageView,
    ) -> Result<Vec<Seq>, ReadFailed> {
        self.await_tally(filters, None, view)?;
        let search = self.has_unstable().then(|| self.last_up_to(filters, self.stable_seq(), usize::MAX));
        let Some(mut search) = search.flatten() else { return Ok(self.last_per_subject(filters)) };
        while !search.is_complete() {
            search.scan_step(self, view)?;
        }
        Ok(search.into_found())
    }

    /// The newest readable message that matches one of `filters`; no filters match everything.
    pub(crate) fn last_stable_matching(
        &self,
        filters: &[Filter],
        view: &dyn MessageView,
    ) -> Result<Option<Seq>, ReadFailed> {
        let stable = self.stable_seq();
        match self.last_matching(filters) {
            Some(last)
                if last > stable
                    && stable == self.committed_seq()
                    && self.wants_all(filters)
                    && !self.messages.may_be_purged(self.messages.first) =>
            {
                Ok(Some(Seq(self.messages.deleted.previous_outside(stable.0)))
                    .filter(|seq| self.messages.is_live(seq.0)))
            }
            Some(last) if !self.visible_with_expired().may_show(last) => {
                Ok(self.last_stable_per_subject(filters, view)?.pop())
            }
            last => Ok(last),
        }
    }

    /// Checks the run whose claim is at `position` against its producer's transactions, and returns its ticket.
    pub(super) fn admit_ticket(
        &self,
        claim: &RunClaim,
        block: &Block,
        position: u32,
    ) -> Result<Option<Ticket>, ApiError> {
        let (transactions, header) = (&self.messages.transactions, block.record(position).header);
        if header.is_empty() {
            let open = claim.producer.and_then(|batch| transactions.latest_of(batch.id));
            let is_open = open.is_some_and(|open| !open.is_aborted);
            if is_open {
                return Err(ApiError::transaction_required());
            }
            // An end does not say whether it has fenced its epoch, but a producer that is not fenced sends a ticket.
            let batch = claim.producer.filter(|_| self.level.fences_ended_epochs());
            let fenced = batch.filter(|batch| transactions.ended_epoch(batch.id) >= Some(batch.epoch));
            return fenced.map_or(Ok(None), |batch| Err(ApiError::producer_epoch_stale(batch.epoch)));
        }
        let is_own = |Ticket { id, .. }: &Ticket| {
            claim.producer.is_some_and(|batch| (batch.id, batch.epoch) == (id.producer, id.epoch))
        };
        let ticket = Ticket::decode(header).ok().filter(is_own).ok_or_else(ApiError::transaction_required)?;
        self.check_transactional()?;
        transactions.check_not_ended(ticket.id)?;
        Ok(Some(ticket))
    }

    /// Checks that a transaction has room for the new run whose claim is at `position`.
    pub(super) fn check_transaction_limits(
        &self,
        settings: &Settings,
        id: TransactionId,
        claim: &RunClaim,
        block: &Block,
        position: u32,
    ) -> Result<(), ApiError> {
        let totals = self.messages.transactions.totals();
        if totals.open >= OPEN_MAX && self.open_transaction(id).is_none() {
            return Err(ApiError::transaction_limit(format_args!("{OPEN_MAX} transactions")));
        }
        let ranges_max = if self.level.has_more_ranges() { RANGES_MAX } else { RANGES_MAX / 8 };
        if totals.ranges >= ranges_max {
            return Err(ApiError::transaction_limit(format_args!("{ranges_max} interleaved batches")));
        }
        let records = (1..=claim.count).map(|at| block.record(position + at));
        let bytes = || totals.bytes + records.map(|it| it.stored_bytes(self.messages.storage)).sum::<u64>();
        // Open records evict nothing, so they need a bound of their own.
        match settings.limits.exceeded_by(totals.count + u64::from(claim.count), bytes) {
            Some(limit) => Err(ApiError::transaction_limit(limit)),
            None => Ok(()),
        }
    }

    /// The settings for a free run, which the size limits must not refuse. `None` if the stream's own apply.
    pub(super) fn lifted_for(&self, settings: &Settings, claim: &RecordRef<'_>) -> Option<Settings> {
        let is_lifted =
            self.level.has_free_runs() && claim.subject == FREE_RUN && settings.limits.refuse_when_full();
        is_lifted.then(|| Settings { limits: settings.limits.lifted(), ..settings.clone() })
    }

    /// Adds the messages that were just stored, from `first` to the last, to a ticket's transaction.
    pub(super) fn extend_transaction(&mut self, Ticket { id, name }: Ticket, first: u64, bytes: u64) {
        let (last, transactions) = (self.messages.last, &mut self.messages.transactions);
        let mut open = transactions.remove(id).unwrap_or_else(|| {
            transactions.version += 1;
            OpenTransaction { id, name, opened_at: self.clock.0, ..OpenTransaction::default() }
        });
        match open.ranges.last_mut() {
            Some(range) if range.last + 1 == first => range.last = last,
            _ => open.ranges.push(SeqRange { first, last }),
        }
        open.count += last + 1 - first;
        open.bytes += bytes;
        transactions.put(open);
    }

    pub(super) fn end_transaction(
        &mut self,
        settings: &Settings,
        id: TransactionId,
        verdict: Verdict,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let transactions = &mut self.messages.transactions;
        let (verdict, count) = match transactions.get(id) {
            Some(open) if open.is_aborted => (Verdict::Abort, None),
            Some(open) => (verdict, Some(open.count)),
            None => (transactions.verdict_of(id).unwrap_or(verdict), None),
        };
        // Also if it is not open, because its first batch may still be on its way.
        transactions.mark_ended(id, verdict, self.clock);
        let reply = Reply::TransactionEnded(Ended { verdict, count: count.unwrap_or(0) });
        if count.is_none() {
            return Ok(Outcome::reply(reply));
        }
        self.hold_unstable();
        let transactions = &mut self.messages.transactions;
        transactions.version += 1;
        match verdict {
            Verdict::Commit => {
                transactions.remove(id);
                // Copies are compared by it, so it rises even while the clock stands still.
                transactions.committed_at = self.clock.max(transactions.committed_at.plus(Nanos(1)));
            }
            Verdict::Abort => transactions.abort(id),
        }
        let (reads, mut removals) = (Reads::stored_only(view), Removals::default());
        self.remove_aborted(&reads, &mut removals)?;
        self.enforce(settings, &reads, &mut removals)?;
        let mut outcome = Outcome::removed(removals, reply);
        outcome.events.push(Event::TransactionEnded);
        Ok(outcome)
    }

    /// Removes up to a chunk of aborted records, oldest first. Below feature level 5, readers wait until the last one is gone.
    pub(super) fn remove_aborted(
        &mut self,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if !self.messages.transactions.has_aborted() {
            return Ok(());
        }
        self.hold_unstable();
        let subjects_max = self.messages.last_unknown.len() + ABORT_SUBJECTS_MAX.get();
        let has_room = |messages: &Messages, removals: &Removals| {
            !removals.is_chunk_full() && messages.last_unknown.len() < subjects_max
        };
        while has_room(&self.messages, removals)
            && let Some(mut aborted) = self.messages.transactions.take_aborted()
        {
            let (before, mut done) = ((removals.count, removals.bytes), 0);
            while let Some(range) =
                aborted.ranges.get_mut(done).filter(|_| has_room(&self.messages, removals))
            {
                let last = range.last.min(range.first + ABORT_STEP.get() - 1);
                self.messages.remove_run((range.first, last), &mut |_, _| true, reads, removals)?;
                range.first = last + 1;
                done += usize::from(last == range.last);
            }
            aborted.count = aborted.count.saturating_sub(removals.count - before.0);
            aborted.bytes = aborted.bytes.saturating_sub(removals.bytes - before.1);
            self.messages.transactions.return_aborted(aborted, done);
        }
        self.messages.resolve_bounds(reads)
    }
}
