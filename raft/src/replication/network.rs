//! openraft's network over a [`Transport`]: one [`Link`] per group and peer, all sharing the node's
//! connections. Appends are pipelined: the next requests are sent while earlier ones are in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use levee_protocol::ids::{GroupId, NodeId};
use openraft::async_runtime::WatchReceiver as _;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse};
use openraft::{EmptyNode, OptionalSend, RPCTypes};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use crate::config::Config;
use crate::early::suspicion::{self, Suspicion};
use crate::early::{EarlyAcks, Receipt};
use crate::election::exits::Exits;
use crate::election::heartbeat_frame;
use crate::election::peers::Peers;
use crate::quiesce::instance::ServerMetrics;
use crate::replication::codec::{self, LEADER_QUIESCED, LeaderView, Malformed, Writer as _};
use crate::replication::commits::CommitPiggyback;
use crate::replication::messages::{Failure, Kind};
use crate::replication::window::Windows;
use crate::snapshot::send::Attempts;
use crate::snapshot::{SnapshotProgress, Snapshots};
use crate::store::state_machine::{Applied, Snapshot, SnapshotData};
use crate::transport::{Frame, Lane, ResponseFuture, Transport, TransportError};
use crate::types::{AppendRequest, AppendResult, LogId, TypeConfig, Vote, VoteRequest, VoteResponse};

pub(crate) type RpcError = RPCError<TypeConfig>;

/// State shared by the links of one group.
pub(crate) struct Network {
    pub(crate) node: NodeId,
    pub(crate) group: GroupId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Arc<Config>,
    pub(crate) exits: Arc<Exits>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) applied: Arc<Applied>,
    /// openraft's view of the membership; `None` until the first instance runs.
    pub(crate) members: Arc<RwLock<Option<Members>>>,
    pub(crate) early: Arc<EarlyAcks>,
    pub(crate) suspicion: Suspicion,
    /// The last index of the snapshot that each follower is being sent. The log after it is kept.
    pub(crate) catching_up: Mutex<BTreeMap<NodeId, u64>>,
    /// Whether a power failure may lose a follower's log tail.
    pub(crate) is_volatile: bool,
    /// From [`ReplicatedMachine::routine_commands`](crate::ReplicatedMachine::routine_commands).
    pub(crate) is_routine_command: fn(&[u8]) -> bool,
    /// Members that have announced a rebuild, and so lack entries that they acknowledged.
    pub(crate) rebuilding: Mutex<BTreeSet<NodeId>>,
    /// Entries before this index are about to be purged and are no longer sent. Otherwise openraft would
    /// retain them for as long as a follower that needs them responds.
    pub(crate) sent_from: AtomicU64,
    pub(crate) windows: Arc<Windows>,
    pub(crate) snapshots: Arc<Snapshots>,
    /// The snapshots that are being sent, by follower.
    pub(crate) snapshot_progress: Mutex<BTreeMap<NodeId, SnapshotProgress>>,
}

pub(crate) type Members = openraft::alias::WatchReceiverOf<TypeConfig, ServerMetrics>;

impl Network {
    /// Sets the source of the membership for a new instance.
    pub(crate) fn watch_members(&self, members: Members) {
        *self.members.write() = Some(members);
        // The new instance starts from the log as it is now.
        self.sent_from.store(0, Ordering::Relaxed);
    }

    /// Whether the target is a voter. `None` until this group runs.
    fn is_voter(&self, target: NodeId) -> Option<bool> {
        let members = self.members.read();
        let members = members.as_ref()?.borrow_watched();
        Some(
            members
                .membership_config
                .membership()
                .get_joint_config()
                .iter()
                .any(|voters| voters.contains(&target)),
        )
    }
}

/// Creates the links of a group.
pub(crate) struct Links(pub(crate) Arc<Network>);

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, _node: &EmptyNode) -> Link {
        Link::new(&self.0, target)
    }
}

/// One group's link to one peer.
pub(crate) struct Link {
    pub(crate) network: Arc<Network>,
    pub(crate) target: NodeId,
    pub(crate) snapshot_attempts: Attempts,
    /// The last entry that the follower acknowledged during this leadership.
    acknowledged: Arc<Mutex<Option<LogId>>>,
}

impl Link {
    pub(crate) fn new(network: &Arc<Network>, target: NodeId) -> Self {
        let (network, acknowledged) = (Arc::clone(network), Arc::default());
        Self { network, target, snapshot_attempts: Attempts::default(), acknowledged }
    }

    /// Clones the link for a concurrent request.
    fn share(&self) -> Self {
        let (network, acknowledged) = (Arc::clone(&self.network), Arc::clone(&self.acknowledged));
        Self { network, target: self.target, snapshot_attempts: Attempts::default(), acknowledged }
    }

