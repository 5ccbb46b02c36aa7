//! The compact binary encoding of messages between replicas and of a group's stored metadata.
//!
//! Numbers are LEB128, node ids eight bytes. Entry payloads are not encoded here: they travel beside the
//! message, in order, to avoid a copy. Input is untrusted, so every length is checked.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use levee_protocol::ids::NodeId;
use levee_protocol::reader::ByteReader;
use levee_storage::kind::{BLANK, BLOCK, INLINE, MEMBERSHIP};
use openraft::EmptyNode;
use openraft::EntryPayload;
use openraft::raft::AppendError;
use openraft::vote::RaftVote as _;
use prost::encoding::encode_varint;

use crate::types::{
    AppendRequest, AppendResult, Entry, LeaderId, LogId, Membership, Proposed, SnapshotMeta,
    StoredMembership, Vote, VoteRequest, VoteResponse,
};

/// A decoding error.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed {0}")]
pub(crate) struct Malformed(pub(crate) &'static str);

/// Upper bound on the configurations, members or entries in a valid message.
const COUNT_MAX: u64 = 1 << 20;

/// The length of a 64-bit number in LEB128.
const NUMBER_BYTES_MAX: u32 = 10;
const ENDS_EARLY: Malformed = Malformed("message: it ends early");

/// Reads Raft's types from the front of a message.
pub(crate) struct Reader<'a>(ByteReader<'a>);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(ByteReader::new(bytes))
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Malformed> {
        self.0.u8().ok_or(ENDS_EARLY)
    }

    pub(crate) fn number(&mut self) -> Result<u64, Malformed> {
        let available = self.0.rest().len();
        match self.0.bounded_varint::<NUMBER_BYTES_MAX>() {
            Some(number) => Ok(number),
            None if available < NUMBER_BYTES_MAX as usize => Err(ENDS_EARLY),
            None => Err(Malformed("number")),
        }
    }

    fn count(&mut self) -> Result<u64, Malformed> {
        let count = self.number()?;
        if count > COUNT_MAX { Err(Malformed("count")) } else { Ok(count) }
    }

    pub(crate) fn flag(&mut self) -> Result<bool, Malformed> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed("flag")),
        }
    }

    pub(crate) fn node(&mut self) -> Result<NodeId, Malformed> {
        self.0.u64_be().map(NodeId).ok_or(Malformed("node id"))
    }

    fn leader(&mut self) -> Result<LeaderId, Malformed> {
        Ok(LeaderId { term: self.number()?, node_id: self.node()? })
    }

    pub(crate) fn log_id(&mut self) -> Result<LogId, Malformed> {
        Ok(LogId::new(self.leader()?, self.number()?))
    }

    pub(crate) fn log_id_option(&mut self) -> Result<Option<LogId>, Malformed> {
        if self.flag()? { self.log_id().map(Some) } else { Ok(None) }
    }

    pub(crate) fn vote(&mut self) -> Result<Vote, Malformed> {
        let leader = self.leader()?;
        Ok(Vote::from_leader_id(leader, self.flag()?))
    }

    pub(crate) fn nodes(&mut self) -> Result<BTreeSet<NodeId>, Malformed> {
        let count = self.count()?;
        (0..count).map(|_| self.node()).collect()
    }

    pub(crate) fn membership(&mut self) -> Result<Membership, Malformed> {
        let configs = self.count()?;
        let configs = (0..configs).map(|_| self.nodes()).collect::<Result<Vec<_>, _>>()?;
        let nodes: BTreeMap<_, _> = self.nodes()?.into_iter().map(|node| (node, EmptyNode::new())).collect();
        if configs.is_empty() && nodes.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(configs, nodes).map_err(|_| Malformed("membership"))
    }

    pub(crate) fn stored_membership(&mut self) -> Result<StoredMembership, Malformed> {
        Ok(StoredMembership::new(self.log_id_option()?, self.membership()?))
    }

    /// Decodes the rest of the message as snapshot metadata.
    pub(crate) fn rest_as_meta(self) -> Result<SnapshotMeta, Malformed> {
        decode_meta(self.0.rest())
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails if the message has trailing bytes.
    pub(crate) fn end(self) -> Result<(), Malformed> {
        self.0.end().ok_or(Malformed("message: bytes are left over"))
    }
}

