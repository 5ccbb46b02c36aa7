//! Handles requests from other replicas, and passes them to openraft in arrival order.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::FutureExt as _;
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::SpaceClass;
use levee_storage::kind::BLOCK;
use openraft::EntryPayload;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::oneshot;

use crate::election::exits::Exits;
use crate::group::GroupCore;
use crate::group::registry::{EXIT_WAIT, Groups};
use crate::group::reset::stored_vote;
use crate::replication::codec::{self, LEADER_QUIESCED, Malformed, Reader};
use crate::replication::messages::{Failure, Kind, response_frame};
use crate::snapshot::receive as snapshot;
use crate::store::state_machine::write_completion;
use crate::transport::{Frame, HandlerFuture, PeerTransition, Receiver};
use crate::types::{AppendRequest, Entry, Raft, Vote, VoteResponse, log_id};

/// Why a request is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the group is not open here")]
    NotOpen,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("unknown kind of message {0}")]
    UnknownKind(u8),
    #[error("vote rejected: replica has not caught up")]
    AwaitingFirstAppend,
    #[error("vote rejected: recently voted for {0}")]
    RecentlyVoted(NodeId),
    #[error("replica diverged from the leader and is about to be reset")]
    Diverged,
    #[error("vote rejected: replica was reset or added after the end of the candidate's log")]
    BelowFloor,
    #[error("this member lost its log; remove it from the group and add it again")]
    Lost,
    #[error("the request carries the vote of server {0}, which is not its sender")]
    ForeignVote(NodeId),
    #[error("no such snapshot transfer")]
    NoTransfer,
    #[error("storage: {0}")]
    Storage(#[from] levee_storage::Error),
}

impl Receiver for Groups {
    fn receive(&self, from: NodeId, frame: Frame) -> HandlerFuture {
        self.exits.record_contact(from);
        self.peers.record_contact(from);
        let (group, kind) = (frame.group, frame.kind);
        if kind == Kind::NodeHeartbeat as u8 {
            return ready(self.on_node_heartbeat(from, &frame));
        }
        if kind == Kind::Copies as u8 {
            return self.on_copies_request(frame);
        }
        if kind == Kind::Survey as u8 {
            return self.on_survey(from, &frame);
        }
        match self.group(group) {
            Some(open) => self.handle_frame(&open.0, from, frame),
            None if kind == Kind::Vote as u8 => self.handle_frame_when_open(from, frame),
            None => refuse(group, from, kind, &Refused::NotOpen),
        }
    }

    fn on_peer_transition(&self, peer: NodeId, sign: PeerTransition) {
        match sign {
            PeerTransition::Up => self.exits.clear(peer),
            PeerTransition::Died => self.peer_down(peer),
        }
    }
}

impl Groups {
    fn handle_frame(&self, group: &Arc<GroupCore>, from: NodeId, frame: Frame) -> HandlerFuture {
        let kind = frame.kind;
        self.try_handle_frame(group, from, frame)
            .unwrap_or_else(|refused| refuse(group.id, from, kind, &refused))
    }

    /// Handles a frame after waiting briefly for its group to open.
    fn handle_frame_when_open(&self, from: NodeId, frame: Frame) -> HandlerFuture {
        let (group, kind) = (frame.group, frame.kind);
        let this = self.this.clone();
        Box::pin(async move {
            let Some(node) = this.upgrade() else { return Failure::frame(group, &Refused::NotOpen) };
            match node.wait_for_group(group).await {
                Some(open) => node.handle_frame(&open.0, from, frame).await,
                None => refuse(group, from, kind, &Refused::NotOpen).await,
            }
        })
    }

    fn try_handle_frame(
        &self,
        group: &Arc<GroupCore>,
        from: NodeId,
        frame: Frame,
    ) -> Result<HandlerFuture, Refused> {
        if group.closing.load(Ordering::Acquire) {
            return Err(Refused::NotOpen);
        }
        let kind = Kind::parse(frame.kind).ok_or(Refused::UnknownKind(frame.kind))?;
        match kind {
            Kind::Append => append(group, from, frame),
            Kind::Vote => vote(group, from, &frame.head, &self.exits),
            Kind::PreVote => pre_vote(group, from, &frame.head, &self.exits),
            Kind::Transfer => transfer(group, from, &frame.head),
            Kind::SnapshotBegin => snapshot::begin(group, from, &frame, &self.snapshots),
            Kind::SnapshotChunk => snapshot::chunk(group, from, frame, &self.snapshots),
            Kind::SnapshotCompare => snapshot::compare(group, from, &frame.head),
            Kind::SnapshotEnd => snapshot::end(group, from, &frame),
            Kind::NodeHeartbeat | Kind::Survey | Kind::Copies | Kind::Failed => {
                Err(Refused::UnknownKind(frame.kind))
            }
        }
    }
}

