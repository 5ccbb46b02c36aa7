//! Consumer lifecycle: consumers are created, updated and deleted by commands in their stream's log.

use std::borrow::Cow;
use std::sync::Arc;

use levee_protocol::api::consumer_policy::{ConsumerDefaults, TRIGGER_PREFIX};
use levee_protocol::api::{ApiError, ConsumerConfig, ConsumerCreateAction, DeliverPolicy, SpanState};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;

use super::messages::Removals;
use super::outcome::{ConsumerCreated, Event, Outcome, Reply};
use super::reads::Reads;
use super::state::Settings;
use super::view::{MessageView, ReadFailed};
use super::{StreamMachine, retention};
use crate::consumer::{CreateRequest, Creation, Ledger, span, update};
use crate::old_rules::Rules;

impl StreamMachine {
    /// The state of a consumer, if it is a part of one that spans partitions.
    #[must_use]
    pub fn span(&self, name: &ConsumerName) -> Option<SpanState> {
        span::state_of(self.consumers.get(name)?, self.config()?, self.level)
    }

    /// Whether a create request would change anything now, or why it would be rejected.
    pub fn would_change_consumer(&self, request: CreateRequest<'_>) -> Result<bool, ApiError> {
        let stream = self.config().ok_or_else(ApiError::not_available)?;
        let config = update::check(request, &self.consumers, stream, self.level)?;
        Ok(self.consumers.get(request.name).is_none_or(|existing| *existing.config() != config))
    }

    /// Its default options for consumers.
    pub(crate) fn consumer_defaults(&self) -> Option<&Arc<ConsumerDefaults>> {
        self.settings.as_ref()?.consumer_defaults_at(self.level)
    }

