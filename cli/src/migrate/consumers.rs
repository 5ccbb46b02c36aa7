//! The source's durable consumers, as the target is to have them.
//!
//! The cut-over takes their states from a [snapshot] where it can, and otherwise from [their info](super::position).

use std::collections::BTreeMap;

use indicatif::HumanCount;
use levee_protocol::api::{ConsumerInfo, StreamInfo};
use levee_protocol::archive::consumer::{ArchivedConsumer, ConsumerState};

use super::position::{Locator, Resumption};
use super::side::Side;
use super::snapshot;

const NOT_REPORTED: &str = "the source does not report which messages are acknowledged";

/// The consumers of one stream.
#[derive(Default)]
pub(super) struct Consumers {
    pub(super) documents: BTreeMap<String, ArchivedConsumer>,
    /// A warning for each one that repeats finished messages, or may skip pending ones.
    pub(super) repeats: Vec<String>,
}

impl Consumers {
    /// While the source is in use.
    pub(super) async fn provisional(
        source: &Side,
        stream: &StreamInfo,
        listed: &[ConsumerInfo],
    ) -> anyhow::Result<Self> {
        let mut consumers = Self::default();
        for consumer in listed.iter().filter(|consumer| is_copied(consumer)) {
            consumers.add(consumer, Locator::new(source, stream, consumer).rewound().await?);
        }
        Ok(consumers)
    }

    /// When the source is idle.
    pub(super) async fn at_cutover(
        source: &Side,
        stream: &StreamInfo,
        listed: &[ConsumerInfo],
    ) -> anyhow::Result<Self> {
        let listed: Vec<&ConsumerInfo> = listed.iter().filter(|consumer| is_copied(consumer)).collect();
        let mut inferred = Vec::new();
        for consumer in &listed {
            inferred.push(Locator::new(source, stream, consumer).resumption().await?);
        }
        // A snapshot also has the attempts and the delays, but those are not worth reading a whole stream.
        let is_open = |consumer: &&ConsumerInfo| consumer.num_ack_pending > 0 || consumer.num_redelivered > 0;
        let needs_snapshot = inferred.iter().any(|resumption| resumption.repeats > 0 || resumption.may_skip)
            || (snapshot::has_consumers_first(source) && listed.iter().any(is_open));
        let (mut exact, mut reason) = (snapshot::States::new(), NOT_REPORTED.to_owned());
        if needs_snapshot {
            match snapshot::states(source, stream, &listed).await {
                Ok(states) => exact = states,
                Err(error) => reason = format!("{error:#}"),
            }
        }

        let mut consumers = Self::default();
        for (consumer, inferred) in listed.into_iter().zip(inferred) {
            // Before its first delivery, a consumer's stored state can lack its start.
            let exact = exact
                .remove(&consumer.name)
                .filter(|state| state.delivered.consumer_seq > 0 || state.chosen.is_some());
            let resumption = exact.map_or(inferred, Resumption::exact);
            consumers
                .repeats
                .extend(warning(stream, consumer, &resumption).map(|text| format!("{text} ({reason})")));
            let mut state = resumption.state;
            if state.chosen.is_none() {
                state.chosen =
                    Locator::new(source, stream, consumer).chosen(state.delivered.stream_seq).await?;
            }
            consumers.add(consumer, state);
        }
        Ok(consumers)
    }

    fn add(&mut self, consumer: &ConsumerInfo, state: ConsumerState) {
        let mut config = consumer.config.clone().unwrap_or_default();
        // In Levee a consumer has the replicas of its stream, which --replicas may have lowered.
        if config.num_replicas > 1 {
            config.num_replicas = 0;
        }
        self.documents.insert(consumer.name.clone(), ArchivedConsumer { config, state });
    }
}

/// Whether a consumer is one of an application's durable consumers.
pub(super) fn is_copied(consumer: &ConsumerInfo) -> bool {
    consumer.config.as_ref().is_some_and(|config| config.is_durable() && !config.sourcing)
}

/// For the plan: a warning for each consumer that would not resume exactly after a cut-over now.
pub(super) async fn forecast(
    source: &Side,
    stream: &StreamInfo,
    listed: &[ConsumerInfo],
) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    if snapshot::has_states(source, stream) {
        return Ok(warnings);
    }
    for consumer in listed.iter().filter(|consumer| is_copied(consumer)) {
        let resumption = Locator::new(source, stream, consumer).resumption().await?;
        if let Some(warning) = warning(stream, consumer, &resumption) {
            let pending = HumanCount(consumer.num_ack_pending);
            warnings.push(format!(
                "{warning}, unless it finishes its pending ones before the cut-over ({pending} now)"
            ));
        }
    }
    Ok(warnings)
}

fn warning(stream: &StreamInfo, consumer: &ConsumerInfo, resumption: &Resumption) -> Option<String> {
    let mut risks = Vec::new();
    if resumption.repeats > 0 {
        let repeats = HumanCount(resumption.repeats);
        risks.push(format!("resumes at its ack floor and repeats up to {repeats} acknowledged messages"));
    }
    if resumption.may_skip {
        let (first, last) = (resumption.state.ack_floor.stream_seq.0 + 1, consumer.delivered.stream_seq.0);
        risks.push(format!(
            "skips any pending message from {first} to {last} that only an earlier filter matched, if its filter was ever changed"
        ));
    }
    (!risks.is_empty())
        .then(|| format!("{}: consumer {} {}", stream.config.name, consumer.name, risks.join(", and ")))
}
