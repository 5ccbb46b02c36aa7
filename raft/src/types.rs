//! The openraft type configuration, and the mapping between its log ids and those of storage.
//!
//! Leader ids are ordered `(term, node)` pairs, which is openraft's default mode: two candidates of one term
//! do not block each other, because the vote for the higher node wins. A node therefore leads at most once
//! per term, but a term can have had two leaders. No code in or above this crate may identify a leader by its
//! term alone.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use levee_storage::LogId as StoredLogId;
use openraft::EmptyNode;
use openraft::impls::leader_id_adv;

use crate::group::proposals::ProposalResponder;
use crate::machine::Reply;

/// openraft's type parameters.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposed;
    type R = ApplyReply;
    type NodeId = NodeId;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = openraft::impls::Vote<LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, EmptyNode>;
    type Payload = openraft::EntryPayload<Proposed, Membership>;
    type Entry = openraft::Entry<LeaderId, Self::Payload>;
    type AsyncRuntime = crate::runtime::Runtime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<NodeId, EmptyNode>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Fatal = openraft::errors::Fatal<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, crate::store::state_machine::MachineGuard>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;

/// A proposal's opaque payload, and the kind that selects its storage table.
#[derive(Clone)]
pub(crate) struct Proposed {
    pub(crate) kind: u8,
    pub(crate) payload: Bytes,
    /// The number of its messages, if it is to be an [early](crate::early) entry. Not stored.
    pub(crate) early_messages: Option<u32>,
    /// See [`SyncWaiver::is_disposable`](crate::SyncWaiver::is_disposable). Neither stored nor sent.
    pub(crate) is_disposable: bool,
}

impl Proposed {
    /// An entry that commits only when it is synced.
    pub(crate) const fn synced(kind: u8, payload: Bytes) -> Self {
        Self { kind, payload, early_messages: None, is_disposable: false }
    }
}

impl fmt::Debug for Proposed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "kind {} of {} bytes", self.kind, self.payload.len())
    }
}

impl fmt::Display for Proposed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, out)
    }
}

/// Whether more than half of the voters satisfy `is_so`.
pub(crate) fn is_quorum_of(voters: &BTreeSet<NodeId>, is_so: impl Fn(NodeId) -> bool) -> bool {
    2 * voters.iter().filter(|voter| is_so(**voter)).count() > voters.len()
}

/// The result of applying an entry, for the proposer.
pub(crate) struct ApplyReply(pub(crate) Reply);

impl fmt::Debug for ApplyReply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("reply")
    }
}

pub(crate) fn log_id(id: StoredLogId) -> LogId {
    LogId::new(LeaderId { term: id.raft_term, node_id: id.node }, id.index)
}

pub(crate) fn stored_log_id(id: &LogId) -> StoredLogId {
    StoredLogId { raft_term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}
