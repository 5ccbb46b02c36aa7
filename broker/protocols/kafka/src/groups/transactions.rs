//! What passes between an account's coordinator and the partitions of its transactions (broker/design/kafka.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use levee_cluster::calls;
use levee_cluster::rpc::{Json, Rpc};
use levee_kafka_groups::{Decision, Enlist, Request, Resolve, Response};
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{GROUPS_STREAM, partition_name};
use levee_protocol::transaction::{OpenTransaction, TransactionId, Verdict};
use levee_replica::log::{self, Log};
use levee_runtime::backoff::Backoff;
use serde::{Deserialize, Serialize};

use super::driver::Call;
use super::{ask, coordinator, store};
use crate::error::Code;
use crate::server::Server;
use crate::topics::stream_name;

/// Shorter than a connection's memory of a batch, so that the next batch cannot overtake one that has waited this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Of one transaction.
const CONCURRENT_PARTITIONS: usize = 256;
const ORPHAN_INTERVAL: Duration = Duration::from_secs(5);
/// Most transactions end sooner, and are not checked for being orphans.
const CANDIDATE_AGE: Nanos = Nanos::from_secs(2);

/// The names of these two travel between servers.
#[derive(Deserialize, Serialize)]
enum Question {
    Enlist(Enlist),
    Resolve(Resolve),
}

#[derive(Deserialize, Serialize)]
enum Answer {
    Enlisted(TransactionId),
    Resolved(Option<Verdict>),
    Refused(i16),
}

impl Answer {
    fn into_error(self) -> Code {
        match self {
            Self::Refused(code) => Code::try_from_code(code).unwrap_or(Code::UnknownServerError),
            Self::Enlisted(_) | Self::Resolved(_) => Code::UnknownServerError,
        }
    }
}

struct TransactionRpc;

impl Rpc for TransactionRpc {
    const CALL: calls::Call = calls::Call::TransactionCoordinator;
    type Request = Json<(String, Question)>;
    type Response = Json<Answer>;
}

pub(crate) fn serve_partitions(server: &Arc<Server>) {
    server.jetstream.nodes.peers().serve(
        TransactionRpc,
        server,
        |server, Json((account, question))| async move {
            Json(
                answer(&server, &account, question).await.unwrap_or_else(|code| Answer::Refused(code.code())),
            )
        },
    );
}

async fn answer(server: &Arc<Server>, account: &str, question: Question) -> Result<Answer, Code> {
    let account = AccountName::parse(account).map_err(|_| Code::InvalidRequest)?;
    let queue = coordinator(server, &server.account(&account)).ok_or(Code::NotCoordinator)?;
    let request = match question {
        Question::Enlist(request) => Request::Enlist(request),
        Question::Resolve(request) => Request::Resolve(request),
    };
    match ask(&queue, |respond| Call::Checked(request, respond)).await {
        Some(Response::Enlist(id)) => id.map(Answer::Enlisted),
        Some(Response::Resolve(verdict)) => verdict.map(Answer::Resolved),
        _ => Err(Code::NotCoordinator),
    }
}

/// Asks the account's coordinator, on whichever server it runs.
async fn call(server: &Server, account: &AccountName, question: Question) -> Result<Answer, Code> {
    let (directory, peers) = (server.jetstream.server.directory(), server.jetstream.nodes.peers());
    let group = directory.group(account, GROUPS_STREAM).ok_or(Code::NotCoordinator)?;
    let leader = directory.ready_leader(group).ok_or(Code::NotCoordinator)?;
    let request = Json((account.as_str().to_owned(), question));
    let call = peers.call(leader, TransactionRpc, request, CALL_TIMEOUT);
    let answer = log::unless_replaced(directory, group, leader, call).await;
    answer.and_then(Result::ok).map(|Json(answer)| answer).ok_or(Code::NotCoordinator)
}

/// The transaction that a producer's batches for a partition belong to.
pub(crate) async fn enlist(
    server: &Server,
    account: &AccountName,
    request: Enlist,
) -> Result<TransactionId, Code> {
    match call(server, account, Question::Enlist(request)).await? {
        Answer::Enlisted(id) => Ok(id),
        other => Err(other.into_error()),
    }
}

/// How a transaction ends that a partition has open. `None` while it is ongoing.
pub(crate) async fn resolve(
    server: &Server,
    account: &AccountName,
    request: Resolve,
) -> Result<Option<Verdict>, Code> {
    let is_missing = server.jetstream.server.directory().group(account, GROUPS_STREAM).is_none();
    if is_missing && is_deleted(server, account, GROUPS_STREAM, 0).await {
        return Ok(Some(Verdict::Abort));
    }
    match call(server, account, Question::Resolve(request)).await? {
        Answer::Resolved(verdict) => Ok(verdict),
        other => Err(other.into_error()),
    }
}

