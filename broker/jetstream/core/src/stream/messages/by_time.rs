//! Removes the messages that have reached the stream's `max_age` or their own TTL.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::time::{Nanos, Timestamp};

use super::{Messages, Removals};
use crate::stream::losses::Evictions;
use crate::stream::reads::Reads;
use crate::stream::transactions::Hold;
use crate::stream::view::ReadFailed;

/// Scanning past this many messages is cheaper than a point lookup.
const SCANNED_GAP_MAX: u64 = 64;

impl Messages {
    /// Exempts a message from `max_age`.
    pub(crate) fn exempt_from_age(&mut self, seq: u64) {
        if self.exempt.is_empty() {
            (self.aged, self.aged_time) = (0, Timestamp::ZERO);
        }
        self.exempt.insert(seq);
    }

    /// A lower bound for the time at which `max_age` next removes a message. `None` if that takes another command.
    pub(crate) fn next_aged_at(&self, age: Nanos) -> Option<Timestamp> {
        let (seq, time) = self.next_to_age();
        self.postponed(Hold::Age, seq, time.plus(age)).filter(|_| self.count > 0)
    }

    /// Lower bounds for the sequence and the timestamp of that message.
    pub(crate) fn next_to_age(&self) -> (u64, Timestamp) {
        if self.exempt.is_empty() { (self.first, self.first_time) } else { (self.aged, self.aged_time) }
    }

    /// Evicts one chunk of messages older than `age`, from the head up to the first younger one, skipping
    /// exempt messages. Older messages of a subject may thus outlive newer ones, so this calls `resolve_bounds`
    /// immediately.
    pub(crate) fn evict_aged(
        &mut self,
        age: Nanos,
        now: Timestamp,
        reads: &Reads<'_>,
        removals: &mut Removals,
        evictions: &mut Evictions<'_>,
    ) -> Result<(), ReadFailed> {
        self.read_first_time(reads)?;
        if self.next_aged_at(age).is_none_or(|due| due > now) {
            return Ok(());
        }
        let mut next = self.next_aging(self.aged);
        let (mut stays, earlier) = (None, removals.expired.len());
        if let Some(from) = next {
            reads.scan(from, &mut |seq, record| {
                match next {
                    Some(next) if seq < next => return ControlFlow::Continue(()),
                    Some(next) if seq == next => {}
                    _ => return ControlFlow::Break(()),
                }
                if record.timestamp.plus(age) > now
                    || self.is_held(Hold::Age, seq, now)
                    || removals.is_chunk_full()
                {
                    stays = Some(record.timestamp);
                    return ControlFlow::Break(());
                }
                if !self.is_purged(seq, record.subject) {
                    evictions.note(seq, record.subject);
                }
                self.expire_record(seq, &record, removals);
                next = self.next_aging(seq + 1);
                if next.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        if let (Some(next), None) = (next, stays) {
            return Err(ReadFailed::missing(Seq(next)));
        }
        self.aged = next.unwrap_or(self.last + 1);
        self.aged_time = stays.unwrap_or(now);
        self.end_expiry(earlier, reads, removals)
    }

    /// The first live message not below `from` that is not exempt.
    fn next_aging(&self, from: u64) -> Option<u64> {
        let mut seq = self.next_live(from)?;
        while self.exempt.contains(seq) {
            seq = self.next_live(self.exempt.next_outside(seq))?;
        }
        Some(seq)
    }

    /// Removes the live messages in `due`, which is ascending, up to one chunk. Returns the number of entries
    /// processed.
    pub(crate) fn expire(
        &mut self,
        due: &[u64],
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<usize, ReadFailed> {
        let (mut done, earlier) = (self.skip_removed(due, 0), removals.expired.len());
        while let Some(first) = due.get(done).filter(|_| !removals.is_chunk_full()) {
            // One scan covers messages that are close together.
            let mut wanted = Some(*first);
            reads.scan(*first, &mut |seq, record| {
                match wanted {
                    Some(wanted) if seq < wanted => return ControlFlow::Continue(()),
                    Some(wanted) if seq == wanted => {}
                    _ => return ControlFlow::Break(()),
                }
                self.expire_record(seq, &record, removals);
                done = self.skip_removed(due, done + 1);
                let next = due.get(done).copied().filter(|_| !removals.is_chunk_full());
                wanted = next.filter(|next| *next - seq <= SCANNED_GAP_MAX);
                if wanted.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if let Some(wanted) = wanted {
                return Err(ReadFailed::missing(Seq(wanted)));
            }
        }
        self.end_expiry(earlier, reads, removals)?;
        Ok(done)
    }

    /// Removes one live message that has expired, even if the chunk is full.
    pub(crate) fn expire_one(
        &mut self,
        seq: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let earlier = removals.expired.len();
        reads.outline(seq, self.tier.last(), |record| self.expire_record(seq, record, removals))?;
        self.end_expiry(earlier, reads, removals)
    }

    /// The index of the first live message in `due`, starting at `from`.
    fn skip_removed(&self, due: &[u64], from: usize) -> usize {
        from + due[from..].iter().take_while(|seq| !self.is_live(**seq)).count()
    }

    /// Removes a message, and lists its subject for a delete marker if that may have no other message but purged ones.
    fn expire_record(&mut self, seq: u64, record: &RecordSummary<'_>, removals: &mut Removals) {
        self.remove_record(seq, record, removals);
        if !self.leaves_markers {
            return;
        }
        let purged_through = self.purged_through(record.subject);
        if seq <= purged_through || (purged_through == 0 && self.subjects.position(record.subject).is_some())
        {
            return;
        }
        if !record.is_delete_marker() {
            removals.expired.push((record.subject.into(), seq));
        } else if purged_through > 0 {
            // The message that expires last decides.
            removals.expired.retain(|(subject, _)| **subject != *record.subject);
        }
    }

    /// Resolves the bounds, which shows whether the subjects that were listed after the `earlier` ones have other messages.
    fn end_expiry(
        &mut self,
        earlier: usize,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        self.resolve_bounds(reads)?;
        if self.has_purges() {
            let listed = removals.expired.split_off(earlier.min(removals.expired.len()));
            removals
                .expired
                .extend(listed.into_iter().filter(|(subject, _)| self.present_subject(subject).is_none()));
        }
        Ok(())
    }
}