/// The writing side; one method per method of [`Reader`].
pub(crate) trait Writer: BufMut + Sized {
    fn put_number(&mut self, number: u64) {
        encode_varint(number, self);
    }

    fn put_flag(&mut self, flag: bool) {
        self.put_u8(u8::from(flag));
    }

    fn put_node(&mut self, node: NodeId) {
        self.put_u64(node.0);
    }

    fn put_leader(&mut self, leader: &LeaderId) {
        self.put_number(leader.term);
        self.put_node(leader.node_id);
    }

    fn put_log_id(&mut self, id: &LogId) {
        self.put_leader(&id.leader_id);
        self.put_number(id.index);
    }

    fn put_log_id_option(&mut self, id: Option<&LogId>) {
        self.put_flag(id.is_some());
        if let Some(id) = id {
            self.put_log_id(id);
        }
    }

    fn put_vote(&mut self, vote: &Vote) {
        self.put_leader(vote.leader_id());
        self.put_flag(vote.is_committed());
    }

    fn put_nodes(&mut self, nodes: impl ExactSizeIterator<Item = NodeId>) {
        self.put_number(nodes.len() as u64);
        nodes.for_each(|node| self.put_node(node));
    }

    fn put_membership(&mut self, membership: &Membership) {
        let configs = membership.get_joint_config();
        self.put_number(configs.len() as u64);
        for config in configs {
            self.put_nodes(config.iter().copied());
        }
        let nodes: BTreeSet<_> = membership.nodes().map(|(node, _)| *node).collect();
        self.put_nodes(nodes.into_iter());
    }

    fn put_stored_membership(&mut self, membership: &StoredMembership) {
        self.put_log_id_option(membership.log_id().as_ref());
        self.put_membership(membership.membership());
    }
}

impl<B: BufMut> Writer for B {}

/// Returns an entry's kind and payload in their stored form.
pub(crate) fn stored_payload(payload: EntryPayload<Proposed, Membership>) -> (u8, Bytes) {
    match payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(proposed) => (proposed.kind, proposed.payload),
        EntryPayload::Membership(membership) => {
            let mut bytes = BytesMut::new();
            bytes.put_membership(&membership);
            (MEMBERSHIP, bytes.freeze())
        }
    }
}

/// The inverse of [`stored_payload`].
pub(crate) fn entry(id: LogId, kind: u8, payload: Bytes) -> Result<Entry, Malformed> {
    let payload = match kind {
        BLANK => EntryPayload::Blank,
        INLINE | BLOCK => EntryPayload::Normal(Proposed::synced(kind, payload)),
        MEMBERSHIP => {
            let mut reader = Reader::new(&payload);
            let membership = reader.membership()?;
            reader.end()?;
            EntryPayload::Membership(membership)
        }
        _ => return Err(Malformed("kind of entry")),
    };
    Ok(Entry { log_id: id, payload })
}

pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16);
    bytes.put_vote(vote);
    bytes
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, Malformed> {
    let mut reader = Reader::new(bytes);
    let vote = reader.vote()?;
    reader.end()?;
    Ok(vote)
}

/// Leader state at the time an append is sent, which openraft's request does not carry.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct LeaderView {
    /// Whether the leader counts the receiver as a voter.
    pub(crate) as_voter: bool,
    /// The next index that the leader applies, or [`LEADER_QUIESCED`] if it is quiesced. The request's commit index
    /// can be older: it dates from when openraft built the request, which may then have waited for the
    /// receiver to return.
    pub(crate) applied_next: u64,
    /// The number of messages in the request, if the receiver may respond before its [sync](crate::early).
    pub(crate) early_messages: Option<u32>,
    /// Whether the leader is [suspect](crate::early::suspicion).
    pub(crate) is_suspect: bool,
}

/// On the wire: the flags after an append's entries. They are absent if none is set, as always below feature level 7. The
/// number of messages follows the first.
const EARLY: u8 = 1;
const SUSPECT: u8 = 2;

/// The `applied_next` of a quiesced leader: its whole log is committed and applied, and every member has it.
/// On the wire: never change.
pub(crate) const LEADER_QUIESCED: u64 = 0;

