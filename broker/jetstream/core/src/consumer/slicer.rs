//! Hot path: serves one node's pull requests for a consumer that spans the partitions of a stream
//! (broker/design/consumers.md).
//!
//! A request is with at most one partition at a time, which delivers a slice of it straight to the client. So it never gets
//! more than its batch and bytes, and has one final status. Partitions with messages take turns. Each of the others holds one
//! probe, whatever the number of requests.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use levee_protocol::api::PullRequest;
use levee_protocol::ids::NodeId;
use levee_protocol::time::{Nanos, Timestamp};

use crate::consumer::notice::{Closed, Notice};
use crate::consumer::tracking::{PullEnd, PullScope, Report, Served, Ticket, Tracking};
use crate::threshold::Threshold;

/// How long a request waits for its first leader, and one with `no_wait` for any. Clients wait five seconds.
pub const NO_WAIT_LEADER_TIMEOUT: Nanos = Nanos::from_secs(4);
/// The most messages of one slice, and those after which a partition's turn ends. More would let one partition delay the others, and fewer cost round trips.
const SLICE_MESSAGES_MAX: Threshold<u64> = Threshold::new("dispatch.slice", 500, 2);
/// The longest turn. Small requests share one, because every partition that delivers writes log entries of its own.
const TURN_TIME_MAX: Nanos = Nanos::from_millis(50);
/// The limit on requests, also while no leader checks `max_waiting`.
const PULLS_MAX: usize = 8192;
const PROBE_EXPIRES: Nanos = Nanos::from_secs(5);
/// A report that has not arrived this long after the expiry was lost.
const REPORT_GRACE: Nanos = Nanos::from_secs(2);
/// How often leaders and subscribers are checked.
const CHECK_INTERVAL: Nanos = Nanos::from_millis(500);
/// The pause before a partition without a leader, or without the consumer, is tried again.
const RETRY_INTERVAL: Nanos = Nanos::from_millis(100);
/// A partition that is absent for longer is not just changing its leader.
const TRANSFER_TIME_MAX: Nanos = Nanos::from_millis(500);
/// How long before its expiry a request gives up on a first leader. nats-py stops listening at the expiry.
const STATUS_MARGIN: Nanos = Nanos::from_millis(250);

/// How long a request waits for its first leader, unless it expires before.
#[must_use]
pub fn leader_timeout(request: &PullRequest) -> Nanos {
    let early = Nanos(request.expires.0.saturating_sub(STATUS_MARGIN.0));
    if early > TRANSFER_TIME_MAX { early.min(NO_WAIT_LEADER_TIMEOUT) } else { NO_WAIT_LEADER_TIMEOUT }
}

/// A stream's partitions and their leaders, as the owner of requests sees them now.
pub trait PartitionView {
    /// The way to a leader.
    type Leader: Copy;

    /// The number of partitions; 0 if the stream is deleted.
    fn count(&self) -> usize;
    /// Whether a partition is not missing.
    fn exists(&self, partition: usize) -> bool;
    /// A partition's leader, if it responds.
    fn leader(&self, partition: usize) -> Option<Self::Leader>;
    /// Whether no more reports are expected for what was sent to a leader `age` ago.
    fn is_lost(&self, leader: Self::Leader, age: Nanos) -> bool;
    /// Whether a reply subject has a subscriber.
    fn has_interest(&self, reply: &[u8]) -> bool;
    /// Whether a worker's connection is open.
    fn is_connected(&self, _worker: u64) -> bool {
        true
    }
}

/// A request that has left its slicer without a status.
#[derive(Debug)]
pub struct TakenPull {
    /// Its reply subject.
    pub reply: Bytes,
    /// Its body.
    pub body: Bytes,
    /// Its connection.
    pub worker: Option<u64>,
    /// What its client has received.
    pub served: Served,
    /// When its client sent it.
    pub arrived: Timestamp,
    /// Whether it had arrived before the slicer got it.
    pub is_resumed: bool,
}

/// What the caller has to do.
#[derive(Debug)]
pub enum SlicerAction<L> {
    /// Send a slice or a probe.
    Assign {
        /// The partition's index.
        partition: usize,
        /// Its leader.
        leader: L,
        /// The state of the request.
        tracking: Tracking,
        /// The request's reply subject.
        reply: Bytes,
        /// The request's body.
        body: Bytes,
    },
    /// Send a status to a client.
    Notify(Notice),
    /// Reject a request, because the consumer does not exist.
    Reject {
        /// The request's reply subject.
        reply: Bytes,
        /// The request's body.
        body: Bytes,
    },
}

