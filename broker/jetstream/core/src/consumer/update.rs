//! Creates or updates a consumer: what may change, and the rules between the consumers of one stream.
//!
//! `protocol` validates a configuration in isolation. Rules that depend on connected clients (a deliver
//! subject changes only while unbound) are checked by the leader before it proposes.

use levee_protocol::api::consumer_check::INACTIVE_THRESHOLD_DEFAULT;
use levee_protocol::api::stream_check::{Adjust, ServerLimits, consumers_max};
use levee_protocol::api::{ApiError, ConsumerConfig, ConsumerCreateAction, RetentionPolicy, StreamConfig};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::ConsumerName;
use levee_protocol::subject::{Filter, find_collision};
use levee_protocol::time::Timestamp;

use crate::consumer::ledger::{Ledger, parse_filters};
use crate::consumer::set::is_trigger;
use crate::consumer::start::initial_ack_state;
use crate::consumer::{Consumers, span};
use crate::old_rules::{self, DEFERRED_MAX, Rules};
use crate::stream::retention::only_copies;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// The triggers and schedules of a stream for which no limit is configured. An idle one costs less than another consumer.
const TRIGGERS_MAX_DEFAULT: usize = 10_000;

/// A request to create or update a consumer.
#[derive(Clone, Copy, Debug)]
pub struct CreateRequest<'a> {
    /// The consumer's name.
    pub name: &'a ConsumerName,
    /// The requested configuration, before defaults.
    pub config: &'a ConsumerConfig,
    /// Create only, update only, or either.
    pub action: ConsumerCreateAction,
    /// The consumer limit for a stream that sets none, as in `ServerLimits`.
    pub default_max: i64,
    /// The log index of the command.
    pub log_index: u64,
    /// The time of the command.
    pub now: Timestamp,
}

/// The outcome of a create or update request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Creation {
    /// A new consumer, to be stored under its name.
    Created(Box<Ledger>),
    /// A new configuration for the existing consumer, to be applied with [`Ledger::update`].
    Updated(Box<ConsumerConfig>),
    /// The consumer already exists with this configuration.
    Unchanged,
    /// The request violates a rule.
    Rejected(ApiError),
}

/// Decides on a request, given all consumers of the stream.
pub(crate) fn decide(
    request: CreateRequest<'_>,
    consumers: &Consumers,
    stream: &StreamMachine,
    view: &dyn MessageView,
) -> Result<Creation, ReadFailed> {
    let Some(stream_config) = stream.config() else {
        return Ok(Creation::Rejected(ApiError::stream_not_found()));
    };
    let checked = check(request, consumers, stream_config, stream.level());
    creation(request, checked, stream, view)
}

/// What follows from the configuration to store.
pub(crate) fn creation(
    request: CreateRequest<'_>,
    checked: Result<ConsumerConfig, ApiError>,
    stream: &StreamMachine,
    view: &dyn MessageView,
) -> Result<Creation, ReadFailed> {
    let config = match checked {
        Ok(config) => config,
        Err(error) => return Ok(Creation::Rejected(error)),
    };
    if let Some(existing) = stream.consumer(request.name) {
        let unchanged = existing.config == config;
        return Ok(if unchanged { Creation::Unchanged } else { Creation::Updated(Box::new(config)) });
    }
    let filters = parse_filters(&config);
    let marks = initial_ack_state(&config, &filters, stream, view)?;
    Ok(Creation::Created(Box::new(Ledger {
        name: request.name.clone(),
        config,
        filters,
        created: request.now,
        began: request.now,
        incarnation: request.log_index,
        ack_state: marks,
    })))
}

