//! Pull requests that wait for messages.
//!
//! Requests are served round-robin in arrival order, unless priority groups override that. The queue is
//! bounded by the consumer's `max_waiting`. A request ends when it is filled, expires, reaches `max_bytes` or
//! loses its subscriber, or, with `no_wait`, when no messages are left. Slices and probes end sooner; see [`PullScope`].

use std::collections::VecDeque;

use bytes::Bytes;
use levee_protocol::api::PullRequest;
use levee_protocol::time::{Nanos, Timestamp};

use crate::consumer::dispatch::Advisory;
use crate::consumer::notice::{Closed, Notice, Unfilled};
use crate::consumer::priority::{Load, Priority, RequestRank, Verdict};
use crate::consumer::settle::Position;
use crate::consumer::tracking::{PullEnd, PullScope, Ticket, Tracking};

/// How long a successful interest check of an inbox is cached while messages are sent to it.
const INTEREST_CACHE_TTL: Nanos = Nanos::from_millis(1);
/// How long a slice waits for a slow read or a slow client, before the other partitions get their turn.
const SLICE_TIME_MAX: Nanos = Nanos::from_secs(1);

/// Reports whether a subject has a subscriber.
pub(crate) type Interest<'a> = &'a dyn Fn(&[u8]) -> bool;

/// One waiting request.
#[derive(Debug)]
pub(crate) struct Waiter {
    inbox: Bytes,
    left: u64,
    served: u64,
    no_wait: bool,
    despite_pause: bool,
    assigned_at: Timestamp,
    expires_at: Option<Timestamp>,
    bytes_left: Option<u64>,
    heartbeat: Nanos,
    heartbeat_at: Timestamp,
    interest_at: Timestamp,
    /// Whether the client has capacity for more messages.
    has_capacity: bool,
    rank: RequestRank,
    ticket: Option<Ticket>,
    /// Of a slice: the value of `served` and the time at which it ends.
    slice_end: Option<(u64, Timestamp)>,
}

/// The requests of one consumer, by rank, and within a rank in the order in which they are served.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    queue: VecDeque<Waiter>,
    /// A lower bound on the time of the next expiry or heartbeat.
    wake: Option<Timestamp>,
    /// The total number of messages that the requests still want.
    wanted: u64,
}

/// The assignment of the current message to a request.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct Grant {
    pub(crate) inbox: Bytes,
    pub(crate) ticket: Option<Ticket>,
    /// What follows the message if it is the request's last one here.
    pub(crate) completed: Option<Notice>,
    /// The advisory to publish if this message pinned the client.
    pub(crate) pinned: Option<Advisory>,
}

impl Waiter {
    pub(crate) fn new(request: &PullRequest, standing: RequestRank, inbox: Bytes, now: Timestamp) -> Self {
        Self {
            inbox,
            left: u64::try_from(request.batch).unwrap_or(1).max(1),
            served: 0,
            no_wait: request.no_wait,
            despite_pause: request.levee_despite_pause,
            assigned_at: now,
            expires_at: (!request.expires.is_zero()).then(|| now.plus(request.expires)),
            bytes_left: u64::try_from(request.max_bytes).ok().filter(|bytes| *bytes > 0),
            heartbeat: request.idle_heartbeat,
            heartbeat_at: now.plus(request.idle_heartbeat),
            interest_at: Timestamp::ZERO,
            has_capacity: true,
            rank: standing,
            ticket: None,
            slice_end: None,
        }
    }

