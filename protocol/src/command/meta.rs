//! Commands of the meta group: cluster membership, streams and their placement.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::api::{Placement, StreamConfig};
use crate::feature_level::FeatureLevel;
use crate::ids::{AccountName, GroupId, NodeId};
use crate::time::Timestamp;
use crate::topic::Partition;

/// The assignment of a partition that a command was derived from. The command fails if there is a later one.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SeenPartition {
    /// Its group.
    pub group: GroupId,
    /// Its revision.
    pub revision: u64,
}

/// The effect of a [`MetaCommand::ChangePartitionRoles`] on one partition.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum PartitionStep {
    /// It already follows the other site.
    Keep,
    /// It is no standby. It takes the new count, and accepts writes again if it is fenced.
    Reclaim,
    /// As [`RoleChange::InPlace`].
    InPlace,
    /// As [`RoleChange::Rebuild`].
    Rebuild {
        /// Its epoch, which becomes part of its new name.
        epoch: u64,
        /// The last sequence that it has in common with the new origin.
        common_seq: u64,
    },
    /// It is beyond the new count, and keeps its messages under another name.
    SetAside {
        /// Its epoch, which becomes part of that name.
        epoch: u64,
    },
    /// It is beyond the new count, and empty.
    Delete,
}

/// A change of a document that a frontend keeps in the meta state.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ResourceChange {
    /// The owning account.
    pub account: AccountName,
    /// Pairs of a collection and a name, without control characters. All pairs but the last name its parent, which must exist.
    pub path: Vec<String>,
    /// The revision that it must have; 0 if it must not exist.
    pub revision: u64,
    /// The new document. `None` deletes the resource and its descendants.
    pub body: Option<String>,
}

/// The effect of a [`MetaCommand::ChangeRole`] on a stream's group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RoleChange {
    /// It takes the new configuration.
    InPlace {
        /// Whether it goes on copying from its seed, if it has one.
        keeps_seed: bool,
    },
    /// It is renamed, and becomes the seed of a new group on the same nodes.
    Rebuild {
        /// Its configuration from now on, with the new name.
        diverged: Box<StreamConfig>,
        /// The last sequence that it has in common with the new origin.
        common_seq: u64,
    },
}

/// The stream from which a rejoined standby copies its first messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Seed {
    /// Its group.
    pub group: GroupId,
    /// The last sequence to copy.
    pub through: u64,
}

/// The placement tag that a node adds to its own if it has JetStream only by default. From feature level 7 on, it gets a replica only
/// if no other node can take that.
#[doc(hidden)]
pub const LAST_RESORT_TAG: &str = "_levee.last_resort";

/// A node's entry in the cluster metadata.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct NodeRegistration {
    /// Its id.
    pub id: NodeId,
    /// Its server name.
    pub name: String,
    /// `host:port` where other nodes reach it; empty when it runs alone.
    pub cluster_address: String,
    /// Placement tags: `server_tags` of its configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The prefix of tags that must differ between the replicas of a stream: `unique_tag` of its
    /// configuration.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub unique_tag: String,
}

/// One stream, as meta assigns it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamAssignment {
    /// The owning account.
    pub account: AccountName,
    /// The group that holds it; never reused.
    pub group: GroupId,
    /// Its configuration.
    pub config: StreamConfig,
    /// When it was created.
    pub created: Timestamp,
    /// The nodes that vote, in order of preference for leading.
    pub replicas: Vec<NodeId>,
    /// Counts decisions about the stream; its own log adopts them in this order.
    pub revision: u64,
    /// The nodes that it was created on.
    #[serde(default)]
    pub founders: Vec<NodeId>,
    /// Nodes added since creation. A node that was removed and added again no longer counts as an initial
    /// member.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub added: BTreeSet<NodeId>,
    /// Set while it moves to other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// Whether it is being filled from an archive: until that has ended, only its leader knows of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// The feature level that the stream's own log is to adopt, before it adopts this revision.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_v1")]
    pub level: FeatureLevel,
    /// Set on a rejoined standby until it has copied what it had before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Seed>,
    /// Of a partition: the site that has fenced its stream. Feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced_by: Option<String>,
    /// Of a partition: the revision that last ended such a fence. Feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaimed: Option<u64>,
}

impl StreamAssignment {
    /// Whether this is a partition whose role between sites changes only together with those of the others.
    #[must_use]
    pub fn shares_role(&self) -> bool {
        self.level >= FeatureLevel::V4 && self.partition().is_some()
    }

    /// Names this assignment in a command.
    #[must_use]
    pub const fn seen(&self) -> SeenPartition {
        SeenPartition { group: self.group, revision: self.revision }
    }

    /// Which partition this stream is, if it is one.
    #[must_use]
    pub fn partition(&self) -> Option<Partition<'_>> {
        self.config.partition().filter(|_| self.level >= FeatureLevel::V3)
    }

    /// The assignment of a new stream on these nodes.
    #[must_use]
    pub fn founded(
        account: AccountName,
        group: GroupId,
        config: StreamConfig,
        created: Timestamp,
        replicas: Vec<NodeId>,
    ) -> Self {
        Self {
            account,
            group,
            config,
            created,
            founders: replicas.clone(),
            replicas,
            revision: 1,
            added: BTreeSet::new(),
            moving: None,
            restoring: false,
            level: FeatureLevel::V1,
            seed: None,
            fenced_by: None,
            reclaimed: None,
        }
    }
}

/// A move of a stream to other nodes, in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Move {
    /// When it began.
    pub since: Timestamp,
    /// The placement to restore on cancellation. `None` if the move is mandatory because a replica was
    /// removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<MoveOrigin>,
    /// The nodes that hold its messages until the move completes, even if the target changes meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held_by: Vec<NodeId>,
}

/// A stream's placement before a move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveOrigin {
    /// The nodes that held it.
    pub replicas: Vec<NodeId>,
    /// Its configured replica count.
    pub num_replicas: i32,
    /// Its configured placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
}