/// The configuration to store, with its defaults, if the request is valid in such a stream.
pub(crate) fn check(
    request: CreateRequest<'_>,
    consumers: &Consumers,
    stream_config: &StreamConfig,
    level: FeatureLevel,
) -> Result<ConsumerConfig, ApiError> {
    let existing = consumers.get(request.name);
    let mut config = request.config.clone();
    if let Some(existing) = existing.filter(|_| request.action != ConsumerCreateAction::Create)
        && !config.is_durable()
    {
        // A durable consumer stays durable if the update omits `durable_name`.
        config.durable_name.clone_from(&existing.config.durable_name);
    }
    // The leader checked its server limits before proposing. The checks here give the same result on every
    // replica.
    config.apply_defaults_and_validate(stream_config, &ServerLimits::default(), Adjust::Silently)?;
    if (1..stream_config.num_replicas).contains(&config.num_replicas)
        && !old_rules::takes_fewer_replicas(stream_config, level)
    {
        return Err(ApiError::consumer_replicas_not_retention());
    }
    old_rules::check_options(&config, level)?;
    if !level.allows_overlapping_filters() && find_collision(&config.filter_subjects).is_some() {
        return Err(ApiError::filter_subjects_overlap());
    }
    // This stream's leader creates sourcing consumers for its own bookkeeping; nothing is delivered to them.
    if !config.sourcing
        && let Some(feature) = config.unsupported_yet()
    {
        return Err(ApiError::consumer_create_failed(format_args!("{feature} are not supported yet")));
    }
    if let Some(existing) = existing {
        config.pause_until = existing.config.pause_until;
        if config.is_durable() && !existing.config.is_durable() && config.inactive_threshold.is_zero() {
            // As in nats-server, the update that adds a durable name keeps the default inactive threshold.
            config.inactive_threshold = INACTIVE_THRESHOLD_DEFAULT;
        }
    }
    config.store_metadata();
    if let Some(part) = existing.and_then(|part| Some((part, span::state_of(part, stream_config, level)?))) {
        config = span::requested(config, part, stream_config)?;
    }
    match (existing, request.action) {
        (Some(existing), ConsumerCreateAction::Create) if existing.config != config => {
            return Err(ApiError::consumer_already_exists());
        }
        (Some(existing), _) => {
            check_changes(&existing.config, &config)?;
            check_extensions(existing, &config, level)?;
            check_added_filters(existing, &config, level)?;
        }
        (None, ConsumerCreateAction::Update) => return Err(ApiError::consumer_does_not_exist()),
        (None, _) => check_consumer_limit(request, consumers, stream_config, level)?,
    }
    if stream_config.retention == RetentionPolicy::WorkQueue && !only_copies(&config, level) {
        check_work_queue(request.name, &config, consumers, level)?;
    }
    Ok(config)
}

/// Rejects changes to immutable fields, in the order and with the texts of NATS.
pub(super) fn check_changes(old: &ConsumerConfig, new: &ConsumerConfig) -> Result<(), ApiError> {
    let fixed =
        |field: &str| Err(ApiError::consumer_create_failed(format_args!("{field} can not be updated")));
    if old.deliver_policy != new.deliver_policy {
        return fixed("deliver policy");
    }
    if old.opt_start_seq != new.opt_start_seq {
        return fixed("start sequence");
    }
    if old.opt_start_time != new.opt_start_time {
        return fixed("start time");
    }
    if old.ack_policy != new.ack_policy {
        return fixed("ack policy");
    }
    if old.replay_policy != new.replay_policy {
        return fixed("replay policy");
    }
    if old.idle_heartbeat != new.idle_heartbeat {
        return fixed("heart beats");
    }
    if old.flow_control != new.flow_control {
        return fixed("flow control");
    }
    if old.is_push() != new.is_push() {
        let change =
            if new.is_push() { "pull consumer to push based" } else { "push consumer to pull based" };
        return Err(ApiError::consumer_create_failed(format_args!("can not update {change}")));
    }
    if old.max_waiting != new.max_waiting {
        return fixed("max waiting");
    }
    if old.mem_storage != new.mem_storage {
        return fixed("storage type");
    }
    if old.direct != new.direct {
        return fixed("direct");
    }
    if old.sourcing != new.sourcing {
        return fixed("sourcing");
    }
    Ok(())
}

/// Rejects extension changes that would break the rules under which in-flight messages were delivered.
pub(super) fn check_extensions(
    existing: &Ledger,
    new: &ConsumerConfig,
    level: FeatureLevel,
) -> Result<(), ApiError> {
    let (old, new) = (existing.config.extensions().unwrap_or_default(), new.extensions()?);
    if old.key != new.key {
        let why = "metadata levee.key can not be updated: create another consumer";
        return Err(ApiError::consumer_extension_invalid(why));
    }
    let waiting = existing.ack_state.num_dead();
    // Dead letters that wait for the stream's default subject must not keep an application from starting.
    let is_own = old.dead_letter.is_some() || !level.keeps_dead_without_a_subject();
    if is_own && new.dead_letter.is_none() && waiting > 0 {
        return Err(ApiError::consumer_extension_invalid(format_args!(
            "metadata levee.dead_letter can not be removed while {waiting} dead letters wait to be stored: give them a \
             subject that a stream captures"
        )));
    }
    Ok(())
}

