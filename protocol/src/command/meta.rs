//! Commands of the meta group: cluster membership, streams and their placement. The names of variants and fields are persisted,
//! except those of the variants that serde skips, which `codec/meta.rs` encodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::audit::Record;
use crate::api::replicas::REPLICAS_DEFAULT;
use crate::api::site::ProtectRule;
use crate::api::site::records::RecordKind;
use crate::api::{AccountLimits, Placement, StreamConfig};
use crate::feature_level::FeatureLevel;
use crate::ids::{AccountName, GroupId, NodeId, StreamName};
use crate::time::Timestamp;
use crate::topic::Partition;

/// One entry of the meta log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetaCommand {
    /// Registers a node or updates its address. The name must not belong to another node.
    RegisterNode {
        /// The leader's time.
        now: Timestamp,
        /// The node.
        node: NodeRegistration,
    },
    /// Permanently removes a node: its name is freed, and its replicas move to other nodes where possible. It
    /// can't be registered again.
    RemoveNode {
        /// The leader's time.
        now: Timestamp,
        /// The node.
        node: NodeId,
        /// Nodes that the leader considered alive.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        alive: Vec<NodeId>,
    },
    /// Create a stream, or answer with the existing one if its configuration is the same.
    CreateStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// As requested, defaults filled in.
        config: Box<StreamConfig>,
        /// Nodes that the leader considered alive, and offline ones if those are too few; replicas are placed on these only.
        alive: Vec<NodeId>,
        /// The account's limits, as configured on the leader.
        #[serde(default)]
        limits: AccountLimits,
        /// Whether an archive is to fill it: then it must not exist, and is hidden until `EndRestore`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        restoring: bool,
        /// Whether the leader chose the count of replicas. An existing stream then matches with any count. Feature level 8.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_default_replicas: bool,
    },
    /// Change a stream's configuration.
    UpdateStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The whole new configuration, defaults filled in. From feature level 8 on, 0 replicas keep the stream's count.
        config: Box<StreamConfig>,
        /// Nodes that the leader considered alive, and offline ones if those are too few for the added replicas.
        alive: Vec<NodeId>,
        /// The account's limits, as configured on the leader.
        #[serde(default)]
        limits: AccountLimits,
        /// The stream's leader at that time, if known. It keeps its replica.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        leader: Option<NodeId>,
    },
    /// Delete a stream and everything in it.
    DeleteStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The stream.
        name: StreamName,
    },
    /// Moves one replica of a stream to another node.
    MoveReplica {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The stream.
        name: StreamName,
        /// The source node.
        from: NodeId,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
    },
    /// Like `MoveReplica`, but can be cancelled until the move completes.
    MoveStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The stream.
        name: StreamName,
        /// The source node; by default the one least preferred as leader.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<NodeId>,
        /// Tags that the target node must have, besides the stream's placement tags.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String>,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
    },
    /// Cancels a move or scaling: the stream keeps its previous placement.
    CancelMove {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The stream.
        name: StreamName,
    },
    /// Completes a move: the target nodes hold the stream, and no others do.
    EndMove {
        /// The leader's time.
        now: Timestamp,
        /// The stream's group.
        group: GroupId,
        /// The nodes that hold it. If the target has changed since, the move is not complete.
        replicas: Vec<NodeId>,
    },
    /// Moves a node's replicas to other nodes where possible. It stays in the cluster. From feature level 8 on, it is drained:
    /// it gets no new replicas until `UndoDrain`.
    EvacuateNode {
        /// The leader's time.
        now: Timestamp,
        /// The node.
        node: NodeId,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
    },
    /// Streams that lack replicas because nodes were removed get new ones, as far as there are nodes.
    FillUp {
        /// The leader's time.
        now: Timestamp,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
    },
    /// Ends a restore: the archive is fully loaded, or the restore failed and the stream is deleted.
    EndRestore {
        /// The leader's time.
        now: Timestamp,
        /// The stream's group.
        group: GroupId,
        /// Whether the stream stays.
        complete: bool,
    },
    /// The cluster and all its streams go to this feature level, unless they are there or beyond already.
    RaiseLevel {
        /// The new level. The leader has checked that every node supports it.
        level: FeatureLevel,
    },
    /// A stream is promoted, rejoins as a standby, or follows its origin's configuration. Feature level 2.
    ChangeRole {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The whole new configuration. Its storage, replicas and placement are the stream's.
        config: Box<StreamConfig>,
        /// The revision of the assignment that it was derived from.
        revision: u64,
        /// The account's limits, as configured on the leader.
        limits: AccountLimits,
        /// The effect on the stream's group.
        change: RoleChange,
    },
    /// Adds, replaces or removes the rule for one site. Feature level 2.
    SetProtectRule {
        /// The owning account.
        account: AccountName,
        /// The rule.
        rule: ProtectRule,
    },
    /// Removes nodes that can never connect again, also from streams that have no quorum without them. Feature level 2.
    Recover {
        /// The leader's time.
        now: Timestamp,
        /// The nodes, including any that were removed before.
        lost: Vec<NodeId>,
        /// The surviving nodes that have each stream's data, the one with the latest log first.
        holders: BTreeMap<GroupId, Vec<NodeId>>,
        /// The streams that continue after a gap. Feature level 8.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        gaps: BTreeSet<GroupId>,
    },
    /// Writes or deletes a resource. Feature level 2.
    ChangeResource(ResourceChange),
    /// Permanently removes a node that has lost its store, and gives its name and its replicas to a new node. Changes nothing
    /// if a stream's messages depend on the lost node. Feature level 3.
    ReplaceNode {
        /// The leader's time.
        now: Timestamp,
        /// The node that has the name now.
        lost: NodeId,
        /// The new node.
        node: NodeRegistration,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
    },
    /// Makes the id of a partitioned stream's topic independent of its first partition, unless it already is. Feature level 4.
    PinTopicId {
        /// The owning account.
        account: AccountName,
        /// The partitioned stream.
        name: StreamName,
        /// When the first partition's lineage began, in nanoseconds since the epoch.
        born: i64,
    },
    /// Fences all partitions of a stream, because one of them is fenced. Feature level 4.
    FencePartitions {
        /// The fenced partition, as of the assignment that its log has adopted.
        seen: SeenPartition,
        /// The site that takes over.
        site: String,
    },
    /// Promotes all partitions of a stream, or makes them standbys, and creates the missing ones. Feature level 4.
    ChangePartitionRoles {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The new configuration of the partitioned stream. A partition keeps its storage, replicas and placement.
        config: Box<StreamConfig>,
        /// One for each existing partition, by index.
        steps: Vec<(SeenPartition, PartitionStep)>,
        /// Nodes that the leader considered alive.
        alive: Vec<NodeId>,
        /// The account's limits, as configured on the leader.
        limits: AccountLimits,
    },
    /// Deletes a stream, and gives its name to the standby that a restore has staged for it. Feature level 4.
    ReplaceStream {
        /// The owning account.
        account: AccountName,
        /// The stream, partitioned stream or partition. It need not exist.
        name: StreamName,
        /// The groups of all that is staged for it. The command fails if they are others.
        staged: BTreeSet<GroupId>,
    },
    /// Gives three replicas to a stream with the default count, if these nodes can hold them. Feature level 8.
    GrowStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account, whose limits the leader has checked.
        account: AccountName,
        /// The stream or partitioned stream.
        name: StreamName,
        /// Nodes that the leader considered alive, without those that have neither a replica nor room for one.
        alive: Vec<NodeId>,
    },
    /// Lets a drained node get replicas again. Feature level 8.
    UndoDrain {
        /// The node.
        node: NodeId,
    },
    /// Adds to the audit log. A record that is present is ignored. Feature level 8.
    Audit {
        /// The records.
        records: Vec<Record>,
    },
    /// Writes or deletes the record of a protected name. Feature level 5.
    #[serde(skip)]
    ChangeProtectedName(ProtectedNameChange),
    /// Writes or deletes a site record. Feature level 6.
    #[serde(skip)]
    ChangeSiteRecord(SiteRecordChange),
}

