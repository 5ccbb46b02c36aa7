//! openraft's network over a [`Transport`]: one [`Link`] per group and peer, all sharing the node's
//! connections. Appends are pipelined: the next requests are sent while earlier ones are in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::SnapshotReader;
use openraft::async_runtime::WatchReceiver as _;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse};
use openraft::{EmptyNode, OptionalSend, RPCTypes};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::config::Config;
use crate::election::heartbeat_frame;
use crate::election::peers::Peers;
use crate::election::suspects::Suspects;
use crate::quiesce::instance::ServerMetrics;
use crate::replication::codec::{self, LEADER_QUIESCED, LeaderView, Malformed, Writer as _};
use crate::replication::commits::CommitPiggyback;
use crate::replication::messages::{Failure, Kind, SNAPSHOT_DECLINED};
use crate::replication::window::CatchUpWindows;
use crate::store::state_machine::{Applied, SnapshotData};
use crate::transport::{Frame, Lane, ResponseFuture, Transport, TransportError};
use crate::types::{
    AppendRequest, AppendResult, LogId, SnapshotMeta, TypeConfig, Vote, VoteRequest, VoteResponse,
};

type RpcError = RPCError<TypeConfig>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// State shared by the links of one group.
pub(crate) struct Network {
    pub(crate) node: NodeId,
    pub(crate) group: GroupId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Arc<Config>,
    pub(crate) suspects: Arc<Suspects>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) applied: Arc<Applied>,
    /// openraft's view of the membership; `None` until the first instance runs.
    pub(crate) members: RwLock<Option<Members>>,
    /// The last index of the snapshot that each follower is being sent. The log after it is kept.
    pub(crate) catching_up: Mutex<BTreeMap<NodeId, u64>>,
    /// Whether a power failure may lose a follower's log tail.
    pub(crate) is_volatile: bool,
    /// Members that have announced a rebuild, and so lack entries that they acknowledged.
    pub(crate) rebuilding: Mutex<BTreeSet<NodeId>>,
    /// Entries before this index are about to be purged and are no longer sent. Otherwise openraft would
    /// retain them for as long as a follower that needs them responds.
    pub(crate) sent_from: AtomicU64,
    pub(crate) catch_up_windows: Arc<CatchUpWindows>,
    pub(crate) snapshot_permits: Arc<SnapshotPermits>,
}

/// Limits concurrent snapshot transfers per target node, across all groups of this node: a node that returns
/// empty needs a snapshot of each. Small snapshots, flagged in the key, have separate permits.
#[derive(Debug, Default)]
pub(crate) struct SnapshotPermits(Mutex<BTreeMap<(NodeId, bool), Arc<Semaphore>>>);

impl SnapshotPermits {
    fn of(&self, group: GroupId, target: NodeId, bytes: u64) -> Arc<Semaphore> {
        if group == GroupId::META {
            // The meta group never waits, because only it tells the node which other groups to hold.
            return Arc::new(Semaphore::new(1));
        }
        let mut turns = self.0.lock();
        let turn = turns.entry((target, bytes <= SMALL_SNAPSHOT_BYTES));
        Arc::clone(turn.or_insert_with(|| Arc::new(Semaphore::new(CONCURRENT_SNAPSHOTS_MAX))))
    }
}

type Members = openraft::alias::WatchReceiverOf<TypeConfig, ServerMetrics>;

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
        Some(members.membership_config.voter_ids().any(|voter| voter == target))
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
    network: Arc<Network>,
    target: NodeId,
    /// A snapshot permit, held while openraft reads a fresh snapshot.
    snapshot_permit: Option<OwnedSemaphorePermit>,
    /// The backoff after the peer last rejected a snapshot.
    snapshot_backoff: Duration,
    /// The last entry that the follower acknowledged during this leadership.
    acknowledged: Arc<Mutex<Option<LogId>>>,
}

impl Link {
    pub(crate) fn new(network: &Arc<Network>, target: NodeId) -> Self {
        let (network, acknowledged) = (Arc::clone(network), Arc::default());
        Self { network, target, snapshot_permit: None, snapshot_backoff: Duration::ZERO, acknowledged }
    }

    /// Clones the link for a concurrent request.
    fn share(&self) -> Self {
        let (network, acknowledged) = (Arc::clone(&self.network), Arc::clone(&self.acknowledged));
        Self {
            network,
            target: self.target,
            snapshot_permit: None,
            snapshot_backoff: Duration::ZERO,
            acknowledged,
        }
    }

    fn call(&self, lane: Lane, kind: Kind, head: Bytes, payloads: Vec<Bytes>) -> ResponseFuture {
        let frame = Frame { group: self.network.group, kind: kind as u8, head, payloads };
        self.network.transport.call(self.target, lane, frame)
    }

