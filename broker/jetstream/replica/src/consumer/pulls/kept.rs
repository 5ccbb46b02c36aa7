//! Hot path: the table of one stream's requests. A request leaves it only with an [`Ending`], so none is dropped while its client
//! waits.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::consumer::{Closed, Notice, Served};
use levee_protocol::api::PullRequest;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::Timestamp;
use levee_router::Inbound;

use super::leaders::Holder;
use super::workers::parse_worker;
use super::{Pulls, only_message};

/// By the id of their ticket, which is the order of arrival.
#[derive(Default)]
pub(super) struct KeptPulls(BTreeMap<u64, Pull>);

pub(super) struct Pull {
    pub(super) consumer: ConsumerName,
    pub(super) message: Inbound,
    pub(super) arrived: Timestamp,
    pub(super) served: Served,
    pub(super) place: Place,
    /// When a leader was last known to serve it, once it has left that leader.
    pub(super) led_until: Option<Timestamp>,
    /// The earliest time at which it can be overdue.
    pub(super) due_at: Timestamp,
    /// Whether it has waited for its client before.
    pub(super) is_resumed: bool,
    /// Whether its leader was asked to drop it, because its connection has closed.
    pub(super) is_withdrawn: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Place {
    /// With a leader. From `replaced_at` on, another node is known to lead or the stream is deleted.
    Assigned { holder: Holder, at: Timestamp, replaced_at: Option<Timestamp> },
    /// With the owner, and which node has returned it when.
    Unassigned(Option<(NodeId, Timestamp)>),
    /// The owner stops, and has asked the leader to drop it.
    Recalled { is_confirmed: bool },
}

/// Why the owner no longer keeps a request.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// The client has all that it expects, or has unsubscribed.
    Unawaited,
    /// It waits for its client to reconnect.
    Disconnected,
    Expired,
    /// No leader has served it.
    Unavailable,
    /// Its consumer is in another site.
    Moved,
    Closed(Closed),
    /// The owner has too many.
    Refused,
    /// The owner stops, and another node continues it.
    PassedOn,
}

/// Requests for [`Pulls::conclude`], which must run without the table's lock.
#[must_use]
pub(super) struct EndedPulls(Vec<(Pull, Ending)>);

impl KeptPulls {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, id: u64, pull: Pull) {
        self.0.insert(id, pull);
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Pull> {
        self.0.get_mut(&id)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut Pull)> {
        self.0.iter_mut()
    }

    /// Ends one request as [`Ending::Unawaited`].
    pub(super) fn end_unawaited(&mut self, id: u64) {
        self.0.remove(&id);
    }

    /// Ends one request as [`Ending::Disconnected`].
    pub(super) fn end_disconnected(&mut self, id: u64) -> EndedPulls {
        EndedPulls(self.0.remove(&id).map(|pull| (pull, Ending::Disconnected)).into_iter().collect())
    }

    /// Removes the requests for which `decide` has an ending.
    pub(super) fn end(&mut self, mut decide: impl FnMut(u64, &mut Pull) -> Option<Ending>) -> EndedPulls {
        let endings: Vec<_> =
            self.0.iter_mut().filter_map(|(id, pull)| Some((*id, decide(*id, pull)?))).collect();
        let mut ended = Vec::with_capacity(endings.len());
        for (id, ending) in endings {
            ended.extend(self.0.remove(&id).map(|pull| (pull, ending)));
        }
        EndedPulls(ended)
    }
}

impl Pull {
    pub(super) fn new(consumer: ConsumerName, message: Inbound, arrived: Timestamp) -> Self {
        let (served, place) = (Served::default(), Place::Unassigned(None));
        Self {
            consumer,
            message,
            arrived,
            served,
            place,
            led_until: None,
            due_at: arrived,
            is_resumed: false,
            is_withdrawn: false,
        }
    }

    pub(super) fn reply(&self) -> &[u8] {
        only_message(&self.message).reply
    }

    /// Its connection, if that is a session of this node.
    pub(super) fn worker(&self) -> Option<u64> {
        parse_worker(self.message.header(&self.message.items[0]))
    }

    /// The leader answers a malformed request.
    pub(super) fn request(&self) -> PullRequest {
        PullRequest::parse(only_message(&self.message).payload).unwrap_or_default()
    }
}

impl Pulls {
    /// Sends the statuses of ended requests.
    pub(super) fn conclude(self: &Arc<Self>, account: &AccountName, group: GroupId, ended: EndedPulls) {
        for (pull, ending) in ended.0 {
            if matches!(ending, Ending::Disconnected)
                && !pull.served.fills(&pull.request())
                && let Some(stream) = self.directory.name(group)
            {
                self.await_client(account.clone(), stream, pull);
            } else {
                self.conclude_one(account, group, &pull, ending);
            }
        }
    }

    pub(super) fn conclude_one(&self, account: &AccountName, group: GroupId, pull: &Pull, ending: Ending) {
        let request = pull.request();
        if pull.served.fills(&request) {
            return;
        }
        let (to, left) = (Bytes::copy_from_slice(pull.reply()), pull.served.left_of(&request));
        let notice = match ending {
            Ending::Unawaited | Ending::Disconnected => return,
            Ending::PassedOn => match self.directory.name(group) {
                Some(stream) => return self.pass_on(account, &stream, pull),
                None => Notice::closed(to, Closed::Deleted),
            },
            Ending::Unavailable | Ending::Moved
                if pull.served.messages == 0
                    && Notice::is_unavailable_fatal(only_message(&pull.message).payload) =>
            {
                Notice::leadership_change(to, left)
            }
            Ending::Unavailable if pull.served.messages == 0 => {
                // After 503, nats.go's `Consume` pulls again only at a leadership change or two missed heartbeats.
                if !request.idle_heartbeat.is_zero() {
                    self.reply_subjects.track(account, group, &to);
                }
                Notice::unavailable(to, left)
            }
            Ending::Moved if pull.served.messages == 0 => {
                // nats.js and nats.java pull again at the first status, and nats.go at the second.
                self.notify(account, &Notice::unavailable(to.clone(), left));
                if request.idle_heartbeat.is_zero() {
                    return;
                }
                Notice::closed(to, Closed::LeadershipChange)
            }
            // A part of a batch does not look like an empty queue, and some clients would discard it on an error.
            Ending::Expired | Ending::Unavailable | Ending::Moved => Notice::request_timeout(to, left),
            Ending::Closed(Closed::Shutdown) => Notice::server_shutdown(to, left),
            Ending::Closed(Closed::LeadershipChange) => Notice::leadership_change(to, left),
            Ending::Closed(Closed::Deleted) => Notice::closed(to, Closed::Deleted),
            Ending::Refused => Notice::exceeded(to, "MaxWaiting"),
        };
        self.notify(account, &notice);
    }
}
