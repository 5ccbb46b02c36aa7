//! Stream backup and restore: archives sent to a client, and archives received from one.
//!
//! Each transfer is a task on the stream's leader. The client sends snapshot acks to
//! `$JS.SNAPSHOT.ACK.<stream>.<id>.…` and restore chunks to `$JS.SNAPSHOT.RESTORE.<stream>.<id>`. The id ends
//! with the leader's node id, so any node can route them.
//!
//! | file | contents |
//! |---|---|
//! | [`snapshot`] | sends the archive of a stream in chunks, at the pace of their acks |
//! | `cursor` | reads the stream in slices, and copies messages removed meanwhile |
//! | `cuts` | the pages that `levee backup` reads instead of an archive |
//! | [`restore`] | receives chunks and proposes their contents to the new stream |
//! | `packing` | packs archived messages into blocks |
//! | `permits` | transfer permits per account, and client timeouts |

pub(crate) mod cursor;
pub mod cuts;
mod duty;
mod packing;
mod permits;
pub mod restore;
pub(crate) mod room;
pub mod snapshot;
pub mod standby;
mod tiered;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_cluster::kinds::Forward;
use levee_protocol::api::ApiError;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_replica::stream::{StreamHost, forward, no_responders};
use levee_router::{ClientInfo, Inbound, Resolved, Sink};
use levee_runtime::nuid;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::duty::register_duty;
use crate::backup::permits::{TransferPermit, TransferPermits};

const PREFIX: &[u8] = b"$JS.SNAPSHOT.";
const ID_CHARS: usize = 22;
const NODE_CHARS: usize = 16;
/// A client's socket is not read while this much of its chunks is queued.
const WAITING_BYTES_SOFT: usize = 8 << 20;
/// Exceeding this fails the restore. Only a client on another node that ignores flow control can do so.
const WAITING_BYTES_MAX: usize = 64 << 20;
const WAITING_MESSAGES_MAX: usize = 65_536;

/// The largest message or document in an archive, because it becomes a log entry
/// (`raft/src/transport/wire.rs`). It covers the largest `max_payload` plus headers added by streams, and a
/// consumer with two million unacked messages. Lower configured limits do not apply: the stream's data may
/// predate them.
pub const ENTRY_BYTES_MAX: usize = 144 << 20;

/// The snapshots and restores of this node's streams.
pub struct Backups {
    host: Arc<StreamHost>,
    /// The snapshots and restores in progress.
    pub transfers: Transfers,
}

impl Backups {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>) -> Arc<Self> {
        Arc::new(Self { host, transfers: Transfers::default() })
    }
}

/// The transfers of this node.
#[derive(Default)]
pub struct Transfers {
    open: Mutex<HashMap<String, Arc<Inbox>>>,
    /// Permits for snapshots. Each may need memory for messages removed from its stream meanwhile.
    snapshot_permits: Arc<TransferPermits>,
    /// Permits for restores. Each may buffer an entry of [`ENTRY_BYTES_MAX`], however small its compressed
    /// form.
    restore_permits: Arc<TransferPermits>,
    cuts: cuts::Cuts,
    awaited: standby::Awaited,
}

/// The queue of a client's messages to one transfer.
pub(crate) struct Inbox {
    account: AccountName,
    group: GroupId,
    waiting: Mutex<Waiting>,
    arrived: Notify,
    room: Notify,
}

#[derive(Default)]
struct Waiting {
    messages: VecDeque<Message>,
    bytes: usize,
    overrun: bool,
    /// At least one message has arrived.
    begun: bool,
    /// The transfer has ended.
    closed: bool,
}

/// One message to a transfer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) reply: Bytes,
    pub(crate) payload: Bytes,
}

/// Keeps a transfer registered with the message path until dropped.
pub(crate) struct TransferRegistration {
    backups: Arc<Backups>,
    pub(crate) id: String,
    pub(crate) inbox: Arc<Inbox>,
}

impl TransferRegistration {
    /// Registers a new transfer.
    pub(crate) fn new(backups: &Arc<Backups>, account: &AccountName, group: GroupId) -> Self {
        let id = format!("{}{}", nuid::generate(ID_CHARS), backups.host.nodes.node());
        let inbox = Arc::new(Inbox {
            account: account.clone(),
            group,
            waiting: Mutex::default(),
            arrived: Notify::new(),
            room: Notify::new(),
        });
        backups.transfers.open.lock().insert(id.clone(), Arc::clone(&inbox));
        Self { backups: Arc::clone(backups), id, inbox }
    }
}

