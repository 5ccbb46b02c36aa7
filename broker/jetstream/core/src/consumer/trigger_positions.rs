//! The triggers of a stream, ordered by the first message that each has yet to finish. A command costs a lookup for each trigger
//! that it changes, however many there are.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::ids::{ConsumerName, Seq};

use super::Ledger;
use super::set::is_trigger;

/// Derived from the ledgers.
#[derive(Debug, Default)]
pub(super) struct TriggerPositions {
    by_name: BTreeMap<ConsumerName, Seq>,
    by_seq: BTreeSet<(Seq, ConsumerName)>,
    changed: BTreeSet<ConsumerName>,
}

impl TriggerPositions {
    /// Takes any consumer that is about to change.
    #[inline]
    pub(super) fn note_change(&mut self, name: &ConsumerName) {
        // The consumer of a schedule has another colon, and never reads.
        if name.as_str().strip_prefix(TRIGGER_PREFIX).is_some_and(|rest| rest.matches(':').count() == 1) {
            self.changed.insert(name.clone());
        }
    }

    #[inline]
    pub(super) fn update(&mut self, ledgers: &BTreeMap<ConsumerName, Ledger>) {
        while let Some(name) = self.changed.pop_first() {
            if let Some(seq) = self.by_name.remove(&name) {
                self.by_seq.remove(&(seq, name.clone()));
            }
            if let Some(ledger) = ledgers.get(&name).filter(|ledger| is_trigger(&name, &ledger.config)) {
                // Not the exhausted messages, which nothing would ever settle.
                let state = &ledger.ack_state;
                let seq = state.unacked.keys().take(1).copied().fold(state.first_undelivered(), Seq::min);
                self.by_seq.insert((seq, name.clone()));
                self.by_name.insert(name, seq);
            }
        }
    }

    /// As of the last update, lowest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(Seq, ConsumerName)> {
        self.by_seq.iter()
    }
}