/// Lanes read far ahead of their deliveries, so an added filter would skip messages that a plain consumer has yet to reach.
fn check_added_filters(existing: &Ledger, new: &ConsumerConfig, level: FeatureLevel) -> Result<(), ApiError> {
    let (marks, old) = (&existing.ack_state, &existing.filters);
    // A busy keyed consumer always has a few deferred messages, and 0.7.0 lets its application add a filter.
    let tolerated = if new.extensions()?.key.is_some() { DEFERRED_MAX } else { 0 };
    let waiting = marks.deferred.len();
    // The gateway keeps a trigger's filters in line with its bindings, and cannot wait.
    let is_ahead = waiting > tolerated && marks.has_passed() && !is_trigger(&existing.name, new);
    if !level.has_lanes() || !is_ahead || old.is_empty() {
        return Ok(());
    }
    let is_known = |filter: &Filter| {
        if filter.is_literal() {
            old.matches(filter.as_bytes())
        } else {
            old.iter().any(|it| filter.is_subset_of(it))
        }
    };
    let filters = parse_filters(new);
    if filters == *old || (!filters.is_empty() && filters.iter().all(is_known)) {
        return Ok(());
    }
    Err(ApiError::consumer_extension_invalid(format_args!(
        "the filters can not be widened while {waiting} messages wait in lanes, because older messages that they add would be \
         skipped: let the workers finish the backlog, or pause and reset the consumer first"
    )))
}

/// A configured limit counts all consumers. Without one, triggers have their own.
fn check_consumer_limit(
    CreateRequest { name, config, default_max, .. }: CreateRequest<'_>,
    consumers: &Consumers,
    stream: &StreamConfig,
    level: FeatureLevel,
) -> Result<(), ApiError> {
    // Consumers that servers create internally do not count against the limit.
    if config.direct || config.sourcing {
        return Ok(());
    }
    let max = if stream.max_consumers > 0 { stream.max_consumers } else { consumers_max(default_max) };
    let Ok(max) = usize::try_from(max) else { return Ok(()) };
    let is_full = if stream.max_consumers > 0 || default_max != 0 || !level.counts_triggers_apart() {
        consumers.count_limited() >= max
    } else if is_trigger(name, config) {
        consumers.count_triggers() >= TRIGGERS_MAX_DEFAULT
    } else {
        consumers.count_limited() - consumers.count_triggers() >= max
    };
    if is_full { Err(ApiError::maximum_consumers_reached()) } else { Ok(()) }
}

/// Every message of a work queue has exactly one consumer, besides those of mirrors and sources.
pub(super) fn check_work_queue(
    name: &ConsumerName,
    config: &ConsumerConfig,
    consumers: &Consumers,
    level: FeatureLevel,
) -> Result<(), ApiError> {
    let filters = parse_filters(config);
    let is_worker = |ledger: &Ledger| !only_copies(&ledger.config, level);
    let workers = consumers.len() - consumers.count_copies(level);
    if filters.is_empty() && workers > usize::from(consumers.get(name).is_some_and(is_worker)) {
        return Err(ApiError::workqueue_multiple_unfiltered());
    }
    if consumers.overlap(&filters, |other| other.name != *name && is_worker(other)) {
        return Err(ApiError::workqueue_filter_not_unique());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use levee_protocol::subject::Filters;

    use super::*;
    use crate::consumer::settle::AckState;

    #[test]
    fn a_readers_consumer_does_not_count_against_the_limit() {
        let stream = StreamConfig { max_consumers: 1, ..StreamConfig::default() };
        let config = |sourcing| ConsumerConfig { sourcing, ..ConsumerConfig::default() };
        let has_room = |other, new| {
            let name = ConsumerName::parse("other").unwrap();
            let ledger = Ledger {
                name: name.clone(),
                config: config(other),
                filters: Filters::default(),
                created: Timestamp::ZERO,
                began: Timestamp::ZERO,
                incarnation: 1,
                ack_state: AckState::default(),
            };
            let mut consumers = Consumers::default();
            consumers.insert(name, ledger);
            let (name, action) = (ConsumerName::parse("new").unwrap(), ConsumerCreateAction::Create);
            let (config, now) = (config(new), Timestamp::ZERO);
            let request =
                CreateRequest { name: &name, config: &config, action, default_max: 0, log_index: 2, now };
            check_consumer_limit(request, &consumers, &stream, FeatureLevel::LATEST).is_ok()
        };

        assert!(has_room(true, false) && has_room(false, true) && has_room(true, true));
        assert!(!has_room(false, false));
    }
}
