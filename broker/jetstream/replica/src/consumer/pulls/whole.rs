//! Hot path: the requests for plain streams, which their owner keeps until they have ended.
//!
//! It assigns what is left of one again when the leader has returned it, when the connection to that leader has ended, or when
//! that leader is unresponsive and replaced. In each case the reports have told it everything that its client has received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use levee_broker_core::consumer::{
    Closed, NO_WAIT_LEADER_TIMEOUT, Notice, PullEnd, PullScope, Report, Served, Ticket, Tracking,
};
use levee_protocol::api::PullRequest;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::Inbound;

use super::leaders::Holder;
use super::{Pulls, RoutedPull, now, only_message};

/// The most requests that are kept for one stream. A leader still serves the evicted ones, but the next leader does not.
const PULLS_MAX: usize = 1 << 15;
/// Up to this many are kept without checking for subscribers.
const PULLS_MIN: usize = 64;
/// How long a node that has returned a request is not sent it again.
const RETURN_PAUSE: Nanos = Nanos::from_millis(50);
/// How long a replaced leader that still responds has to return a request. What it has delivered is unknown until then.
const RETURN_TIMEOUT: Nanos = Nanos::from_secs(5);

/// The requests by stream.
#[derive(Default)]
pub(super) struct WholePulls(BTreeMap<GroupId, StreamPulls>);

struct StreamPulls {
    account: AccountName,
    /// By the id of their ticket, which is the order of arrival.
    pulls: BTreeMap<u64, Pull>,
    /// At this size, requests without a subscriber are evicted.
    full_at: usize,
}

struct Pull {
    consumer: ConsumerName,
    message: Inbound,
    arrived: Timestamp,
    served: Served,
    place: Place,
}

#[derive(Clone, Copy)]
enum Place {
    /// With a leader, and since when another node is known to lead.
    Assigned(Holder, Option<Timestamp>),
    /// With the owner, and which node has returned it when.
    Unassigned(Option<(NodeId, Timestamp)>),
}

/// What a review does with a request.
enum Decision {
    /// Nothing: the leader has it.
    Settled,
    /// Review it again.
    Wait,
    Assign(Holder),
    End(Option<Notice>),
}

impl WholePulls {
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|stream| !stream.pulls.is_empty())
    }

    /// The streams that have requests.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.0.keys().copied().filter(|group| self.has_any(*group)).collect()
    }
}

impl Pulls {
    /// Keeps a client's request, and assigns it if there is a leader. Returns that leader if it is a peer.
    pub(super) fn accept_whole(self: &Arc<Self>, pull: RoutedPull, leader: Option<Holder>) -> Option<NodeId> {
        let (group, id) = (pull.group, self.last_id.fetch_add(1, Ordering::Relaxed));
        let kept = Pull {
            consumer: pull.consumer.clone(),
            message: pull.message.clone(),
            arrived: now(),
            served: Served::default(),
            place: leader.map_or(Place::Unassigned(None), |leader| Place::Assigned(leader, None)),
        };
        let mut whole = self.whole.lock();
        let stream = whole.0.entry(group).or_insert_with(|| StreamPulls {
            account: pull.account.clone(),
            pulls: BTreeMap::new(),
            full_at: PULLS_MIN,
        });
        if stream.pulls.len() >= stream.full_at {
            self.evict(stream);
        }
        stream.pulls.insert(id, kept);
        drop(whole);
        let Some(leader) = leader else {
            // A review reads all requests of the stream, so a flood of them must not cause one each.
            self.review_later(group);
            return None;
        };
        self.assign(leader, pull, Tracking::new(self.ticket(id)));
        let peer = Some(leader.node).filter(|node| *node != self.node)?;
        // A review of a leader change may have run before the request was kept.
        if self.directory.leader(group) != Some(peer) {
            self.review(group);
        }
        Some(peer)
    }

    pub(super) fn on_whole_report(self: &Arc<Self>, from: NodeId, group: GroupId, report: &Report) {
        let mut whole = self.whole.lock();
        let Some(stream) = whole.0.get_mut(&group) else { return };
        let Some(pull) = stream.pulls.get_mut(&report.ticket.id) else { return };
        pull.served.add(report.served);
        match report.end {
            None => {}
            Some(PullEnd::Returned) => {
                if matches!(pull.place, Place::Assigned(holder, _) if holder.node == from) {
                    pull.place = Place::Unassigned(Some((from, now())));
                    drop(whole);
                    self.review(group);
                }
            }
            Some(PullEnd::Finished | PullEnd::Passed | PullEnd::Drained | PullEnd::Missing) => {
                stream.pulls.remove(&report.ticket.id);
            }
        }
    }