    /// Continues a new request from the state that its owner sent.
    pub(crate) fn tracked(mut self, tracking: Option<Tracking>, now: Timestamp) -> Self {
        let Some(Tracking { ticket, served, age, messages_max, .. }) = tracking else { return self };
        self.ticket = Some(ticket);
        self.served = served.messages;
        self.left = self.left.saturating_sub(served.messages);
        self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(served.bytes));
        self.expires_at = self.expires_at.map(|at| at.plus(Nanos(age.0.saturating_neg())));
        match ticket.scope {
            // The client may have missed a heartbeat already.
            PullScope::Whole if !age.is_zero() => self.heartbeat_at = now,
            PullScope::Whole | PullScope::Probe => {}
            PullScope::Slice => {
                (self.no_wait, self.heartbeat) = (false, Nanos::ZERO);
                self.slice_end = Some((self.served.saturating_add(messages_max), now.plus(SLICE_TIME_MAX)));
            }
        }
        self
    }

    pub(crate) fn ticket(&self) -> Option<Ticket> {
        self.ticket
    }

    /// How long this leader has had the request.
    pub(crate) fn age(&self, now: Timestamp) -> Nanos {
        now.since(self.assigned_at)
    }

    /// Whether the request ends immediately if there are no messages.
    pub(crate) fn is_one_shot(&self) -> bool {
        self.no_wait && self.expires_at.is_none()
    }

    pub(crate) fn no_wait(&self) -> bool {
        self.no_wait
    }

    /// Whether the client expects heartbeats, and notices their absence.
    fn has_heartbeats(&self) -> bool {
        self.heartbeat > Nanos::ZERO
    }

    pub(crate) fn inbox(&self) -> &Bytes {
        &self.inbox
    }

    /// Ends the request with a status.
    pub(crate) fn end(&self, status: impl FnOnce(Bytes) -> Notice) -> Notice {
        status(self.inbox.clone()).of(self.ticket)
    }

    /// Ends the request with a status that states what is left of it.
    fn end_unserved(&self, status: impl FnOnce(Bytes, Unfilled) -> Notice) -> Notice {
        self.end(|to| status(to, self.unserved()))
    }

    /// Ends the request without a status. `None` if it has no owner to learn of that.
    fn end_silently(&self, end: PullEnd) -> Option<Notice> {
        self.ticket.map(|_| self.end(|to| Notice::silent(to, end)))
    }

    /// Rejects the request. One with heartbeats gets no status: its client notices their absence.
    pub(crate) fn exceeds_max_waiting(&self) -> Notice {
        if self.has_heartbeats() {
            return self.end(|to| Notice::silent(to, PullEnd::Finished));
        }
        self.end(|to| Notice::exceeded(to, "MaxWaiting"))
    }

    pub(crate) fn is_filled(&self) -> bool {
        self.left == 0 || self.bytes_left == Some(0)
    }

    /// Ends a filled request. It gets a status only if it has bytes left.
    pub(crate) fn filled(&self) -> Option<Notice> {
        if self.bytes_left.is_some_and(|left| left > 0) {
            return Some(self.end_unserved(Notice::batch_completed));
        }
        // The owner of a slice counts by itself, and so notices if a held delivery is dropped.
        self.end_silently(if self.slice_end.is_some() { PullEnd::Passed } else { PullEnd::Finished })
    }

    /// Ends the request because the consumer is closed. On shutdown, clients rely on the pending headers.
    pub(crate) fn closed(self, why: Closed) -> Notice {
        match why {
            Closed::Shutdown => self.end_unserved(Notice::server_shutdown),
            Closed::Deleted | Closed::LeadershipChange => self.end(|to| Notice::closed(to, why)),
        }
    }

    /// Checks whether the client has capacity. While it has none, other requests are served.
    pub(crate) fn check_capacity(&mut self, has_room: &dyn Fn(&[u8]) -> bool) -> bool {
        self.has_capacity = self.is_probe() || has_room(&self.inbox);
        self.has_capacity
    }

    pub(crate) fn expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// The status for an expired request.
    pub(crate) fn timeout(&self) -> Notice {
        self.end_unserved(Notice::request_timeout)
    }

    fn is_probe(&self) -> bool {
        self.ticket.is_some_and(|ticket| ticket.scope == PullScope::Probe)
    }

    fn unserved(&self) -> Unfilled {
        Unfilled { messages: self.left, bytes: self.bytes_left.unwrap_or(0) }
    }

    fn next_timer(&self) -> Option<Timestamp> {
        let heartbeat = self.has_heartbeats().then_some(self.heartbeat_at);
        [self.expires_at, heartbeat, self.slice_end.map(|(_, at)| at)].into_iter().flatten().min()
    }

    fn has_interest(&mut self, interest: Interest<'_>, now: Timestamp) -> bool {
        if now.since(self.interest_at) < INTEREST_CACHE_TTL {
            return true;
        }
        self.interest_at = now;
        interest(&self.inbox)
    }
}

