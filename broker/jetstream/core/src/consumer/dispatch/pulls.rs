//! Admits and ends pull requests, and keeps the reports for their owners.

use bytes::Bytes;
use levee_protocol::api::duration_text::format_duration;
use levee_protocol::api::{PriorityPolicy, PullRequest};
use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};

use super::committed::queue_after_held;
use super::{Dispatch, Step};
use crate::consumer::notice::{Closed, Notice};
use crate::consumer::priority::{CarriedPin, RequestRank};
use crate::consumer::tracking::{PullEnd, PullScope, Report, Tracking};
use crate::consumer::waiting::Waiter;

/// The limit on waiting requests if the configuration sets none.
const MAX_WAITING_DEFAULT: usize = 512;

impl Dispatch {
    /// Handles a pull request whose owner wants no reports. See [`on_tracked_pull`](Self::on_tracked_pull).
    pub fn on_pull(&mut self, request: &PullRequest, reply: Bytes, now: Timestamp) -> Vec<Notice> {
        self.on_tracked_pull(request, reply, None, now)
    }

    /// Handles a pull request. Returns immediate rejections; `poll` decides everything else.
    pub fn on_tracked_pull(
        &mut self,
        request: &PullRequest,
        reply: Bytes,
        tracking: Option<Tracking>,
        now: Timestamp,
    ) -> Vec<Notice> {
        let ticket = tracking.map(|tracking| tracking.ticket);
        let scope = ticket.map_or(PullScope::Whole, |ticket| ticket.scope);
        // A recall is not the client's request, so it is never refused and extends no pin.
        let is_recall = tracking.is_some_and(|tracking| tracking == Tracking::recall(tracking.ticket));
        if !is_recall && scope != PullScope::Probe {
            self.has_had_client = true;
            self.on_worker_pull(ticket, &reply, now);
        }
        let checked =
            if is_recall { Ok(RequestRank::default()) } else { self.check_pull(request, &reply, scope, now) };
        let mut notices = match checked {
            Ok(mut rank) => {
                if tracking.is_some_and(|tracking| tracking.served.messages > 0) {
                    self.priority.resume(&mut rank, &reply);
                }
                if self.priority.is_pinned(&rank)
                    && let Some(worker) = self.workers.of_request(ticket)
                {
                    self.priority.set_pinned_worker(worker, now);
                }
                self.enqueue(Waiter::new(request, rank, reply, now).tracked(tracking, now), tracking, now)
            }
            Err(refusal) => vec![refusal.of(ticket)],
        };
        notices.retain(|notice| self.report(notice, 0));
        notices
    }

    /// What the owners of requests must learn. Send it in the same flush as the steps that were returned so far.
    #[must_use]
    pub fn reports(&self) -> &[Report] {
        &self.reports.0
    }

    /// Drops the reports, which were sent.
    pub fn clear_reports(&mut self) {
        self.workers.remove_ended(&self.reports.0);
        self.reports.0.clear();
    }

    /// The pin, for the next leader.
    #[must_use]
    pub fn carried_pin(&self, now: Timestamp) -> Option<CarriedPin> {
        self.priority.carried_pin(now)
    }

    /// Continues the previous leader's pin. Call it before the first request.
    pub fn inherit_pin(&mut self, pin: CarriedPin, now: Timestamp) {
        self.priority.inherit_pin(pin, now);
    }

