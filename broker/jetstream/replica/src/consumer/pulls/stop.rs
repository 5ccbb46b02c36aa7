//! An orderly stop that drops no pull request and no ack.
//!
//! The node takes its requests back from their leaders, lets its clients ack what they have, and closes them. It then passes the
//! requests to a peer, which [continues](super::reconnects) them. A status would not do: the client would pull again on the closing
//! connection, or behind a leaf link that is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_broker_core::consumer::Closed;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_runtime::clock;
use parking_lot::Mutex;

use super::Pulls;
use super::kept::{Ending, Pull};
use super::reconnects::{CALL_TIMEOUT, PassedPull};

/// How long the stop waits for leaders to drop the requests, and for clients to ack.
const QUIET_TIMEOUT: Duration = Duration::from_millis(800);
/// After this time without an ack, the clients are taken to be done, and to have their confirmations.
const QUIET_TIME: Duration = Duration::from_millis(200);

/// How far this node is in stopping.
#[derive(Default)]
pub(super) struct Stops {
    is_lame_duck: AtomicBool,
    /// Whether requests are no longer assigned.
    has_begun: AtomicBool,
    /// Whether new requests are answered at once, because no peer would continue them.
    refuses: AtomicBool,
    /// Whether a client has acked since the stop last looked, or ever before it.
    has_acks: AtomicBool,
    passed: Mutex<Vec<PassedPull>>,
}

impl Pulls {
    /// Records that this node has asked its clients to move, so that their disconnects are no sign of a crash.
    pub fn enter_lame_duck_mode(&self) {
        self.stops.is_lame_duck.store(true, Ordering::SeqCst);
    }

    /// The first step of a stop: ends the deliveries to this node's clients, and gives those a moment for their acks.
    pub async fn recall(self: &Arc<Self>) {
        self.stops.has_begun.store(true, Ordering::SeqCst);
        // Otherwise a leader that stays can still serve a client that reconnects.
        if !self.heirs().is_empty() {
            self.recall_whole();
        }
        let deadline = clock::monotonic() + QUIET_TIMEOUT;
        while !self.is_quiet() && clock::monotonic() < deadline {
            tokio::time::sleep(QUIET_TIME).await;
        }
    }

    /// The last step before the clients are closed: answers the requests that no other node will continue.
    pub fn answer_stranded(self: &Arc<Self>) {
        let (has_heir, ending) = (!self.heirs().is_empty(), Ending::Closed(Closed::Shutdown));
        self.stops.refuses.store(!has_heir, Ordering::SeqCst);
        let is_led_here = |group| self.directory.leader(group) == Some(self.node);
        let is_stranded = |pull: &Pull| !has_heir || self.router.is_own_import_reply(pull.reply());
        self.end_whole(|pull| is_stranded(pull).then_some(ending));
        self.take_spanning(|account, stream, pull| {
            if is_stranded(pull) {
                self.conclude_one(account, GroupId::META, pull, ending);
            } else {
                self.pass_on(account, stream, pull);
            }
        });
        for group in self.reply_subjects.groups().into_iter().filter(|group| !is_led_here(*group)) {
            self.reply_subjects.notify_leader_change(group);
        }
    }

    /// The step after the clients are closed: passes the remaining requests and acks to peers.
    pub async fn pass_all_on(self: &Arc<Self>) {
        self.end_whole(|_| Some(Ending::PassedOn));
        self.take_spanning(|account, stream, pull| self.pass_on(account, stream, pull));
        self.pass_parked_on();
        let mut passed = std::mem::take(&mut *self.stops.passed.lock());
        for heir in self.heirs() {
            let taken = self.pass_to(heir, &passed).await;
            passed.drain(..taken);
        }
        if !passed.is_empty() {
            tracing::warn!("no other server took {} pull requests, so they get no response", passed.len());
        }
        self.pass_acks_on(self.heirs().first().copied());
        // Closing a link discards what is queued for it.
        self.peers.flush(CALL_TIMEOUT).await;
    }

    /// Queues a request for [`pass_all_on`](Self::pass_all_on).
    pub(super) fn pass_on(&self, account: &AccountName, stream: &str, pull: &Pull) {
        self.stops.passed.lock().push(PassedPull::of(account, stream, pull));
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stops.has_begun.load(Ordering::SeqCst)
    }

    pub(super) fn sends_clients_away(&self) -> bool {
        self.is_stopping() || self.stops.is_lame_duck.load(Ordering::SeqCst)
    }

    pub(super) fn refuses_pulls(&self) -> bool {
        self.stops.refuses.load(Ordering::SeqCst)
    }

    pub(super) fn note_client_acks(&self) {
        if !self.stops.has_acks.load(Ordering::Relaxed) {
            self.stops.has_acks.store(true, Ordering::Relaxed);
        }
    }

    fn is_quiet(&self) -> bool {
        let awaits_recall = self.whole.lock().awaits_recall();
        !self.stops.has_acks.swap(false, Ordering::Relaxed)
            && !awaits_recall
            && !self.spans.lock().has_slice()
    }

    /// The peers with JetStream that stay, the most responsive first.
    fn heirs(&self) -> Vec<NodeId> {
        let peers = self.peers.peers().into_iter().filter(|peer| peer.jetstream).map(|peer| peer.node);
        let mut heirs: Vec<NodeId> =
            peers.filter(|node| self.peers.lasting_connection(*node).is_some()).collect();
        heirs.sort_by_cached_key(|node| self.peers.silent_for(*node));
        heirs
    }
}