/// One node's requests for one spanning consumer.
#[derive(Debug)]
pub struct Slicer<L> {
    owner: NodeId,
    /// The upper half of every ticket's id.
    number: u32,
    /// The lower half of the last one.
    last_id: u32,
    /// In the order in which they are served.
    pulls: VecDeque<Pull<L>>,
    partitions: Vec<Partition<L>>,
    /// The partition whose turn it is, modulo their number.
    turn: usize,
    /// Once that turn has begun: the messages that are left of it, and when it ends.
    turn_left: Option<(u64, Timestamp)>,
    /// Whether a partition is known to have had the consumer. No probe is sent before that.
    is_confirmed: bool,
    check_at: Timestamp,
    /// See [`Self::take_stalled`].
    stalled: Vec<Bytes>,
    /// See [`Self::take_disconnected`].
    disconnected: Vec<TakenPull>,
}

#[derive(Debug)]
struct Pull<L> {
    request: PullRequest,
    reply: Bytes,
    body: Bytes,
    worker: Option<u64>,
    arrived: Timestamp,
    is_resumed: bool,
    served: Served,
    heartbeat_at: Timestamp,
    slice: Option<Assigned<L>>,
    /// Whether a partition has checked it against the consumer's limits.
    is_admitted: bool,
    /// Whether a partition lacked the consumer.
    was_missed: bool,
    /// Until it is admitted, and before it ends for `no_wait`, a request tries the partitions in order, whatever is known of
    /// them. This is the first one, and how many it has tried.
    rotation: (usize, usize),
    rotation_at: Timestamp,
}

#[derive(Debug)]
struct Partition<L> {
    /// An estimate of the messages that it can deliver, apart from those for slices in flight.
    available: u64,
    probe: Option<Assigned<L>>,
    /// The earliest time for the next probe.
    probe_at: Timestamp,
    lacks_consumer: bool,
    /// Since when no leader takes its slices and probes.
    absent_since: Option<Timestamp>,
}

/// A slice or a probe in flight.
#[derive(Clone, Copy, Debug)]
struct Assigned<L> {
    id: u64,
    partition: usize,
    leader: L,
    at: Timestamp,
    has_delivered: bool,
}

/// The state of one call of [`Slicer::advance`].
struct Round<'a, V: PartitionView> {
    view: &'a V,
    now: Timestamp,
    actions: &'a mut Vec<SlicerAction<V::Leader>>,
    /// Requests without a slice that have not had their turn.
    idle: u64,
    admitted: u64,
    /// False once a search has found no partition with messages.
    may_have_messages: bool,
    is_deleted: bool,
    wake: Timestamp,
}

impl<L: Copy> Slicer<L> {
    /// A slicer without requests. `number` tells its tickets from those of the owner's other slicers. `turn` should be random,
    /// so that short-lived slicers favor no partition.
    #[must_use]
    pub fn new(owner: NodeId, number: u32, turn: u32) -> Self {
        Self {
            owner,
            number,
            last_id: 0,
            pulls: VecDeque::new(),
            partitions: Vec::new(),
            turn: turn as usize,
            turn_left: None,
            is_confirmed: false,
            check_at: Timestamp::ZERO,
            stalled: Vec::new(),
            disconnected: Vec::new(),
        }
    }

    /// The number of the slicer that issued a ticket.
    #[must_use]
    pub fn number_of(ticket: Ticket) -> u32 {
        (ticket.id >> 32) as u32
    }

    /// Queues a request for [`advance`](Self::advance).
    pub fn push(&mut self, reply: Bytes, body: Bytes, now: Timestamp) -> Result<(), Notice> {
        self.resume(None, reply, body, (Served::default(), now), now)
    }

    /// Like [`push`](Self::push), for a request that may have arrived earlier, at another node. `worker` is its connection.
    pub fn resume(
        &mut self,
        worker: Option<u64>,
        reply: Bytes,
        body: Bytes,
        (served, arrived): (Served, Timestamp),
        now: Timestamp,
    ) -> Result<(), Notice> {
        let request = PullRequest::parse(&body).map_err(|error| Notice::malformed(reply.clone(), &error))?;
        if self.pulls.len() >= PULLS_MAX {
            return Err(Notice::exceeded(reply, "MaxWaiting"));
        }
        self.end_turn_if_due(now);
        self.pulls.push_back(Pull {
            heartbeat_at: now.plus(request.idle_heartbeat),
            request,
            reply,
            body,
            worker,
            arrived,
            is_resumed: arrived < now,
            served,
            slice: None,
            is_admitted: false,
            was_missed: false,
            rotation: (self.turn, 0),
            rotation_at: now,
        });
        Ok(())
    }