/// Encodes an append request as a head and the entries' payloads in order.
pub(crate) fn encode_append(request: AppendRequest, leader: LeaderView) -> (Bytes, Vec<Bytes>) {
    let mut head = BytesMut::with_capacity(64 + 20 * request.entries.len());
    head.put_flag(leader.as_voter);
    head.put_number(leader.applied_next);
    head.put_vote(&request.vote);
    head.put_log_id_option(request.prev_log_id.as_ref());
    head.put_log_id_option(request.leader_commit.as_ref());
    head.put_number(request.entries.len() as u64);
    let mut payloads = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let (kind, payload) = stored_payload(entry.payload);
        head.put_u8(kind);
        head.put_log_id(&entry.log_id);
        payloads.push(payload);
    }
    let flags = leader.early_messages.map_or(0, |_| EARLY) | if leader.is_suspect { SUSPECT } else { 0 };
    if flags != 0 {
        head.put_u8(flags);
    }
    if let Some(messages) = leader.early_messages {
        head.put_number(messages.into());
    }
    (head.freeze(), payloads)
}

pub(crate) fn decode_append(
    head: &[u8],
    payloads: Vec<Bytes>,
) -> Result<(AppendRequest, LeaderView), Malformed> {
    let mut reader = Reader::new(head);
    let mut leader =
        LeaderView { as_voter: reader.flag()?, applied_next: reader.number()?, ..LeaderView::default() };
    let vote = reader.vote()?;
    let prev_log_id = reader.log_id_option()?;
    let leader_commit = reader.log_id_option()?;
    let count = reader.count()?;
    if count != payloads.len() as u64 {
        return Err(Malformed("append: payloads are missing or left over"));
    }
    let mut entries = Vec::with_capacity(payloads.len());
    let first = prev_log_id.as_ref().map_or(0, |id| id.index + 1);
    for (next, payload) in (first..).zip(payloads) {
        let kind = reader.byte()?;
        let id = reader.log_id()?;
        if id.index != next {
            return Err(Malformed("append: entries are not consecutive"));
        }
        entries.push(entry(id, kind, payload)?);
    }
    if !reader.is_at_end() {
        let flags = reader.byte()?;
        if flags == 0 || flags & !(EARLY | SUSPECT) != 0 {
            return Err(Malformed("append: flags"));
        }
        leader.is_suspect = flags & SUSPECT != 0;
        if flags & EARLY != 0 {
            let messages = u32::try_from(reader.number()?).map_err(|_| Malformed("append: messages"))?;
            leader.early_messages = Some(messages);
            mark_early(&mut entries, messages);
        }
    }
    reader.end()?;
    Ok((AppendRequest { vote, prev_log_id, entries, leader_commit }, leader))
}

/// The last entry gets all the messages, because openraft leaves out the first ones if the log has them.
fn mark_early(entries: &mut [Entry], mut messages: u32) {
    for entry in entries.iter_mut().rev() {
        if let EntryPayload::Normal(proposed) = &mut entry.payload {
            proposed.early_messages = Some(std::mem::take(&mut messages));
        }
    }
}

/// Encodes the result of an append, without the positions that its sender knows from the request.
pub(crate) fn encode_append_result(result: &AppendResult) -> Bytes {
    let mut head = BytesMut::with_capacity(32);
    match result {
        Ok(_) => head.put_u8(ACCEPTED),
        Err(AppendError::Conflict { log_id: _, hint: _ }) => head.put_u8(CONFLICT),
        Err(AppendError::HigherVote(vote)) => {
            head.put_u8(HIGHER_VOTE);
            head.put_vote(vote);
        }
    }
    head.freeze()
}

