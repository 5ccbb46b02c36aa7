//! Consumers at a change of role: which ones a standby gets, and how they are parked and restored.
//!
//! From feature level 3 on, a promotion loses no consumer. One that it can not restore is *stranded*: it stays parked and counts
//! as needing every message, until a client creates or deletes a consumer of its name.

use std::sync::Arc;

use levee_protocol::api::site::{DIVERGED_FROM_KEY, IMPORT_SITE, Role};
use levee_protocol::api::{
    ConflictEffect, ConsumerConfig, ConsumerConflict, ConsumerCreateAction, ConsumerLimits, DeliverPolicy,
    RetentionPolicy, StreamConfig,
};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::ConsumerState;
use levee_protocol::ids::{ConsumerName, Seq};

use super::{Site, SiteMut};
use crate::consumer::carried::{self, Identity};
use crate::consumer::ledger::parse_filters;
use crate::consumer::{Consumers, CreateRequest, Ledger, restored_ack_state, update};
use crate::mirror::readers;
use crate::old_rules::{Rules, is_carried, takes_fewer_replicas};
use crate::stream::messages::Removals;
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::{Event, ReadFailed, retention};

/// A consumer as a promotion creates it.
struct Restored {
    ledger: Ledger,
    /// How it differs from the origin's.
    adaptation: Option<String>,
}

impl<'a> Site<'a> {
    /// Whether a frozen stream may get this consumer. A standby may have readers of its own, as long as they remove nothing
    /// and a promotion would not replace them.
    pub(in crate::stream) fn may_consume_frozen(self, name: &ConsumerName) -> bool {
        let keeps_acked = self.config().is_none_or(|config| config.retention == RetentionPolicy::Limits);
        self.role() == Role::Standby && keeps_acked && !self.state.parked.contains_key(name)
    }

    /// Whether a consumer of this name is in another site or in a backup, and comes here with a promotion. A new standby does not
    /// know its origin's consumers yet.
    #[must_use]
    pub fn awaits_consumer(self, name: &ConsumerName) -> bool {
        let is_new = self.state.parked.is_empty()
            && self.state.standby().is_some_and(|standby| !standby.has_caught_up);
        let is_imported = self.config().and_then(StreamConfig::standby_of) == Some(IMPORT_SITE);
        if is_imported {
            return self.ends_restore() && self.state.parked.contains_key(name);
        }
        self.is_frozen() && (is_new || self.state.parked.contains_key(name))
    }

    /// Whether a restore has filled the stream, and is about to promote it.
    #[must_use]
    pub fn ends_restore(self) -> bool {
        let is_imported = |config: &StreamConfig| config.standby_of() == Some(IMPORT_SITE);
        let mark = self.recorded_lineage().and_then(|lineage| lineage.promotions.last());
        self.config().is_some_and(is_imported)
            && mark.is_some_and(|mark| mark.is_rollback && mark.after_seq <= self.messages.last)
    }

    /// Whether the readers of a consumer that has just been removed can go on, because only the stream's role has changed.
    #[must_use]
    pub fn outlives_removal(self, name: &ConsumerName, config: &ConsumerConfig) -> bool {
        if config.is_ordered() {
            return self.role() == Role::Fenced
                || self.config().is_some_and(|own| own.metadata.contains_key(DIVERGED_FROM_KEY));
        }
        self.is_frozen() && self.state.parked.contains_key(name)
    }