    /// Removes all requests.
    #[must_use]
    pub fn take_all(&mut self) -> Vec<TakenPull> {
        self.pulls.drain(..).map(|pull| pull.taken()).collect()
    }

    /// The requests that the last [`advance`](Self::advance) has removed because their clients were gone.
    #[must_use]
    pub fn take_disconnected(&mut self) -> Vec<TakenPull> {
        std::mem::take(&mut self.disconnected)
    }

    /// The reply subjects that need `409 Leadership Change` once there is a leader, because 503 does not make their clients
    /// pull again.
    #[must_use]
    pub fn take_stalled(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.stalled)
    }

    /// Whether a partition has a request now.
    #[must_use]
    pub fn has_slice(&self) -> bool {
        self.pulls.iter().any(|pull| pull.slice.is_some())
    }

    /// The worker whose request has this slice.
    #[must_use]
    pub fn worker_of(&self, ticket: Ticket) -> Option<u64> {
        if ticket.scope != PullScope::Slice {
            return None;
        }
        self.pulls.iter().find(|pull| pull.slice.as_ref().is_some_and(|slice| slice.id == ticket.id))?.worker
    }

    /// Whether it has no request.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pulls.is_empty()
    }

    /// Whether the consumer is known to have existed.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Whether a report calls for [`advance`](Self::advance), because a request has no slice in flight.
    #[must_use]
    pub fn has_idle_pull(&self) -> bool {
        self.pulls.iter().any(|pull| pull.slice.is_none())
    }

    /// Makes the next [`advance`](Self::advance) check the leaders.
    pub fn request_check(&mut self) {
        self.check_at = Timestamp::ZERO;
    }

    /// Applies a partition's report.
    pub fn on_report(&mut self, report: &Report, now: Timestamp) {
        let is_meant = |assigned: &Option<Assigned<L>>| assigned.is_some_and(|it| it.id == report.ticket.id);
        if report.ticket.scope == PullScope::Probe {
            if let Some(partition) = self.partitions.iter_mut().find(|partition| is_meant(&partition.probe)) {
                partition.probe = None;
                partition.learn(report, false, now);
            }
            return;
        }
        let Some(at) = self.pulls.iter().position(|pull| is_meant(&pull.slice)) else { return };
        let pull = &mut self.pulls[at];
        let Some(slice) = &mut pull.slice else { return };
        if report.served.messages > 0 {
            slice.has_delivered = true;
            pull.served.add(report.served);
            pull.heartbeat_at = now.plus(pull.request.idle_heartbeat);
        }
        let Assigned { partition, has_delivered, .. } = *slice;
        pull.is_admitted |= has_delivered || matches!(report.end, Some(PullEnd::Passed | PullEnd::Drained));
        self.is_confirmed |= pull.is_admitted;
        let Some(end) = report.end else { return };
        pull.slice = None;
        pull.was_missed |= end == PullEnd::Missing;
        let is_over = end == PullEnd::Finished || pull.is_filled();
        if let Some(partition) = self.partitions.get_mut(partition) {
            partition.learn(report, has_delivered, now);
        }
        // A request that got messages lets the others go first.
        if is_over || has_delivered {
            let pull = self.pulls.remove(at);
            self.pulls.extend(pull.filter(|_| !is_over));
        }
    }

    /// Assigns, ends and keeps alive what it can. Returns when to call it again at the latest.
    pub fn advance<V: PartitionView<Leader = L>>(
        &mut self,
        view: &V,
        now: Timestamp,
        actions: &mut Vec<SlicerAction<L>>,
    ) -> Timestamp {
        self.disconnected.clear();
        self.partitions.resize_with(view.count(), || Partition {
            available: 0,
            probe: None,
            probe_at: now,
            lacks_consumer: false,
            absent_since: None,
        });
        if now >= self.check_at {
            self.check(view, now);
        }
        let lacks =
            |(index, partition): (usize, &Partition<L>)| partition.lacks_consumer || !view.exists(index);
        let mut round = Round {
            view,
            now,
            actions,
            idle: self.pulls.iter().filter(|pull| pull.slice.is_none()).count() as u64,
            admitted: self.pulls.iter().filter(|pull| pull.is_admitted).count() as u64,
            may_have_messages: true,
            is_deleted: self.partitions.iter().enumerate().all(lacks),
            wake: self.check_at,
        };
        let mut pulls = std::mem::take(&mut self.pulls);
        pulls.retain_mut(|pull| {
            let stays = pull.slice.is_some() || self.serve(pull, &mut round);
            if stays {
                self.keep_alive(pull, &mut round);
            }
            stays
        });
        self.pulls = pulls;
        if self.is_confirmed && !self.pulls.is_empty() {
            self.send_probes(&mut round);
        }
        round.wake
    }

    /// Takes back what was sent to lost leaders, and removes the requests of clients that have left.
    fn check<V: PartitionView<Leader = L>>(&mut self, view: &V, now: Timestamp) {
        self.check_at = now.plus(CHECK_INTERVAL);
        let is_lost = |assigned: &Assigned<L>| view.is_lost(assigned.leader, now.since(assigned.at));
        for partition in &mut self.partitions {
            partition
                .probe
                .take_if(|probe| is_lost(probe) || probe.at.plus(PROBE_EXPIRES).plus(REPORT_GRACE) < now);
        }
        self.pulls.retain_mut(|pull| {
            let is_overdue = pull.expires_at().is_some_and(|at| at.plus(REPORT_GRACE) < now);
            pull.slice.take_if(|slice| is_overdue || is_lost(slice));
            if pull.is_filled() {
                return false;
            }
            // What is left of a request is known only after its slice.
            let stays = pull.slice.is_some() || pull.has_client(view);
            if !stays {
                self.disconnected.push(pull.taken());
            }
            stays
        });
        self.check_absence(view, now);
    }

    /// Updates which partitions are absent. Returns since when one has been.
    fn check_absence<V: PartitionView<Leader = L>>(&mut self, view: &V, now: Timestamp) -> Option<Timestamp> {
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            // A node that does not lead returns a probe at once.
            let keeps_probe = partition.probe.is_some_and(|probe| now.since(probe.at) >= RETRY_INTERVAL);
            if view.exists(index) && view.leader(index).is_none() {
                partition.absent_since.get_or_insert(now);
            } else if keeps_probe || !view.exists(index) {
                partition.absent_since = None;
            }
        }
        self.partitions.iter().filter_map(|partition| partition.absent_since).min()
    }

    /// Whether an expired request has got nothing although a partition may have messages.
    fn was_unavailable<V: PartitionView<Leader = L>>(
        &mut self,
        pull: &Pull<L>,
        round: &Round<'_, V>,
    ) -> bool {
        let (now, first_try_ends) = (round.now, pull.arrived.plus(RETRY_INTERVAL));
        let is_outage = |since: Timestamp| since <= first_try_ends || now.since(since) >= TRANSFER_TIME_MAX;
        pull.served.messages == 0
            && ((!pull.is_admitted && now > first_try_ends)
                || self.check_absence(round.view, now).is_some_and(is_outage))
    }

    /// Ends a request that no leader has served. A client that pulls continuously is made to go on with the other partitions.
    fn end_unavailable<V: PartitionView<Leader = L>>(&mut self, pull: &Pull<L>, round: &mut Round<'_, V>) {
        let (reply, left) = (pull.reply.clone(), pull.served.left_of(&pull.request));
        if Notice::is_unavailable_fatal(&pull.body) {
            return round.actions.push(SlicerAction::Notify(Notice::leadership_change(reply, left)));
        }
        round.actions.push(SlicerAction::Notify(Notice::unavailable(reply.clone(), left)));
        if pull.request.idle_heartbeat.is_zero() {
            return;
        }
        if (0..self.partitions.len()).any(|index| round.view.leader(index).is_some()) {
            round.actions.push(SlicerAction::Notify(Notice::closed(reply, Closed::LeadershipChange)));
        } else {
            self.stalled.push(reply);
        }
    }

    /// Sends a slice of a request, lets it wait, or ends it. Returns false if it has ended.
    fn serve<V: PartitionView<Leader = L>>(&mut self, pull: &mut Pull<L>, round: &mut Round<'_, V>) -> bool {
        let (now, sharers) = (round.now, round.idle);
        round.idle -= 1;
        self.end_turn_if_due(now);
        let notice = if pull.is_admitted && round.is_deleted {
            Notice::closed(pull.reply.clone(), Closed::Deleted)
        } else if pull.expires_at().is_some_and(|at| at <= now) {
            if !self.check_client(pull, round.view) {
                return false;
            }
            if self.was_unavailable(pull, round) {
                self.end_unavailable(pull, round);
                return false;
            }
            Notice::request_timeout(pull.reply.clone(), pull.served.left_of(&pull.request))
        } else if let Some(target) =
            self.with_messages(round).or_else(|| pull.next_in_rotation(round.view, now))
        {
            let has_client = self.check_client(pull, round.view);
            if has_client {
                self.send_slice(pull, target, sharers, round);
            }
            return has_client;
        } else if pull.is_admitted
            && !(pull.is_one_shot() || (pull.request.no_wait && pull.served.messages > 0))
        {
            return true;
        } else if pull.is_admitted
            && (pull.served.messages > 0
                || (pull.rotation_at <= now && self.check_absence(round.view, now).is_none()))
        {
            Notice::no_messages(pull.reply.clone())
        } else if !pull.is_admitted && (pull.was_missed || self.partitions.is_empty()) {
            round.actions.push(SlicerAction::Reject { reply: pull.reply.clone(), body: pull.body.clone() });
            return false;
        } else if now.since(pull.arrived) >= leader_timeout(&pull.request) {
            self.end_unavailable(pull, round);
            return false;
        } else {
            // A partition that may have messages has no leader.
            if pull.rotation_at <= now {
                (pull.rotation, pull.rotation_at) = ((self.turn, 0), now.plus(RETRY_INTERVAL));
            }
            round.wake = round.wake.min(pull.rotation_at);
            return true;
        };
        round.actions.push(SlicerAction::Notify(notice));
        false
    }

    /// Returns whether a request has its client, and otherwise sets it aside.
    fn check_client(&mut self, pull: &Pull<L>, view: &impl PartitionView) -> bool {
        let has_client = pull.has_client(view);
        if !has_client {
            self.disconnected.push(pull.taken());
        }
        has_client
    }

    fn end_turn_if_due(&mut self, now: Timestamp) {
        if self.turn_left.take_if(|(left, ends_at)| *left == 0 || *ends_at <= now).is_some() {
            self.turn += 1;
        }
    }

    /// The next partition in turn that has messages and a leader.
    fn with_messages<V: PartitionView<Leader = L>>(
        &mut self,
        round: &mut Round<'_, V>,
    ) -> Option<(usize, L)> {
        let count = if round.may_have_messages { self.partitions.len() } else { 0 };
        for index in (0..count).map(|step| (self.turn + step) % count) {
            let partition = &mut self.partitions[index];
            if partition.available > 0 {
                match round.view.leader(index) {
                    Some(leader) => return Some((index, leader)),
                    None => partition.available = 0,
                }
            }
        }
        round.may_have_messages = false;
        None
    }

    /// `sharers` counts this request and the idle ones after it, which get their part of the partition's messages.
    fn send_slice<V: PartitionView<Leader = L>>(
        &mut self,
        pull: &mut Pull<L>,
        (index, leader): (usize, L),
        sharers: u64,
        round: &mut Round<'_, V>,
    ) {
        let (ticket, now) = (self.next_ticket(PullScope::Slice), round.now);
        let partition = &mut self.partitions[index];
        let share =
            if sharers > 1 { partition.available.div_ceil(sharers) } else { SLICE_MESSAGES_MAX.get() };
        let messages_max =
            share.min(pull.served.left_of(&pull.request).messages).clamp(1, SLICE_MESSAGES_MAX.get());
        partition.available = partition.available.saturating_sub(messages_max);
        // The slice's report says more than a probe would.
        partition.probe_at = now.plus(RETRY_INTERVAL);
        let (left, ends_at) = match self.turn_left {
            Some(turn_left) if self.turn == index => turn_left,
            Some(_) | None => (SLICE_MESSAGES_MAX.get(), now.plus(TURN_TIME_MAX)),
        };
        (self.turn, self.turn_left) = (index, Some((left.saturating_sub(messages_max), ends_at)));
        pull.slice =
            Some(Assigned { id: ticket.id, partition: index, leader, at: now, has_delivered: false });
        let queued = if pull.is_admitted || pull.request.no_wait { 0 } else { round.admitted };
        let tracking =
            Tracking { ticket, served: pull.served, age: now.since(pull.arrived), messages_max, queued };
        let (reply, body) = (pull.reply.clone(), pull.body.clone());
        round.actions.push(SlicerAction::Assign { partition: index, leader, tracking, reply, body });
    }

    /// Sends a due heartbeat, unless no partition could serve the request, and notes the request's timers.
    fn keep_alive<V: PartitionView<Leader = L>>(&self, pull: &mut Pull<L>, round: &mut Round<'_, V>) {
        if let Some(at) = pull.expires_at().filter(|_| pull.slice.is_none()) {
            round.wake = round.wake.min(at);
        }
        if pull.request.idle_heartbeat.is_zero() {
            return;
        }
        if pull.heartbeat_at <= round.now {
            pull.heartbeat_at = round.now.plus(pull.request.idle_heartbeat);
            let serves = |(index, partition): (usize, &Partition<L>)| {
                !partition.lacks_consumer && round.view.leader(index).is_some()
            };
            if self.partitions.iter().enumerate().any(serves) {
                round.actions.push(SlicerAction::Notify(Notice::spanning_heartbeat(pull.reply.clone())));
            }
        }
        round.wake = round.wake.min(pull.heartbeat_at);
    }

    fn send_probes<V: PartitionView<Leader = L>>(&mut self, round: &mut Round<'_, V>) {
        let now = round.now;
        for index in 0..self.partitions.len() {
            let Partition { available: 0, probe: None, probe_at, .. } = self.partitions[index] else {
                continue;
            };
            if probe_at > now {
                round.wake = round.wake.min(probe_at);
            } else if let Some(leader) = round.view.leader(index) {
                let ticket = self.next_ticket(PullScope::Probe);
                self.partitions[index].probe =
                    Some(Assigned { id: ticket.id, partition: index, leader, at: now, has_delivered: false });
                let (tracking, reply) = (Tracking::new(ticket), Bytes::new());
                let body = Bytes::from(format!("{{\"expires\":{}}}", PROBE_EXPIRES.0));
                round.actions.push(SlicerAction::Assign { partition: index, leader, tracking, reply, body });
            } else {
                self.partitions[index].probe_at = now.plus(RETRY_INTERVAL);
                round.wake = round.wake.min(now.plus(RETRY_INTERVAL));
            }
        }
    }

    fn next_ticket(&mut self, scope: PullScope) -> Ticket {
        self.last_id = self.last_id.wrapping_add(1);
        Ticket { owner: self.owner, id: (u64::from(self.number) << 32) | u64::from(self.last_id), scope }
    }
}

