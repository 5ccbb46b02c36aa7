//! Starts an erasure on a stream's leader, and asks its replicas how far they have got (broker/design/erasure.md).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::stream::{MessageView, ReadFailed, Reply, StreamMachine};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_meta::unavailable::{self, Failure};
use levee_protocol::api::ApiError;
use levee_protocol::api::erasure::{Progress, ReplicaStatus, Selection, Started, Status};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::site::RemoteStream;
use levee_protocol::command::{Erase, StreamCommand};
use levee_protocol::feed::Runs;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_replica::log::unless_replaced;
use levee_replica::stream::ingest::internal_publish;
use levee_replica::stream::members::holders;
use levee_replica::stream::{Replica, StreamHost};
use levee_router::MessageRef;
use levee_runtime::blocking::run_blocking;
use levee_runtime::rng::Rng;
use serde::{Deserialize, Serialize};

/// The leader may have to search the stream, or wait for a sweep.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Leaves time to relay the response to another site.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A search releases the stream after it has read this much.
const STEP_BYTES: usize = 1 << 20;
/// One command removes at most this many of the messages that a search has found.
const FOUND_MAX: usize = 16 << 10;
/// It also ends when this much is to be stored again.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// What a stream's leader knows before an erasure.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Survey {
    /// How many messages it would remove, if their subjects select them.
    pub messages: Option<u64>,
    /// The dead-letter subjects of its consumers.
    pub dead_letters: Vec<String>,
}

/// Fails if the stream would refuse the erasure.
pub async fn survey(server: &Server, group: GroupId, selection: &Selection) -> Result<Survey, ApiError> {
    call_leader(server, SurveyRpc, group, selection).await
}

/// Returns once the messages are removed.
pub async fn start(server: &Server, group: GroupId, selection: &Selection) -> Result<Started, ApiError> {
    call_leader(server, StartRpc, group, selection).await
}

/// How far this cluster's replicas have got with an erasure.
pub async fn status(server: &Server, stream: &StreamAssignment, id: u64) -> Status {
    let mut nodes: Vec<NodeId> = holders(stream).copied().collect();
    nodes.sort_unstable();
    nodes.dedup();
    let query =
        |node: &NodeId| server.nodes.peers().call(*node, StatusRpc, Json((stream.group, id)), STATUS_TIMEOUT);
    let mut status = Status::default();
    for (node, response) in nodes.iter().zip(join_all(nodes.iter().map(query)).await) {
        let report = response.map(|Json(report)| report).unwrap_or_default();
        let Report { progress, copy_on_write, pending_rewrites, standbys } = report;
        status.replicas.push(ReplicaStatus { server: server.nodes.name(*node), progress, copy_on_write });
        // The manifest is replicated, so the replica that has got furthest is right.
        status.pending_rewrites = status.pending_rewrites.into_iter().chain(pending_rewrites).min();
        status.standbys.extend(standbys);
    }
    status.replicas.sort_by(|one, other| one.server.cmp(&other.server));
    status
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    let peers = host.nodes.peers();
    peers.serve(SurveyRpc, host, |host, Json((group, selection))| async move {
        Json(survey_here(&host, group, &selection).await)
    });
    peers.serve(StartRpc, host, |host, Json((group, selection))| async move {
        Json(start_here(&host, group, selection).await)
    });
    peers.serve(StatusRpc, host, |host, Json((group, id))| async move {
        let report = host.replica(group).map(|replica| run_blocking(|| report(&host, &replica, id)));
        Json(report.unwrap_or_default())
    });
}

struct SurveyRpc;

impl Rpc for SurveyRpc {
    const CALL: Call = Call::EraseSurvey;
    type Request = Json<(GroupId, Selection)>;
    type Response = Json<Result<Survey, ApiError>>;
}

struct StartRpc;

impl Rpc for StartRpc {
    const CALL: Call = Call::EraseStart;
    type Request = Json<(GroupId, Selection)>;
    type Response = Json<Result<Started, ApiError>>;
}

/// The request is a group and the id of an erasure.
struct StatusRpc;

impl Rpc for StatusRpc {
    const CALL: Call = Call::EraseStatus;
    type Request = Json<(GroupId, u64)>;
    type Response = Json<Report>;
}

/// One replica's part of a [`Status`].
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Report {
    progress: Progress,
    copy_on_write: Option<String>,
    /// Absent unless the stream is tiered and the erasure has taken effect here.
    pending_rewrites: Option<u64>,
    standbys: Vec<RemoteStream>,
}

async fn call_leader<T, R>(
    server: &Server,
    rpc: R,
    group: GroupId,
    selection: &Selection,
) -> Result<T, ApiError>
where
    R: Rpc<Request = Json<(GroupId, Selection)>, Response = Json<Result<T, ApiError>>>,
{
    let leader = server.directory().leader(group).ok_or_else(ApiError::not_available)?;
    let call = server.nodes.peers().call(leader, rpc, Json((group, selection.clone())), LEADER_TIMEOUT);
    match unless_replaced(server.directory(), group, leader, call).await {
        Some(Ok(Json(response))) => response,
        Some(Err(error)) => Err(failed(&error)),
        None => Err(unavailable::outcome_unknown()),
    }
}

fn failed(failure: &impl Failure) -> ApiError {
    let error = unavailable::failed("an erasure", failure);
    if failure.is_outcome_unknown() { unavailable::outcome_unknown() } else { error }
}

/// The stream, once a quorum has confirmed that this server leads it.
async fn led_here(host: &StreamHost, group: GroupId) -> Result<Arc<Replica>, ApiError> {
    let replica = host.local_leader(group).ok_or_else(ApiError::not_available)?.replica;
    replica
        .group()
        .read_barrier()
        .await
        .map_err(|error| unavailable::because("confirming the leader for an erasure", error))?;
    Ok(replica)
}

