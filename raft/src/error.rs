//! Group errors, distinguished by how a caller handles them.

use levee_protocol::ids::{GroupId, NodeId};

/// Failures of the crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The group is not open on this node.
    #[error("group {0} is not open on this server")]
    NoGroup(GroupId),
    /// The group is open already; two machines must not share one log.
    #[error("group {0} is open already")]
    AlreadyOpen(GroupId),
    /// This node is not the leader. Retry on the leader, if known.
    #[error("group {group}: this server does not lead it")]
    NotLeader {
        /// The group.
        group: GroupId,
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The group stopped on this node: it was closed, or it failed and the server log has the cause.
    #[error("group {group} stopped on this server: {reason}")]
    Stopped {
        /// The group.
        group: GroupId,
        /// The cause.
        reason: String,
    },
    /// The operation did not reach a quorum in time.
    #[error("group {group}: {attempted} found no majority in time")]
    NoQuorum {
        /// The group.
        group: GroupId,
        /// The operation.
        attempted: &'static str,
    },
    /// This replica has lost its log, its vote or other state. It must not vote until it has been rebuilt.
    #[error("group {0}: this replica has lost state and must be rebuilt from the others")]
    Lost(GroupId),
    /// The current membership does not allow the change.
    #[error("group {group}: members not changed: {reason}")]
    Membership {
        /// The group.
        group: GroupId,
        /// openraft's reason.
        reason: String,
    },
    /// The node would pass the leadership on at once.
    #[error(
        "group {group}: server {node} cannot lead: its disk is full or slow, its data is unreadable, or it has a broken link"
    )]
    Impaired {
        /// The group.
        group: GroupId,
        /// The intended leader.
        node: NodeId,
    },
    /// Only a voter can campaign.
    #[error("group {group}: server {node} cannot lead: it is not a voter")]
    NotVoter {
        /// The group.
        group: GroupId,
        /// The intended leader.
        node: NodeId,
    },
    /// The stored applied row does not decode.
    #[error("group {0}: the applied row does not decode; the data directory may be from a newer version")]
    AppliedRow(GroupId),
    /// The disk failed.
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
}

/// Why a proposal failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead the group. The proposal was not accepted.
    #[error("this server does not lead the group")]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// Leadership or the quorum was lost after the proposal was accepted. This leader or the next may still
    /// commit it; only the applied log shows the outcome.
    #[error("leadership was lost; the outcome is unknown")]
    Unknown {
        /// The leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The group's queue is full. The proposal was not accepted.
    #[error("the group's proposal queue is full")]
    Full,
    /// The disk is nearly full. The proposal was not accepted; later ones are, once space is free again.
    #[error("the disk is nearly full")]
    NoSpace,
    /// The group stopped on this node. If the proposal had been accepted, its outcome is unknown.
    #[error("the group stopped on this server")]
    Stopped,
}

impl ProposeError {
    /// Whether the proposal may be in the log despite the error, or may still get there. If not, a retry is
    /// safe.
    #[must_use]
    pub fn may_be_committed(&self) -> bool {
        match self {
            Self::Unknown { .. } | Self::Stopped => true,
            Self::NotLeader { .. } | Self::Full | Self::NoSpace => false,
        }
    }
}