impl Waiting {
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Waiter> {
        self.queue.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Waiter> {
        self.queue.iter_mut()
    }

    /// Refunds a dropped delivery to its request. Returns false if that no longer waits.
    pub(crate) fn refund(&mut self, inbox: &[u8], ticket: Option<Ticket>, size: u64) -> bool {
        let is_meant = |waiter: &&mut Waiter| waiter.inbox == inbox && waiter.ticket == ticket;
        let Some(waiter) = self.queue.iter_mut().find(is_meant) else { return false };
        waiter.left += 1;
        waiter.served = waiter.served.saturating_sub(1);
        waiter.bytes_left = waiter.bytes_left.map(|left| left.saturating_add(size));
        self.wanted = self.wanted.saturating_add(1);
        true
    }

    /// Whether there are requests, and all ask to be served during a pause.
    pub(crate) fn ignores_pause(&self) -> bool {
        !self.queue.is_empty() && self.queue.iter().all(|waiter| waiter.despite_pause)
    }

    /// The total number of messages that the requests still want.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted
    }

    /// The number of messages wanted by requests whose clients have capacity.
    pub(crate) fn wanted_now(&self) -> u64 {
        let left = self.queue.iter().filter(|waiter| waiter.has_capacity).map(|waiter| waiter.left);
        left.fold(0, u64::saturating_add)
    }

    /// The earliest time at which `due` can have work.
    pub(crate) fn wake(&self) -> Option<Timestamp> {
        self.wake
    }

    pub(crate) fn add(&mut self, waiter: Waiter) {
        self.wake = [self.wake, waiter.next_timer()].into_iter().flatten().min();
        self.enqueue(waiter);
    }

    /// Drops a request without a notice.
    pub(crate) fn remove(&mut self, ticket: Ticket) {
        self.retain(|waiter, _| waiter.ticket != Some(ticket));
    }

    /// Finds a request for a message of this size. Requests that cannot take it, or whose inbox has no
    /// subscriber, are ended along the way. Requests that must wait for another message are requeued.
    pub(crate) fn offer(
        &mut self,
        size: u64,
        priority: &mut Priority,
        load: Load,
        interest: Interest<'_>,
        now: Timestamp,
        mut notify: impl FnMut(Notice),
    ) -> Option<Grant> {
        let mut passed = 0;
        while passed < self.queue.len() {
            let mut waiter = self.take_first()?;
            if waiter.expired(now) {
                notify(waiter.timeout());
                continue;
            }
            if waiter.is_probe() {
                notify(waiter.end(|to| Notice::silent(to, PullEnd::Passed)));
                continue;
            }
            match priority.evaluate(waiter.rank.conditions.as_deref(), load) {
                Verdict::Serve => {}
                Verdict::Skip => {
                    passed += 1;
                    self.enqueue(waiter);
                    continue;
                }
                Verdict::WrongPin => {
                    notify(waiter.end_unserved(Notice::wrong_pin));
                    continue;
                }
            }
            if waiter.bytes_left.is_some_and(|left| size > left) {
                notify(waiter.end_unserved(Notice::message_too_large));
                continue;
            }
            if !waiter.has_interest(interest, now) {
                waiter.end_silently(PullEnd::Returned).into_iter().for_each(&mut notify);
                continue;
            }
            let pinned = priority.served(waiter.rank.conditions.as_deref_mut(), now);
            return Some(Grant { pinned, ..self.serve(waiter, size, now) });
        }
        None
    }