    /// Awaits the response to a call.
    async fn await_response(
        &self,
        answer: ResponseFuture,
        action: RPCTypes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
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
            None => Ok(frame.head),
            Some(failure) => Err(Unreachable::new(&failure).into()),
        }
    }

    /// Starts an append immediately, so that the order of calls is the order on the wire. Resolves to its
    /// result.
    pub(crate) fn append(
        &self,
        request: AppendRequest,
    ) -> impl Future<Output = Result<AppendResult, RpcError>> + Send + use<> {
        let link = self.share();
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
                let (head, payloads) = codec::encode_append(request, LeaderView { as_voter, applied_next });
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
        if self.network.is_volatile || self.network.rebuilding.lock().contains(&self.target) {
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
    async fn is_reachable(&self) -> bool {
        if self.network.peers.is_alive(self.target) {
            return true;
        }
        let head = self.network.peers.encode_heartbeat(&[]);
        let answer = self.network.transport.call(self.target, Lane::Log, heartbeat_frame(head));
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
        let head = codec::encode_vote_request(&request, self.network.suspects.any());
        let answer = self.call(Lane::Log, kind, head, Vec::new());
        let head = self.await_response(answer, RPCTypes::Vote, self.network.config.election_max).await?;
        codec::decode_vote_response(&head).map_err(malformed)
    }

    /// Announces a snapshot. Returns the transfer id, or [`SNAPSHOT_DECLINED`].
    async fn begin_snapshot(&self, vote: &Vote, meta: &SnapshotMeta, bytes: u64) -> Result<u64, RpcError> {
        let mut head = BytesMut::new();
        head.put_vote(vote);
        head.put_number(bytes);
        head.extend_from_slice(&codec::encode_meta(meta));
        let begun = self.call(Lane::Bulk, Kind::SnapshotBegin, head.freeze(), Vec::new());
        let begun =
            self.await_response(begun, RPCTypes::InstallSnapshot, self.network.config.snapshot_timeout);
        codec::Reader::new(&begun.await?).number().map_err(malformed)
    }

    fn export_failed(&self, error: &levee_storage::Error) -> RpcError {
        let (group, target) = (self.network.group, self.target);
        tracing::error!(%group, %target, "cannot send a snapshot, because reading it failed: {error}");
        NetworkError::new(error).into()
    }

    async fn send_snapshot(
        &self,
        transfer: u64,
        mut reader: Box<SnapshotReader>,
    ) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
        let timeout = self.network.config.snapshot_timeout;
        let mut under_way = futures::stream::FuturesUnordered::new();
        let mut count = 0;
        loop {
            let (back, chunk) = read_blocking(reader, |reader| reader.next()).await?;
            reader = back;
            let Some(chunk) = chunk else { break };
            let chunk = chunk.map_err(|error| self.export_failed(&error))?;
            let mut head = BytesMut::new();
            head.put_number(transfer);
            head.put_number(count);
            count += 1;
            let sent = self.call(Lane::Bulk, Kind::SnapshotChunk, head.freeze(), vec![chunk]);
            under_way.push(self.await_response(sent, RPCTypes::InstallSnapshot, timeout));
            if under_way.len() >= self.network.config.snapshot_chunks_in_flight.max(1)
                && let Some(acknowledged) = under_way.next().await
            {
                acknowledged?;
            }
        }
        while let Some(acknowledged) = under_way.next().await {
            acknowledged?;
        }
        let mut head = BytesMut::new();
        head.put_number(transfer);
        head.put_number(count);
        let installed = self.call(Lane::Bulk, Kind::SnapshotEnd, head.freeze(), Vec::new());
        let installed = self.await_response(installed, RPCTypes::InstallSnapshot, timeout).await?;
        Ok(SnapshotResponse::new(codec::decode_vote(&installed).map_err(malformed)?))
    }
}

/// Reads a snapshot on the blocking pool, so that disk I/O does not stall this thread's other tasks.
async fn read_blocking<T: Send + 'static>(
    mut reader: Box<SnapshotReader>,
    read: impl FnOnce(&mut SnapshotReader) -> T + Send + 'static,
) -> Result<(Box<SnapshotReader>, T), RpcError> {
    let reading = tokio::task::spawn_blocking(move || {
        let found = read(&mut reader);
        (reader, found)
    });
    reading.await.map_err(|error| NetworkError::new(&error).into())
}

/// Maximum concurrent snapshot transfers from this node to one other node. Each has a few chunks in flight.
/// The chunks from all nodes must not fill the receiver's disk queue, which its log appends share.
const CONCURRENT_SNAPSHOTS_MAX: usize = 2;
/// Snapshots up to this size do not queue behind larger ones, which may take hours.
const SMALL_SNAPSHOT_BYTES: u64 = 64 << 20;
/// Interval between probes of an unreachable node that needs a snapshot.
const UNREACHABLE_RETRY: Duration = Duration::from_millis(500);
/// Interval between snapshot offers to a node that lacked the disk space.
const NO_SPACE_RETRY: Duration = Duration::from_secs(5);
/// Initial backoff after a node rejected a snapshot; its group may be about to open. Doubles each time, up to
/// [`NO_SPACE_RETRY`].
const REJECTED_RETRY: Duration = Duration::from_millis(50);
/// Each offer reads the snapshot again to measure its size. The backoff is at least this multiple of the time
/// that took.
const READ_TIME_BACKOFF_FACTOR: u32 = 20;

