//! The state of a consumer at one point in time.

use serde::{Deserialize, Serialize};

use crate::api::compiled_once::compiled_once;
use crate::api::consumer_config::ConsumerConfig;
use crate::api::stream_config::{is_false, is_zero};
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
    /// Those of them that are below the last delivery, because they wait in lanes or were returned. An extension of Levee.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_deferred: u64,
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
