//! Bodies of requests about consumers.

use serde::{Deserialize, Serialize};

use crate::api::consumer_config::ConsumerConfig;
use crate::api::envelope::json_words;
use crate::api::stream_config::{is_false, is_zero};
use crate::time::Timestamp;

json_words! {
    /// The actions that a create request allows.
    #[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
    pub enum ConsumerCreateAction: refused_action {
        /// Create or update.
        #[default]
        CreateOrUpdate = "",
        /// Create only; the same configuration again is fine.
        Create = "create",
        /// Update only.
        Update = "update",
    }
}

fn refused_action(action: &serde_json::Value) -> String {
    format!("unknown consumer action: {action}")
}

impl ConsumerCreateAction {
    fn is_default(&self) -> bool {
        *self == Self::CreateOrUpdate
    }
}

/// Create or update a consumer.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerCreateRequest {
    /// Must equal the stream in the subject.
    pub stream_name: String,
    /// The configuration.
    pub config: ConsumerConfig,
    /// The allowed action.
    #[serde(skip_serializing_if = "ConsumerCreateAction::is_default")]
    pub action: ConsumerCreateAction,
    /// Reject values instead of adjusting them.
    #[serde(skip_serializing_if = "is_false")]
    pub pedantic: bool,
}

/// Deliver nothing until a time.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerPauseRequest {
    /// Until when; absent resumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_until: Option<Timestamp>,
}

/// Reset a consumer's delivery state.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerResetRequest {
    /// The next sequence to deliver; 0 is after the ack floor.
    #[serde(skip_serializing_if = "is_zero")]
    pub seq: u64,
}

/// Where a reset makes a consumer continue. Unlike the sequence of a [`ConsumerResetRequest`], it cannot be beyond the stream's end.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResetPosition {
    /// At the first message from this sequence on.
    Sequence(u64),
    /// In each partition, at the first message from this time on, or at the first unacknowledged one if that is earlier.
    Time(Timestamp),
}

/// Release the pinned client of a priority group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnpinRequest {
    /// Which group.
    pub group: String,
}