    /// Sends heartbeats, and ends requests that have expired or, if `interest` is given, have no subscriber.
    pub(crate) fn due(
        &mut self,
        last: Position,
        interest: Option<Interest<'_>>,
        now: Timestamp,
        mut notify: impl FnMut(Notice),
    ) {
        self.wake = None;
        self.retain(|waiter, wake| {
            if waiter.expired(now) {
                notify(waiter.timeout());
                return false;
            }
            if !waiter.is_probe() && interest.is_some_and(|interest| !interest(&waiter.inbox)) {
                waiter.end_silently(PullEnd::Returned).into_iter().for_each(&mut notify);
                return false;
            }
            if waiter.slice_end.is_some_and(|(_, at)| at <= now) {
                notify(waiter.end(|to| Notice::silent(to, PullEnd::Drained)));
                return false;
            }
            if waiter.has_heartbeats() && waiter.heartbeat_at <= now {
                notify(Notice::heartbeat(waiter.inbox.clone(), last, None));
                waiter.heartbeat_at = now.plus(waiter.heartbeat);
            }
            *wake = [*wake, waiter.next_timer()].into_iter().flatten().min();
            true
        });
    }

    /// Ends `no_wait` requests because no messages are left. Those under backpressure stay and may still be
    /// served.
    pub(crate) fn nothing_left(&mut self, notify: impl FnMut(Notice)) {
        self.end_no_wait(|waiter| waiter.is_one_shot() || waiter.served > 0, notify);
    }

    /// Ends `no_wait` requests because `max_ack_pending` is reached. nats-server ends only those that have got a message,
    /// and only when a heartbeat is due.
    pub(crate) fn no_room(&mut self, notify: impl FnMut(Notice)) {
        self.end_no_wait(|waiter| waiter.has_heartbeats() && waiter.served > 0, notify);
    }

    fn end_no_wait(&mut self, is_done: impl Fn(&Waiter) -> bool, mut notify: impl FnMut(Notice)) {
        if !self.queue.iter().any(Waiter::no_wait) {
            return;
        }
        self.retain(|waiter, _| {
            let ends = waiter.no_wait && waiter.has_capacity && is_done(waiter);
            if ends {
                notify(waiter.end(Notice::no_messages));
            }
            !ends
        });
    }

    /// Ends slices, because nothing can be delivered now. Those under backpressure stay.
    pub(crate) fn drain_slices(&mut self, mut notify: impl FnMut(Notice)) {
        let ends = |waiter: &Waiter| waiter.slice_end.is_some() && waiter.has_capacity;
        if !self.queue.iter().any(ends) {
            return;
        }
        self.retain(|waiter, _| {
            let is_drained = ends(waiter);
            if is_drained {
                notify(waiter.end(|to| Notice::silent(to, PullEnd::Drained)));
            }
            !is_drained
        });
    }

    /// Ends all requests, because the next message cannot be read.
    pub(crate) fn fail(&mut self, reason: &str) -> Vec<Notice> {
        self.wanted = 0;
        self.wake = None;
        let status = format!("409 {reason}");
        self.queue
            .drain(..)
            .map(|waiter| waiter.end_unserved(|to, left| Notice::ended(to, &status, left)))
            .collect()
    }

    /// Ends all requests.
    pub(crate) fn close(&mut self, why: Closed) -> Vec<Notice> {
        self.wanted = 0;
        self.wake = None;
        self.queue.drain(..).map(|waiter| waiter.closed(why)).collect()
    }

    /// Inserts a request after all requests of equal or lower rank.
    fn enqueue(&mut self, waiter: Waiter) {
        self.wanted = self.wanted.saturating_add(waiter.left);
        let rank = waiter.rank.rank;
        if self.queue.back().is_none_or(|last| last.rank.rank <= rank) {
            self.queue.push_back(waiter);
        } else {
            let place = self.queue.partition_point(|other| other.rank.rank <= rank);
            self.queue.insert(place, waiter);
        }
    }

