//! Consumers that span the partitions of a stream (broker/design/partitions.md). Each partition has an ordinary
//! consumer of that name, its *part*, which is marked in its metadata. The part in the first partition is the
//! definition, and the others copy it.

use serde::{Deserialize, Serialize};

use crate::api::consumer_config::{AckPolicy, ConsumerConfig, DeliverPolicy, PriorityPolicy};
use crate::api::consumer_extension::KeySource;
use crate::api::consumer_info::{ConsumerInfo, SequenceInfo};
use crate::api::consumer_policy::{TRIGGER_EXTRA_SLOTS, TRIGGER_EXTRA_SLOTS_MAX, TRIGGER_PREFIX};
use crate::api::error::ApiError;
use crate::api::stream_config::StreamConfig;
use crate::topic::{KEY_HEADER, KeyRule};

/// Stored metadata: a [`SpanState`].
const STATE_KEY: &str = "_levee.span";
/// Shown metadata: the partitions that the counts of an info lack.
pub const MISSING_KEY: &str = "_levee.missing_partitions";
/// Metadata keys with this prefix belong to one part, and are not copied.
pub const PART_PREFIX: &str = "_levee.part.";

/// How far a spanning consumer has come. It only advances, and only in the definition: other parts are always active.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum SpanState {
    /// Some partitions may lack their part.
    Creating,
    /// Every partition that takes publishes has had its part.
    Active,
    /// The other parts are being deleted. The definition goes last.
    Deleting,
}

impl SpanState {
    /// The stored form.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Active => "active",
            Self::Deleting => "deleting",
        }
    }

    /// Reads the stored form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Creating, Self::Active, Self::Deleting].into_iter().find(|state| state.as_str() == text)
    }
}

impl ConsumerConfig {
    /// The state of the spanning consumer of which this is a part, if it is one.
    #[must_use]
    pub fn span(&self) -> Option<SpanState> {
        SpanState::parse(self.metadata.get(STATE_KEY)?)
    }

    /// Marks this as a part, or removes the mark.
    pub fn set_span(&mut self, state: Option<SpanState>) {
        self.metadata.remove(MISSING_KEY);
        self.metadata.remove(STATE_KEY);
        self.metadata.extend(state.map(|state| (STATE_KEY.to_owned(), state.as_str().to_owned())));
    }

    /// The value of [`TRIGGER_EXTRA_SLOTS`], which each part has for itself. Only a trigger's consumer has any.
    #[must_use]
    pub fn extra_slots(&self) -> usize {
        if !self.durable_name.starts_with(TRIGGER_PREFIX) {
            return 0;
        }
        let prefix = if self.span().is_some() { PART_PREFIX } else { "" };
        let text = self.metadata.get(&format!("{prefix}{TRIGGER_EXTRA_SLOTS}"));
        text.and_then(|text| text.parse::<usize>().ok()).unwrap_or(0).min(TRIGGER_EXTRA_SLOTS_MAX)
    }

    /// What all parts have in common, which is what a client has configured.
    #[must_use]
    pub fn shared(&self) -> Self {
        let mut shared = self.clone();
        shared.set_span(None);
        shared.metadata.retain(|key, _| !key.starts_with(PART_PREFIX));
        shared
    }

    /// This configuration for a part in `state`, which keeps its own metadata from `before`.
    #[must_use]
    pub fn for_part(&self, state: SpanState, before: Option<&Self>) -> Self {
        let mut part = self.shared();
        part.set_span(Some(state));
        let own =
            before.iter().flat_map(|before| &before.metadata).filter(|(key, _)| key.starts_with(PART_PREFIX));
        part.metadata.extend(own.map(|(key, value)| (key.clone(), value.clone())));
        part
    }

    /// Whether it is an ordered consumer. No field says so, but those of all clients have these in common.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        !self.is_durable() && self.ack_policy == AckPolicy::None && self.mem_storage && self.num_replicas == 1
    }

    /// Refuses what the parts could not serve independently.
    pub fn check_spanning(&self, whole: &StreamConfig) -> Result<(), ApiError> {
        let stream = &whole.name;
        let needs_one_sequence = [
            (self.direct || self.sourcing, "a mirror, or a source in another account or domain,"),
            (self.is_ordered(), "an ordered consumer"),
            (self.deliver_policy == DeliverPolicy::ByStartSequence, "a start sequence"),
            (self.deliver_policy == DeliverPolicy::Last, "the deliver policy last"),
            (self.ack_policy == AckPolicy::All, "the ack policy all"),
            (self.ack_policy == AckPolicy::FlowControl, "the ack policy flow_control"),
            (
                self.priority_policy != PriorityPolicy::None || !self.priority_groups.is_empty(),
                "a priority group",
            ),
        ];
        if let Some((_, what)) = needs_one_sequence.iter().find(|(is_used, _)| *is_used) {
            return Err(ApiError::needs_one_sequence(what, stream));
        }
        match self.extensions()?.key {
            Some(key) if !stays_in_one_partition(&key, &KeyRule::of(whole)) => {
                Err(ApiError::consumer_extension_invalid(format_args!(
                    "metadata levee.key must be the same as that of stream {stream}, or one key would be in several partitions"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Whether a stream with this rule puts all messages of a consumer's key into one partition.
fn stays_in_one_partition(key: &KeySource, rule: &KeyRule) -> bool {
    match (key, rule) {
        (KeySource::Header(name), _) if name == KEY_HEADER => true,
        (KeySource::Header(name), KeyRule::Header(chosen)) => name == chosen,
        (KeySource::Header(name), KeyRule::Default) => name == "ce-partitionkey",
        (KeySource::Token(number), KeyRule::Token(chosen)) => number == chosen,
        (KeySource::Header(_), KeyRule::Token(_)) | (KeySource::Token(_), _) => false,
    }
}

impl ConsumerInfo {
    /// Adds the counts of another part. Sequences add up too, as they do in the stream's info.
    pub fn add_part(&mut self, part: &Self) {
        let add = |sum: &mut SequenceInfo, part: &SequenceInfo| {
            sum.consumer_seq = sum.consumer_seq.saturating_add(part.consumer_seq);
            sum.stream_seq.0 = sum.stream_seq.0.saturating_add(part.stream_seq.0);
            sum.last_active = sum.last_active.max(part.last_active);
        };
        add(&mut self.delivered, &part.delivered);
        add(&mut self.ack_floor, &part.ack_floor);
        self.num_ack_pending += part.num_ack_pending;
        self.num_redelivered += part.num_redelivered;
        self.num_pending += part.num_pending;
        self.num_deferred += part.num_deferred;
        // One request waits in several partitions.
        self.num_waiting = self.num_waiting.max(part.num_waiting);
        self.push_bound |= part.push_bound;
    }
}