/// Returns when every partition has applied the decision, or is deleted.
pub(super) async fn deliver(server: &Server, account: &AccountName, decision: &Decision) {
    let ends =
        stream::iter(0..decision.partitions.len()).for_each_concurrent(CONCURRENT_PARTITIONS, |index| {
            let (topic, partition) = &decision.partitions[index];
            deliver_to(server, account, decision, topic, *partition)
        });
    ends.await;
}

async fn deliver_to(
    server: &Server,
    account: &AccountName,
    decision: &Decision,
    topic: &str,
    partition: i32,
) {
    let Ok(stream) = stream_name(topic) else { return };
    let mut backoff = BACKOFF;
    loop {
        if let Some(group) = server.group(account, &stream, partition) {
            let ended =
                log::end_transaction(&server.jetstream.host, group, decision.id, decision.verdict).await;
            if let Ok(ended) = ended {
                if ended.verdict != decision.verdict {
                    tracing::warn!(
                        "transaction {:?} of account {account} is torn: it ends with {:?}, but with {:?} in partition {partition} of {topic}",
                        decision.name,
                        decision.verdict,
                        ended.verdict
                    );
                }
                return;
            }
        } else if is_deleted(server, account, &stream, partition).await {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Whether it is certain that a partition does not exist. This server may not have learned of it yet.
async fn is_deleted(server: &Server, account: &AccountName, stream: &str, partition: i32) -> bool {
    let (nodes, own) = (&server.jetstream.nodes, partition_name(stream, partition.cast_unsigned()));
    let is_meant = |name: &str| name == own || (partition == 0 && name == stream);
    levee_meta::resources::catch_up(nodes).await.is_ok()
        && nodes.meta().read(|meta| !meta.streams(account).any(|one| is_meant(&one.config.name)))
}

/// Open transactions, each with the question to its coordinator and the partitions that list it.
type Candidates = BTreeMap<TransactionId, (Resolve, Vec<GroupId>)>;

/// Ends the transactions of this server's partitions that their coordinator has lost, because its stream was restored, promoted or
/// deleted. The partitions' leaders do this, since an account without that stream has no coordinator. They also have those
/// aborted that overfill a partition. Runs until dropped.
pub(crate) async fn end_orphans(server: Arc<Server>) {
    loop {
        tokio::time::sleep(ORPHAN_INTERVAL).await;
        let candidates = candidates(&server);
        join_all(candidates.iter().map(|(account, candidates)| end_orphans_of(&server, account, candidates)))
            .await;
    }
}

fn candidates(server: &Server) -> BTreeMap<AccountName, Candidates> {
    let (host, now) = (&server.jetstream.host, server.jetstream.server.clock().now());
    let mut found = BTreeMap::<AccountName, Candidates>::new();
    for replica in host.replicas().all() {
        let stream = replica.assignment();
        let Some(log) = Log::open(host, stream.group) else { continue };
        let mut open = log.open_transactions();
        open.retain(|open| !open.is_aborted && now.since(Timestamp(open.opened_at)) > CANDIDATE_AGE);
        if open.is_empty() || !store::is_writable(&log) {
            continue;
        }
        let of_account = found.entry(stream.account.clone()).or_default();
        let overfilling = log.overfilling_transactions();
        for OpenTransaction { id, name, .. } in open {
            let (request, groups) =
                of_account.entry(id).or_insert_with(|| (Resolve { name, id, aborts: false }, Vec::new()));
            groups.push(stream.group);
            if overfilling.contains(&id) {
                request.aborts = true;
                tracing::warn!(
                    "aborting transaction {:?} unless it is decided: it holds back too many messages beyond the limits of stream '{} > {}'",
                    request.name,
                    stream.account,
                    stream.config.name
                );
            }
        }
    }
    found
}

/// Failures are left to the next round.
async fn end_orphans_of(server: &Server, account: &AccountName, candidates: &Candidates) {
    for (id, (request, groups)) in candidates {
        let Ok(verdict) = resolve(server, account, request.clone()).await else { return };
        if let Some(verdict) = verdict {
            let end = |group: &GroupId| log::end_transaction(&server.jetstream.host, *group, *id, verdict);
            join_all(groups.iter().map(end)).await;
        }
    }
}
