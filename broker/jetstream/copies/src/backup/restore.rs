//! Restores a stream from an archive that a client sends.
//!
//! ```text
//! meta leader                stream leader                          client
//!   CreateStream, hidden  ─▶  group elects
//!   BEGIN ─────────────────▶  Open, task              ◀── chunk, acked once its contents are proposed
//!                             RestoreBegin, RestoreConsumer*, Restore*
//!                                                     ◀── empty chunk: end of archive
//!                             RestoreEnd
//!   EndRestore  ◀──────────── END                      ──▶ stream info, or an error
//! ```
//!
//! The stream is hidden until the end. On any failure (a bad archive, a lost client or leader) it is deleted,
//! so a restore is all or nothing. Memory holds a few chunks, one message and the blocks in flight.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use levee_broker_core::meta::MetaReply;
use levee_broker_core::stream::Reply;
use levee_broker_core::stream::restore::GAP_MAX;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Body, Json, Malformed, Rpc};
use levee_cluster::{CallError, Peers};
use levee_meta::advisory::{publish_one, stream_action};
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::advisory::{self, Action, Advisory};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::{failure, success};
use levee_protocol::api::response::StreamCreated;
use levee_protocol::api::{ApiError, ConsumerConfig, SpanState, StorageType, StreamState};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::archive::{BadArchive, Bounds, Entry, Name, Reader};
use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId, Seq};
use levee_protocol::record::{Block, RecordRef};
use levee_protocol::subject::has_empty_token;
use levee_protocol::time::Timestamp;
use levee_raft::ProposeError;
use levee_replica::stream::write::{Cost, Proposed, Writer};
use levee_replica::stream::{LeaderHandle, Replica, remote_info};
use levee_runtime::{clock, tasks};
use levee_storage::SpaceClass;
use levee_storage::kind::INLINE;
use serde::{Deserialize, Serialize};
use tokio::task::unconstrained;

use crate::backup::packing::BlockPacker;
use crate::backup::permits::WaitBudget;
use crate::backup::room::{NoRoom, UploadWait};
use crate::backup::{Backups, ENTRY_BYTES_MAX, Message, TransferRegistration};

/// How long to wait for a new stream's leader. Clients wait five seconds for the response.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// Sent instead of a subject when a client is already sending the archive.
const IN_PROGRESS: &[u8] = b"under way";
/// How long a restore waits for a permit. Its client waits five seconds for the first chunk's ack.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader waits for a restore to begin before it treats the stream as abandoned.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to retry reporting a restore's outcome to the meta group.
const END_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Limit on blocks in flight. Messages with large sequence gaps get a block each, and a client waits five
/// seconds for a chunk that may hold many thousands of them.
const IN_FLIGHT_MAX: usize = 256;
/// Limit on bytes in flight.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// The present configurations of the consumers that span the stream which a restored partition joins. They replace the archived
/// ones, because an old filter would make a consumer skip messages, and an interest stream remove them.
pub type Spanning = Vec<(ConsumerName, ConsumerConfig)>;

/// Gives a restored consumer its present configuration, if it has one. It keeps its position.
pub(crate) fn join(spanning: &Spanning, name: &str, consumer: &mut ArchivedConsumer) {
    if let Some((_, present)) = spanning.iter().find(|(known, _)| known.as_str() == name) {
        consumer.config = present.for_part(SpanState::Active, Some(&consumer.config));
    }
}

/// Begins a restore on the stream's leader, or ends it on the meta leader.
struct RestoreRpc;

impl Rpc for RestoreRpc {
    const CALL: Call = Call::Restore;
    type Request = Json<Request>;
    type Response = Response;
}