fn refuse(group: GroupId, from: NodeId, kind: u8, refused: &Refused) -> HandlerFuture {
    tracing::debug!(%group, %from, kind, "refused: {refused}");
    ready(Failure::frame(group, refused))
}

/// The transport has authenticated `from`, so a request may lead or campaign only in that node's name.
pub(crate) fn check_sender(vote: &Vote, from: NodeId) -> Result<(), Refused> {
    let named = vote.leader_id().node_id;
    if named == from { Ok(()) } else { Err(Refused::ForeignVote(named)) }
}

fn append(group: &Arc<GroupCore>, from: NodeId, frame: Frame) -> Result<HandlerFuture, Refused> {
    let (request, leader) = codec::decode_append(&frame.head, frame.payloads)?;
    check_sender(&request.vote, from)?;
    if group.awaiting_first_append.load(Ordering::Acquire) {
        if leader.as_voter {
            tracing::error!(group = %group.id, leader = %from, "the leader counts this server as a voter, and its log is empty");
            return Err(Refused::Lost);
        }
        group.initialize_log(&request.vote, request.leader_commit);
    }
    let ends_suspicion = group.judge_suspicion(&request, &leader).then(|| *request.vote.leader_id());
    let ids = request.entries.iter().map(|entry| &entry.log_id);
    if group.detect_divergence(&request.vote, request.prev_log_id.iter().chain(ids)) {
        return Err(Refused::Diverged);
    }
    // The log must not reject what openraft has accepted, so check for disk space here.
    if frame_holds_blocks(&request) {
        group.storage.check_space(SpaceClass::ProposedMessages)?;
    }
    let contact = group.record_leader_contact(&request, leader.applied_next);
    let agrees_at_rest = group.matches_quiesced_state(&request);
    if agrees_at_rest || group.confirms_probe(&request) {
        if agrees_at_rest && leader.applied_next == LEADER_QUIESCED {
            group.purge_quiesced_log();
        }
        let agreed = codec::encode_append_result(&Ok(request.prev_log_id));
        return Ok(ready(response_frame(group.id, Kind::Append, agreed)));
    }
    let id = group.id;
    let follower = Arc::clone(group);
    Ok(in_order(group, move |raft| async move {
        let appended = raft.append_entries(request).await;
        if contact.has_vote_floor {
            follower.clear_vote_floor_if_reached();
        }
        let result = match appended {
            Ok(result) => result,
            Err(error) => return Failure::frame(id, &error),
        };
        if let Some(evidence_of) = ends_suspicion.filter(|_| result.is_ok()) {
            follower.instance.network.suspicion.end(evidence_of);
        }
        // openraft takes the entries of earlier requests for synced.
        if let (None, Ok(Some(last))) = (leader.early_messages, &result)
            && follower.log.is_unsynced_through(last.index)
        {
            let (done, synced) = write_completion();
            follower.log.sync_early(done);
            if let Err(error) = synced.await {
                return Failure::frame(id, &error);
            }
        }
        response_frame(id, Kind::Append, codec::encode_append_result(&result))
    }))
}

fn frame_holds_blocks(request: &AppendRequest) -> bool {
    let is_block =
        |entry: &Entry| matches!(&entry.payload, EntryPayload::Normal(proposed) if proposed.kind == BLOCK);
    request.entries.iter().any(is_block)
}

