//! The state of a consumer at one point in time.

use serde::{Deserialize, Serialize};

use crate::api::compiled_once::compiled_once;
use crate::api::consumer_config::ConsumerConfig;
use crate::api::consumer_policy::ConsumerDefaults;
use crate::api::stream_config::{StreamConfig, is_false, is_zero};
use crate::api::stream_info::ClusterInfo;
use crate::ids::Seq;
use crate::time::{Nanos, Timestamp};

/// The response to consumer info; part of several other responses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, remote = "Self")]
pub struct ConsumerInfo {
    /// Its stream.
    pub stream_name: String,
    /// Its name.
    pub name: String,
    /// When it was created.
    pub created: Timestamp,
    /// Its configuration, with the shown metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<ConsumerConfig>,
    /// The last delivery.
    pub delivered: SequenceInfo,
    /// Up to where everything is settled.
    pub ack_floor: SequenceInfo,
    /// Delivered and not settled.
    pub num_ack_pending: u64,
    /// Delivered more than once and not settled.
    pub num_redelivered: u64,
    /// Waiting pull requests.
    pub num_waiting: u64,
    /// Matching messages not delivered yet.
    pub num_pending: u64,
    /// The leader and its followers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterInfo>,
    /// Whether its deliver subject has a subscriber.
    #[serde(skip_serializing_if = "is_false")]
    pub push_bound: bool,
    /// Whether it is paused.
    #[serde(skip_serializing_if = "is_false")]
    pub paused: bool,
    /// Remaining pause time.
    #[serde(skip_serializing_if = "is_zero")]
    pub pause_remaining: Nanos,
    /// When this information was collected.
    pub ts: Timestamp,
    /// Its priority groups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub priority_groups: Vec<PriorityGroupState>,
}

compiled_once!(ConsumerInfo);

impl ConsumerInfo {
    /// Whether pending messages may be below the last delivery, because they wait in lanes. They still do after the options are
    /// removed, which shows in a count that the rest of the stream cannot explain.
    #[must_use]
    pub fn may_have_deferred(&self, stream: &StreamConfig, last_seq: Seq) -> bool {
        let has_lanes = |config: &ConsumerConfig| {
            let options = config.in_effect(ConsumerDefaults::of(stream).as_ref()).extensions();
            options.is_ok_and(|options| options.key.is_some() || options.takes_turns())
        };
        self.num_pending > last_seq.0.saturating_sub(self.delivered.stream_seq.0)
            || (self.num_pending > 0 && self.config.as_ref().is_some_and(has_lanes))
    }
}

/// A position in a consumer and in its stream.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SequenceInfo {
    /// Number of the delivery.
    pub consumer_seq: u64,
    /// Sequence of the message.
    pub stream_seq: Seq,
    /// When this last moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_active: Option<Timestamp>,
}

/// State of one priority group.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PriorityGroupState {
    /// Its name.
    pub group: String,
    /// The pinned client's id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pinned_client_id: String,
    /// When the client was pinned; `ZERO` if none is.
    pub pinned_ts: Timestamp,
}

impl Default for PriorityGroupState {
    fn default() -> Self {
        Self { group: String::new(), pinned_client_id: String::new(), pinned_ts: Timestamp::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_messages_show_in_the_options_or_in_the_count() {
        let delivered = SequenceInfo { stream_seq: Seq(90), ..SequenceInfo::default() };
        let config = Some(ConsumerConfig::default());
        let mut info = ConsumerInfo { config, delivered, num_pending: 10, ..ConsumerInfo::default() };
        let stream = StreamConfig::default();
        assert!(!info.may_have_deferred(&stream, Seq(100)));
        assert!(info.may_have_deferred(&stream, Seq(99)));

        info.config.as_mut().unwrap().metadata.insert("levee.fair".into(), "token:2".into());

        assert!(info.may_have_deferred(&stream, Seq(100)));
    }
}
