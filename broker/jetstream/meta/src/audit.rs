//! Writes the audit log from any server (broker/design/operations.md).
//!
//! A record goes to this server's log at once. It then waits in a queue until the meta leader has committed it, so a change never
//! fails for its record, and needs no meta leader.

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::meta::{AuditRecords, MetaMachine};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::api::audit::{Actor, Change, Record, RecordKey};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::AccountName;
use levee_runtime::{nuid, tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::advisory;
use crate::server::Server;

const ID_CHARS: usize = 12;
const ENTRY_RECORDS_MAX: usize = 256;
/// Records that no request waits for are collected this long, which bounds the entries of a flood. Also the pause before a retry.
const COLLECTION_TIME: Duration = Duration::from_millis(100);
/// How long a response or a stop waits for records to be committed.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The records that this server has made, and that are not committed yet.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<Pending>,
    /// Ends the collection.
    awaited: Arc<Notify>,
    committed: Notify,
}

#[derive(Default)]
struct Pending {
    /// They have the limits of the log itself.
    records: AuditRecords,
    has_sender: bool,
}

/// The response says whether the peer leads, and has committed the records.
struct AuditRpc;

impl Rpc for AuditRpc {
    const CALL: Call = Call::Audit;
    type Request = Json<Vec<Record>>;
    type Response = Json<bool>;
}

/// Commits other servers' records while this one leads the meta group.
pub fn register_rpcs(server: &Arc<Server>) {
    server.nodes.peers().serve(AuditRpc, server, |server, Json(records)| async move {
        let meta = server.nodes.meta();
        let is_served = !meta.read(MetaMachine::is_level_pending);
        Json(is_served && meta.propose(&MetaCommand::Audit { records }).await.is_ok())
    });
}

/// A client of this server as records describe it.
#[must_use]
pub fn actor(server: &Server, client: &levee_router::ClientInfo) -> Actor {
    Actor::from(&advisory::client(&server.nodes, client))
}

/// Records a change that has been made. Returns when the record is committed, unless that takes long.
pub async fn record(server: &Arc<Server>, account: &AccountName, actor: Actor, change: Change) {
    let key = record_later(server, account, actor, change);
    wait_until(server, |pending| !pending.contains(&key)).await;
}

/// Like [`record`], but returns at once.
pub fn record_later(server: &Arc<Server>, account: &AccountName, actor: Actor, change: Change) -> RecordKey {
    let key = RecordKey { time: server.clock().now(), id: nuid::generate(ID_CHARS) };
    let record = Record { key: key.clone(), account: account.to_string(), actor, change: change.bounded() };
    tracing::info!("audit: {record}");
    let mut pending = server.audit.state.lock();
    pending.records.insert(record);
    if !std::mem::replace(&mut pending.has_sender, true) {
        tasks::spawn("send audit records", send(Arc::downgrade(server), Arc::clone(&server.audit.awaited)));
    }
    key
}

/// Returns when all records are committed, unless that takes long.
pub async fn flush(server: &Server) {
    wait_until(server, AuditRecords::is_empty).await;
}

async fn wait_until(server: &Server, is_done: impl Fn(&AuditRecords) -> bool) {
    let queue = &server.audit;
    let done = async {
        loop {
            let committed = queue.committed.notified();
            if is_done(&queue.state.lock().records) || server.nodes.meta().leader().is_none() {
                return;
            }
            queue.awaited.notify_one();
            committed.await;
        }
    };
    // The records stay in the queue.
    let _ = tokio::time::timeout(COMMIT_WAIT, done).await;
}

/// Sends the queue to the meta leader, one entry at a time, until it is empty.
async fn send(server: Weak<Server>, awaited: Arc<Notify>) {
    let mut has_backlog = false;
    loop {
        if !has_backlog {
            // Either way, the collection is over.
            let _ = tokio::time::timeout(COLLECTION_TIME, awaited.notified()).await;
        }
        let Some(server) = server.upgrade() else { return };
        let records: Vec<Record> = {
            let mut pending = server.audit.state.lock();
            if pending.records.is_empty() {
                pending.has_sender = false;
                return;
            }
            pending.records.iter().take(ENTRY_RECORDS_MAX).cloned().collect()
        };
        let is_committed = commit(&server, records.clone()).await;
        has_backlog = is_committed && records.len() == ENTRY_RECORDS_MAX;
        if is_committed {
            let mut pending = server.audit.state.lock();
            records.iter().for_each(|record| pending.records.remove(&record.key));
            server.audit.committed.notify_waiters();
        }
    }
}

async fn commit(server: &Server, records: Vec<Record>) -> bool {
    let meta = server.nodes.meta();
    let Some(leader) = meta.leader() else {
        return false;
    };
    matches!(server.nodes.peers().call(leader, AuditRpc, Json(records), CALL_TIMEOUT).await, Ok(Json(true)))
}
