//! The transactions of a log on its leader, and their end from any server (broker/design/kafka.md).

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::Reply;
use levee_broker_core::stream::topic::ProducerState;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::directory::Directory;
use levee_meta::unavailable::{self, Failure as _};
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_protocol::transaction::{self, Ended, OpenTransaction, Ticket, TransactionId, Verdict};
use levee_runtime::clock::monotonic;
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::stream::StreamHost;
use crate::stream::ingest::CONFIRM_TIMEOUT;
use crate::stream::write::Refused;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// After an orderly transfer the former leader still responds, and the new one's announcement may overtake that.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(250);

impl Log {
    /// The ticket for a producer's next batch, if it has an open transaction in this epoch.
    #[must_use]
    pub fn open_ticket(&self, producer: u64, epoch: u32) -> Option<Ticket> {
        self.replica.read(|machine, _| machine.open_ticket(producer, epoch))
    }

    /// Fails if the stream takes no transactional batches.
    pub fn check_transactional(&self) -> Result<(), ApiError> {
        // The assigned configuration may be waiting for the end of all transactions.
        transaction::check(&self.stream().config)?;
        self.replica.read(|machine, _| machine.check_transactional())
    }

    /// The [summaries](OpenTransaction::summary) of the open transactions, oldest first.
    #[must_use]
    pub fn open_transactions(&self) -> Vec<OpenTransaction> {
        self.replica.read(|machine, _| machine.open_transactions().map(OpenTransaction::summary).collect())
    }

    /// The transactions that must be aborted, because they hold back too many messages beyond the limits.
    #[must_use]
    pub fn overfilling_transactions(&self) -> Vec<TransactionId> {
        let (stream, quota) = (self.replica.assignment(), self.host.quota());
        let storage = stream.config.storage;
        let now = self.host.server.clock().now();
        let is_full = !quota.has_room(storage) || quota.full_accounts(storage).contains(&stream.account);
        self.replica.read(|machine, _| machine.overfilling_transactions(is_full, now))
    }

    /// The idempotent producers that the stream knows.
    #[must_use]
    pub fn producers(&self) -> Vec<ProducerState> {
        self.replica.read(|machine, _| machine.producers().collect())
    }

    /// In zero-loss mode, waits until the standby has the messages up to `seq`. The log may have some whose append has failed.
    pub async fn until_safe(&self, seq: Seq) -> Result<(), ApiError> {
        self.leader.ingest.until_confirmed(&self.replica, seq.0, monotonic() + CONFIRM_TIMEOUT).await
    }

    /// Commits or aborts a transaction, and refuses its later batches. After an error it must be repeated.
    pub async fn end_transaction(&self, id: TransactionId, verdict: Verdict) -> Result<Ended, ApiError> {
        let _write = self.leader.ingest.begin_direct().await.ok_or_else(ApiError::not_available)?;
        // A producer commits only when all its batches are acknowledged.
        let ranges = self.replica.read(|machine, _| {
            let open = machine.open_transaction(id).filter(|_| verdict == Verdict::Commit);
            open.map(|open| open.ranges.clone())
        });
        let now = self.replica.now(self.host.server.clock());
        let reply = self.replica.commit(&StreamCommand::EndTransaction { now, id, verdict }).await;
        let ended = match reply.map_err(|error| Refused::from(error).into_error())? {
            Reply::TransactionEnded(ended) => ended,
            Reply::Rejected(error) => return Err(error),
            _ => return Err(ApiError::not_available()),
        };
        if let Some(ranges) = ranges.filter(|_| ended.count > 0) {
            self.publish_committed(ranges);
        }
        // Also after a repeat, because the first attempt may never have reached the standby.
        self.leader.ingest.until_ends_confirmed(&self.replica).await?;
        Ok(ended)
    }
}

/// One attempt at [`Log::end_transaction`] on a stream's leader. [`ApiError::stream_not_found`] means that it was deleted.
pub async fn end_transaction(
    host: &Arc<StreamHost>,
    group: GroupId,
    id: TransactionId,
    verdict: Verdict,
) -> Result<Ended, ApiError> {
    let request = Json(EndRequest { group, id, verdict });
    let leader = leader_of(host, group).await?;
    let call = host.nodes.peers().call(leader, EndRpc, request, CALL_TIMEOUT);
    let response = unless_replaced(host.server.directory(), group, leader, call)
        .await
        .ok_or_else(ApiError::publish_outcome_unknown)?;
    let Json(ended) = response.map_err(|error| {
        let not_sent = unavailable::failed("ending a transaction", &error);
        if error.is_outcome_unknown() { ApiError::publish_outcome_unknown() } else { not_sent }
    })?;
    ended
}

/// Awaits a call to a stream's leader. `None` soon after another server leads, because one that hangs would use up the timeout.
pub async fn unless_replaced<T>(
    directory: &Directory,
    group: GroupId,
    leader: NodeId,
    call: impl Future<Output = T>,
) -> Option<T> {
    let replaced = async {
        loop {
            let mut wait = directory.leader_wait(group, monotonic() + CALL_TIMEOUT);
            if directory.ready_leader(group).is_some_and(|now| now != leader) {
                break;
            }
            wait.next_attempt(CALL_TIMEOUT).await;
        }
        tokio::time::sleep(FORMER_LEADER_GRACE).await;
    };
    // Dropping the call leaves its outcome unknown, as a timeout does.
    tokio::select! {
        biased;
        response = call => Some(response),
        () = replaced => None,
    }
}

async fn leader_of(host: &StreamHost, group: GroupId) -> Result<NodeId, ApiError> {
    let exists = || host.nodes.meta().read(|meta| meta.stream_of_group(group).is_some());
    if !exists() {
        // This server may lag behind meta, and a commit that it dropped would tear the transaction.
        Box::pin(levee_meta::resources::catch_up(&host.nodes)).await?;
        if !exists() {
            return Err(ApiError::stream_not_found());
        }
    }
    host.server.directory().leader(group).ok_or_else(ApiError::not_available)
}

struct EndRpc;

impl Rpc for EndRpc {
    const CALL: Call = Call::EndTransaction;
    type Request = Json<EndRequest>;
    type Response = Json<Result<Ended, ApiError>>;
}

#[derive(Serialize, Deserialize)]
struct EndRequest {
    group: GroupId,
    id: TransactionId,
    verdict: Verdict,
}

pub(super) fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(EndRpc, host, |host, Json(EndRequest { group, id, verdict })| async move {
        Json(match Log::open(&host, group) {
            Some(log) => log.end_transaction(id, verdict).await,
            None => Err(ApiError::not_available()),
        })
    });
}
