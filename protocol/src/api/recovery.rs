//! Bodies of `$JS.API.META.RESCUE`, and of `$JS.API.LEVEE.RECOVER.*`, which `levee recover` uses.

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The request of `META.RESCUE`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RescueRequest {
    /// How many servers are enough from now on.
    pub quorum_needed: i64,
}

/// The response of `META.RESCUE`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Rescued {
    /// The name of the responding server.
    pub server: String,
    /// Its server id.
    pub server_id: String,
    /// The meta group's quorum before the request.
    pub prev_quorum: usize,
    /// The requested quorum.
    pub new_quorum: usize,
}

/// What a recovery would do now.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RecoveryPlan {
    /// The survivors, and the members that would be removed, by name.
    pub servers: Vec<RecoveryServer>,
    /// The survivor whose list of streams is kept. Absent if the meta group has a quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub meta_source: Option<String>,
    /// Streams without a quorum, those without a surviving replica first. The list is cut short when there are many.
    pub streams: Vec<RecoveryStream>,
    /// The number of streams that have a quorum and lose nothing.
    pub streams_intact: usize,
    /// The number of streams that continue from a survivor's replica.
    pub streams_recoverable: usize,
    /// The number of streams without a surviving replica.
    pub streams_lost: usize,
    /// Whether an earlier recovery was interrupted, and this one completes it.
    pub resumes: bool,
    /// Whether it also raises the feature level to the oldest that is served.
    pub finalizes_upgrade: bool,
    /// Whether the recoverable streams continue after a gap, unless the request says otherwise.
    pub leaves_gaps: bool,
    /// What is at risk besides the streams' latest messages, in sentences. The list is cut short when there are many.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub risks: Vec<String>,
    /// Whether the cluster deletes nothing in its object store afterwards, until `levee tier adopt` is run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub suspends_tier_deletions: bool,
}

/// One server of a [`RecoveryPlan`].
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RecoveryServer {
    /// Its server name.
    pub name: String,
    /// Whether it is connected. All others are removed for good.
    pub survives: bool,
}

/// A stream without a quorum.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RecoveryStream {
    /// Its account.
    pub account: String,
    /// Its name.
    pub name: String,
    /// The number of replicas that it is assigned.
    pub replicas: usize,
    /// The replica from which it continues. Absent if none survives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SurvivingReplica>,
}

/// The contents of a replica. Entries at the end of its log that it has not applied yet are kept too.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct SurvivingReplica {
    /// The name of its server.
    pub server: String,
    /// The number of messages.
    pub messages: u64,
    /// The last sequence. Messages after it may be lost.
    pub last_seq: u64,
    /// When that message was stored. Absent if there never was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_time: Option<Timestamp>,
    /// The number of consumers.
    pub consumers: usize,
}

/// Starts a recovery.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RecoveryRequest {
    /// The servers of the plan that the operator has confirmed. The request is refused if they have changed.
    pub servers: Vec<RecoveryServer>,
    /// The streams use the sequences of their lost messages again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_gap: bool,
}

/// The latest recovery that the responding server has coordinated since it started.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum RecoveryStatus {
    /// There was none.
    #[default]
    Idle,
    /// It is in progress.
    Running {
        /// The current step.
        step: String,
    },
    /// It stopped half-way, and another run completes it.
    Failed {
        /// The cause.
        reason: String,
    },
    /// The meta group and all streams with a surviving replica have leaders.
    Done,
}
