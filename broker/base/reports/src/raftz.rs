//! `/raftz`: Raft groups.

use indexmap::IndexMap;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::is_default;

/// The report: groups by account and name.
pub type Raftz = IndexMap<String, IndexMap<String, Group>>;

/// A group as its member on this server sees it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Group {
    /// This member's peer id.
    pub id: String,
    /// `LEADER`, `FOLLOWER` or `CLOSED`. nats-server also has `CANDIDATE`.
    pub state: String,
    pub size: usize,
    pub quorum_needed: usize,
    pub committed: u64,
    pub applied: u64,
    pub ever_had_leader: bool,
    pub term: u64,
    /// The index of the last log entry.
    pub pindex: u64,
    pub system_account: bool,
    pub traffic_account: String,
    /// Entries that are committed and not yet applied.
    pub ipq_apply_len: u64,
    pub wal: Log,
    /// The other members by peer id.
    pub peers: IndexMap<String, Peer>,
    /// The leader's peer id.
    #[serde(skip_serializing_if = "is_default")]
    pub leader: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub leader_since: Option<Timestamp>,
    /// Whether this member has no vote.
    #[serde(skip_serializing_if = "is_default")]
    pub observer: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub catching_up: bool,
    /// The group's stream. Only Levee names it.
    #[serde(skip_serializing_if = "is_default")]
    pub stream: Option<String>,
    /// Only Levee's groups quiesce.
    #[serde(skip_serializing_if = "is_default")]
    pub quiesced: bool,
    /// Why the member has stopped. Only Levee reports it.
    #[serde(skip_serializing_if = "is_default")]
    pub stopped: Option<String>,
}

/// The entries in a member's log.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Log {
    pub messages: u64,
    pub first_seq: u64,
    pub last_seq: u64,
}

/// Another member. Only the leader knows its progress.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Peer {
    pub name: String,
    pub known: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub last_replicated_index: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub last_seen: Option<String>,
}