fn vote(
    group: &Arc<GroupCore>,
    from: NodeId,
    head: &[u8],
    exits: &Arc<Exits>,
) -> Result<HandlerFuture, Refused> {
    let (mut request, view) = codec::decode_vote_request(head)?;
    check_sender(&request.vote, from)?;
    if group.awaiting_first_append.load(Ordering::Acquire) {
        return Err(Refused::AwaitingFirstAppend);
    }
    if !group.may_vote_for(request.last_log_id.as_ref()) {
        return Err(Refused::BelowFloor);
    }
    let (id, exits) = (group.id, Arc::clone(exits));
    let leader = group.leadership.borrow().leader;
    let candidate = request.vote.leader_id().node_id;
    group.mark_leader_lost_if_candidate(&request.vote);
    let is_transfer = view.is_transfer || group.has_abandoned_leadership();
    if !is_transfer {
        refuse_rivals(group, candidate, &exits)?;
    }
    let group = Arc::clone(group);
    Ok(Box::pin(async move {
        // openraft rejects other candidates during the last leader's lease. The lease is void if this node saw the
        // leader's process end, or has not heard from it at all. The request is then treated as part of a transfer
        // by that leader. Another candidate's claim alone is not enough.
        let mut is_lease_void =
            is_transfer || (leader != Some(group.node) && !group.election().has_heard_leader());
        if let Some(leader) = leader.filter(|leader| !is_lease_void && *leader != candidate) {
            let limit = if view.saw_exit { EXIT_WAIT } else { std::time::Duration::ZERO };
            is_lease_void = exits.wait_for(leader, limit).await;
        }
        let raft = match group.raft().await {
            Ok(raft) => raft,
            Err(error) => return Failure::frame(id, &error),
        };
        if is_lease_void {
            request.leadership_transfer_from = stored_vote(id, &group.log).ok().flatten();
        }
        match raft.vote(request).await {
            Ok(response) => {
                if response.vote_granted {
                    group.record_granted_vote(candidate);
                }
                let payloads = if group.can_vouch() { Vec::new() } else { vec![Bytes::from_static(&[1])] };
                Frame { payloads, ..response_frame(id, Kind::Vote, codec::encode_vote_response(&response)) }
            }
            Err(error) => Failure::frame(id, &error),
        }
    }))
}

/// Rejects a candidate during the grace period of another one. This voter's own campaign blocks no candidate.
fn refuse_rivals(group: &GroupCore, candidate: NodeId, exits: &Exits) -> Result<(), Refused> {
    let rival = group.protected_candidate(exits).filter(|to| ![candidate, group.node].contains(to));
    rival.map_or(Ok(()), |rival| Err(Refused::RecentlyVoted(rival)))
}

fn pre_vote(
    group: &Arc<GroupCore>,
    from: NodeId,
    head: &[u8],
    exits: &Arc<Exits>,
) -> Result<HandlerFuture, Refused> {
    let (request, _) = codec::decode_vote_request(head)?;
    check_sender(&request.vote, from)?;
    if group.awaiting_first_append.load(Ordering::Acquire) {
        return Err(Refused::AwaitingFirstAppend);
    }
    if !group.may_vote_for(request.last_log_id.as_ref()) {
        return Err(Refused::BelowFloor);
    }
    let candidate = request.vote.leader_id().node_id;
    if group.mark_leader_lost_if_candidate(&request.vote) {
        group.release_leader_lease();
    }
    refuse_rivals(group, candidate, exits)?;
    if group.has_abandoned_leadership() {
        let last = group.log.last().map(log_id);
        // openraft would reject this because of this node's own lease as leader, although it accepts no more
        // proposals.
        if request.last_log_id >= last {
            let granted = VoteResponse::new(request.vote, last, true);
            return Ok(ready(response_frame(group.id, Kind::PreVote, codec::encode_vote_response(&granted))));
        }
    } else if group.leadership.borrow().leading {
        // The candidate is evidently not receiving this leader's heartbeats.
        group.send_heartbeat();
    }
    let (id, voter, exits) = (group.id, Arc::clone(group), Arc::clone(exits));
    Ok(respond_resumed(group, move |raft| async move {
        let is_defended = voter.defends_leader(&exits).await;
        match raft.pre_vote(request).await {
            Ok(response) if is_defended => {
                let refusal = VoteResponse { vote_granted: false, ..response };
                response_frame(id, Kind::PreVote, codec::encode_vote_response(&refusal))
            }
            Ok(response) => response_frame(id, Kind::PreVote, codec::encode_vote_response(&response)),
            Err(error) => Failure::frame(id, &error),
        }
    }))
}