impl Drop for TransferRegistration {
    fn drop(&mut self) {
        self.backups.transfers.open.lock().remove(&self.id);
        {
            let mut waiting = self.inbox.waiting.lock();
            *waiting = Waiting { closed: true, overrun: waiting.overrun, ..Waiting::default() };
        }
        self.inbox.room.notify_waiters();
    }
}

impl Transfers {
    /// Acquires a permit, to be held while a snapshot is sent.
    fn acquire_snapshot_permit(&self, account: &AccountName) -> Result<TransferPermit, ApiError> {
        self.snapshot_permits.take(account).ok_or_else(|| {
            let why = "this server sends enough snapshots already, try again when one is complete";
            ApiError::stream_snapshot_failed(why)
        })
    }

    /// Whether a transfer of this stream runs here.
    pub fn has(&self, group: GroupId) -> bool {
        self.open.lock().values().any(|inbox| inbox.group == group)
    }

    /// Whether a transfer of this stream has received a message.
    pub(crate) fn is_begun(&self, group: GroupId) -> bool {
        self.open.lock().values().any(|inbox| inbox.group == group && inbox.waiting.lock().begun)
    }

    /// Ends the stream's earlier transfers that have received nothing yet.
    pub(crate) fn supersede(&self, by: &TransferRegistration) {
        let is_former = |inbox: &Arc<Inbox>| inbox.group == by.inbox.group && !Arc::ptr_eq(inbox, &by.inbox);
        self.open.lock().retain(|_, inbox| !is_former(inbox) || !inbox.close_unbegun());
    }

    fn inbox(&self, account: &AccountName, id: &str) -> Option<Arc<Inbox>> {
        self.open.lock().get(id).filter(|inbox| inbox.account == *account).cloned()
    }
}

impl Inbox {
    /// The next message. `None` if the inbox overflowed or the transfer was superseded.
    pub(crate) async fn next(&self) -> Option<Message> {
        loop {
            let arrived = self.arrived.notified();
            {
                let mut waiting = self.waiting.lock();
                if waiting.overrun || waiting.closed {
                    return None;
                }
                if let Some(message) = waiting.messages.pop_front() {
                    waiting.bytes -= message.payload.len();
                    if waiting.bytes < WAITING_BYTES_SOFT {
                        self.room.notify_waiters();
                    }
                    return Some(message);
                }
            }
            arrived.await;
        }
    }

    /// Whether the inbox overflowed.
    pub(crate) fn is_overrun(&self) -> bool {
        self.waiting.lock().overrun
    }

    /// Discards the queued messages and returns their number.
    pub(crate) fn take_all(&self) -> usize {
        let mut waiting = self.waiting.lock();
        waiting.bytes = 0;
        std::mem::take(&mut waiting.messages).len()
    }

    /// Closes the inbox if it has received nothing yet. True if it did.
    fn close_unbegun(&self) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.begun {
            return false;
        }
        waiting.closed = true;
        drop(waiting);
        self.arrived.notify_one();
        true
    }

    fn put(&self, message: Message) {
        let mut waiting = self.waiting.lock();
        if waiting.closed || waiting.overrun {
            return;
        }
        waiting.begun = true;
        waiting.bytes += message.payload.len();
        waiting.messages.push_back(message);
        if waiting.bytes > WAITING_BYTES_MAX || waiting.messages.len() > WAITING_MESSAGES_MAX {
            *waiting = Waiting { overrun: true, begun: true, ..Waiting::default() };
        }
        drop(waiting);
        self.arrived.notify_one();
    }

    /// A future that waits for capacity, if the inbox is full.
    fn wait_for_capacity(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        let is_full = |inbox: &Self| inbox.waiting.lock().bytes >= WAITING_BYTES_SOFT;
        if !is_full(self) {
            return None;
        }
        let inbox = Arc::clone(self);
        Some(Box::pin(async move {
            loop {
                let room = inbox.room.notified();
                // A closed inbox is empty.
                if !is_full(&inbox) {
                    return;
                }
                room.await;
            }
        }))
    }
}