async fn survey_here(host: &StreamHost, group: GroupId, selection: &Selection) -> Result<Survey, ApiError> {
    let replica = led_here(host, group).await?;
    run_blocking(|| {
        replica.read(|machine, _| {
            let messages = machine.check_erasure(selection)?;
            Ok(Survey { messages, dead_letters: machine.site().survey_consumers(0).dead_letters })
        })
    })
}

async fn start_here(host: &StreamHost, group: GroupId, selection: Selection) -> Result<Started, ApiError> {
    let replica = led_here(host, group).await?;
    if selection.is_by_subject() {
        return commit(host, &replica, Erase { selection, ..Erase::default() }).await;
    }
    // Before any message is stored again.
    let last = replica.read(|machine, _| machine.check_erasure(&selection).map(|_| machine.last_seq()))?;
    let (mut search, mut removed) = (Search { selection, next: Seq(1), last, ..Search::default() }, 0);
    loop {
        search.fill(&replica).await?;
        let account = replica.assignment().account.clone();
        for (subject, payload) in std::mem::take(&mut search.kept) {
            let message = MessageRef { subject: &subject, payload: &payload, ..MessageRef::default() };
            internal_publish::publish(&host.server, &account, message).await.map_err(|error| {
                ApiError::stream_general(format_args!("cannot keep the attempts of other events: {error}"))
            })?;
        }
        let runs: Runs = search.found.drain(..).map(|seq| (seq, seq)).collect();
        let erase = Erase { selection: search.selection.clone(), last: search.next.0 - 1, runs, id: 0 };
        let started = commit(host, &replica, erase).await?;
        removed += started.removed;
        if search.next > last {
            return Ok(Started { removed, ..started });
        }
    }
}

/// Gives the erasure its id.
async fn commit(host: &StreamHost, replica: &Replica, erase: Erase) -> Result<Started, ApiError> {
    let (id, now) = (Rng::new().draw().max(1), host.server.clock().now());
    match replica.commit(&StreamCommand::Erase { now, erase: Box::new(Erase { id, ..erase }) }).await {
        Ok(Reply::Purged(removed)) => Ok(Started { id, removed }),
        Ok(Reply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(failed(&error)),
    }
}

/// Finds the messages that their contents select.
#[derive(Default)]
struct Search {
    selection: Selection,
    next: Seq,
    last: Seq,
    found: Vec<u64>,
    /// The subjects and payloads that replace the found records of attempts, which are about other events too.
    kept: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Search {
    /// Goes on until the end, or until it has enough for one command.
    async fn fill(&mut self, replica: &Replica) -> Result<(), ApiError> {
        let mut fetch = None;
        while self.next <= self.last && !self.is_full() {
            match run_blocking(|| replica.try_read_messages(|machine, view| self.step(machine, view))) {
                Ok(()) => tokio::task::yield_now().await,
                Err(ReadFailed::Tiered(seq)) => {
                    fetch = replica.fetch_tiered(seq).await.map_err(ApiError::stream_general)?;
                }
                Err(error) => return Err(ApiError::stream_general(error)),
            }
        }
        // Until here it kept its messages cached.
        drop(fetch);
        Ok(())
    }

    fn is_full(&self) -> bool {
        let kept_bytes: usize = self.kept.iter().map(|(_, payload)| payload.len()).sum();
        self.found.len() >= FOUND_MAX || kept_bytes >= KEPT_BYTES_MAX
    }

    /// Keeps its progress if it fails.
    fn step(&mut self, machine: &StreamMachine, view: &dyn MessageView) -> Result<(), ReadFailed> {
        let (mut bytes, mut is_at_end) = (0, true);
        if let Some(from) = machine.stored().first_from(self.next).filter(|from| *from <= self.last) {
            view.scan(from, &mut |seq, record| {
                if seq > self.last || bytes >= STEP_BYTES {
                    is_at_end = seq > self.last;
                    return ControlFlow::Break(());
                }
                bytes += record.subject.len() + record.header.len() + record.payload.len();
                self.next = seq.next();
                if machine.stored().contains(seq) && self.selection.matches(&record) {
                    self.found.push(seq.0);
                    let kept = self.selection.other_attempts(record.payload);
                    self.kept.extend((!kept.is_empty()).then(|| (record.subject.to_vec(), kept)));
                }
                ControlFlow::Continue(())
            })?;
        }
        if is_at_end {
            self.next = self.last.next();
        }
        Ok(())
    }
}

fn report(host: &StreamHost, replica: &Replica, id: u64) -> Report {
    let (has_erased, pending_rewrites, standbys) = replica.read(|machine, _| {
        let (has_erased, tier) = (machine.has_erased(id), machine.tier());
        let pending_rewrites = (has_erased && tier.epoch() > 0).then(|| tier.stale_objects() as u64);
        (has_erased, pending_rewrites, machine.site().standbys().iter().cloned().collect())
    });
    // The store is read after the state, so it knows of the erasure too.
    let stored = replica
        .stored_messages()
        .is_erasing()
        .and_then(|is_erasing| Ok((is_erasing, host.server.storage().copy_on_write()?.map(str::to_owned))));
    let (progress, copy_on_write) = match stored {
        Ok((_, kind)) if !has_erased => (Progress::Behind, kind),
        Ok((true, kind)) => (Progress::Overwriting, kind),
        Ok((false, kind)) => (Progress::Done, kind),
        Err(error) => {
            tracing::warn!("stream '{}': cannot check an erasure: {error}", replica.assignment().config.name);
            (Progress::Unreachable, None)
        }
    };
    Report { progress, copy_on_write, pending_rewrites, standbys }
}