impl<L> Pull<L> {
    fn has_client(&self, view: &impl PartitionView) -> bool {
        view.has_interest(&self.reply) && self.worker.is_none_or(|worker| view.is_connected(worker))
    }

    fn taken(&self) -> TakenPull {
        let Self { worker, served, arrived, is_resumed, .. } = *self;
        TakenPull { reply: self.reply.clone(), body: self.body.clone(), worker, served, arrived, is_resumed }
    }

    fn expires_at(&self) -> Option<Timestamp> {
        (self.request.expires > Nanos::ZERO).then(|| self.arrived.plus(self.request.expires))
    }

    fn is_one_shot(&self) -> bool {
        self.request.no_wait && self.expires_at().is_none()
    }

    fn is_filled(&self) -> bool {
        self.served.fills(&self.request)
    }

    fn next_in_rotation<V: PartitionView<Leader = L>>(
        &mut self,
        view: &V,
        now: Timestamp,
    ) -> Option<(usize, L)> {
        let ((first, tried), count) = (&mut self.rotation, view.count());
        while *tried < count && self.rotation_at <= now && (self.request.no_wait || !self.is_admitted) {
            let index = (*first + *tried) % count;
            *tried += 1;
            if let Some(leader) = view.leader(index) {
                return Some((index, leader));
            }
        }
        None
    }
}

impl<L> Partition<L> {
    /// Applies the last report of a slice or a probe.
    fn learn(&mut self, report: &Report, has_delivered: bool, now: Timestamp) {
        let is_absent = matches!(report.end, Some(PullEnd::Returned | PullEnd::Missing));
        self.probe_at = if is_absent { now.plus(RETRY_INTERVAL) } else { now };
        if report.end == Some(PullEnd::Returned) {
            self.absent_since.get_or_insert(now);
        } else {
            self.absent_since = None;
            self.lacks_consumer = report.end == Some(PullEnd::Missing);
        }
        self.available = match report.end {
            // Redeliveries are not among the pending messages.
            Some(PullEnd::Passed) => report.pending.max(1),
            Some(PullEnd::Finished) if has_delivered => report.pending,
            Some(PullEnd::Finished | PullEnd::Drained | PullEnd::Returned | PullEnd::Missing) | None => 0,
        };
    }
}