/// See [`MetaCommand::ChangeProtectedName`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ProtectedNameChange {
    /// The owning account.
    pub account: AccountName,
    /// The stream's name.
    pub name: String,
    /// The revision that the record must have; 0 if it must not exist.
    pub revision: u64,
    /// The new record as JSON. The command is rejected if that does not parse.
    pub document: Option<String>,
}

/// See [`MetaCommand::ChangeSiteRecord`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SiteRecordChange {
    /// The owning account.
    pub account: AccountName,
    /// The record's kind.
    pub kind: RecordKind,
    /// Its name.
    pub name: String,
    /// The revision that it must have; 0 if it must not exist.
    pub revision: u64,
    /// The new record as JSON. Replicas store it unparsed, so they agree even if their releases would parse it differently.
    pub document: Option<String>,
}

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

/// The placement tag that a node of 0.7.0 adds to its own if it has JetStream only by default. From feature level 7 on, it gets a replica only
/// if no other node can take that.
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
    /// Whether it has the default count of replicas, so that it grows to three. Feature level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_default_replicas: bool,
}

impl StreamAssignment {
    /// Whether this is a partition whose role between sites changes only together with those of the others.
    #[must_use]
    pub fn shares_role(&self) -> bool {
        self.partition().is_some()
    }

    /// Whether it gets more replicas once there are servers and room for them.
    #[must_use]
    pub fn awaits_growth(&self) -> bool {
        self.has_default_replicas
            && self.config.num_replicas < REPLICAS_DEFAULT
            && self.config.may_be_replicated()
    }

    /// Names this assignment in a command.
    #[must_use]
    pub const fn seen(&self) -> SeenPartition {
        SeenPartition { group: self.group, revision: self.revision }
    }

    /// Which partition this stream is, if it is one.
    #[must_use]
    pub fn partition(&self) -> Option<Partition<'_>> {
        self.config.partition()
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
            level: FeatureLevel::default(),
            seed: None,
            fenced_by: None,
            reclaimed: None,
            has_default_replicas: false,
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
