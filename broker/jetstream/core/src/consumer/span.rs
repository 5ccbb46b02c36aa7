//! The rules for the parts of a consumer that spans partitions. Feature level 4.

use levee_protocol::api::{ApiError, ConsumerConfig, RetentionPolicy, SpanState, StreamConfig};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Timestamp;

use crate::consumer::update::{check_changes, check_extensions, check_work_queue};
use crate::consumer::{Consumers, Ledger};
use crate::old_rules::Rules;

/// The state of a consumer that is a part. The mark means nothing in another stream, which may be restored from a partition.
pub(crate) fn state_of(ledger: &Ledger, stream: &StreamConfig, level: FeatureLevel) -> Option<SpanState> {
    ledger.config.span().filter(|_| level.has_spanning_consumers() && stream.partition().is_some())
}

/// What a request makes of an existing part. A request with the mark has named the whole stream. One without it has named this
/// partition, and may change only the part's own metadata.
pub(super) fn requested(
    mut config: ConsumerConfig,
    (part, state): (&Ledger, SpanState),
    stream: &StreamConfig,
) -> Result<ConsumerConfig, ApiError> {
    if state == SpanState::Deleting {
        return Err(ApiError::not_available());
    }
    if config.span().is_some() {
        return Ok(config.for_part(state, Some(&part.config)));
    }
    if config.shared() != part.config.shared() {
        let whole = stream.partition().map_or("", |partition| partition.stream);
        return Err(ApiError::consumer_spans_partitions(&part.name, whole));
    }
    config.set_span(Some(state));
    Ok(config)
}

/// The part for another partition's configuration. Limits and the stream's configuration are not checked again: they may have
/// changed since, and a new partition must still get every consumer.
pub(crate) fn copied(
    name: &ConsumerName,
    original: &ConsumerConfig,
    consumers: &Consumers,
    stream: &StreamConfig,
    level: FeatureLevel,
) -> Result<ConsumerConfig, ApiError> {
    let existing = consumers.get(name);
    let before = existing.map(Ledger::config);
    let state = before.and_then(ConsumerConfig::span).or_else(|| original.span());
    let config = original.for_part(state.unwrap_or(SpanState::Active), before);
    if let Some(existing) = existing {
        // A consumer of this partition alone becomes a part, with its position, if it does the same.
        if existing.config.span().is_none() && unpaused(&existing.config) != unpaused(&config) {
            return Err(ApiError::consumer_already_exists());
        }
        check_changes(&existing.config, &config)?;
        check_extensions(existing, &config, level)?;
    }
    if stream.retention == RetentionPolicy::WorkQueue {
        check_work_queue(name, &config, consumers, level)?;
    }
    Ok(config)
}

fn unpaused(config: &ConsumerConfig) -> ConsumerConfig {
    let mut config = ConsumerConfig { pause_until: None, ..config.shared() };
    config.store_metadata();
    config
}

impl Ledger {
    /// Advances the state of a definition. One that is being deleted may have to wait for a partition, and delivers nothing
    /// meanwhile.
    pub(crate) fn advance_span(&mut self, state: SpanState) {
        self.config.set_span(self.config.span().max(Some(state)));
        if state == SpanState::Deleting {
            self.config.pause_until = Some(NEVER);
        }
    }
}

/// The start of the year 2200.
const NEVER: Timestamp = Timestamp(7_258_118_400_000_000_000);