    /// Retains the requests for which `keep` returns true, in order. `keep` can also update the wake time.
    fn retain(&mut self, mut keep: impl FnMut(&mut Waiter, &mut Option<Timestamp>) -> bool) {
        let Self { queue, wake, wanted } = self;
        queue.retain_mut(|waiter| {
            let is_kept = keep(waiter, wake);
            if !is_kept {
                *wanted = wanted.saturating_sub(waiter.left);
            }
            is_kept
        });
    }

    /// Removes the first request whose client has capacity.
    fn take_first(&mut self) -> Option<Waiter> {
        let at = self.queue.iter().position(|waiter| waiter.has_capacity)?;
        let waiter = self.queue.remove(at)?;
        self.wanted = self.wanted.saturating_sub(waiter.left);
        Some(waiter)
    }

    fn serve(&mut self, mut waiter: Waiter, size: u64, now: Timestamp) -> Grant {
        waiter.left -= 1;
        waiter.served += 1;
        waiter.heartbeat_at = now.plus(waiter.heartbeat);
        if let Some(bytes_left) = &mut waiter.bytes_left {
            *bytes_left -= size;
        }
        let (inbox, ticket) = (waiter.inbox.clone(), waiter.ticket);
        let completed = if waiter.is_filled() {
            waiter.filled()
        } else if waiter.slice_end.is_some_and(|(served, _)| waiter.served >= served) {
            waiter.end_silently(PullEnd::Passed)
        } else {
            self.enqueue(waiter);
            None
        };
        Grant { inbox, ticket, completed, pinned: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000_000);

    fn waiter(inbox: &'static str, request: PullRequest) -> Waiter {
        Waiter::new(&request, RequestRank::default(), Bytes::from_static(inbox.as_bytes()), NOW)
    }

    fn batch(batch: i64) -> PullRequest {
        PullRequest { batch, ..PullRequest::default() }
    }

    fn offer(waiting: &mut Waiting, size: u64) -> (Option<String>, Vec<String>) {
        let mut notices = Vec::new();
        let (mut priority, load) = (Priority::default(), Load::default());
        let interest = |inbox: &[u8]| inbox != b"gone";
        let grant = waiting.offer(size, &mut priority, load, &interest, NOW, |notice| {
            notices.push(first_line(&notice));
        });
        let inbox = grant.map(|grant| {
            notices.extend(grant.completed.as_ref().map(first_line));
            String::from_utf8(grant.inbox.to_vec()).unwrap()
        });
        (inbox, notices)
    }

    fn first_line(notice: &Notice) -> String {
        String::from_utf8_lossy(&notice.header).lines().next().unwrap_or_default().to_owned()
    }

    #[test]
    fn requests_are_served_in_turn() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("a", batch(2)));
        waiting.add(waiter("b", batch(1)));
        waiting.add(waiter("gone", batch(9)));

        let served: Vec<_> = (0..4).map(|_| offer(&mut waiting, 1).0).collect();