fn transfer(group: &Arc<GroupCore>, from: NodeId, head: &[u8]) -> Result<HandlerFuture, Refused> {
    let mut reader = Reader::new(head);
    let request = TransferLeaderRequest::new(reader.vote()?, reader.node()?, reader.log_id_option()?);
    reader.end()?;
    check_sender(request.from_leader(), from)?;
    if !group.may_campaign() {
        return Err(Refused::BelowFloor);
    }
    let id = group.id;
    Ok(respond_resumed(group, move |raft| async move {
        match raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => response_frame(id, Kind::Transfer, Bytes::new()),
            Ok(Err(error)) => Failure::frame(id, &error),
            Err(fatal) => Failure::frame(id, &fatal),
        }
    }))
}

pub(crate) fn ready(frame: Frame) -> HandlerFuture {
    std::future::ready(frame).boxed()
}

/// Responds with openraft's result, resuming the group first if it is quiesced.
pub(crate) fn respond_resumed<F>(
    group: &Arc<GroupCore>,
    asking: impl FnOnce(Arc<Raft>) -> F + Send + 'static,
) -> HandlerFuture
where
    F: Future<Output = Frame> + Send + 'static,
{
    let group = Arc::clone(group);
    Box::pin(async move {
        match group.raft().await {
            Ok(raft) => asking(raft).await,
            Err(error) => Failure::frame(group.id, &error),
        }
    })
}

