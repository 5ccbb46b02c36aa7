//! Hot path: the requests for plain streams, which their owner keeps until they have ended.
//!
//! It assigns what is left of one again when the leader has returned it, when the connection to that leader has ended, or when
//! that leader is unresponsive and replaced. In each case the reports have told it everything that its client has received.
//! A request whose leader reports nothing beyond its expiry is ended here, whatever the cause.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_broker_core::consumer::{
    Closed, NO_WAIT_LEADER_TIMEOUT, PullEnd, PullScope, Report, Ticket, Tracking, leader_timeout,
};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::tasks;

use super::kept::{Ending, KeptPulls, Place, Pull};
use super::leaders::{Holder, SILENCE_MAX};
use super::{Pulls, RoutedPull, now, only_message};

/// The most requests that are kept for one stream. Further ones are refused.
const PULLS_MAX: usize = 1 << 18;
/// The same while no leader enforces `max_waiting`.
const LEADERLESS_PULLS_MAX: usize = 1 << 15;
/// Up to this many are kept without checking for subscribers.
const PULLS_MIN: usize = 64;
/// How long a node that has returned a request is not sent it again.
const RETURN_PAUSE: Nanos = Nanos::from_millis(50);
/// How long a leader that still responds has to report, once it is replaced or the request has expired.
const REPORT_TIMEOUT: Nanos = Nanos::from_secs(5);
/// A node that returns a request sooner than this may not have been the leader.
const TAKEN_AFTER: Nanos = Nanos::from_millis(100);
/// A request that expires this soon after its leader has returned it has only met a transfer.
const TRANSFER_TIME_MAX: Nanos = Nanos::from_millis(500);
/// How often overdue requests are looked for. Clients wait for a status until a second after the expiry.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(250);
const NEVER: Timestamp = Timestamp(i64::MAX);

/// The requests by stream.
#[derive(Default)]
pub(super) struct WholePulls {
    streams: BTreeMap<GroupId, StreamPulls>,
    /// Whether the task that ends overdue requests runs.
    is_watched: bool,
}

struct StreamPulls {
    account: AccountName,
    pulls: KeptPulls,
    /// At this size, requests without a subscriber are evicted.
    full_at: usize,
    /// The earliest time at which a request can be overdue.
    due_at: Timestamp,
    is_deleted: bool,
}

/// What a review does with a request.
pub(super) enum Decision {
    /// Nothing: the leader has it.
    Settled,
    /// Review it again.
    Wait,
    Assign(Holder),
    /// Take it back, because its connection has closed.
    Withdraw(Holder),
    End(Ending),
}

impl WholePulls {
    pub(super) fn has_any(&self, group: GroupId) -> bool {
        self.streams.get(&group).is_some_and(|stream| !stream.pulls.is_empty())
    }

    /// The streams that have requests.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.streams.keys().copied().filter(|group| self.has_any(*group)).collect()
    }

    /// Whether a leader may still deliver to a recalled request.
    pub(super) fn awaits_recall(&mut self) -> bool {
        let mut pulls = self.streams.values_mut().flat_map(|stream| stream.pulls.iter_mut());
        pulls.any(|(_, pull)| matches!(pull.place, Place::Recalled { is_confirmed: false }))
    }
}