        assert_eq!(served, [Some("a".into()), Some("b".into()), Some("a".into()), None]);
        assert_eq!((waiting.len(), waiting.wanted()), (0, 0));
    }

    fn ranked(inbox: &'static [u8], messages: i64, rank: u8) -> Waiter {
        let request = PullRequest { expires: Nanos::from_secs(9), ..batch(messages) };
        Waiter::new(&request, RequestRank { rank, conditions: None }, Bytes::from_static(inbox), NOW)
    }

    #[test]
    fn a_client_under_backpressure_blocks_no_later_rank() {
        let mut waiting = Waiting::default();
        waiting.add(ranked(b"full", 5, 0));
        waiting.add(ranked(b"b", 2, 1));
        waiting.iter_mut().for_each(|waiter| _ = waiter.check_capacity(&|inbox| inbox != b"full"));

        let served = [(); 3].map(|()| offer(&mut waiting, 1).0);

        assert_eq!(served, [Some("b".into()), Some("b".into()), None]);
        assert_eq!((waiting.len(), waiting.wanted(), waiting.wanted_now()), (1, 5, 0));
    }

    #[test]
    fn lower_ranks_are_served_first_and_in_turn_also_after_timers_ran() {
        let mut waiting = Waiting::default();
        waiting.add(ranked(b"last", 1, 5));
        waiting.add(ranked(b"a", 2, 1));
        waiting.add(ranked(b"b", 2, 1));
        waiting.due(Position::default(), None, NOW, |_| {});

        let served: Vec<_> = (0..6).filter_map(|_| offer(&mut waiting, 1).0).collect();

        assert_eq!(served, ["a", "b", "a", "b", "last"]);
        assert_eq!((waiting.len(), waiting.wanted()), (0, 0));
    }

    #[test]
    fn a_request_ends_with_the_first_message_that_exceeds_its_bytes() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("a", PullRequest { max_bytes: 10, ..batch(5) }));

        assert_eq!(offer(&mut waiting, 6), (Some("a".into()), vec![]));
        assert_eq!(offer(&mut waiting, 5), (None, vec!["NATS/1.0 409 Message Size Exceeds MaxBytes".into()]));
        assert!(waiting.is_empty());
    }

    #[test]
    fn an_exact_fill_of_the_bytes_ends_the_request_silently() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("a", PullRequest { max_bytes: 10, ..batch(5) }));

        assert_eq!(offer(&mut waiting, 10), (Some("a".into()), vec![]));
        assert_eq!((waiting.len(), waiting.wanted()), (0, 0));
    }

    #[test]
    fn a_shutdown_reports_the_unfilled_remainder_of_requests() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("a", batch(3)));
        offer(&mut waiting, 1);

        let closed = waiting.close(Closed::Shutdown);

        let header =
            b"NATS/1.0 409 Server Shutdown\r\nNats-Pending-Messages: 2\r\nNats-Pending-Bytes: 0\r\n\r\n";
        assert_eq!(closed.iter().map(|notice| &notice.header[..]).collect::<Vec<_>>(), [header]);
    }

    #[test]
    fn a_full_batch_with_bytes_left_says_so() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("a", PullRequest { max_bytes: 10, ..batch(1) }));

        assert_eq!(offer(&mut waiting, 4), (Some("a".into()), vec!["NATS/1.0 409 Batch Completed".into()]));
    }

    #[test]
    fn heartbeats_come_between_messages_and_expiry_ends_them() {
        let mut waiting = Waiting::default();
        let request = PullRequest {
            expires: Nanos::from_millis(600),
            idle_heartbeat: Nanos::from_millis(200),
            ..batch(5)
        };
        waiting.add(waiter("a", request));
        let mut seen = Vec::new();

        while let Some(at) = waiting.wake() {
            waiting.due(Position::default(), None, at, |notice| {
                seen.push((at.since(NOW).0 / 1_000_000, first_line(&notice)))
            });
        }

        let heartbeat = "NATS/1.0 100 Idle Heartbeat";
        let timeout = "NATS/1.0 408 Request Timeout";
        assert_eq!(seen, [(200, heartbeat.into()), (400, heartbeat.into()), (600, timeout.into())]);
    }

    #[test]
    fn one_shot_requests_end_when_nothing_is_left_and_others_wait() {
        let mut waiting = Waiting::default();
        waiting.add(waiter("once", PullRequest { no_wait: true, ..batch(1) }));
        waiting.add(waiter("first", PullRequest { no_wait: true, expires: Nanos::from_secs(1), ..batch(2) }));
        waiting.add(waiter("waits", batch(1)));
        let mut ended = Vec::new();

        waiting.nothing_left(|notice| ended.push((notice.to.clone(), first_line(&notice))));

        assert_eq!(ended, [(Bytes::from_static(b"once"), "NATS/1.0 404 No Messages".to_owned())]);
        assert_eq!(offer(&mut waiting, 1).0.as_deref(), Some("first"));
        waiting.nothing_left(|notice| ended.push((notice.to.clone(), first_line(&notice))));
        assert_eq!(ended.len(), 2, "after its first message it does not wait any more");
        assert_eq!(waiting.len(), 1);
    }
}