/// Polls the future once before returning it, or as soon as a quiesced group has resumed. On their first
/// poll, openraft's calls enqueue their message or start waiting for queue capacity, so this keeps requests
/// in order.
fn in_order<F>(group: &Arc<GroupCore>, asking: impl FnOnce(Arc<Raft>) -> F + Send + 'static) -> HandlerFuture
where
    F: Future<Output = Frame> + Send + 'static,
{
    let begin = |raft: &Arc<Raft>| {
        let mut future: Pin<Box<_>> = Box::pin(tokio::task::unconstrained(asking(Arc::clone(raft))));
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => ready(frame),
            Poll::Pending => future as HandlerFuture,
        }
    };
    if let Some(raft) = group.instance.running() {
        return begin(&raft);
    }
    let (sender, begun) = oneshot::channel();
    group.with_instance(begin, move |answering| drop(sender.send(answering)));
    let id = group.id;
    Box::pin(async move {
        match begun.await {
            Ok(Some(answering)) => answering.await,
            Ok(None) | Err(_) => Failure::frame(id, &Refused::NotOpen),
        }
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use levee_storage::kind::INLINE;
    use levee_storage::{Batch, MemoryDisk, Storage, Sync};

    use super::*;
    use crate::config::Config;
    use crate::group::Stopping;
    use crate::group::registry::JoinMode;
    use crate::machine::{CommittedEntry, ReplicatedMachine, Reply};
    use crate::replication::codec::Writer as _;
    use crate::replication::messages::SNAPSHOT_DECLINED;
    use crate::store::state_machine::{Snapshot, SnapshotData};
    use crate::transport::LocalNetwork;
    use crate::types::{LeaderId, LogId, SnapshotMeta};

    /// A machine that fails on the first entry.
    struct Broken;

    impl ReplicatedMachine for Broken {
        fn apply(&mut self, _: CommittedEntry) -> Result<Reply, levee_storage::Error> {
            Err(levee_storage::Error::Failed("injected".to_owned()))
        }

        fn checkpoint(&mut self, _: &mut Batch) -> Result<(), levee_storage::Error> {
            Ok(())
        }

        fn reload(&mut self) -> Result<(), levee_storage::Error> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_stopped_takes_no_snapshot() {
        let (node, id) = (NodeId(1), GroupId(16));
        let storage = Storage::in_memory(MemoryDisk::new());
        let groups = Groups::new(node, storage, LocalNetwork::new(7).transport(node), Config::default());
        let birth = JoinMode::Bootstrap([node].into());
        let group = groups.open(id, Sync::Always, Box::new(Broken), birth).await.unwrap();
        drop(group.leadership().wait_for(|now| now.leading).await.unwrap());
        let begun = async || {
            let mut head = BytesMut::new();
            head.put_vote(&Vote::new_committed(9, NodeId(2)));
            head.put_number(0);
            head.extend_from_slice(&codec::encode_meta(&SnapshotMeta::default()));
            let kind = Kind::SnapshotBegin as u8;
            let begin = Frame { group: id, kind, head: head.freeze(), payloads: Vec::new() };
            let answered = groups.receive(NodeId(2), begin).await;
            assert_eq!(Failure::of(&answered), None);
            Reader::new(&answered.head).number().unwrap()
        };
        assert_ne!(begun().await, SNAPSHOT_DECLINED);

        assert!(group.propose(INLINE, Bytes::from_static(b"one")).await.is_err());
        drop(group.0.stopping.subscribe().wait_for(|now| *now == Stopping::Stopped).await.unwrap());

        assert_eq!(begun().await, SNAPSHOT_DECLINED);
    }

    const GROUP: GroupId = GroupId(16);
    const LEADER: LeaderId = LeaderId { term: 5, node_id: NodeId(1) };

    /// Node 2 of three founders, which has accepted node 1 as its leader. The test plays that leader.
    async fn follower(disk: &MemoryDisk) -> Arc<Groups> {
        let (node, storage) = (NodeId(2), Storage::in_memory(disk.clone()));
        let groups = Groups::new(node, storage, LocalNetwork::new(7).transport(node), Config::default());
        let birth = JoinMode::Bootstrap([1, 2, 3].map(NodeId).into());
        groups.open(GROUP, Sync::Always, Box::new(Broken), birth).await.unwrap();
        assert_eq!(Failure::of(&send_entries(&groups, 0, None).await), None);
        groups
    }

    fn send(groups: &Groups, kind: Kind, head: Bytes, payloads: Vec<Bytes>) -> HandlerFuture {
        groups.receive(LEADER.node_id, Frame { group: GROUP, kind: kind as u8, head, payloads })
    }

    /// Sends blank entries from index 1 to `last`.
    fn send_entries(groups: &Groups, last: u64, leader_commit: Option<LogId>) -> HandlerFuture {
        let blank = |index| Entry { log_id: LogId::new(LEADER, index), payload: EntryPayload::Blank };
        let request = AppendRequest {
            vote: Vote::new_committed(LEADER.term, LEADER.node_id),
            prev_log_id: Some(LogId::new(LeaderId { term: 0, ..LEADER }, 0)),
            leader_commit,
            entries: (1..=last).map(blank).collect(),
        };
        let (head, payloads) = codec::encode_append(
            request,
            codec::LeaderView { as_voter: true, applied_next: 1, ..Default::default() },
        );
        send(groups, Kind::Append, head, payloads)
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_with_the_vote_of_another_node_is_refused() {
        let groups = follower(&MemoryDisk::new()).await;
        let vote = Vote::new_committed(LEADER.term + 1, NodeId(3));
        let request = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
        let (head, payloads) = codec::encode_append(
            request,
            codec::LeaderView { as_voter: true, applied_next: 1, ..Default::default() },
        );

        let response = send(&groups, Kind::Append, head, payloads).await;

        assert!(format!("{:?}", Failure::of(&response)).contains("not its sender"));
        assert_eq!(
            groups.group(GROUP).unwrap().leadership().borrow().leader.filter(|node| node.0 == 3),
            None
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_of_committed_entries_is_acknowledged_only_when_they_are_flushed() {
        let (disk, idle) = (MemoryDisk::new(), std::time::Duration::from_millis(10));
        let groups = follower(&disk).await;
        let last = Some(LogId::new(LEADER, 2));
        disk.pause();
        let _unflushed = send_entries(&groups, 2, last);
        tokio::time::sleep(idle).await;
        assert_eq!(groups.group(GROUP).unwrap().status().committed, Some(2));

        let raft = groups.group(GROUP).unwrap().0.raft().await.unwrap();
        let meta = SnapshotMeta { last_log_id: last, ..SnapshotMeta::default() };
        let vote = Vote::new_committed(LEADER.term, LEADER.node_id);
        let mut installed = Box::pin(
            raft.install_full_snapshot(vote, Snapshot { meta, snapshot: SnapshotData::PositionOnly }),
        );

        assert!(tokio::time::timeout(idle, &mut installed).await.is_err());
        disk.resume();
        groups.storage.step();
        assert_eq!(installed.await.unwrap().vote, vote);
    }
}
