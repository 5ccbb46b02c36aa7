//! Tracks the reply subjects of the pull requests for which no leader sends reports: those in a `+NXT` ack, and
//! oversized ones. Clients that pull continuously and have got 503 are tracked too.
//!
//! They are lost with the leader. So the node that received one sends `409 Leadership Change` as soon as there is a new
//! leader, and the client pulls again. The node does not know which requests were already served: a client that has
//! unsubscribed receives nothing, and others send one extra request.
//!
//! Before a planned change, the leader has the nodes drop the served ones, in two calls (broker/design/consumers.md).
//! The first marks the tracked subjects, and its response follows their requests on the link. The second lists the
//! requests that still wait, and the node drops the other marked subjects. A lost call only causes extra statuses.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::RandomState;
use futures::future::join_all;
use levee_broker_core::consumer::{Closed, Notice};
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_router::{MessageRef, Router};
use levee_runtime::rng::Rng;
use parking_lot::Mutex;

use super::leaders::SILENCE_MAX;

/// Maximum number of reply subjects tracked per stream.
const REPLIES_MAX: usize = 8192;
/// Up to this many are kept without checking for subscribers.
const REPLIES_MIN: usize = 64;
/// How long each of the two calls may delay a leadership transfer.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// With more bytes of waiting reply subjects than this, the nodes keep all of theirs.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The reply subjects that may be waiting for messages, by stream.
pub struct ReplySubjects {
    router: Arc<Router>,
    streams: Mutex<HashMap<GroupId, Replies, RandomState>>,
    /// How often the subjects of any stream were marked.
    markings: AtomicU64,
}

struct Replies {
    account: AccountName,
    /// Each with the round that has marked it, or 0 if it was used since.
    subjects: HashMap<Box<[u8]>, u64, RandomState>,
    /// At this size, subjects without a subscriber are evicted.
    full_at: usize,
}

impl ReplySubjects {
    /// Tracks no pull yet.
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self { router, streams: Mutex::default(), markings: AtomicU64::new(0) }
    }

    /// Records a client's request. Call it before looking up the leader, so that any later leader change notifies
    /// the client, and keep the result until the request is passed on.
    pub fn begin<'a>(&'a self, account: &'a AccountName, group: GroupId, reply: &'a [u8]) -> InTransit<'a> {
        let markings = self.markings.load(Ordering::SeqCst);
        self.track(account, group, reply);
        InTransit { subjects: self, account, group, reply, markings }
    }

    /// Records a request that no leader has.
    pub(crate) fn track(&self, account: &AccountName, group: GroupId, reply: &[u8]) {
        if reply.is_empty() {
            return;
        }
        let mut streams = self.streams.lock();
        let replies = streams.entry(group).or_insert_with(|| Replies {
            account: account.clone(),
            subjects: HashMap::default(),
            full_at: REPLIES_MIN,
        });
        // Most clients reuse one reply subject.
        if let Some(round) = replies.subjects.get_mut(reply) {
            *round = 0;
            return;
        }
        if replies.subjects.len() >= replies.full_at {
            replies.clean(&self.router);
        }
        replies.subjects.insert(reply.into(), 0);
    }

    /// Notifies clients to pull again, once the stream's new leader is ready.
    pub(super) fn notify_leader_change(&self, group: GroupId) {
        let Some(replies) = self.streams.lock().remove(&group) else { return };
        let notice = Notice::closed(Bytes::new(), Closed::LeadershipChange);
        let mut route = self.router.batch();
        for subject in replies.subjects.keys() {
            let message = MessageRef { subject, header: &notice.header, ..MessageRef::default() };
            route.send(&replies.account, subject, message);
        }
    }

    /// The streams that have tracked subjects, in order.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<GroupId> = self.streams.lock().keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Drops the reply subjects of a deleted stream.
    pub(super) fn remove_stream(&self, group: GroupId) {
        self.streams.lock().remove(&group);
    }

    /// Handles one of the leader's two calls. Returns whether the stream has tracked subjects.
    pub fn on_call(&self, call: &ServedPulls) -> bool {
        let waiting: HashSet<&[u8], RandomState> = call.waiting.iter().map(|reply| &reply[..]).collect();
        let mut streams = self.streams.lock();
        let Some(replies) = streams.get_mut(&GroupId(call.group)) else { return false };
        if call.drops {
            replies.subjects.retain(|subject, round| *round != call.round || waiting.contains(&**subject));
        } else {
            self.markings.fetch_add(1, Ordering::SeqCst);
            replies.subjects.values_mut().for_each(|round| *round = call.round);
        }
        !replies.subjects.is_empty()
    }
}

/// A tracked request that is not passed on yet.
#[must_use]
pub struct InTransit<'a> {
    subjects: &'a ReplySubjects,
    account: &'a AccountName,
    group: GroupId,
    reply: &'a [u8],
    markings: u64,
}

/// If the request was marked meanwhile, the leader may list the waiting ones before it arrives.
impl Drop for InTransit<'_> {
    fn drop(&mut self) {
        if self.subjects.markings.load(Ordering::SeqCst) != self.markings {
            self.subjects.track(self.account, self.group, self.reply);
        }
    }
}