    pub(crate) fn call(&self, lane: Lane, kind: Kind, head: Bytes, payloads: Vec<Bytes>) -> ResponseFuture {
        let frame = Frame { group: self.network.group, kind: kind as u8, head, payloads };
        self.network.transport.call(self.target, lane, frame)
    }

    /// Awaits the response to a call, and returns its head.
    async fn await_response(
        &self,
        answer: ResponseFuture,
        action: RPCTypes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        Ok(self.await_frame(answer, action, timeout).await?.head)
    }

    pub(crate) async fn await_frame(
        &self,
        answer: ResponseFuture,
        action: RPCTypes,
        timeout: Duration,
    ) -> Result<Frame, RpcError> {
        let frame = match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(frame)) => frame,
            Ok(Err(error @ (TransportError::Disconnected | TransportError::Full))) => {
                return Err(Unreachable::new(&error).into());
            }
            Err(_) => {
                return Err(Timeout { action, id: self.network.node, target: self.target, timeout }.into());
            }
        };
        self.network.peers.record_contact(self.target);
        match Failure::of(&frame) {
            None => Ok(frame),
            Some(failure) => Err(Unreachable::new(&failure).into()),
        }
    }

    /// Starts an append immediately, so that the order of calls is the order on the wire. Resolves to its
    /// result, for which the follower syncs the entries.
    pub(crate) fn append(
        &self,
        request: AppendRequest,
    ) -> impl Future<Output = Result<AppendResult, RpcError>> + Send + use<> {
        self.append_as(request, None)
    }

    /// Asks the follower to sync its log up to an entry. The result is a conflict if it has lost that since.
    pub(crate) fn request_sync(
        &self,
        vote: Vote,
        last: LogId,
    ) -> impl Future<Output = Result<AppendResult, RpcError>> + Send + use<> {
        self.append(AppendRequest { vote, prev_log_id: Some(last), leader_commit: None, entries: Vec::new() })
    }

    /// Like `append`, for openraft. The result of an [early](crate::early) request is held back until it counts.
    fn replicate(
        &self,
        request: AppendRequest,
    ) -> impl Future<Output = Result<AppendResult, RpcError>> + Send + use<> {
        let early_messages = self.network.early.early_messages_of(&request);
        let (vote, early) = (request.vote, early_messages.map(|_| self.share()));
        let response = self.append_as(request, early_messages);
        async move {
            let result = response.await?;
            let (Some(link), Ok(Some(last))) = (early, &result) else { return Ok(result) };
            if link.network.early.counts_soon(*vote.leader_id(), link.target, last.index + 1).await {
                return Ok(result);
            }
            match link.request_sync(vote, *last).await? {
                // openraft must find where the log ends by a request of its own.
                Err(AppendError::Conflict { .. }) => {
                    Err(Unreachable::from_string("the follower has lost entries that it had received").into())
                }
                synced => Ok(synced),
            }
        }
    }

    fn append_as(
        &self,
        request: AppendRequest,
        early_messages: Option<u32>,
    ) -> impl Future<Output = Result<AppendResult, RpcError>> + Send + use<> {
        let (link, leader) = (self.share(), *request.vote.leader_id());
        let asked_at = self.network.early.has_led().then(Instant::now);
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let sent_from = self.network.sent_from.load(Ordering::Relaxed);
        let called = if request.entries.first().is_some_and(|entry| entry.log_id.index < sent_from) {
            Err("the log is purged; the follower needs a snapshot")
        } else {
            self.network.is_voter(self.target).ok_or("the group is starting").map(|as_voter| {
                let applied = &self.network.applied;
                // Without a running instance, only a quiesced leader sends appends.
                let is_running = applied.running.load(Ordering::Acquire);
                let applied_next =
                    if is_running { applied.next.load(Ordering::Acquire) } else { LEADER_QUIESCED };
                let is_suspect = self.network.suspicion.is_suspect();
                let view = LeaderView { as_voter, applied_next, early_messages, is_suspect };
                let (head, payloads) = codec::encode_append(request, view);
                self.call(Lane::Log, Kind::Append, head, payloads)
            })
        };
        async move {
            let answer = match called {
                Ok(answer) => answer,
                Err(reason) => return Err(Unreachable::from_string(reason).into()),
            };
            let head = link
                .await_response(answer, RPCTypes::AppendEntries, link.network.config.append_timeout)
                .await?;
            let result = codec::decode_append_result(&head, previous, last).map_err(malformed)?;
            link.report_lost_entries(&result);
            if let Ok(Some(last)) = &result {
                let (next, is_synced) = (last.index + 1, early_messages.is_none());
                link.network.early.record(leader, Receipt { node: link.target, next, is_synced, asked_at });
            }
            Ok(result)
        }
    }

    /// Logs an error if the follower lacks an entry that it had acknowledged and has not announced that.
    /// Returns whether it did so. In any case openraft backtracks and sends the entries again.
    fn report_lost_entries(&self, result: &AppendResult) -> bool {
        let mut acknowledged = self.acknowledged.lock();
        match result {
            Ok(last) => {
                *acknowledged = acknowledged.max(*last);
                return false;
            }
            Err(AppendError::Conflict { log_id, .. }) if Some(*log_id) <= *acknowledged => {
                *acknowledged = None
            }
            Err(AppendError::Conflict { .. } | AppendError::HigherVote(_)) => return false,
        }
        drop(acknowledged);
        let may_lose_tail = self.network.is_volatile || self.network.early.has_led();
        if may_lose_tail || self.network.rebuilding.lock().contains(&self.target) {
            return false;
        }
        tracing::error!(
            group = %self.network.group,
            peer = %self.target,
            "a server lacks what it had acknowledged: it was started from an older copy of its store directory, or its \
             disk lost what was synced; remove the server and start it with an empty directory"
        );
        true
    }

    /// Whether the node is alive. Probes it if there was no recent contact.
    pub(crate) async fn is_reachable(&self) -> bool {
        if self.network.peers.is_alive(self.target) {
            return true;
        }
        let head = self.network.peers.encode_heartbeat(&[]);
        let answer = self.network.transport.call_urgently(self.target, heartbeat_frame(head));
        let limit = self.network.config.election_max;
        self.await_response(answer, RPCTypes::InstallSnapshot, limit).await.is_ok()
    }

    /// Waits briefly for an unreachable node, because openraft backs off only before it reads entries. The wait
    /// must end, because openraft purges nothing that an open stream may send.
    async fn returns_soon(&self) -> bool {
        for _ in 0..RETURN_POLLS {
            if self.network.peers.is_alive(self.target) {
                return true;
            }
            tokio::time::sleep(RETURN_POLL_INTERVAL).await;
        }
        self.network.peers.is_alive(self.target)
    }

    async fn request_vote(&self, kind: Kind, request: VoteRequest) -> Result<VoteResponse, RpcError> {
        let head = codec::encode_vote_request(&request, self.network.exits.any());
        let frame = Frame { group: self.network.group, kind: kind as u8, head, payloads: Vec::new() };
        let answer = self.network.transport.call_urgently(self.target, frame);
        // A vote is synced before its response, like an append. A pre-vote writes nothing.
        let Config { election_max, append_timeout, .. } = *self.network.config;
        let timeout = if kind == Kind::Vote { append_timeout.max(election_max) } else { election_max };
        let frame = self.await_frame(answer, RPCTypes::Vote, timeout).await?;
        let response = codec::decode_vote_response(&frame.head).map_err(malformed)?;
        if kind == Kind::Vote && frame.payloads.is_empty() && suspicion::is_cleared_by(&request, &response) {
            self.network.suspicion.end(*request.vote.leader_id());
        }
        Ok(response)
    }
}