/// How often, and at which interval, one attempt to replicate checks whether an unreachable node is back.
const RETURN_POLLS: u32 = 4;
const RETURN_POLL_INTERVAL: Duration = Duration::from_millis(250);

fn malformed(error: Malformed) -> RpcError {
    NetworkError::new(&error).into()
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _option: RPCOption,
    ) -> Result<AppendResult, RpcError> {
        self.append(request).await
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
        let input = CommitPiggyback::new(input, self.network.config.commit_delay);
        let (network, target) = (Arc::clone(&self.network), self.target);
        let admitted = input.then(move |request| {
            let network = Arc::clone(&network);
            async move {
                let checkpointed_next = network.applied.checkpointed_next.load(Ordering::Relaxed);
                let permit = network.catch_up_windows.admit(target, &request, checkpointed_next).await;
                (request, permit)
            }
        });
        let sent = admitted.map(move |(request, permit)| {
            let response = Self::append(&link, request);
            async move {
                let _permit = permit;
                response.await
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
        let end = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        self.network.catching_up.lock().insert(self.target, end);
        let sending: Pin<Box<dyn Future<Output = _> + Send + '_>> = Box::pin(async {
            let turn = self.snapshot_permit.take();
            if !self.is_reachable().await {
                drop(turn);
                // An open snapshot keeps the store from deleting files. A newer one is taken when the node is
                // back.
                drop(snapshot);
                while !self.is_reachable().await {
                    tokio::time::sleep(UNREACHABLE_RETRY).await;
                }
                return Err(Unreachable::from_string("the server was unreachable").into());
            }
            let begun = Instant::now();
            let SnapshotData::Outgoing(reader) = snapshot.snapshot else {
                return Err(NetworkError::from_string("a snapshot without content").into());
            };
            let (reader, bytes) = read_blocking(reader, |reader| reader.bytes()).await?;
            let bytes = bytes.map_err(|error| self.export_failed(&error))?;
            let reading = begun.elapsed();
            let (group, target) = (self.network.group, self.target);
            let turns = self.network.snapshot_permits.of(group, target, bytes);
            let Some(turn) = turn.or_else(|| Arc::clone(&turns).try_acquire_owned().ok()) else {
                // While waiting for a permit, the snapshot would pin files and the log, and become stale.
                drop(reader);
                self.network.catching_up.lock().remove(&target);
                let since = Instant::now();
                self.snapshot_permit = turns.acquire_owned().await.ok();
                // After a timeout openraft reads the next snapshot without a backoff.
                let (id, action, timeout) = (self.network.node, RPCTypes::InstallSnapshot, since.elapsed());
                return Err(RpcError::Timeout(Timeout { action, id, target, timeout }));
            };
            let (pause, error) = match self.begin_snapshot(&vote, &snapshot.meta, bytes).await {
                Ok(SNAPSHOT_DECLINED) => {
                    let error = Unreachable::from_string("the server cannot accept a snapshot now");
                    (NO_SPACE_RETRY, RpcError::Unreachable(error))
                }
                Ok(transfer) => {
                    tracing::info!(%group, %target, meta = %snapshot.meta, "sending a snapshot");
                    let sent = self.send_snapshot(transfer, reader).await;
                    if let Err(RpcError::Network(_)) = sent {
                        // The export may have met corruption. The next one fails too until that is repaired.
                        drop(turn);
                        self.snapshot_backoff =
                            (2 * self.snapshot_backoff).clamp(REJECTED_RETRY, NO_SPACE_RETRY);
                        tokio::time::sleep(self.snapshot_backoff).await;
                    }
                    return sent;
                }
                Err(error) => {
                    self.snapshot_backoff = (2 * self.snapshot_backoff).clamp(REJECTED_RETRY, NO_SPACE_RETRY);
                    (self.snapshot_backoff, error)
                }
            };
            // Until the node accepts a snapshot, retain little for it and release the permit to other groups.
            drop((turn, reader));
            self.network.catching_up.lock().remove(&target);
            tokio::time::sleep(pause.max(reading * READ_TIME_BACKOFF_FACTOR)).await;
            Err(error)
        });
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

    use levee_storage::{MemoryDisk, Storage};

    use super::*;
    use crate::transport::{LocalNetwork, Receiver};
    use crate::types::LeaderId;

    const GROUP: GroupId = GroupId(16);
    const FOLLOWER: NodeId = NodeId(2);

    fn network(transport: Arc<dyn Transport>) -> Arc<Network> {
        Arc::new(Network {
            node: NodeId(1),
            group: GROUP,
            transport,
            config: Arc::default(),
            suspects: Arc::default(),
            peers: Arc::new(Peers::new(&Config {
                election_max: Duration::from_secs(60),
                ..Config::default()
            })),
            applied: Arc::new(Applied::new()),
            members: RwLock::default(),
            catching_up: Mutex::default(),
            is_volatile: false,
            rebuilding: Mutex::default(),
            sent_from: AtomicU64::new(0),
            catch_up_windows: Arc::default(),
            snapshot_permits: Arc::default(),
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