#[derive(Clone, Serialize, Deserialize)]
enum Request {
    Begin {
        group: GroupId,
        client: Box<advisory::ClientInfo>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        spanning: Spanning,
    },
    End {
        group: GroupId,
        complete: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
enum Response {
    /// The peer is not the required leader.
    NotLeader,
    /// The subject for the archive.
    Listening(String),
    InProgress,
    /// Whether the stream exists afterwards.
    Ended(bool),
}

impl Body for Response {
    fn into_wire(self) -> Bytes {
        match self {
            Self::NotLeader => Bytes::new(),
            Self::Listening(subject) => subject.into_wire(),
            Self::InProgress => Bytes::from_static(IN_PROGRESS),
            Self::Ended(exists) => exists.into_wire(),
        }
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(match &bytes[..] {
            b"" => Self::NotLeader,
            IN_PROGRESS => Self::InProgress,
            rpc::YES => Self::Ended(true),
            rpc::NO => Self::Ended(false),
            _ => Self::Listening(String::from_wire(bytes)?),
        })
    }
}

/// Has a new stream's leader listen for its archive, and returns the subject. An earlier restore that has
/// received nothing is superseded: its client either missed the response or gets "no responders". `None` if
/// the stream has no leader in time. `spanning` has the consumers of the stream that a partition joins.
pub async fn begin(
    server: &Server,
    group: GroupId,
    client: &advisory::ClientInfo,
    spanning: Spanning,
) -> Option<Result<String, ApiError>> {
    let request = Request::Begin { group, client: Box::new(client.clone()), spanning };
    let mut wait = server.directory().leader_wait(group, clock::monotonic() + LEADER_TIMEOUT);
    loop {
        if let Some(leader) = server.directory().leader(group)
            && let Ok(response) = call_node(server.nodes.peers(), leader, request.clone()).await
        {
            match response {
                Response::NotLeader | Response::Ended(_) => {}
                Response::InProgress => return Some(Err(ApiError::restore_name_exists())),
                Response::Listening(subject) => return Some(Ok(subject)),
            }
        }
        if !wait.next_attempt(POLL_INTERVAL).await {
            return None;
        }
    }
}

/// Deletes a stream whose archive will never be sent.
pub async fn abort(nodes: &Nodes, group: GroupId) {
    end(nodes, group, false).await;
}

async fn call_node(peers: &Peers, node: NodeId, request: Request) -> Result<Response, CallError> {
    peers.call(node, RestoreRpc, Json(request), CALL_TIMEOUT).await
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(backups: &Arc<Backups>) {
    backups.host.nodes.peers().serve(RestoreRpc, backups, answer);
}

async fn answer(backups: Arc<Backups>, Json(request): Json<Request>) -> Response {
    let response = match request {
        Request::Begin { group, .. } if backups.transfers.is_begun(group) => Some(Response::InProgress),
        Request::Begin { group, client, spanning } => {
            start(&backups, group, *client, spanning).map(Response::Listening)
        }
        Request::End { group, complete } => {
            end_here(&backups.host.server, group, complete).await.map(Response::Ended)
        }
    };
    response.unwrap_or(Response::NotLeader)
}

/// Reports a restore's outcome to the meta group. True if the stream exists afterwards.
async fn end(nodes: &Nodes, group: GroupId, complete: bool) -> bool {
    let mut wait = nodes.meta().leader_wait(clock::monotonic() + END_TIMEOUT);
    loop {
        if let Some(leader) = nodes.meta().leader()
            && let Ok(Response::Ended(exists)) =
                call_node(nodes.peers(), leader, Request::End { group, complete }).await
        {
            return exists;
        }
        if !wait.next_attempt(RETRY_INTERVAL).await {
            return false;
        }
    }
}

/// Proposes the end of a restore. `None` if the outcome is unknown.
async fn end_here(server: &Server, group: GroupId, complete: bool) -> Option<bool> {
    let command = MetaCommand::EndRestore { now: server.clock().now(), group, complete };
    match server.nodes.meta().propose(&command).await {
        Ok(MetaReply::Updated { .. }) => Some(true),
        Ok(MetaReply::Deleted(_)) => Some(false),
        // Already ended, by an earlier attempt of this request or by deletion of the stream.
        Ok(MetaReply::Rejected(_)) => {
            Some(server.nodes.meta().read(|machine| machine.stream_of_group(group).is_some()))
        }
        Ok(_) | Err(_) => None,
    }
}

/// Deletes a restoring stream whose leader has no restore task, because the node that ran it is or was down.
/// Polls until the stream is no longer restoring.
pub(crate) async fn delete_if_abandoned(backups: Arc<Backups>, group: GroupId) {
    loop {
        tokio::time::sleep(BEGIN_TIMEOUT).await;
        let is_restoring = backups
            .host
            .nodes
            .meta()
            .read(|machine| machine.stream_of_group(group).is_some_and(|stream| stream.restoring));
        if !is_restoring {
            return;
        }
        if !backups.transfers.has(group) {
            tracing::warn!("a restore was interrupted; deleting its partial stream");
            end(&backups.host.nodes, group, false).await;
        }
    }
}

/// Starts a restore task if this node leads the stream. Returns the subject it listens on.
fn start(
    backups: &Arc<Backups>,
    group: GroupId,
    client: advisory::ClientInfo,
    spanning: Spanning,
) -> Option<String> {
    let LeaderHandle { replica, .. } = backups.host.local_leader(group)?;
    let assignment = replica.assignment();
    let is_ready = assignment.restoring
        && replica.read(|machine, _| machine.config() == Some(&assignment.config) && !machine.is_restoring());
    if !is_ready {
        return None;
    }
    tracing::info!("restore of stream '{}' begins", assignment.config.name);
    let open = TransferRegistration::new(backups, &assignment.account, group);
    backups.transfers.supersede(&open);
    let subject = format!("$JS.SNAPSHOT.RESTORE.{}.{}", assignment.config.name, open.id);
    let restore = Restore {
        account: assignment.account.clone(),
        name: assignment.config.name.clone(),
        storage: assignment.config.storage,
        spanning,
        backups: Arc::clone(backups),
        replica,
        open,
        packer: BlockPacker::default(),
        in_flight: VecDeque::new(),
        bytes: 0,
    };
    tasks::spawn("restore a stream", restore.run(client));
    Some(subject)
}

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error(transparent)]
    Archive(#[from] BadArchive),
    #[error("{0}")]
    Content(String),
    /// Rejected with an API error of its own.
    #[error("{0}")]
    Refused(ApiError),
    #[error("the receiving server lost leadership of the stream")]
    Leadership,
    #[error("restore for stream '{0}' is stalled")]
    Stalled(String),
    #[error("restore for stream '{0}' requires reply subject for each chunk")]
    NoReply(String),
    #[error("restore exceeded its flow-control window")]
    Overrun,
    #[error("superseded by a newer restore")]
    Superseded,
}

impl Failed {
    fn content(text: impl Into<String>) -> Self {
        Self::Content(text.into())
    }
}

struct Restore {
    backups: Arc<Backups>,
    replica: Arc<Replica>,
    open: TransferRegistration,
    account: AccountName,
    name: String,
    storage: StorageType,
    spanning: Spanning,
    packer: BlockPacker,
    /// Blocks in flight, in log order.
    in_flight: VecDeque<InFlightBlock>,
    /// Archive bytes received so far.
    bytes: u64,
}

struct InFlightBlock {
    proposed: Proposed,
    bytes: usize,
}

/// The next expected part of an archive.
enum Expected {
    State,
    Consumers { left: u64, state: StreamState },
    Messages { next: u64, left: u64, state: StreamState },
    Nothing { state: StreamState },
}

impl Restore {
    async fn run(mut self, client: advisory::ClientInfo) {
        let start = self.backups.host.server.clock().now();
        let client = Box::new(client);
        let begun = Advisory::RestoreCreate { stream: self.name.clone(), client: client.clone() };
        publish_one(&self.backups.host.server, &self.account, &begun);

        let mut reply = Bytes::new();
        let mut result = self.receive_archive(&mut reply).await;
        if matches!(result, Err(Failed::Superseded)) {
            return;
        }
        let group = self.replica.group_id();
        let is_there = end(&self.backups.host.nodes, group, result.is_ok()).await;
        if result.is_ok() && !is_there {
            result = Err(Failed::content("the stream was deleted meanwhile"));
        }
        let answer = match &result {
            Ok(()) => self.restored(group).await,
            Err(why) => {
                tracing::warn!("restore of stream '{}' failed: {why}", self.name);
                remote_info::await_deleted(&self.backups.host.server, group).await;
                Err(match why {
                    Failed::Refused(error) => error.clone(),
                    other => ApiError::stream_restore_failed(other),
                })
            }
        };
        let end = self.backups.host.server.clock().now();
        let complete =
            Advisory::RestoreComplete { stream: self.name.clone(), start, end, bytes: self.bytes, client };
        publish_one(&self.backups.host.server, &self.account, &complete);
        let text = answer.unwrap_or_else(|error| failure("stream_create_response", &error, ""));
        self.answer(&reply, &text);
    }

    /// Receives chunks until the client signals the end. Sets `reply` to the last chunk's reply subject.
    async fn receive_archive(&mut self, reply: &mut Bytes) -> Result<(), Failed> {
        let taking = Arc::clone(&self.backups.transfers.restore_permits);
        let Ok(_place) = tokio::time::timeout(PERMIT_TIMEOUT, taking.wait(&self.account)).await else {
            match self.open.inbox.next().now_or_never() {
                // Its client is about to time out.
                Some(Some(first)) => *reply = first.reply,
                Some(None) if !self.open.inbox.is_overrun() => return Err(Failed::Superseded),
                Some(None) | None => {}
            }
            return Err(Failed::content("this server takes enough archives already, try again later"));
        };
        let bounds = Bounds { message_bytes_max: ENTRY_BYTES_MAX, document_bytes_max: ENTRY_BYTES_MAX };
        let mut reader = Reader::new(bounds);
        let (mut expected, mut wait_budget) = (Expected::State, WaitBudget::default());
        loop {
            let Message { reply: to, payload } = match wait_budget.wait(self.open.inbox.next()).await {
                Some(Some(message)) => message,
                Some(None) if self.open.inbox.is_overrun() => return Err(Failed::Overrun),
                Some(None) => return Err(Failed::Superseded),
                None => return Err(Failed::Stalled(self.name.clone())),
            };
            wait_budget.earn(payload.len());
            *reply = to;
            if reply.is_empty() {
                return Err(Failed::NoReply(self.name.clone()));
            }
            if payload.is_empty() {
                break;
            }
            self.bytes += payload.len() as u64;
            reader.feed(payload);
            while let Some(entry) = reader.next_entry()? {
                if self.open.inbox.is_overrun() {
                    return Err(Failed::Overrun);
                }
                expected = self.take(expected, entry).await?;
            }
            self.answer(reply, b"");
            *reply = Bytes::new();
        }
        reader.finish()?;
        let Expected::Nothing { state } = expected else { return Err(BadArchive::Truncated.into()) };
        if let Some(block) = self.packer.take(self.now()) {
            self.propose_block(&block).await?;
        }
        self.await_all_blocks().await?;
        let (last, last_time) = (state.last_seq, state.last_ts);
        let end = StreamCommand::RestoreEnd { now: self.now(), last, last_time };
        self.propose_and_wait(&end).await
    }

    async fn take(&mut self, expected: Expected, entry: Entry) -> Result<Expected, Failed> {
        match (expected, entry.name) {
            (Expected::State, Name::State) => {
                let state = checked_state(&entry.payload)?;
                let begin = StreamCommand::RestoreBegin { now: self.now(), first: state.first_seq };
                self.propose_and_wait(&begin).await?;
                Ok(Expected::Consumers { left: state.consumer_count, state }.settled())
            }
            (Expected::State, _) => Err(Failed::content("expected state.json first")),
            (Expected::Consumers { left, state }, Name::Consumer(name)) => {
                self.consumer(&name, &entry.payload).await?;
                Ok(Expected::Consumers { left: left - 1, state }.settled())
            }
            (Expected::Consumers { .. }, _) => Err(Failed::content("expected a consumer")),
            (Expected::Messages { next, left, state }, Name::Message { seq, subject }) => {
                if seq < next {
                    return Err(Failed::Content(format!("message sequence {seq} out of order")));
                }
                if left == 0 {
                    return Err(Failed::content("more messages than the state counts"));
                }
                if seq > state.last_seq.0 {
                    let last = state.last_seq;
                    let why = format!("message sequence {seq} is behind the last one, {last}");
                    return Err(Failed::Content(why));
                }
                check_subject(seq, &subject)?;
                let record = RecordRef {
                    timestamp: Timestamp(entry.time),
                    subject: &subject,
                    header: &entry.header,
                    payload: &entry.payload,
                };
                if let Some(full) = self.packer.put(Seq(seq), &record, self.now()) {
                    self.propose_block(&full).await?;
                }
                Ok(Expected::Messages { next: seq + 1, left: left - 1, state })
            }
            (Expected::Messages { state, .. }, Name::End) => Ok(Expected::Nothing { state }),
            (Expected::Messages { .. } | Expected::Nothing { .. }, _) => {
                Err(Failed::content("expected message sequence"))
            }
        }
    }

    async fn consumer(&mut self, name: &str, document: &[u8]) -> Result<(), Failed> {
        let mut consumer: ArchivedConsumer = serde_json::from_slice(document)
            .map_err(|error| Failed::Content(format!("failed to decode consumer {name:?} state: {error}")))?;
        let parsed = ConsumerName::parse(name)
            .map_err(|error| Failed::Content(format!("failed to add consumer {name:?}: {error}")))?;
        join(&self.spanning, name, &mut consumer);
        let consumer = Box::new(consumer);
        let command = StreamCommand::RestoreConsumer { now: self.now(), name: parsed, consumer };
        match self.propose_and_wait(&command).await {
            Err(Failed::Refused(error)) => {
                Err(Failed::Content(format!("failed to add consumer {name:?}: {}", error.description)))
            }
            done => done,
        }
    }

    /// Proposes a block after those in flight.
    async fn propose_block(&mut self, block: &Block) -> Result<(), Failed> {
        while self.in_flight.len() >= IN_FLIGHT_MAX
            || self.in_flight.iter().map(|block| block.bytes).sum::<usize>() >= IN_FLIGHT_BYTES_MAX
        {
            self.await_oldest_block().await?;
        }
        let mut proposed = self.propose_when_it_fits(block).await?;
        match unconstrained(proposed.outcome()).now_or_never() {
            None => {
                self.in_flight.push_back(InFlightBlock { proposed, bytes: block.as_bytes().len() });
                Ok(())
            }
            // The block was charged but not queued, and later blocks must not overtake it.
            Some(Err(ProposeError::Full)) => {
                self.await_all_blocks().await?;
                loop {
                    match self.propose(block, Cost::Free).map_err(Failed::Refused)?.outcome().await {
                        Err(ProposeError::Full) => tokio::time::sleep(POLL_INTERVAL).await,
                        outcome => return applied(outcome),
                    }
                }
            }
            Some(outcome) => applied(outcome),
        }
    }

    fn propose(&self, block: &Block, cost: Cost<'_>) -> Result<Proposed, ApiError> {
        Writer::Replay.admit(&self.backups.host, &self.replica, cost)?.propose(block)
    }

    /// Proposes a block within the storage limits. If they or the disk are full, a tiered stream waits for its uploader.
    async fn propose_when_it_fits(&mut self, block: &Block) -> Result<Proposed, Failed> {
        let mut wait = UploadWait::begin();
        loop {
            let has_space = self.storage == StorageType::Memory
                || self.backups.host.server.storage().has_space(SpaceClass::Messages);
            if has_space && let Ok(proposed) = self.propose(block, Cost::Bytes(block.as_bytes().len())) {
                return Ok(proposed);
            }
            // They hold charges, and the uploader sees only what is applied.
            self.await_all_blocks().await?;
            wait.pause(&self.replica, self.now()).await.map_err(|why| match why {
                NoRoom::NothingToUpload => Failed::Refused(self.storage.exceeded()),
                NoRoom::UploadsStalled => {
                    Failed::content("local storage is full, and uploads to the object store make no progress")
                }
            })?;
        }
    }

    /// Waits until the oldest block in flight is applied.
    async fn await_oldest_block(&mut self) -> Result<(), Failed> {
        match self.in_flight.pop_front() {
            Some(mut first) => applied(first.proposed.outcome().await),
            None => Ok(()),
        }
    }

    async fn await_all_blocks(&mut self) -> Result<(), Failed> {
        while !self.in_flight.is_empty() {
            self.await_oldest_block().await?;
        }
        Ok(())
    }

    /// Proposes a command and waits for it, retrying while the group's queue is full.
    async fn propose_and_wait(&self, command: &StreamCommand) -> Result<(), Failed> {
        let command = command.encode().into_bytes();
        loop {
            match self.replica.group().propose(INLINE, command.clone()).await {
                Err(ProposeError::Full) => tokio::time::sleep(POLL_INTERVAL).await,
                outcome => return applied(outcome),
            }
        }
    }

    fn now(&self) -> Timestamp {
        self.replica.now(self.backups.host.server.clock())
    }

    fn answer(&self, to: &[u8], payload: &[u8]) {
        if !to.is_empty() {
            self.backups.host.server.router().batch().answer(&self.account, to, payload);
        }
    }

    /// The response to a successful restore.
    async fn restored(&self, group: GroupId) -> Result<Vec<u8>, ApiError> {
        let revision = self.backups.host.nodes.meta().read(|machine| {
            machine.stream_of_group(group).map_or(self.replica.assignment().revision, |known| known.revision)
        });
        remote_info::reachable(&self.backups.host.server, group, revision).await;
        stream_action(&self.backups.host.server, &self.account, &self.name, Action::Create);
        let mut info = remote_info::of(&self.backups.host.server, &self.replica);
        info.config = info.config.shown();
        info.cluster = None;
        tracing::info!(
            "stream '{}' is restored: {} messages from an archive of {} bytes",
            self.name,
            info.state.messages,
            self.bytes
        );
        Ok(success(Endpoint::StreamCreate.response_type(), &StreamCreated { info, did_create: false }))
    }
}

impl Expected {
    /// Advances to the messages after the last consumer.
    fn settled(self) -> Self {
        match self {
            Self::Consumers { left: 0, state } => {
                Self::Messages { next: state.first_seq.0.max(1), left: state.messages, state }
            }
            other => other,
        }
    }
}

fn applied(outcome: levee_raft::Outcome) -> Result<(), Failed> {
    let (_, reply) = outcome.map_err(|error| match error {
        ProposeError::NoSpace => Failed::Refused(ApiError::storage_exceeded()),
        _ => Failed::Leadership,
    })?;
    match reply.downcast::<Reply>().map(|reply| *reply) {
        Ok(Reply::None) => Ok(()),
        Ok(Reply::Rejected(error)) => Err(Failed::Refused(error)),
        Ok(_) | Err(_) => Err(Failed::Leadership),
    }
}

/// Parses and validates an archive's stream state. The error texts match nats-server.
fn checked_state(document: &[u8]) -> Result<StreamState, Failed> {
    let state: StreamState = serde_json::from_slice(document)
        .map_err(|error| Failed::Content(format!("error in state.json: {error}")))?;
    let (first, last, messages) = (state.first_seq.0, state.last_seq.0, state.messages);
    let inconsistent = "invalid stream state: inconsistent message count or sequence range";
    if first == 0 {
        return if last == 0 && messages == 0 { Ok(state) } else { Err(Failed::content(inconsistent)) };
    }
    if first > last {
        return if first - 1 == last && messages == 0 {
            Ok(state)
        } else {
            Err(Failed::content(inconsistent))
        };
    }
    let Some(missing) = (last - first + 1).checked_sub(messages) else {
        return Err(Failed::content("invalid stream state: message count exceeds sequence range"));
    };
    // An empty stream stores nothing for its gaps.
    if messages > 0 && missing > GAP_MAX {
        let why =
            format!("invalid stream state: {missing} sequences without a message are more than {GAP_MAX}");
        return Err(Failed::Content(why));
    }
    Ok(state)
}

/// Validates a subject. An archive may contain any subject that the protocol can carry, and any header block,
/// because clients may publish them.
fn check_subject(seq: u64, subject: &[u8]) -> Result<(), Failed> {
    if has_empty_token(subject) || subject.iter().any(|byte| b" \t\r\n".contains(byte)) {
        return Err(Failed::Content(format!("message sequence {seq} has an invalid subject")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