    /// The consumers that a standby of this stream gets.
    pub(crate) fn replicated_consumers(self) -> impl Iterator<Item = &'a ConsumerName> {
        let is_frozen = self.is_frozen();
        let own = self.consumers.iter();
        let own = own.filter(move |(_, ledger)| !is_frozen && is_carried(ledger.config(), self.level));
        own.map(|(name, _)| name).chain(self.state.parked.keys())
    }

    /// The stream's own consumer of this name, if it is of a kind that moves with the stream.
    pub(super) fn carried_consumer(self, name: &ConsumerName) -> Option<&'a Ledger> {
        self.consumers.get(name).filter(|ledger| is_carried(ledger.config(), self.level))
    }

    /// The state of a consumer that a standby gets.
    pub(crate) fn replicated_consumer(self, name: &ConsumerName) -> Option<ConsumerState> {
        match self.carried_consumer(name).filter(|_| !self.is_frozen()) {
            Some(ledger) => Some(self.document(ledger, Some(Identity::of(ledger)))),
            None => self.state.parked.get(name).cloned(),
        }
    }

    /// The consumers that a promotion could not restore.
    pub fn stranded_consumers(self) -> impl Iterator<Item = &'a ConsumerName> {
        self.state.parked.keys().filter(move |_| !self.is_frozen())
    }

    /// The consumers that would not continue unchanged if this stream, or a standby of it, were promoted with this
    /// configuration. Reads the whole state of each consumer.
    #[must_use]
    pub(crate) fn consumer_conflicts(self, promoted: &StreamConfig) -> Vec<ConsumerConflict> {
        let conflict = |name: &ConsumerName, effect, reason| ConsumerConflict {
            consumer: name.to_string(),
            effect,
            reason,
        };
        let (mut conflicts, mut others) = (Vec::new(), Consumers::default());
        for (name, ledger) in self.consumers.iter().filter(|_| self.is_frozen()) {
            if !self.is_replaced(name, promoted) {
                others.insert(name.clone(), ledger.clone());
            } else if ledger.config().is_durable() {
                let reason =
                    "it was created on the standby, and the origin's consumers take its place; delete it"
                        .to_owned();
                conflicts.push(conflict(name, ConflictEffect::Replaced, reason));
            }
        }
        let rules = rules_for_restoring(promoted);
        for name in self.replicated_consumers() {
            let Some(state) = self.replicated_consumer(name) else { continue };
            let is_stranded = !self.is_frozen() && self.state.parked.contains_key(name);
            match self.restored(name, &state, &others, &rules, 0) {
                restored if is_stranded => {
                    let why = restored.err().map(|why| format!(" ({why})")).unwrap_or_default();
                    let reason = format!(
                        "the last promotion could not restore it{why}; the stream keeps its messages until a consumer of this name is created or deleted"
                    );
                    conflicts.push(conflict(name, ConflictEffect::Blocked, reason));
                }
                Ok(Restored { ledger, adaptation }) => {
                    conflicts
                        .extend(adaptation.map(|reason| conflict(name, ConflictEffect::Adapted, reason)));
                    others.insert(name.clone(), ledger);
                }
                Err(why) => {
                    let reason = format!("{why}; a promotion leaves it parked");
                    conflicts.push(conflict(name, ConflictEffect::Blocked, reason));
                }
            }
        }
        conflicts
    }

    fn document(self, ledger: &Ledger, identity: Option<Identity>) -> ConsumerState {
        let archived = ArchivedConsumer {
            config: ledger.config().clone(),
            state: ledger.archived(Seq(self.messages.last)),
        };
        ConsumerState {
            name: ledger.name().to_string(),
            document: carried::encode(archived, identity).into(),
        }
    }

    /// Whether a promotion drops this consumer of the standby. In a work queue, any could overlap with one of the origin's.
    pub(super) fn is_replaced(self, name: &ConsumerName, promoted: &StreamConfig) -> bool {
        let parked = &self.state.parked;
        parked.contains_key(name) || (promoted.retention != RetentionPolicy::Limits && !parked.is_empty())
    }

    /// The consumer that a promotion makes of a document, or why it can not.
    fn restored(
        self,
        name: &ConsumerName,
        state: &ConsumerState,
        others: &Consumers,
        rules: &StreamConfig,
        log_index: u64,
    ) -> Result<Restored, String> {
        let (mut consumer, identity) = carried::decode(&state.document)
            .map_err(|error| format!("this release can not read it: {error}"))?;
        self.fit_to_messages(&mut consumer);
        let ArchivedConsumer { mut config, state } = consumer;
        let adaptation = readers::remote_site(&config).map(|site| {
            format!(
                "it keeps messages for a stream in site {site}, which must then read from the promoted stream"
            )
        });
        readers::forget_group(&mut config);
        let adaptation = fit_replicas(&mut config, rules, self.level).or(adaptation);
        let defaults = self.settings.and_then(|settings| settings.consumer_defaults_at(self.level));
        let ack_state = restored_ack_state(&config.in_effect(defaults.map(Arc::as_ref)), &state, self.level)?;
        let (action, now) = (ConsumerCreateAction::Create, self.clock);
        let request = CreateRequest { name, config: &config, action, default_max: -1, log_index, now };
        let checked = update::check(request, others, rules, self.level).map_err(|error| error.description)?;
        let mut ledger = Ledger {
            name: name.clone(),
            filters: parse_filters(&checked),
            config: checked,
            created: now,
            began: now,
            incarnation: log_index,
            ack_state,
        };
        if let Some(until) = config.pause_until {
            ledger.pause(until, now);
        }
        if let Some(identity) = identity {
            identity.restore(&mut ledger, Seq(self.messages.last), self.level);
        }
        Ok(Restored { ledger, adaptation })
    }

    /// The origin's consumers may be ahead of what was replicated. New messages will get those sequences, and must not be
    /// taken for delivered.
    fn fit_to_messages(self, consumer: &mut ArchivedConsumer) {
        let (state, last) = (&mut consumer.state, Seq(self.messages.last));
        let waits_for_its_start = state.delivered.consumer_seq == 0
            && consumer.config.deliver_policy == DeliverPolicy::ByStartSequence;
        let last = match waits_for_its_start {
            false => last,
            true if !self.level.promotes_every_consumer() => return,
            // A reader's consumer advances without deliveries.
            true => last.max(Seq(consumer.config.opt_start_seq.saturating_sub(1))),
        };
        self.fit_state(state, last);
        if let Some(lanes) = &mut state.lanes {
            self.fit_state(&mut lanes.state, last);
        }
    }

    fn fit_state(self, state: &mut levee_protocol::archive::consumer::ConsumerState, last: Seq) {
        state.delivered.stream_seq = state.delivered.stream_seq.min(last);
        state.ack_floor.stream_seq = state.ack_floor.stream_seq.min(last);
        if let Some(redelivered) = &mut state.redelivered {
            redelivered.retain(|seq, _| self.messages.is_live(*seq));
        }
        if let Some(pending) = &mut state.pending {
            pending.retain(|seq, _| self.messages.is_live(*seq));
            if pending.is_empty() {
                state.ack_floor = state.delivered;
            }
        }
        if let Some(chosen) = &mut state.chosen {
            chosen.seqs.retain(|seq| *seq <= last);
            chosen.resume = chosen.resume.min(last);
        }
    }
}

