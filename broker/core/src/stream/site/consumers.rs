//! Consumers at a change of role: which ones a standby gets, and how they are parked and restored.

use levee_protocol::api::DeliverPolicy;
use levee_protocol::api::site::Role;
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feed::ConsumerState;
use levee_protocol::ids::{ConsumerName, Seq};

use crate::stream::state::Settings;
use crate::stream::{Event, MessageView, ReadFailed, StreamMachine};

impl StreamMachine {
    /// Whether a frozen stream may get this consumer. A standby may have readers of its own, as long as they remove nothing
    /// and a promotion would not replace them.
    pub(in crate::stream) fn may_consume_frozen(&self, name: &ConsumerName) -> bool {
        self.role() == Role::Standby && !self.acks_remove() && !self.site.parked.contains_key(name)
    }

    /// The consumers that a standby of this stream gets.
    pub(crate) fn replicated_consumers(&self) -> impl Iterator<Item = &ConsumerName> {
        let is_frozen = self.is_frozen();
        let own = self.consumers.iter().filter(move |(_, ledger)| !is_frozen && ledger.config().is_durable());
        own.map(|(name, _)| name).chain(self.site.parked.keys())
    }

    /// The state of one of them.
    pub(crate) fn replicated_consumer(&self, name: &ConsumerName) -> Option<ConsumerState> {
        if self.is_frozen() {
            return self.site.parked.get(name).cloned();
        }
        let ledger = self.consumers.get(name).filter(|ledger| ledger.config().is_durable())?;
        let archived =
            ArchivedConsumer { config: ledger.config().clone(), state: ledger.archived(self.last_seq()) };
        Some(ConsumerState::new(name.as_str(), &archived))
    }

    /// Parks the consumers that a standby gets, and drops the others.
    pub(super) fn park_consumers(&mut self) -> Vec<Event> {
        let mut deleted = Vec::new();
        let names: Vec<ConsumerName> = self.consumers.keys().cloned().collect();
        for name in names {
            if let Some(state) = self.replicated_consumer(&name) {
                self.site.park(name.clone(), state);
            }
            deleted.extend(self.drop_consumer(&name));
        }
        deleted
    }

    /// Makes consumers of the parked ones, in place of local ones of the same names.
    pub(in crate::stream) fn unpark_consumers(
        &mut self,
        settings: &Settings,
        log_index: u64,
        view: &dyn MessageView,
    ) -> Result<Vec<Event>, ReadFailed> {
        let mut events = Vec::new();
        let parked = self.site.take_parked();
        let has_queue_rules = self.acks_remove() && !parked.is_empty();
        // In a work queue, any local consumer could overlap with one of the origin's.
        let local = self.consumers.keys().filter(|name| has_queue_rules || parked.contains_key(*name));
        let replaced: Vec<ConsumerName> = local.cloned().collect();
        for name in &replaced {
            events.extend(self.drop_consumer(name));
        }
        for (name, state) in parked {
            let Ok(mut consumer) = serde_json::from_slice(&state.document) else { continue };
            self.fit_to_messages(&mut consumer);
            self.restore_consumer(settings, log_index, (&name, &consumer), view)?;
            if self.consumers.contains_key(&name) {
                events.push(Event::ConsumerCreated { name });
            }
        }
        Ok(events)
    }

    /// The origin's consumers may be ahead of what was replicated. New messages will get those sequences, and must not be
    /// taken for delivered.
    fn fit_to_messages(&self, consumer: &mut ArchivedConsumer) {
        let (state, last) = (&mut consumer.state, self.last_seq());
        let waits_for_its_start = state.delivered.consumer_seq == 0
            && consumer.config.deliver_policy == DeliverPolicy::ByStartSequence;
        if waits_for_its_start {
            return;
        }
        state.delivered.stream_seq = state.delivered.stream_seq.min(last);
        state.ack_floor.stream_seq = state.ack_floor.stream_seq.min(last);
        if let Some(redelivered) = &mut state.redelivered {
            redelivered.retain(|seq, _| self.is_live(Seq(*seq)));
        }
        if let Some(pending) = &mut state.pending {
            pending.retain(|seq, _| self.is_live(Seq(*seq)));
            if pending.is_empty() {
                state.ack_floor = state.delivered;
            }
        }
        if let Some(chosen) = &mut state.chosen {
            chosen.seqs.retain(|seq| *seq <= last);
            chosen.resume = chosen.resume.min(last);
        }
    }

    /// Removes a consumer without releasing the messages that it holds.
    fn drop_consumer(&mut self, name: &ConsumerName) -> Option<Event> {
        let ledger = self.consumers.remove(name)?;
        self.dirty_consumers.insert(name.clone());
        Some(Event::ConsumerDeleted { name: name.clone(), config: Box::new(ledger.config().clone()) })
    }
}