    /// Assigns or ends the requests that the stream's leader does not have. Returns whether any still waits.
    pub(super) fn review_whole(self: &Arc<Self>, group: GroupId) -> bool {
        let (mut assigned, mut notices, mut is_unsettled) = (Vec::new(), Vec::new(), false);
        let mut whole = self.whole.lock();
        let Some(StreamPulls { account, pulls, .. }) = whole.0.get_mut(&group) else { return false };
        // A peer that is elected and not ready would only return them.
        let is_ready =
            |leader: &Holder| leader.node == self.node || self.directory.ready_leader(group).is_some();
        let (account, leader, now) = (account.clone(), self.leader(group).filter(is_ready), now());
        pulls.retain(|id, pull| {
            match self.decide(&account, pull, leader, now) {
                Decision::Settled => {}
                Decision::Wait => is_unsettled = true,
                Decision::Assign(leader) => {
                    pull.place = Place::Assigned(leader, None);
                    let age = now.since(pull.arrived).max(Nanos(1));
                    let tracking = Tracking { served: pull.served, age, ..Tracking::new(self.ticket(*id)) };
                    let (account, consumer, message) =
                        (account.clone(), pull.consumer.clone(), pull.message.clone());
                    assigned.push((
                        leader,
                        RoutedPull { account, group, consumer, message, tracking: None },
                        tracking,
                    ));
                }
                Decision::End(notice) => {
                    notices.extend(notice);
                    return false;
                }
            }
            true
        });
        drop(whole);
        notices.iter().for_each(|notice| self.notify(&account, notice));
        assigned.into_iter().for_each(|(leader, pull, tracking)| self.assign(leader, pull, tracking));
        is_unsettled
    }

    /// Drops the requests of a deleted stream. Its leader ends those that it has.
    pub(super) fn remove_whole(&self, group: GroupId) {
        let Some(stream) = self.whole.lock().0.remove(&group) else { return };
        for pull in stream.pulls.values().filter(|pull| matches!(pull.place, Place::Unassigned(_))) {
            self.notify(&stream.account, &Notice::closed(pull.reply(), Closed::Deleted));
        }
    }

    fn decide(
        &self,
        account: &AccountName,
        pull: &mut Pull,
        leader: Option<Holder>,
        now: Timestamp,
    ) -> Decision {
        let ended_by_change =
            |pull: &Pull| Decision::End(Some(Notice::closed(pull.reply(), Closed::LeadershipChange)));
        if let Place::Assigned(holder, replaced_at) = pull.place {
            let is_replaced = leader.is_some_and(|leader| leader.node != holder.node);
            if self.is_lost(holder) {
                pull.place = Place::Unassigned(None);
            } else if is_replaced {
                let since = replaced_at.unwrap_or(now);
                pull.place = Place::Assigned(holder, Some(since));
                return if now.since(since) < RETURN_TIMEOUT {
                    Decision::Wait
                } else {
                    ended_by_change(pull)
                };
            } else {
                return Decision::Settled;
            }
        }
        let message = only_message(&pull.message);
        if !self.router.has_interest(account, message.reply) {
            return Decision::End(None);
        }
        // The leader answers a malformed request.
        let request = PullRequest::parse(message.payload).unwrap_or_default();
        let age = now.since(pull.arrived);
        if request.expires > Nanos::ZERO && age >= request.expires {
            return Decision::End(Some(Notice::request_timeout(pull.reply(), pull.served.left_of(&request))));
        }
        if request.no_wait && request.expires.is_zero() && age >= NO_WAIT_LEADER_TIMEOUT {
            return ended_by_change(pull);
        }
        let has_just_returned = |leader: Holder| matches!(pull.place, Place::Unassigned(Some((node, at))) if node == leader.node && now.since(at) < RETURN_PAUSE);
        match leader {
            Some(leader) if !leader.sends_reports() => ended_by_change(pull),
            Some(leader) if !has_just_returned(leader) => Decision::Assign(leader),
            Some(_) | None => Decision::Wait,
        }
    }

    /// Evicts requests and sets the next threshold to twice the remainder, so that each request is checked once or twice on
    /// average.
    fn evict(&self, stream: &mut StreamPulls) {
        let table = self.router.account(&stream.account);
        stream.pulls.retain(|_, pull| table.has_interest(only_message(&pull.message).reply));
        while stream.pulls.len() > PULLS_MAX / 2 {
            stream.pulls.pop_first();
        }
        stream.full_at = (2 * stream.pulls.len()).max(PULLS_MIN);
    }

    fn ticket(&self, id: u64) -> Ticket {
        Ticket { owner: self.node, id, scope: PullScope::Whole }
    }
}

impl Pull {
    fn reply(&self) -> Bytes {
        Bytes::copy_from_slice(only_message(&self.message).reply)
    }
}
