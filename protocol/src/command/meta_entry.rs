//! Commands of the meta group. The names of variants and fields are persisted, except those of the
//! variants that serde skips, which `codec/meta.rs` encodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::site::ProtectRule;
use crate::api::site::records::RecordKind;
use crate::api::{AccountLimits, StreamConfig};
use crate::command::meta::{NodeRegistration, PartitionStep, ResourceChange, RoleChange, SeenPartition};
use crate::feature_level::FeatureLevel;
use crate::ids::{AccountName, GroupId, NodeId, StreamName};
use crate::time::Timestamp;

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
    },
    /// Change a stream's configuration.
    UpdateStream {
        /// The leader's time.
        now: Timestamp,
        /// The owning account.
        account: AccountName,
        /// The whole new configuration, defaults filled in.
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
    /// Moves a node's replicas to other nodes where possible. It stays in the cluster and may get new ones.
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