/// Decodes the result of an append whose entries follow `previous` and end at `last`.
pub(crate) fn decode_append_result(
    head: &[u8],
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult, Malformed> {
    let mut reader = Reader::new(head);
    let result = match reader.byte()? {
        ACCEPTED => Ok(last),
        CONFLICT => {
            let log_id = previous.ok_or(Malformed("append response: a conflict before the first entry"))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        HIGHER_VOTE => Err(AppendError::HigherVote(reader.vote()?)),
        _ => return Err(Malformed("append response")),
    };
    reader.end()?;
    Ok(result)
}

/// On the wire: the first byte of an append's response.
const ACCEPTED: u8 = 0;
const CONFLICT: u8 = 2;
const HIGHER_VOTE: u8 = 3;

/// A candidate's reasons why the last leader's lease does not apply.
#[derive(Clone, Copy)]
pub(crate) struct CandidateView {
    /// It saw the leader's process end.
    pub(crate) saw_exit: bool,
    /// The leader transfers leadership to it.
    pub(crate) is_transfer: bool,
}

/// Encodes a vote request. `saw_exit` means that the candidate saw the last leader's process end.
pub(crate) fn encode_vote_request(request: &VoteRequest, saw_exit: bool) -> Bytes {
    let mut head = BytesMut::with_capacity(48);
    head.put_flag(saw_exit);
    head.put_vote(&request.vote);
    head.put_log_id_option(request.last_log_id.as_ref());
    head.put_flag(request.leadership_transfer_from.is_some());
    head.freeze()
}

pub(crate) fn decode_vote_request(head: &[u8]) -> Result<(VoteRequest, CandidateView), Malformed> {
    let mut reader = Reader::new(head);
    let saw_exit = reader.flag()?;
    let request = VoteRequest::new(reader.vote()?, reader.log_id_option()?);
    let candidate = CandidateView { saw_exit, is_transfer: reader.flag()? };
    reader.end()?;
    Ok((request, candidate))
}

pub(crate) fn encode_vote_response(response: &VoteResponse) -> Bytes {
    let mut head = BytesMut::with_capacity(48);
    head.put_vote(&response.vote);
    head.put_flag(response.vote_granted);
    head.put_log_id_option(response.last_log_id.as_ref());
    head.freeze()
}

pub(crate) fn decode_vote_response(head: &[u8]) -> Result<VoteResponse, Malformed> {
    let mut reader = Reader::new(head);
    let vote = reader.vote()?;
    let vote_granted = reader.flag()?;
    let last_log_id = reader.log_id_option()?;
    reader.end()?;
    Ok(VoteResponse::new(vote, last_log_id, vote_granted))
}

/// Encodes the last applied log id and the membership. This is both the applied row of a checkpoint and the
/// head of a snapshot.
pub(crate) fn encode_meta(meta: &SnapshotMeta) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(96);
    bytes.put_u8(META_VERSION);
    bytes.put_log_id_option(meta.last_log_id.as_ref());
    bytes.put_stored_membership(&meta.last_membership);
    bytes
}

pub(crate) fn decode_meta(bytes: &[u8]) -> Result<SnapshotMeta, Malformed> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != META_VERSION {
        return Err(Malformed("applied row: its version"));
    }
    let meta =
        SnapshotMeta { last_log_id: reader.log_id_option()?, last_membership: reader.stored_membership()? };
    reader.end()?;
    Ok(meta)
}

/// Persisted: first byte of the applied row.
const META_VERSION: u8 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_results_and_vote_requests_have_the_bytes_of_the_releases() {
        let id = |index| LogId::new(LeaderId { term: 5, node_id: NodeId(1) }, index);
        let results: [(AppendResult, &[u8]); 3] = [
            (Ok(Some(id(9))), &[0]),
            (Err(AppendError::Conflict { log_id: id(7), hint: None }), &[2]),
            (Err(AppendError::HigherVote(Vote::new(6, NodeId(2)))), &[3, 6, 0, 0, 0, 0, 0, 0, 0, 2, 0]),
        ];
        for (result, bytes) in results {
            assert_eq!(encode_append_result(&result), bytes);
            assert_eq!(decode_append_result(bytes, Some(id(7)), Some(id(9))), Ok(result));
        }
        assert!(decode_append_result(&[2], None, None).is_err(), "nothing precedes the first entry");

        let mut request = VoteRequest::new(Vote::new(6, NodeId(2)), None);
        request.leadership_transfer_from = Some(Vote::new_committed(5, NodeId(1)));
        let bytes = encode_vote_request(&request, false);
        assert_eq!(bytes, &[0, 6, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 1][..]);
        assert!(decode_vote_request(&bytes).unwrap().1.is_transfer);
    }
}
