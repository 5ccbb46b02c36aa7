//! Secure deletes between sites. Feature level 3.
//!
//! A removal does not say whether it was secure, and a standby may be offline when it happens. So the origin keeps its latest
//! secure deletes in its state, and the standby erases those messages when it removes them.

use std::collections::{BTreeSet, VecDeque};

use levee_protocol::command::StreamCommand;
use levee_protocol::feed::Erasures;
use levee_protocol::ids::Seq;
use serde::{Deserialize, Serialize};

use super::{Site, SiteMut};
use crate::old_rules::Rules;
use crate::stream::{Change, Outcome, Reply};
use crate::threshold::Threshold;

/// Secure deletes whose sequences are kept.
const RECENT_MAX: Threshold<usize> = Threshold::new("feed.erasures", if cfg!(test) { 4 } else { 1024 }, 2);

/// Field names are persisted.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct ErasureLog {
    count: u64,
    /// Oldest first.
    recent: VecDeque<u64>,
    /// Of a standby: messages to erase when they are removed.
    pending: BTreeSet<u64>,
    /// Of a standby that has missed secure deletes: until its next cut, it erases all that it removes up to this sequence.
    missed_through: u64,
}

impl ErasureLog {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn push(&mut self, seq: u64) {
        if self.recent.len() == RECENT_MAX.get() {
            self.recent.pop_front();
        }
        self.recent.push_back(seq);
    }
}

impl Site<'_> {
    /// How many secure deletes the stream has recorded for its standbys, or has been sent by its origin.
    pub(crate) fn erasure_count(self) -> u64 {
        self.state.common.erasures.count
    }

    /// The secure deletes for a standby that knows `count` of them.
    pub(crate) fn erasures_since(self, count: u64) -> Option<Erasures> {
        let log = &self.state.common.erasures;
        // The standby is ahead if the origin has lost some in a rollback.
        let new =
            log.count.checked_sub(count).and_then(|new| usize::try_from(new).ok()).unwrap_or(usize::MAX);
        let seqs = log.recent.iter().skip(log.recent.len().saturating_sub(new)).copied();
        (new > 0).then(|| Erasures { count: log.count, seqs: seqs.collect() })
    }

    /// The messages that this standby still has and its origin has erased.
    pub(super) fn pending_erasures(self) -> Vec<u64> {
        self.state.common.erasures.pending.iter().copied().collect()
    }
}

impl SiteMut<'_> {
    pub(super) fn follow_erasures(&mut self, Erasures { count, seqs }: &Erasures) {
        if !self.level.replicates_erasures() {
            return;
        }
        let log = &mut self.state.edit().erasures;
        let known = count.saturating_sub(seqs.len() as u64);
        if known > log.count {
            log.missed_through = self.messages.last;
        }
        if known != log.count {
            log.recent.clear();
        }
        log.count = *count;
        seqs.iter().for_each(|seq| log.push(*seq));
        log.pending.extend(seqs.iter().filter(|seq| self.messages.is_live(**seq)));
    }

    /// Fills in which of a command's removals are secure deletes.
    #[inline]
    pub(in crate::stream) fn note_erasures(&mut self, command: &StreamCommand, outcome: &mut Outcome) {
        let log = &self.state.common.erasures;
        if !log.pending.is_empty() || log.missed_through > 0 {
            self.erase_followed(outcome);
        } else if let (StreamCommand::EraseMessage { seq, .. }, Reply::Deleted) = (command, &outcome.reply) {
            outcome.erased.push(*seq);
            // A promoted stream's former origin is about to become its standby.
            if self.read().is_replicated() && self.level.replicates_erasures() {
                let log = &mut self.state.edit().erasures;
                log.count += 1;
                log.push(seq.0);
            }
        }
    }

    fn erase_followed(&mut self, outcome: &mut Outcome) {
        let has_cut = self.state.cut().is_some();
        let log = &mut self.state.edit().erasures;
        for change in &outcome.changes {
            if let Change::Removed { first, last } = change {
                outcome.erased.extend((first.0..=last.0.min(log.missed_through)).map(Seq));
                outcome.erased.extend(log.pending.range(first.0..=last.0).copied().map(Seq));
            }
        }
        outcome.erased.sort_unstable();
        outcome.erased.dedup();
        if has_cut {
            log.pending.retain(|seq| outcome.erased.binary_search(&Seq(*seq)).is_err());
        } else {
            (log.pending, log.missed_through) = (BTreeSet::new(), 0);
        }
    }
}
