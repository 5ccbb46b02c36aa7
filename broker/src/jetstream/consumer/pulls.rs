//! Hot path: tracks the reply subjects of pull requests received by this node, for use after a leader change.
//!
//! Only the leader knows the waiting requests, and they are lost with it. So the node that received a request
//! sends `409 Leadership Change` as soon as there is a new leader, and the client pulls again. The node does
//! not know which requests were already served: a client that has unsubscribed receives nothing, and others
//! send one extra request.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::RandomState;
use levee_broker_core::consumer::{Closed, Notice};
use levee_protocol::ids::{AccountName, GroupId};
use parking_lot::Mutex;

use crate::router::{MessageRef, Router};

/// Maximum number of reply subjects tracked per stream.
const REPLIES_MAX: usize = 8192;
/// Up to this many are kept without checking for subscribers.
const REPLIES_MIN: usize = 64;

/// The reply subjects that may be waiting for messages, by stream.
pub(crate) struct Pulls {
    router: Arc<Router>,
    streams: Mutex<HashMap<GroupId, Replies, RandomState>>,
}

struct Replies {
    account: AccountName,
    subjects: HashSet<Box<[u8]>, RandomState>,
    /// At this size, subjects without a subscriber are evicted.
    full_at: usize,
}

impl Pulls {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        Self { router, streams: Mutex::default() }
    }

    /// Records a request. Call it before looking up the leader, so that any later leader change notifies the
    /// client.
    pub(crate) fn track(&self, account: &AccountName, group: GroupId, reply: &[u8]) {
        if reply.is_empty() {
            return;
        }
        let mut streams = self.streams.lock();
        let replies = streams.entry(group).or_insert_with(|| Replies {
            account: account.clone(),
            subjects: HashSet::default(),
            full_at: REPLIES_MIN,
        });
        // Most clients reuse one reply subject.
        if replies.subjects.contains(reply) {
            return;
        }
        if replies.subjects.len() >= replies.full_at {
            replies.clean(&self.router);
        }
        replies.subjects.insert(reply.into());
    }

    /// Notifies clients to pull again, once the stream's new leader is ready.
    pub(crate) fn notify_leader_change(&self, group: GroupId) {
        let Some(replies) = self.streams.lock().remove(&group) else { return };
        let notice = Notice::closed(Bytes::new(), Closed::LeadershipChange);
        let mut route = self.router.batch();
        for subject in &replies.subjects {
            let message = MessageRef { subject, header: &notice.header, ..MessageRef::default() };
            route.send(&replies.account, subject, message);
        }
    }

    /// Drops the reply subjects of a deleted stream.
    pub(crate) fn remove_stream(&self, group: GroupId) {
        self.streams.lock().remove(&group);
    }
}

impl Replies {
    /// Evicts subjects and sets the next threshold to twice the remainder, so that each subject is checked
    /// once or twice on average.
    fn clean(&mut self, router: &Router) {
        let table = router.account(&self.account);
        let mut room = REPLIES_MAX / 2;
        self.subjects.retain(|subject| {
            let stays = room > 0 && table.has_interest(subject);
            room -= usize::from(stays);
            stays
        });
        self.full_at = (2 * self.subjects.len()).max(REPLIES_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::local_client::LocalClient;

    const STREAM: GroupId = GroupId(20);

    #[test]
    fn subscribers_are_notified_once_and_other_subjects_are_evicted() {
        let router = Router::new();
        let account = AccountName::global();
        let pulls = Pulls::new(Arc::clone(&router));
        let mut inbox = LocalClient::subscribe(&router, &account, b"waits", 1 << 20);

        pulls.track(&account, STREAM, b"waits");
        for number in 0..1000 {
            pulls.track(&account, STREAM, format!("served.{number}").as_bytes());
            pulls.track(&account, STREAM, b"waits");
        }

        assert!(pulls.streams.lock()[&STREAM].subjects.len() <= REPLIES_MIN);
        pulls.notify_leader_change(STREAM);
        pulls.notify_leader_change(STREAM);
        let told = inbox.next().expect("the client is notified");
        assert!(told.header.starts_with(b"NATS/1.0 409 Leadership Change"), "{told:?}");
        assert_eq!(inbox.next(), None);
    }

    #[test]
    fn tracked_subjects_are_bounded_even_with_subscribers() {
        let router = Router::new();
        let account = AccountName::global();
        let pulls = Pulls::new(Arc::clone(&router));
        let _inbox = LocalClient::subscribe(&router, &account, b"waits.*", 1 << 20);

        for number in 0..3 * REPLIES_MAX {
            pulls.track(&account, STREAM, format!("waits.{number}").as_bytes());
        }

        assert!(pulls.streams.lock()[&STREAM].subjects.len() <= REPLIES_MAX);
    }
}
