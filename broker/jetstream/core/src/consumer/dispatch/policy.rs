//! The retry policy in effect, which comes from the consumer's options and its stream's defaults.

use std::borrow::Cow;
use std::sync::Arc;

use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::consumer_policy::ConsumerDefaults;
use levee_protocol::time::{Nanos, Timestamp};

use super::Dispatch;
use crate::consumer::backoff::wait_after;
use crate::old_rules::Rules;
use crate::stream::StreamMachine;

#[derive(Debug)]
pub(super) struct Policy {
    defaults: Option<Arc<ConsumerDefaults>>,
    /// The ledger's configuration, unless it is the one in effect.
    stored: Option<Box<ConsumerConfig>>,
    nak_delays: Vec<Nanos>,
    pub(super) has_lanes: bool,
}

impl Policy {
    pub(super) fn of(stream: &StreamMachine) -> Self {
        let (defaults, has_lanes) = (stream.consumer_defaults().cloned(), stream.level().has_lanes());
        Self { defaults, stored: None, nak_delays: Vec::new(), has_lanes }
    }

    /// Adopts the ledger's configuration, and returns the one in effect.
    pub(super) fn resolve(&mut self, stored: &ConsumerConfig) -> ConsumerConfig {
        let config = stored.in_effect(self.defaults.as_deref());
        self.stored = matches!(config, Cow::Owned(_)).then(|| Box::new(stored.clone()));
        self.nak_delays = config.nak_delays().unwrap_or_default();
        config.into_owned()
    }
}

impl Dispatch {
    /// The configuration that clients see.
    pub(super) fn stored_config(&self) -> &ConsumerConfig {
        self.policy.stored.as_deref().unwrap_or(&self.config)
    }

    /// Adopts the stream's defaults and feature level. Every poll calls it, so it compares the defaults by their addresses.
    pub(super) fn follow_defaults(&mut self, stream: &StreamMachine, now: Timestamp) {
        let (defaults, has_lanes) = (stream.consumer_defaults(), stream.level().has_lanes());
        if defaults.map(Arc::as_ptr) == self.policy.defaults.as_ref().map(Arc::as_ptr)
            && has_lanes == self.policy.has_lanes
        {
            return;
        }
        (self.policy.defaults, self.policy.has_lanes) = (defaults.cloned(), has_lanes);
        // If the ledger has changed too, `on_configured` follows.
        if let Some(ledger) = stream.consumer(&self.name).filter(|ledger| self.is_current(ledger)) {
            self.configure(ledger, now);
        }
    }

    /// How long a nak of this attempt waits if it names no delay.
    pub(super) fn nak_delay(&self, attempt: u32) -> Nanos {
        let delays = &self.policy.nak_delays;
        match delays.get(attempt.saturating_sub(1) as usize).or_else(|| delays.last()) {
            Some(delay) => *delay,
            None if self.config.nak_uses_backoff() => wait_after(&self.config, attempt),
            None => Nanos::ZERO,
        }
    }
}
