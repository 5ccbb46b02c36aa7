//! The options in effect for a consumer: its own, and the defaults that its stream has as `levee.consumer.` keys.
//!
//! The result is never stored or shown as the consumer's configuration, which libraries compare with the one that they declare.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::api::consumer_extension::{self, DISCONNECT_GRACE, FAIR, KEY, NAK_DELAYS, PRIORITY};
use crate::api::kept_options::{Metadata, options_of};
use crate::api::options::{PREFIX, Scope};
use crate::api::site::resources::MQTT_PREFIX;
use crate::api::{AckPolicy, ApiError, ConsumerConfig, StreamConfig};

/// The key of a consumer's dead-letter subject.
pub const DEAD_LETTER: &str = consumer_extension::DEAD_LETTER;
/// The key of a stream's default for it.
pub const DEFAULT_DEAD_LETTER: &str = "levee.consumer.dead_letter";
/// The key of a consumer's delivery limit.
pub(crate) const MAX_DELIVER: &str = consumer_extension::MAX_DELIVER;
/// The start of the name of a trigger's consumer.
pub const TRIGGER_PREFIX: &str = "trigger:";
/// The key under which a trigger records how many of its retries do not count against `max_ack_pending`.
pub const TRIGGER_EXTRA_SLOTS: &str = "gateway.extra_slots";
/// The limit on that number.
pub const TRIGGER_EXTRA_SLOTS_MAX: usize = 16_384;
/// The start of every default's key.
pub(super) const DEFAULT_PREFIX: &str = "levee.consumer.";

/// The options that a stream gives to its durable consumers, under the keys that consumers have for them.
#[derive(Debug, Eq, PartialEq)]
pub struct ConsumerDefaults(Metadata);

impl ConsumerDefaults {
    /// `None` if the stream has no valid default. An archive or an earlier release can bring any value.
    #[must_use]
    pub fn of(stream: &StreamConfig) -> Option<Self> {
        let valid = defaults(stream).filter_map(|(key, value)| as_option(stream, key, value).ok());
        let options: Metadata = valid.flatten().collect();
        // A standby only holds them for its promotion. Its own readers could store no dead letter in another standby.
        (!options.is_empty() && stream.standby_of().is_none()).then_some(Self(options))
    }
}

impl ConsumerConfig {
    /// The configuration by which it delivers: with the defaults that it takes, and its limit in the field `max_deliver`.
    #[must_use]
    pub fn in_effect(&self, defaults: Option<&ConsumerDefaults>) -> Cow<'_, Self> {
        let mut config = Cow::Borrowed(self);
        for (key, value) in defaults.into_iter().flat_map(|all| &all.0).filter(|(key, _)| self.inherits(key))
        {
            config.to_mut().metadata.insert(key.clone(), value.clone());
        }
        if let Some(limit) = config.delivery_limit() {
            config.to_mut().max_deliver = limit;
        }
        config
    }

    /// The options in effect by key, each with its value and its source: `consumer`, `field` or `stream`.
    #[must_use]
    pub fn options_in_effect(
        &self,
        defaults: Option<&ConsumerDefaults>,
    ) -> BTreeMap<String, (String, &'static str)> {
        let from = |metadata: &Metadata, source| {
            options_of(metadata).into_iter().map(move |(key, value)| (key, (value, source)))
        };
        let mut all: BTreeMap<_, _> = from(&self.in_effect(defaults).metadata, "stream").collect();
        if self.max_deliver > 0 && self.ack_policy == AckPolicy::Explicit {
            all.insert(MAX_DELIVER.to_owned(), (self.max_deliver.to_string(), "field"));
        }
        all.extend(from(&self.metadata, "consumer"));
        all
    }

    fn inherits(&self, key: &str) -> bool {
        // A trigger has its own retries and dead letters.
        let is_internal = self.direct || self.sourcing || self.durable_name.starts_with(TRIGGER_PREFIX);
        if is_internal || !self.is_durable() || self.ack_policy != AckPolicy::Explicit {
            return false;
        }
        match key {
            _ if self.metadata.contains_key(key) => false,
            DISCONNECT_GRACE => !self.is_push(),
            FAIR | PRIORITY => !self.metadata.contains_key(KEY),
            // A default must not repeat a job that its application runs at most once.
            MAX_DELIVER => self.max_deliver <= 0,
            NAK_DELAYS => !self.nak_uses_backoff(),
            _ => true,
        }
    }
}

/// The keys and values of the defaults that a request sets or changes.
pub fn new_defaults<'a>(
    config: &'a StreamConfig,
    old: Option<&'a StreamConfig>,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    // A standby has the metadata of its origin, whose site may be upgraded first.
    defaults(config).filter(move |(key, value)| {
        config.standby_of().is_none() && old.and_then(|old| old.metadata.get(*key)) != Some(*value)
    })
}

fn defaults(stream: &StreamConfig) -> impl Iterator<Item = (&String, &String)> {
    stream
        .metadata
        .iter()
        .filter(|(key, _)| key.starts_with(DEFAULT_PREFIX) && Scope::Stream.find(key).is_some())
}

/// Validates a default by the rule of its option, and returns the metadata of a consumer that has only this option.
pub(super) fn as_option(stream: &StreamConfig, key: &str, value: &str) -> Result<Metadata, ApiError> {
    let refuse =
        |why| Err(ApiError::stream_invalid_config(format_args!("metadata {key} is {value:?}: {why}")));
    let metadata = [(key.replacen(DEFAULT_PREFIX, PREFIX, 1), value.to_owned())].into();
    let consumer = ConsumerConfig { metadata, ..ConsumerConfig::default() };
    let extensions = consumer.extensions().map_err(|error| {
        ApiError::stream_invalid_config(error.description.replacen(PREFIX, DEFAULT_PREFIX, 1))
    })?;
    if stream.name.starts_with(MQTT_PREFIX) {
        return refuse("MQTT has its own rules for redeliveries");
    }
    if extensions.dead_letter.is_some_and(|subject| consumer.takes(stream, &subject)) {
        return refuse("consumers would get their own dead letters: use a subject of another stream");
    }
    Ok(consumer.metadata)
}