impl SiteMut<'_> {
    /// Parks the consumers that a standby gets, and drops the others.
    pub(super) fn park_consumers(&mut self) -> Vec<Event> {
        let mut deleted = Vec::new();
        let names: Vec<ConsumerName> = self.consumers.keys().cloned().collect();
        self.consumers.has_stranded = false;
        for name in names {
            if let Some(ledger) = self.read().carried_consumer(&name) {
                let state = self
                    .read()
                    .document(ledger, self.level.promotes_every_consumer().then(|| Identity::of(ledger)));
                self.state.park(name.clone(), state);
            }
            deleted.extend(self.drop_consumer(&name));
        }
        deleted
    }

    /// Makes consumers of the parked ones, in place of local ones of the same names. Below level 3 it returns them instead, and
    /// the stream restores them as from an archive.
    pub(in crate::stream) fn unpark_consumers(
        &mut self,
        promoted: &StreamConfig,
        log_index: u64,
    ) -> (Vec<Event>, Vec<(ConsumerName, ArchivedConsumer)>) {
        let local = self.consumers.keys().filter(|name| self.read().is_replaced(name, promoted));
        let replaced: Vec<ConsumerName> = local.cloned().collect();
        let mut events: Vec<Event> = replaced.iter().filter_map(|name| self.drop_consumer(name)).collect();
        let (rules, mut archived) = (rules_for_restoring(promoted), Vec::new());
        for (name, state) in self.state.take_parked() {
            if self.level.promotes_every_consumer() {
                match self.read().restored(&name, &state, self.consumers, &rules, log_index) {
                    Ok(Restored { ledger, .. }) => {
                        self.consumers.insert(name.clone(), ledger);
                        events.push(Event::ConsumerCreated { name });
                    }
                    // `consumer_conflicts` finds the reason again.
                    Err(_) => self.state.park(name, state),
                }
            } else if let Ok(mut consumer) = serde_json::from_slice(&state.document) {
                self.read().fit_to_messages(&mut consumer);
                archived.push((name, consumer));
            }
        }
        self.note_stranded();
        (events, archived)
    }

    /// Forgets a stranded consumer. False if there is none of this name.
    pub(in crate::stream) fn give_up_stranded(
        &mut self,
        settings: &Settings,
        name: &ConsumerName,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<bool, ReadFailed> {
        if settings.is_frozen || self.state.parked.remove(name).is_none() {
            return Ok(false);
        }
        self.state.dirty_parked.insert(name.clone());
        self.note_stranded();
        let store = retention::Store { messages: &mut *self.messages, reads, removals };
        retention::stranded_released(settings.config.retention, self.level, self.consumers, store)?;
        self.messages.resolve_bounds(reads)?;
        Ok(true)
    }

    /// Tells retention whether there are stranded consumers.
    pub(in crate::stream) fn note_stranded(&mut self) {
        let has_stranded = self.read().stranded_consumers().next().is_some();
        self.consumers.has_stranded = has_stranded;
    }

    /// Removes a consumer without releasing the messages that it holds.
    fn drop_consumer(&mut self, name: &ConsumerName) -> Option<Event> {
        let ledger = self.consumers.remove(name)?;
        Some(Event::ConsumerDeleted { name: name.clone(), config: Box::new(ledger.config().clone()) })
    }
}

/// Consumers share their stream's replicas, so a number that does not fit the stream can go. Returns what has changed.
fn fit_replicas(config: &mut ConsumerConfig, stream: &StreamConfig, level: FeatureLevel) -> Option<String> {
    let (asked, has) = (config.num_replicas, stream.num_replicas);
    let fits = asked == 0 || asked == has || (asked < has && takes_fewer_replicas(stream, level));
    if fits {
        return None;
    }
    config.num_replicas = 0;
    Some(format!("it asks for {asked} replicas, and gets the {has} of the promoted stream"))
}

/// The configuration that parked consumers are validated against. Limits and subjects bind a consumer only when it is created, and
/// the origin's may have changed since.
fn rules_for_restoring(promoted: &StreamConfig) -> StreamConfig {
    let consumer_limits = ConsumerLimits::default();
    StreamConfig { subjects: Vec::new(), max_consumers: -1, consumer_limits, ..promoted.clone() }
}

#[cfg(test)]
mod tests;