    /// The configuration by which a consumer delivers in this stream.
    #[must_use]
    pub fn in_effect<'a>(&self, config: &'a ConsumerConfig) -> Cow<'a, ConsumerConfig> {
        config.in_effect(self.consumer_defaults().map(Arc::as_ref))
    }

    /// The events that wake the durable consumers if their defaults have changed.
    pub(super) fn defaults_changed(&self, before: &Settings, after: &Settings) -> Vec<Event> {
        if before.consumer_defaults == after.consumer_defaults {
            return Vec::new();
        }
        let durable = self.consumers.iter().filter(|(_, ledger)| ledger.config().is_durable());
        durable.map(|(name, _)| Event::ConsumerUpdated { name: name.clone() }).collect()
    }

    pub(super) fn create_consumer(
        &mut self,
        settings: &Settings,
        request: CreateRequest<'_>,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let creation = update::decide(request, &self.consumers, self, view)?;
        self.store_consumer(settings, request.name.clone(), creation, view)
    }

    pub(super) fn copy_consumer(
        &mut self,
        settings: &Settings,
        name: &ConsumerName,
        config: &ConsumerConfig,
        log_index: u64,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let action = ConsumerCreateAction::CreateOrUpdate;
        let request = CreateRequest { name, config, action, default_max: 0, log_index, now: self.clock };
        let checked = span::copied(name, config, &self.consumers, &settings.config, self.level);
        let creation = update::creation(request, checked, self, view)?;
        self.store_consumer(settings, name.clone(), creation, view)
    }

    pub(super) fn advance_consumer(
        &mut self,
        name: &ConsumerName,
        incarnation: u64,
        state: SpanState,
    ) -> Outcome {
        let is_meant =
            |ledger: &&mut Ledger| ledger.incarnation() == incarnation && ledger.config().span().is_some();
        let Some(ledger) = self.consumers.get_mut(name).filter(is_meant) else {
            return Outcome::reply(Reply::Rejected(ApiError::consumer_not_found()));
        };
        ledger.advance_span(state);
        let mut outcome = Outcome::reply(Reply::None);
        outcome.events.push(Event::ConsumerUpdated { name: name.clone() });
        outcome
    }

    fn store_consumer(
        &mut self,
        settings: &Settings,
        name: ConsumerName,
        creation: Creation,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        let mut created = false;
        let mut changed = true;
        match creation {
            Creation::Rejected(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
            Creation::Unchanged => changed = false,
            Creation::Created(ledger) => {
                created = true;
                self.consumers.insert(name.clone(), *ledger);
                self.site_mut().give_up_stranded(settings, &name, &reads, &mut removals)?;
            }
            Creation::Updated(config) => {
                if let Some(before) = self.consumers.update(&name, *config) {
                    let store = retention::Store {
                        messages: &mut self.messages,
                        reads: &reads,
                        removals: &mut removals,
                    };
                    retention::released(
                        settings.config.retention,
                        self.level,
                        &self.consumers,
                        &before,
                        store,
                    )?;
                    self.messages.resolve_bounds(&reads)?;
                }
            }
        }
        let mut outcome = Outcome::removed(
            removals,
            Reply::Consumer(Box::new(ConsumerCreated { name: name.clone(), created })),
        );
        if created {
            outcome.events.push(Event::ConsumerCreated { name });
        } else if changed {
            outcome.events.push(Event::ConsumerUpdated { name });
        }
        Ok(outcome)
    }

    pub(super) fn delete_consumer(
        &mut self,
        settings: &Settings,
        name: &ConsumerName,
        incarnation: Option<u64>,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        if incarnation.is_none() && self.site_mut().give_up_stranded(settings, name, &reads, &mut removals)? {
            let config =
                Box::new(ConsumerConfig { durable_name: name.to_string(), ..ConsumerConfig::default() });
            let mut outcome = Outcome::removed(removals, Reply::ConsumerDeleted);
            outcome.events.insert(0, Event::ConsumerDeleted { name: name.clone(), config });
            return Ok(outcome);
        }
        let is_meant = |ledger: &Ledger| incarnation.is_none_or(|meant| meant == ledger.incarnation());
        if !self.consumers.get(name).is_some_and(is_meant) {
            return Ok(Outcome::reply(Reply::Rejected(ApiError::consumer_not_found())));
        }
        let ledger = self.consumers.remove(name).expect("the consumer was looked up above");
        let store = retention::Store { messages: &mut self.messages, reads: &reads, removals: &mut removals };
        retention::released(settings.config.retention, self.level, &self.consumers, &ledger, store)?;
        self.messages.resolve_bounds(&reads)?;
        let mut outcome = Outcome::removed(removals, Reply::ConsumerDeleted);
        let config = Box::new(ledger.config().clone());
        outcome.events.insert(0, Event::ConsumerDeleted { name: name.clone(), config });
        Ok(outcome)
    }

    pub(super) fn pause_consumer(&mut self, name: &ConsumerName, until: Timestamp) -> Outcome {
        let Some(ledger) = self.consumers.get_mut(name) else {
            return Outcome::reply(Reply::Rejected(ApiError::consumer_not_found()));
        };
        ledger.pause(until, self.clock);
        let until = ledger.paused_until(self.clock).unwrap_or(Timestamp::ZERO);
        let mut outcome = Outcome::reply(Reply::Paused { until });
        outcome.events.push(Event::ConsumerUpdated { name: name.clone() });
        outcome
    }

    /// Resets a consumer to `seq`. The log index separates progress reports before the reset from later ones.
    pub(super) fn reset_consumer(
        &mut self,
        settings: &Settings,
        name: &ConsumerName,
        seq: Seq,
        log_index: u64,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let reads = Reads::stored_only(view);
        let Some(ledger) = self.consumers.get(name) else {
            return Ok(Outcome::reply(Reply::Rejected(ApiError::consumer_not_found())));
        };
        if let Err(why) = may_start_at(ledger.config(), seq, self, view)? {
            return Ok(Outcome::reply(Reply::Rejected(ApiError::invalid_reset(why))));
        }
        let before = ledger.clone();
        let ledger = self.consumers.get_mut(name).expect("the consumer was looked up above");
        ledger.reset(seq, log_index, self.clock);
        let seq = ledger.ack_state().floor().stream.next();
        // An idle trigger moves its consumer forward at any time, which must not undo a redrive.
        if self.level.trigger_keeps_returns()
            && name.as_str().starts_with(TRIGGER_PREFIX)
            && seq > before.ack_state.delivered.stream
        {
            ledger.ack_state.keep_returns(&before.ack_state);
        }
        let mut removals = Removals::default();
        let store = retention::Store { messages: &mut self.messages, reads: &reads, removals: &mut removals };
        retention::released(settings.config.retention, self.level, &self.consumers, &before, store)?;
        self.messages.resolve_bounds(&reads)?;
        let mut outcome = Outcome::removed(removals, Reply::Reset { seq });
        outcome.events.push(Event::ConsumerUpdated { name: name.clone() });
        Ok(outcome)
    }
}

/// Checks that the consumer's deliver policy allows a reset to `seq`. The error texts are nats-server's.
fn may_start_at(
    config: &ConsumerConfig,
    seq: Seq,
    stream: &StreamMachine,
    view: &dyn MessageView,
) -> Result<Result<(), &'static str>, ReadFailed> {
    if seq == Seq::NONE {
        return Ok(Ok(()));
    }
    Ok(match config.deliver_policy {
        DeliverPolicy::All => Ok(()),
        DeliverPolicy::ByStartSequence if seq.0 < config.opt_start_seq => Err("below start seq"),
        DeliverPolicy::ByStartSequence => Ok(()),
        DeliverPolicy::ByStartTime => {
            let first = match config.opt_start_time {
                Some(at) => stream.first_since(at, view)?,
                None => Seq::NONE,
            };
            if seq < first { Err("below start time") } else { Ok(()) }
        }
        DeliverPolicy::Last | DeliverPolicy::LastPerSubject | DeliverPolicy::New => Err("not allowed"),
    })
}