impl Pulls {
    /// Keeps a client's request, and assigns it if there is a leader. Returns that leader if it is a peer.
    pub(super) fn accept_whole(self: &Arc<Self>, pull: RoutedPull, leader: Option<Holder>) -> Option<NodeId> {
        let (group, at) = (pull.group, now());
        let mut kept = Pull::new(pull.consumer.clone(), pull.message.clone(), at);
        if let Some(holder) = leader {
            kept.place = Place::Assigned { holder, at, replaced_at: None };
        }
        let id = self.keep(&pull.account, group, kept)?;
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

    /// Adds a request to its stream's table and returns its id, or refuses it.
    pub(super) fn keep(self: &Arc<Self>, account: &AccountName, group: GroupId, pull: Pull) -> Option<u64> {
        let mut whole = self.whole.lock();
        if !std::mem::replace(&mut whole.is_watched, true) {
            tasks::spawn("overdue pulls", watch(Arc::downgrade(self)));
        }
        let stream = whole.streams.entry(group).or_insert_with(|| StreamPulls {
            account: account.clone(),
            pulls: KeptPulls::default(),
            full_at: PULLS_MIN,
            due_at: NEVER,
            is_deleted: false,
        });
        if stream.pulls.len() >= stream.full_at {
            self.evict(stream);
        }
        let limit =
            if matches!(pull.place, Place::Assigned { .. }) { PULLS_MAX } else { LEADERLESS_PULLS_MAX };
        if stream.pulls.len() >= limit {
            // Refused requests count towards the next eviction.
            stream.full_at -= 1;
            drop(whole);
            self.conclude_one(account, group, &pull, Ending::Refused);
            return None;
        }
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        stream.due_at = stream.due_at.min(pull.due_at);
        stream.pulls.insert(id, pull);
        Some(id)
    }

    pub(super) fn on_whole_report(self: &Arc<Self>, from: NodeId, group: GroupId, report: &Report) {
        let (mut whole, id) = (self.whole.lock(), report.ticket.id);
        let Some(stream) = whole.streams.get_mut(&group) else { return };
        let Some(pull) = stream.pulls.get_mut(id) else { return };
        pull.served.add(report.served);
        let Some(end) = report.end else { return };
        match (end, pull.place) {
            (_, Place::Recalled { is_confirmed: false }) => {
                pull.place = Place::Recalled { is_confirmed: true }
            }
            // The client has missed any status that the leader has sent since its connection closed.
            (_, Place::Assigned { holder, .. })
                if holder.node == from
                    && (pull.is_withdrawn
                        || (end == PullEnd::Returned && !self.has_client(&stream.account, pull))) =>
            {
                let (account, ended) = (stream.account.clone(), stream.pulls.end_disconnected(id));
                drop(whole);
                self.conclude(&account, group, ended);
            }
            (PullEnd::Returned, Place::Assigned { holder, at, .. }) if holder.node == from => {
                let now = now();
                if now.since(at) >= TAKEN_AFTER {
                    pull.led_until = Some(now);
                }
                pull.place = Place::Unassigned(Some((from, now)));
                drop(whole);
                self.review(group);
            }
            (PullEnd::Returned, _) => {}
            // A leader that has just reconnected may have sent the status before it knew the client's subscription again.
            (PullEnd::Finished, Place::Unassigned(_)) => {}
            (PullEnd::Finished | PullEnd::Passed | PullEnd::Drained | PullEnd::Missing, _) => {
                stream.pulls.end_unawaited(id);
            }
        }
    }

    /// Assigns or ends the requests that the stream's leader does not have. Returns whether any still waits.
    pub(super) fn review_whole(self: &Arc<Self>, group: GroupId) -> bool {
        if self.is_stopping() {
            return false;
        }
        let (mut assigned, mut is_unsettled) = (Vec::new(), false);
        let mut whole = self.whole.lock();
        let Some(StreamPulls { account, pulls, is_deleted, .. }) = whole.streams.get_mut(&group) else {
            return false;
        };
        // A peer that is elected and not ready would only return them.
        let is_ready =
            |leader: &Holder| leader.node == self.node || self.directory.ready_leader(group).is_some();
        let (account, leader, now) = (account.clone(), self.leader(group).filter(is_ready), now());
        let deletion = is_deleted.then_some(Closed::Deleted);
        let ended = pulls.end(|id, pull| {
            match self.decide(&account, group, pull, leader, deletion, now) {
                Decision::Settled => {}
                Decision::Wait => is_unsettled = true,
                Decision::Assign(holder) => {
                    pull.place = Place::Assigned { holder, at: now, replaced_at: None };
                    let age = now.since(pull.arrived).max(Nanos(1));
                    let tracking = Tracking { served: pull.served, age, ..Tracking::new(self.ticket(id)) };
                    assigned.push((holder, routed(&account, group, pull), tracking));
                }
                Decision::Withdraw(holder) => {
                    pull.is_withdrawn = true;
                    assigned.push((holder, routed(&account, group, pull), Tracking::recall(self.ticket(id))));
                }
                Decision::End(ending) => return Some(ending),
            }
            None
        });
        drop(whole);
        self.conclude(&account, group, ended);
        assigned.into_iter().for_each(|(leader, pull, tracking)| self.assign(leader, pull, tracking));
        is_unsettled
    }

    /// Has the requests of a deleted stream ended. Its leader ends those that it has, if it can.
    pub(super) fn remove_whole(&self, group: GroupId) {
        if let Some(stream) = self.whole.lock().streams.get_mut(&group) {
            stream.is_deleted = true;
        }
    }

    /// Takes all requests back from their leaders.
    pub(super) fn recall_whole(self: &Arc<Self>) {
        let mut recalls = Vec::new();
        for (group, stream) in &mut self.whole.lock().streams {
            for (id, pull) in stream.pulls.iter_mut() {
                if let Place::Assigned { holder, .. } = pull.place {
                    pull.place = Place::Recalled { is_confirmed: false };
                    let tracking = Tracking::recall(self.ticket(*id));
                    recalls.push((holder, routed(&stream.account, *group, pull), tracking));
                }
            }
        }
        recalls.into_iter().for_each(|(leader, pull, tracking)| self.assign(leader, pull, tracking));
    }

    /// Ends the requests of all streams for which there is an ending.
    pub(super) fn end_whole(self: &Arc<Self>, ending: impl Fn(&Pull) -> Option<Ending>) {
        let mut ended = Vec::new();
        for (group, stream) in &mut self.whole.lock().streams {
            ended.push((stream.account.clone(), *group, stream.pulls.end(|_, pull| ending(pull))));
        }
        ended.into_iter().for_each(|(account, group, pulls)| self.conclude(&account, group, pulls));
    }

    /// Parks the requests of an account's closed connections, without waiting for their leaders to drop them.
    pub(super) fn park_closed_whole(self: &Arc<Self>, account: &AccountName) {
        let mut ended = Vec::new();
        for (group, stream) in self.whole.lock().streams.iter_mut().filter(|(_, it)| it.account == *account) {
            ended.push((
                *group,
                stream.pulls.end(|_, pull| self.has_closed(pull).then_some(Ending::Disconnected)),
            ));
        }
        ended.into_iter().for_each(|(group, pulls)| self.conclude(account, group, pulls));
    }

    fn decide(
        &self,
        account: &AccountName,
        group: GroupId,
        pull: &mut Pull,
        leader: Option<Holder>,
        deletion: Option<Closed>,
        now: Timestamp,
    ) -> Decision {
        let reported = deletion.filter(|_| !self.is_set_aside(account, group, only_message(&pull.message)));
        let closed = Decision::End(Ending::Closed(reported.unwrap_or(Closed::LeadershipChange)));
        if let Place::Assigned { holder, at, replaced_at } = pull.place {
            if self.is_lost(holder) {
                (pull.place, pull.led_until) = (Place::Unassigned(None), Some(at));
            } else if deletion.is_some() || leader.is_some_and(|leader| leader.node != holder.node) {
                let since = replaced_at.unwrap_or(now);
                pull.place = Place::Assigned { holder, at, replaced_at: Some(since) };
                return if now.since(since) < REPORT_TIMEOUT { Decision::Wait } else { closed };
            } else if !pull.is_withdrawn && self.has_closed(pull) {
                return Decision::Withdraw(holder);
            } else {
                return Decision::Settled;
            }
        }
        let Place::Unassigned(returned) = pull.place else { return Decision::Settled };
        if !self.has_client(account, pull) {
            return Decision::End(Ending::Disconnected);
        }
        if let Some(decision) = self.decide_moved(account, group, pull, now) {
            return decision;
        }
        if deletion.is_some() {
            return closed;
        }
        let (request, age) = (pull.request(), now.since(pull.arrived));
        // When the node that counts as the leader has returned it.
        let refused_at =
            returned.filter(|(node, _)| leader.is_some_and(|it| it.node == *node)).map(|(_, at)| at);
        let has_new_leader = leader.is_some() && refused_at.is_none();
        if request.expires > Nanos::ZERO && age >= request.expires {
            let met_transfer =
                returned.is_some() && pull.led_until.is_some_and(|at| now.since(at) < TRANSFER_TIME_MAX);
            return if (met_transfer && has_new_leader) || pull.served.messages > 0 {
                Decision::End(Ending::Expired)
            } else if met_transfer {
                // A leader that has lost its quorum also returns its requests, and has no successor.
                Decision::Wait
            } else if has_new_leader {
                closed
            } else {
                Decision::End(Ending::Unavailable)
            };
        }
        // A request that a leader has taken outlasts a longer outage, because clients are slow to pull again after 503.
        let was_taken = pull.led_until.is_some() || pull.served.messages > 0;
        let is_one_shot = request.no_wait && request.expires.is_zero();
        if age >= leader_timeout(&request) && !has_new_leader && (is_one_shot || !was_taken) {
            return Decision::End(Ending::Unavailable);
        }
        match leader {
            Some(leader) if refused_at.is_none_or(|at| now.since(at) >= RETURN_PAUSE) => {
                Decision::Assign(leader)
            }
            Some(_) | None => Decision::Wait,
        }
    }

    /// Ends the requests that their leaders should have ended. Returns whether any request is left.
    fn end_overdue(self: &Arc<Self>) -> bool {
        let (mut ended, mut deleted, now) = (Vec::new(), Vec::new(), now());
        let mut whole = self.whole.lock();
        whole.streams.retain(|group, stream| {
            if stream.due_at <= now {
                stream.due_at = NEVER;
                let overdue = stream.pulls.end(|_, pull| {
                    let is_overdue = pull.due_at <= now && self.is_overdue(pull, now);
                    stream.due_at = stream.due_at.min(pull.due_at);
                    is_overdue.then_some(Ending::Unavailable)
                });
                ended.push((stream.account.clone(), *group, overdue));
            }
            deleted.extend(stream.is_deleted.then_some(*group));
            !stream.pulls.is_empty()
        });
        let has_any = !whole.streams.is_empty();
        whole.is_watched = has_any;
        drop(whole);
        ended.into_iter().for_each(|(account, group, overdue)| self.conclude(&account, group, overdue));
        deleted.into_iter().for_each(|group| self.review(group));
        has_any
    }

    /// Also sets when the request is due, so that those which end at once are never parsed here.
    fn is_overdue(&self, pull: &mut Pull, now: Timestamp) -> bool {
        let request = pull.request();
        let expires = request.expires > Nanos::ZERO;
        pull.due_at = match (expires, request.no_wait) {
            (true, _) => pull.arrived.plus(request.expires),
            (false, true) => pull.arrived.plus(NO_WAIT_LEADER_TIMEOUT),
            (false, false) => NEVER,
        };
        let Place::Assigned { holder, .. } = pull.place else { return false };
        // Without an expiry, a leader may keep even a `no_wait` request, for a slow client or for `max_ack_pending`.
        pull.due_at <= now
            && (self.is_silent_for(holder, SILENCE_MAX)
                || (expires && now.since(pull.due_at) >= REPORT_TIMEOUT))
    }

    fn has_client(&self, account: &AccountName, pull: &Pull) -> bool {
        self.router.has_interest(account, pull.reply()) && !self.has_closed(pull)
    }

    /// Evicts the cancelled requests, or near the limit all without a subscriber. Sets the next threshold to twice the remainder, so
    /// that each request is checked once or twice on average.
    fn evict(&self, stream: &mut StreamPulls) {
        let table = self.router.account(&stream.account);
        let is_crowded = stream.pulls.len() >= LEADERLESS_PULLS_MAX;
        let _unawaited = stream.pulls.end(|_, pull| {
            (!table.has_interest(pull.reply()) && (is_crowded || self.is_cancelled(pull)))
                .then_some(Ending::Unawaited)
        });
        stream.full_at = (2 * stream.pulls.len()).max(PULLS_MIN);
    }

    fn ticket(&self, id: u64) -> Ticket {
        Ticket { owner: self.node, id, scope: PullScope::Whole }
    }
}

/// Runs while the node keeps any request.
async fn watch(pulls: Weak<Pulls>) {
    loop {
        tokio::time::sleep(OVERDUE_INTERVAL).await;
        if !pulls.upgrade().is_some_and(|pulls| pulls.end_overdue()) {
            return;
        }
    }
}

fn routed(account: &AccountName, group: GroupId, pull: &Pull) -> RoutedPull {
    let (account, consumer, message) = (account.clone(), pull.consumer.clone(), pull.message.clone());
    RoutedPull { account, group, consumer, message, tracking: None }
}
