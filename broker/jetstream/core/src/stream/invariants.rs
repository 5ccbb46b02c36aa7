//! What holds after every command. A violation is a defect in an apply rule, or in the leader that made the command.

use super::StreamMachine;
use super::index::subjects::SubjectEntry;
use super::messages::Messages;
use super::outcome::Change;
use crate::consumer::Ledger;
use crate::invariants::{Checked, may_scan, require};

#[cfg(test)]
pub(crate) mod tests;

impl StreamMachine {
    /// Checks the stream and its consumers after a command that has made these changes to the store. Reads no message.
    pub(crate) fn check_invariants(&self, changes: &[Change]) -> Checked {
        let messages = &self.messages;
        messages.check_bounds()?;
        if may_scan(messages.deleted.rows()) {
            self.check_messages(changes)?;
        }
        messages.transactions.check(messages.last)?;
        self.window.check(self.last_seq(), self.clock)?;
        self.recent_removals.check()?;
        self.erasures.list.check()?;
        self.site().check_role()?;
        self.site().check_terms()?;
        self.site().check_leases()?;
        if may_scan(self.consumers.len()) {
            self.consumers.check()?;
            self.consumers.values().try_for_each(|ledger| self.check_deliveries(ledger))?;
        }
        Ok(())
    }

    fn check_messages(&self, changes: &[Change]) -> Checked {
        let messages = &self.messages;
        for change in changes {
            if let Change::Removed { first, last } = change {
                require(messages.live_within(first.0, last.0) == 0, "the store keeps every live message")?;
            }
        }
        if may_scan(messages.subjects.entries.len()) {
            // Otherwise a checkpoint would not load.
            require(
                self.check_counts().is_ok(),
                "the count agrees with the subject index and the removed sequences",
            )?;
            messages.subjects.iter().try_for_each(|entry| messages.check_subject(entry))?;
        }
        if may_scan(messages.overdue.size().count as usize) {
            require(messages.overdue.seqs().all(|seq| messages.is_live(seq)), "overdue messages are live")?;
        }
        if may_scan(messages.tier.objects().len()) {
            messages.check_tier()?;
        }
        Ok(())
    }

    fn check_deliveries(&self, ledger: &Ledger) -> Checked {
        let state = ledger.ack_state();
        // A start sequence, a reset or an archive may put a consumer anywhere. Each leaves it without a delivery.
        if state.delivered_at.is_none() || self.restored_to > 0 {
            return Ok(());
        }
        require(
            state.delivered.stream <= self.last_seq(),
            "a consumer delivers only what the stream has stored",
        )?;
        // The origin's consumers may have seen a commit that never reached its standby.
        require(
            self.site().was_promoted() || state.unacked.keys().next_back() <= Some(&self.stable_seq()),
            "a consumer delivers nothing behind an open transaction",
        )
    }
}

impl Messages {
    fn check_bounds(&self) -> Checked {
        require(!self.first_time_unknown && self.last_unknown.is_empty(), "a command completes its lookups")?;
        require((self.count == 0) == (self.bytes == 0), "a stream has bytes exactly if it has messages")?;
        require(
            self.last_live() <= Some(self.last_used) && self.last_used <= self.last,
            "the skipped sequences at the end have no message",
        )?;
        if self.count > 0 {
            return require(self.is_live(self.first), "the first message is live");
        }
        let is_unused = (self.first, self.last) == (0, 0);
        require(is_unused || self.first == self.last + 1, "an empty stream begins after its last sequence")
    }

    fn check_subject(&self, entry: &SubjectEntry) -> Checked {
        let SubjectEntry { first, last, count, .. } = *entry;
        require(
            self.is_live(last) && (!entry.first_is_exact() || self.is_live(first)),
            "a subject begins and ends with a live message",
        )?;
        require(first + count <= last + 1, "a subject's messages fit between its first and its last")?;
        self.check_purges(entry)?;
        let rule = "a subject's history, if the stream keeps one, lists all its messages";
        let listed = entry.history.as_ref().map_or(0, |history| history.len() as u64);
        if listed == count {
            let ends = entry.history.as_ref().and_then(|list| Some((list.front()?.seq, list.back()?.seq)));
            return require(
                ends == Some((first, last)) && (self.keep_history || self.sweeps.is_enabled),
                rule,
            );
        }
        let may_lack = self.sweeps.has_subject_limit() || (self.sweeps.is_enabled && count == 1);
        require(listed < count && (!self.keep_history || may_lack), rule)
    }

    fn check_tier(&self) -> Checked {
        let (tiered_to, mut previous, mut live) = (self.tier.last().0, 0, 0);
        for object in self.tier.objects().values() {
            require(previous < object.first.0, "the objects in the tier do not overlap")?;
            previous = object.last.0;
            live += self.live_within(object.first.0, object.last.0);
        }
        require(previous <= tiered_to && tiered_to <= self.last, "the tier is a prefix of the stream")?;
        require(live == self.live_within(0, tiered_to), "every tiered message is in an object")?;
        let bytes = self.tier.message_bytes();
        require(
            bytes <= self.bytes
                && (bytes == 0) == (live == 0)
                && (bytes == self.bytes) == (live == self.count),
            "the tiered bytes are those of the tiered messages",
        )
    }
}