/// How often, and at which interval, one attempt to replicate checks whether an unreachable node is back.
const RETURN_POLLS: u32 = 4;
const RETURN_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn malformed(error: Malformed) -> RpcError {
    NetworkError::new(&error).into()
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _option: RPCOption,
    ) -> Result<AppendResult, RpcError> {
        self.replicate(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let link = self.share();
        let in_flight = self.network.config.appends_in_flight.max(1);
        let Network { config, peers, is_routine_command, .. } = &*self.network;
        let input = CommitPiggyback::new(input, config.commit_delay, Arc::clone(peers), *is_routine_command);
        let (network, target) = (Arc::clone(&self.network), self.target);
        let admitted = input.then(move |request| {
            let network = Arc::clone(&network);
            async move {
                let checkpointed_next = network.applied.checkpointed_next.load(Ordering::Relaxed);
                let permit = network.windows.admit(target, &request, checkpointed_next).await;
                (request, permit)
            }
        });
        let sent = admitted.map(move |(request, permit)| {
            let response = link.replicate(request);
            let admitted = permit.map(|permit| (permit, Arc::clone(&link.network.windows)));
            async move {
                let response = response.await;
                if let (Ok(_), Some((permit, windows))) = (&response, &admitted) {
                    windows.on_response(permit);
                }
                response
            }
        });
        // `buffered` polls the requests in order and yields the results in order.
        let results: BoxStream<'s, _> = Box::pin(sent.buffered(in_flight));
        Box::pin(async move {
            // Each attempt reads megabytes of the log that is kept for the follower, and it may be away for long.
            if !self.is_reachable().await && !self.returns_soon().await {
                return Err(Unreachable::from_string("the server is unreachable").into());
            }
            Ok(results)
        })
    }

    async fn vote(&mut self, request: VoteRequest, _option: RPCOption) -> Result<VoteResponse, RpcError> {
        self.request_vote(Kind::Vote, request).await
    }

    async fn pre_vote(&mut self, request: VoteRequest, _option: RPCOption) -> Result<VoteResponse, RpcError> {
        self.request_vote(Kind::PreVote, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = Box::pin(self.send_snapshot(vote, snapshot));
        match futures::future::select(sending, Box::pin(cancel)).await {
            futures::future::Either::Left((sent, _)) => Ok(sent?),
            futures::future::Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let mut head = BytesMut::new();
        head.put_vote(request.from_leader());
        head.put_node(*request.to_node_id());
        head.put_log_id_option(request.last_log_id());
        let answer = self.call(Lane::Log, Kind::Transfer, head.freeze(), Vec::new());
        // The target waits for its log to be flushed before it responds.
        self.await_response(answer, RPCTypes::TransferLeader, self.network.config.election_max * 2).await?;
        Ok(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use levee_storage::{MemoryDisk, Storage, Sync};

    use super::*;
    use crate::snapshot::send::NO_SPACE_RETRY;
    use crate::transport::{LocalNetwork, Receiver};
    use crate::types::{LeaderId, SnapshotMeta};

    const GROUP: GroupId = GroupId(16);
    const FOLLOWER: NodeId = NodeId(2);

    fn network(transport: Arc<dyn Transport>) -> Arc<Network> {
        let log = Storage::in_memory(MemoryDisk::new()).entry_log(GROUP, Sync::Always).unwrap();
        let peers =
            Arc::new(Peers::new(&Config { election_max: Duration::from_secs(60), ..Config::default() }));
        Arc::new(Network {
            node: NodeId(1),
            group: GROUP,
            transport,
            config: Arc::default(),
            exits: Arc::default(),
            early: EarlyAcks::new(NodeId(1), log.clone(), Arc::clone(&peers), Arc::default()),
            suspicion: Suspicion::new(log),
            peers,
            applied: Arc::new(Applied::new()),
            members: Arc::default(),
            catching_up: Mutex::default(),
            is_volatile: false,
            is_routine_command: |_| false,
            rebuilding: Mutex::default(),
            sent_from: AtomicU64::new(0),
            windows: Arc::new(Windows::new(1)),
            snapshots: Arc::default(),
            snapshot_progress: Mutex::default(),
        })
    }

    #[tokio::test]
    async fn lost_entries_are_reported_once_unless_the_follower_announced_a_rebuild() {
        let link = Link::new(&network(LocalNetwork::new(7).transport(NodeId(1))), FOLLOWER);
        let entry = |index| LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index);
        let has = |index| link.report_lost_entries(&Ok(Some(entry(index))));
        let lacks = |index| {
            link.report_lost_entries(&Err(AppendError::Conflict { log_id: entry(index), hint: None }))
        };

        assert!(!has(5) && !lacks(9), "it never had that");
        assert!(lacks(5) && !lacks(3));
        link.network.rebuilding.lock().insert(FOLLOWER);
        assert!(!has(6) && !lacks(6));
    }

    /// A transport whose peers reject every request.
    struct Refusing;

    impl Transport for Refusing {
        fn start(&self, _: Weak<dyn Receiver>) {}

        fn call(&self, _: NodeId, _: Lane, frame: Frame) -> ResponseFuture {
            Box::pin(std::future::ready(Ok(Failure::frame(frame.group, &"not open here"))))
        }

        fn stop(&self) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_snapshot_is_retried_with_exponential_backoff() {
        let network = network(Arc::new(Refusing));
        let mut link = Link::new(&network, FOLLOWER);
        let storage = Storage::in_memory(MemoryDisk::new());
        let begun = Instant::now();
        let mut refused = Vec::new();

        for _ in 0..10 {
            let reader = SnapshotData::Outgoing(Box::new(storage.export(GROUP).unwrap()));
            let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: reader };
            let vote = Vote::new_committed(1, NodeId(1));
            let option = RPCOption::new(Duration::from_secs(1));
            let sent = link.full_snapshot(vote, snapshot, std::future::pending(), option).await;
            assert!(sent.is_err());
            assert!(network.catching_up.lock().is_empty(), "no more log is kept for it");
            refused.push(begun.elapsed());
        }

        assert!(refused[0] < Duration::from_secs(1), "{refused:?}");
        assert!(refused[9] - refused[8] >= NO_SPACE_RETRY, "{refused:?}");
    }
}