/// Resolves a subject to the transfer sink, if it addresses a transfer.
pub fn resolve(
    backups: &Backups,
    account: &AccountName,
    sink: &Arc<dyn Sink>,
    subject: &[u8],
) -> Option<Resolved> {
    let (id, node) = addressee(subject)?;
    let responders = if node == backups.host.nodes.node() {
        backups.transfers.inbox(account, id).is_some()
    } else {
        backups.host.nodes.peers().is_connected(node)
    };
    Some(Resolved { sinks: vec![Arc::clone(sink)], responders })
}

/// The id of the transfer that a message is for, and the node where it runs.
fn addressee(subject: &[u8]) -> Option<(&str, NodeId)> {
    let rest = std::str::from_utf8(subject.strip_prefix(PREFIX)?).ok()?;
    let mut tokens = rest.split('.');
    if !matches!(tokens.next()?, "ACK" | "RESTORE") {
        return None;
    }
    let id = tokens.nth(1).filter(|id| id.len() == ID_CHARS + NODE_CHARS)?;
    let node = u64::from_str_radix(id.get(ID_CHARS..)?, 16).ok()?;
    Some((id, NodeId(node)))
}

/// The sink for messages to transfers.
pub struct TransferSink {
    backups: Arc<Backups>,
}

impl TransferSink {
    /// The sink of this node.
    pub fn of(backups: Arc<Backups>) -> Self {
        Self { backups }
    }
}

impl Sink for TransferSink {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let mut wait = None;
        for item in &batch.items {
            let Some((id, node)) = addressee(batch.subject(item)) else { continue };
            if node == self.backups.host.nodes.node() {
                let inbox = take(&self.backups, &from.account, id, &batch, item);
                wait = inbox.and_then(|inbox| inbox.wait_for_capacity()).or(wait);
            } else {
                let frame = forward::encode(&from.account, GroupId::META, &batch.only(item));
                // If the node is down, its transfer has ended.
                let _ = self.backups.host.nodes.peers().forward(node, Forward::Transfer, frame);
                wait = self.backups.host.nodes.peers().wait_for_drain([node]).or(wait);
            }
        }
        wait
    }
}

/// Handles messages that a peer's clients sent to this node's transfers.
pub fn take_forwarded(backups: &Backups, account: &AccountName, batch: &Inbound) {
    for item in &batch.items {
        if let Some((id, node)) = addressee(batch.subject(item))
            && node == backups.host.nodes.node()
        {
            take(backups, account, id, batch, item);
        }
    }
}

fn take(
    backups: &Backups,
    account: &AccountName,
    id: &str,
    batch: &Inbound,
    item: &levee_router::InboundItem,
) -> Option<Arc<Inbox>> {
    let reply = batch.reply(item);
    let Some(inbox) = backups.transfers.inbox(account, id) else {
        if !reply.is_empty() {
            no_responders::no_responders(
                &mut backups.host.server.router().batch(),
                account,
                reply,
                batch.subject(item),
            );
        }
        return None;
    };
    // Copied, so that the inbox retains no more memory than it accounts for.
    inbox.put(Message {
        reply: Bytes::copy_from_slice(reply),
        payload: Bytes::copy_from_slice(batch.payload(item)),
    });
    Some(inbox)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_of_transfers_tell_the_node() {
        let id = format!("{}{}", "x".repeat(ID_CHARS), NodeId(0xabc));
        let of = |subject: &str| addressee(subject.as_bytes()).map(|(id, node)| (id.to_owned(), node));

        assert_eq!(of(&format!("$JS.SNAPSHOT.RESTORE.S.{id}")), Some((id.clone(), NodeId(0xabc))));
        assert_eq!(of(&format!("$JS.SNAPSHOT.ACK.S.{id}.1024.7")), Some((id.clone(), NodeId(0xabc))));
        assert_eq!(of(&format!("$JS.SNAPSHOT.OTHER.S.{id}")), None);
        assert_eq!(of("$JS.SNAPSHOT.RESTORE.S.short"), None);
        assert_eq!(of(&format!("$JS.SNAPSHOT.RESTORE.S.{}", "é".repeat(19))), None);
    }
}