    /// Whether the `max_waiting` limit is reached.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.waiting.len() + self.arrived.len() >= self.max_waiting()
    }

    /// The statuses for the waiting requests that cannot return to their owners. `is_gone` reports whether an owner has
    /// disconnected within a time.
    pub fn orphan_notices(&self, is_gone: &dyn Fn(NodeId, Nanos) -> bool, now: Timestamp) -> Vec<Notice> {
        let is_orphan = |waiter: &&Waiter| {
            waiter
                .ticket()
                .is_some_and(|it| it.scope == PullScope::Whole && is_gone(it.owner, waiter.age(now)))
        };
        let orphans = self.waiting.iter().filter(is_orphan);
        orphans.map(|waiter| Notice::closed(waiter.inbox().clone(), Closed::LeadershipChange)).collect()
    }

    /// Ends all requests, because the consumer is deleted or this node no longer leads. Tracked requests that another leader
    /// can serve return to their owners, without a status.
    pub fn close(&mut self, why: Closed) -> Vec<Notice> {
        let mut notices = self.waiting.close(why);
        notices.extend(self.arrived.drain(..).map(|waiter| waiter.closed(why)));
        // The held deliveries will not be sent, and their requests may have no other trace.
        self.held_bytes = 0;
        notices.extend(
            self.held
                .drain(..)
                .flat_map(|held| held.follows)
                .filter(Notice::ends_request)
                .map(|notice| Notice::closed(notice.to, why).of(notice.ticket)),
        );
        notices.extend(self.outbox.drain(..).filter_map(|step| match step {
            Step::Notify(notice) => Some(notice).filter(Notice::ends_request),
            Step::Deliver(_) | Step::Advisory(_) | Step::Inactive | Step::Sleep(_) => None,
        }));
        notices.retain(|notice| {
            let end = match (notice.ticket.map(|ticket| ticket.scope), why) {
                (None, _) | (Some(PullScope::Whole), Closed::Deleted) => {
                    return self.report(notice, 0);
                }
                (Some(_), Closed::Deleted) => PullEnd::Missing,
                (Some(_), Closed::LeadershipChange | Closed::Shutdown) => PullEnd::Returned,
            };
            self.reports.ended(notice.ticket, end, 0);
            false
        });
        notices
    }

    /// Takes the next queued step that the driver has to perform.
    pub(super) fn next_queued(&mut self) -> Option<Step> {
        loop {
            match self.outbox.pop_front()? {
                Step::Notify(notice) if !self.report(&notice, self.undelivered()) => {}
                step => return Some(step),
            }
        }
    }

    /// Admits new requests. A `no_wait` request is answered at once if earlier ones take all messages.
    pub(super) fn admit(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        while let Some(waiter) = self.arrived.pop_front() {
            if waiter.no_wait() {
                let again = self.ready.len() + self.slots.due().len();
                let available = self.undelivered() + again as u64;
                if available > 0 && available < self.wanted() {
                    // Do not count the requests of clients that have left.
                    self.check_interest(interest, now);
                }
                if available > 0 && available < self.wanted() {
                    self.notify(waiter.end(Notice::requests_pending));
                    continue;
                }
                if available == 0 && waiter.is_one_shot() {
                    self.notify(waiter.end(Notice::no_messages));
                    continue;
                }
                // `enqueue` accepted it without checking `max_waiting`.
                if self.waiting.len() >= self.max_waiting() {
                    self.notify(waiter.exceeds_max_waiting());
                    continue;
                }
            }
            self.waiting.add(waiter);
        }
    }

    /// Checks a request against the configuration.
    fn check_pull(
        &mut self,
        request: &PullRequest,
        reply: &Bytes,
        scope: PullScope,
        now: Timestamp,
    ) -> Result<RequestRank, Notice> {
        if scope == PullScope::Probe {
            return Ok(RequestRank::default());
        }
        let config = &self.config;
        let exceeded = |limit: String| Err(Notice::exceeded(reply.clone(), &limit));
        if self.push.is_some() {
            return Err(Notice::push_based(reply.clone()));
        }
        if request.idle_heartbeat > Nanos::ZERO
            && request.idle_heartbeat.0.saturating_mul(2) > request.expires.0
        {
            return Err(Notice::bad_request(reply.clone(), "heartbeat value too large"));
        }
        if config.max_batch > 0 && request.batch > config.max_batch {
            return exceeded(format!("MaxRequestBatch of {}", config.max_batch));
        }
        if config.max_expires > Nanos::ZERO && request.expires > config.max_expires {
            return exceeded(format!("MaxRequestExpires of {}", format_duration(config.max_expires)));
        }
        if config.max_bytes > 0 && request.max_bytes > config.max_bytes {
            return exceeded(format!("MaxRequestMaxBytes of {}", config.max_bytes));
        }
        if scope == PullScope::Slice && config.priority_policy != PriorityPolicy::None {
            return Err(Notice::bad_request(reply.clone(), "priority groups cannot span partitions"));
        }
        self.priority.admit(request, now).map_err(|(code, text)| Notice::status(reply.clone(), code, text))
    }

    /// Queues a valid request for `poll`. Returns the statuses of the requests that end now.
    fn enqueue(&mut self, waiter: Waiter, tracking: Option<Tracking>, now: Timestamp) -> Vec<Notice> {
        if let Some(Tracking { ticket, .. }) = tracking.filter(|tracking| !tracking.age.is_zero())
            && ticket.scope == PullScope::Whole
        {
            // The connection to the owner broke, and only the owner knows what arrived.
            self.waiting.remove(ticket);
            self.arrived.retain(|known| known.ticket() != Some(ticket));
        }
        if waiter.is_filled() {
            return waiter.filled().into_iter().collect();
        }
        if waiter.expired(now) {
            return vec![waiter.timeout()];
        }
        self.used_at = now;
        let mut notices = Vec::new();
        let has_slot = match tracking.filter(|tracking| tracking.ticket.scope != PullScope::Whole) {
            // Such requests wait at their owners.
            Some(tracking) => tracking.queued < self.max_waiting() as u64,
            None => {
                if self.is_full() {
                    self.end_expired(&mut notices, now);
                }
                // A `no_wait` request needs no `max_waiting` slot to learn that there are no messages.
                (waiter.no_wait() && self.arrived.len() < MAX_WAITING_DEFAULT) || !self.is_full()
            }
        };
        if has_slot {
            self.arrived.push_back(waiter);
        } else {
            notices.push(waiter.exceeds_max_waiting());
        }
        notices
    }

    /// Frees the slots of expired requests.
    fn end_expired(&mut self, notices: &mut Vec<Notice>, now: Timestamp) {
        let held = &mut self.held;
        self.waiting.due(self.ack_state.delivered, None, now, |notice| {
            notices.extend(queue_after_held(held, notice))
        });
        // Many requests can arrive before the next `poll` if pending messages must be counted first.
        self.arrived.retain(|waiter| {
            let is_late = waiter.expired(now);
            notices.extend(is_late.then(|| waiter.timeout()));
            !is_late
        });
    }

    /// Records the end of a tracked request. Returns whether the notice has a status for the client.
    fn report(&mut self, notice: &Notice, pending: u64) -> bool {
        if let Some(end) = notice.end {
            self.reports.ended(notice.ticket, end, pending);
        }
        notice.has_status()
    }

    /// The number of messages that waiting requests can take now.
    fn wanted(&self) -> u64 {
        if self.has_backpressure { self.waiting.wanted_now() } else { self.waiting.wanted() }
    }

    fn max_waiting(&self) -> usize {
        let max = usize::try_from(self.config.max_waiting).ok();
        max.filter(|max| *max > 0).unwrap_or(MAX_WAITING_DEFAULT)
    }
}