/// Has all nodes drop the reply subjects of a stream's served requests. Runs on its leader, the node `own`. `waiting`
/// lists the reply subjects of the other requests, if it can.
pub(crate) async fn drop_served(
    peers: &Peers,
    own: NodeId,
    group: GroupId,
    waiting: impl FnOnce() -> Option<Vec<Bytes>>,
) {
    let call = async |node: NodeId, request: ServedPulls| {
        (peers.call(node, ServedPullsRpc, Proto(request), CALL_TIMEOUT).await == Ok(true)).then_some(node)
    };
    let answers = |node: &NodeId| peers.silent_for(*node) < SILENCE_MAX;
    let nodes: Vec<NodeId> =
        peers.peers().into_iter().map(|peer| peer.node).filter(answers).chain([own]).collect();
    let marking =
        ServedPulls { group: group.0, round: Rng::new().draw() | 1, drops: false, waiting: Vec::new() };
    let marked = join_all(nodes.into_iter().map(|node| call(node, marking.clone()))).await;
    let fits = |waiting: &Vec<Bytes>| waiting.iter().map(Bytes::len).sum::<usize>() <= WAITING_BYTES_MAX;
    let Some(waiting) = waiting().filter(fits) else { return };
    let dropping = ServedPulls { drops: true, waiting, ..marking };
    join_all(marked.into_iter().flatten().map(|node| call(node, dropping.clone()))).await;
}

/// See [`drop_served`].
pub struct ServedPullsRpc;

impl Rpc for ServedPullsRpc {
    const CALL: Call = Call::ServedPulls;
    type Request = Proto<ServedPulls>;
    type Response = bool;
}

/// A request of [`ServedPullsRpc`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ServedPulls {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// The same in both calls, and never 0.
    #[prost(uint64, tag = "2")]
    round: u64,
    /// Set in the second call.
    #[prost(bool, tag = "3")]
    drops: bool,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    waiting: Vec<Bytes>,
}

impl Replies {
    /// Evicts subjects and sets the next threshold to twice the remainder, so that each subject is checked
    /// once or twice on average.
    fn clean(&mut self, router: &Router) {
        let table = router.account(&self.account);
        let mut room = REPLIES_MAX / 2;
        self.subjects.retain(|subject, _| {
            let stays = room > 0 && table.has_interest(subject);
            room -= usize::from(stays);
            stays
        });
        self.full_at = (2 * self.subjects.len()).max(REPLIES_MIN);
    }
}

#[cfg(test)]
mod tests {
    use levee_router::local_client::LocalClient;

    use super::*;

    const STREAM: GroupId = GroupId(20);

    #[test]
    fn subscribers_are_notified_once_and_other_subjects_are_evicted() {
        let router = Router::new();
        let account = AccountName::global();
        let subjects = ReplySubjects::new(Arc::clone(&router));
        let mut inbox = LocalClient::subscribe(&router, &account, b"waits", 1 << 20);

        subjects.track(&account, STREAM, b"waits");
        for number in 0..1000 {
            subjects.track(&account, STREAM, format!("served.{number}").as_bytes());
            subjects.track(&account, STREAM, b"waits");
        }

        assert!(subjects.streams.lock()[&STREAM].subjects.len() <= REPLIES_MIN);
        subjects.notify_leader_change(STREAM);
        subjects.notify_leader_change(STREAM);
        let notice = inbox.next().expect("the client is notified");
        assert!(notice.header.starts_with(b"NATS/1.0 409 Leadership Change"), "{notice:?}");
        assert_eq!(inbox.next(), None);
    }

    #[test]
    fn only_subjects_that_the_leader_had_when_it_listed_the_waiting_ones_are_dropped() {
        let (subjects, account) = (ReplySubjects::new(Router::new()), AccountName::global());
        for reply in ["served", "waits", "reused"] {
            drop(subjects.begin(&account, STREAM, reply.as_bytes()));
        }
        let in_transit = subjects.begin(&account, STREAM, b"slow");
        let marking = ServedPulls { group: STREAM.0, round: 7, drops: false, waiting: Vec::new() };

        assert!(subjects.on_call(&marking));
        drop(in_transit);
        drop(subjects.begin(&account, STREAM, b"reused"));
        subjects.on_call(&ServedPulls {
            drops: true,
            waiting: vec![Bytes::from_static(b"waits")],
            ..marking
        });

        let streams = subjects.streams.lock();
        let is_kept = |reply: &str| streams[&STREAM].subjects.contains_key(reply.as_bytes());
        assert_eq!(["served", "waits", "reused", "slow"].map(is_kept), [false, true, true, true]);
    }

    #[test]
    fn tracked_subjects_are_bounded_even_with_subscribers() {
        let router = Router::new();
        let account = AccountName::global();
        let subjects = ReplySubjects::new(Arc::clone(&router));
        let _inbox = LocalClient::subscribe(&router, &account, b"waits.*", 1 << 20);

        for number in 0..3 * REPLIES_MAX {
            subjects.track(&account, STREAM, format!("waits.{number}").as_bytes());
        }

        assert!(subjects.streams.lock()[&STREAM].subjects.len() <= REPLIES_MAX);
    }
}
