//! Hot path: runs a [`Slicer`] for each consumer of a partitioned stream that this node's clients pull from.
//!
//! The client's task sends a request's first slice. If that fills it, no other task is involved. Everything else is done by
//! the slicer's own task, which ends a while after the last request.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::RandomState;
use levee_broker_core::consumer::{Notice, PartitionView, Report, Served, Slicer, SlicerAction, TakenPull};
use levee_meta::directory::Partitions;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::PartitionName;
use levee_router::{Inbound, MessageRef};
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::kept::Pull;
use super::leaders::Holder;
use super::workers::{parse_worker, worker_header};
use super::{BODY_BYTES_MAX, Pulls, RoutedPull, now, only_message};

/// The most spanning consumers that the clients of one account pull from through one node.
const SPANS_MAX: usize = 1 << 14;
/// How long a slicer keeps what it knows of the partitions after its last request has arrived.
const LINGER: Nanos = Nanos::from_secs(10);
/// A partition is passed over if its leader is silent for this long, even if there is no other leader.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(3);
/// An unresponsive leader has this long to report before the request goes on without it.
const REPORT_TIMEOUT: Nanos = Nanos::from_secs(1);

/// The slicers of this node.
#[derive(Default)]
pub(super) struct Spans {
    /// By the subject of their requests.
    by_account: HashMap<AccountName, HashMap<Bytes, Arc<Span>, RandomState>, RandomState>,
    by_number: BTreeMap<u32, Arc<Span>>,
}

struct Span {
    number: u32,
    account: AccountName,
    stream: String,
    consumer: ConsumerName,
    subject: Bytes,
    state: Mutex<State>,
    wake: Notify,
}

struct State {
    slicer: Slicer<Holder>,
    used_at: Timestamp,
    /// When the task runs again by itself.
    wakes_at: Timestamp,
}

/// A stream's partitions during one call of its slicer.
struct View<'a> {
    pulls: &'a Pulls,
    account: &'a AccountName,
    partitions: Option<Arc<Partitions>>,
}

impl Spans {
    /// Whether any partition has a request now.
    pub(super) fn has_slice(&self) -> bool {
        self.by_number.values().any(|span| span.state.lock().slicer.has_slice())
    }

    /// Has every slicer check its leaders.
    pub(super) fn request_checks(&self) {
        for span in self.by_number.values() {
            span.state.lock().slicer.request_check();
            span.wake.notify_one();
        }
    }
}

impl Pulls {
    /// Takes a client's request for a partitioned stream. Returns the peer that it was sent to.
    pub(super) fn accept_spanning(
        self: &Arc<Self>,
        account: &AccountName,
        stream: &str,
        consumer: ConsumerName,
        message: MessageRef<'_>,
    ) -> Option<NodeId> {
        let first = self.directory.partitions(account, stream).and_then(|all| *all.groups.first()?);
        let request = MessageRef { header: &[], ..message };
        if first.is_some_and(|group| self.pass_to_origin(account, group, request)) {
            return None;
        }
        match self.push_spanning(account, stream, consumer, message, None) {
            Ok(span) => self.advance(&span, false).1,
            Err(refusal) => {
                self.notify(account, &refusal);
                None
            }
        }
    }

    /// Becomes the owner of the request in a `+NXT` for a partition that this node leads, unless that is deleted. It runs under a
    /// driver's lock, so it only wakes the slicer's task.
    pub(crate) fn accept_next(
        self: &Arc<Self>,
        account: &AccountName,
        group: GroupId,
        consumer: &ConsumerName,
        reply: &[u8],
        payload: &[u8],
    ) -> bool {
        let Some(partition) = self.directory.name(group) else { return false };
        let stream = PartitionName::stream_of(&partition);
        let subject = Endpoint::ConsumerNext.target(&[stream, consumer.as_str()]).subject();
        let message = MessageRef { subject: subject.as_bytes(), reply, header: &[], payload };
        match self.push_spanning(account, stream, consumer.clone(), message, None) {
            Ok(span) => span.wake.notify_one(),
            Err(refusal) => self.notify(account, &refusal),
        }
        true
    }

    /// Continues a request whose client has reconnected.
    pub(super) fn resume_spanning(self: &Arc<Self>, account: &AccountName, stream: &str, pull: &Pull) {
        let header = worker_header(pull.worker());
        let message = MessageRef { header: &header, ..only_message(&pull.message) };
        let earlier = Some((pull.served, pull.arrived));
        match self.push_spanning(account, stream, pull.consumer.clone(), message, earlier) {
            Ok(span) => span.wake.notify_one(),
            Err(refusal) => self.notify(account, &refusal),
        }
    }

    /// Removes all requests. `end` gets each with its account and stream.
    pub(super) fn take_spanning(&self, end: impl Fn(&AccountName, &str, &Pull)) {
        let spans: Vec<_> = self.spans.lock().by_number.values().cloned().collect();
        for span in spans {
            let pulls = span.state.lock().slicer.take_all();
            pulls.into_iter().for_each(|taken| end(&span.account, &span.stream, &span.pull(taken)));
        }
    }

    /// Parks the requests of an account's closed connections now, instead of at the next check.
    pub(super) fn park_closed_spanning(self: &Arc<Self>, account: &AccountName) {
        let spans: Vec<_> = self
            .spans
            .lock()
            .by_account
            .get(account)
            .into_iter()
            .flat_map(HashMap::values)
            .cloned()
            .collect();
        for span in spans {
            span.state.lock().slicer.request_check();
            self.advance(&span, false);
        }
    }

    pub(super) fn on_spanning_report(&self, report: &Report) {
        let number = Slicer::<Holder>::number_of(report.ticket);
        let Some(span) = self.spans.lock().by_number.get(&number).cloned() else { return };
        let mut state = span.state.lock();
        state.slicer.on_report(report, now());
        if report.end.is_some() && state.slicer.has_idle_pull() {
            span.wake.notify_one();
        }
    }

    /// Queues a request in its consumer's slicer, and starts that if need be.
    fn push_spanning(
        self: &Arc<Self>,
        account: &AccountName,
        stream: &str,
        consumer: ConsumerName,
        message: MessageRef<'_>,
        earlier: Option<(Served, Timestamp)>,
    ) -> Result<Arc<Span>, Notice> {
        let reply = Bytes::copy_from_slice(message.reply);
        if message.payload.len() > BODY_BYTES_MAX {
            return Err(Notice::bad_request(
                reply,
                &format!("request is longer than {BODY_BYTES_MAX} bytes"),
            ));
        }
        // Locked until the request is queued, so that the slicer's task does not end meanwhile.
        let mut spans = self.spans.lock();
        let Spans { by_account, by_number } = &mut *spans;
        let own = by_account.entry(account.clone()).or_default();
        let span = match own.get(message.subject) {
            Some(span) => Arc::clone(span),
            None if own.len() >= SPANS_MAX => return Err(Notice::exceeded(reply, "MaxWaiting")),
            None => {
                // At random, so that a report for an earlier slicer or process matches nothing.
                let mut rng = Rng::new();
                let mut number = rng.draw() as u32;
                while by_number.contains_key(&number) {
                    number = rng.draw() as u32;
                }
                let slicer = Slicer::new(self.node, number, rng.draw() as u32);
                let span = Arc::new(Span {
                    number,
                    account: account.clone(),
                    stream: stream.to_owned(),
                    consumer,
                    subject: Bytes::copy_from_slice(message.subject),
                    state: Mutex::new(State { slicer, used_at: now(), wakes_at: Timestamp::ZERO }),
                    wake: Notify::new(),
                });
                own.insert(span.subject.clone(), Arc::clone(&span));
                by_number.insert(number, Arc::clone(&span));
                tasks::spawn("spanning pulls", run(Arc::downgrade(self), Arc::clone(&span)));
                span
            }
        };
        let (mut state, now) = (span.state.lock(), now());
        state.used_at = now;
        let earlier = earlier.unwrap_or_else(|| (Served::default(), now));
        state.slicer.resume(
            parse_worker(message.header),
            reply,
            Bytes::copy_from_slice(message.payload),
            earlier,
            now,
        )?;
        drop(state);
        Ok(span)
    }

    /// Advances a slicer and performs its actions. Returns when to do so again, and a peer that got a request.
    fn advance(self: &Arc<Self>, span: &Span, is_own_task: bool) -> (Timestamp, Option<NodeId>) {
        if self.is_stopping() {
            return (now().plus(LINGER), None);
        }
        let account = &span.account;
        let view =
            View { pulls: self, account, partitions: self.directory.partitions(account, &span.stream) };
        let (mut actions, mut peer) = (Vec::new(), None);
        let mut state = span.state.lock();
        let wake = state.slicer.advance(&view, now(), &mut actions);
        if is_own_task {
            state.wakes_at = wake;
        } else if wake < state.wakes_at {
            span.wake.notify_one();
        }
        let worker_of = |action: &SlicerAction<Holder>| match action {
            SlicerAction::Assign { tracking, .. } => state.slicer.worker_of(tracking.ticket),
            SlicerAction::Notify(_) | SlicerAction::Reject { .. } => None,
        };
        let workers: Vec<_> = actions.iter().map(worker_of).collect();
        let stalled = state.slicer.take_stalled();
        let disconnected = state.slicer.take_disconnected();
        drop(state);
        for taken in disconnected {
            self.await_client(account.clone(), span.stream.clone(), span.pull(taken));
        }
        let any_group =
            || (0..view.count()).find_map(|partition| view.group(partition)).unwrap_or(GroupId::META);
        stalled.iter().for_each(|reply| self.reply_subjects.track(account, any_group(), reply));
        for (action, worker) in actions.into_iter().zip(workers) {
            match action {
                SlicerAction::Assign { partition, leader, tracking, reply, body } => {
                    let Some(group) = view.group(partition) else { continue };
                    let (account, consumer) = (account.clone(), span.consumer.clone());
                    let header = worker_header(worker);
                    let message = Inbound::one(MessageRef { header: &header, ..span.request(&reply, &body) });
                    self.assign(
                        leader,
                        RoutedPull { account, group, consumer, message, tracking: None },
                        tracking,
                    );
                    if leader.node != self.node {
                        peer = Some(leader.node);
                    }
                }
                SlicerAction::Notify(notice) => self.notify(account, &notice),
                SlicerAction::Reject { reply, body } => {
                    self.reject(account, any_group(), span.request(&reply, &body));
                }
            }
        }
        (wake, peer)
    }

    /// Removes a slicer that is no longer used. Returns whether it did.
    fn retire(&self, span: &Span) -> bool {
        let is_unused = || {
            let state = span.state.lock();
            state.slicer.is_empty() && (!state.slicer.is_confirmed() || now().since(state.used_at) >= LINGER)
        };
        if !is_unused() {
            return false;
        }
        let mut spans = self.spans.lock();
        if !is_unused() {
            return false;
        }
        spans.by_number.remove(&span.number);
        if let Some(own) = spans.by_account.get_mut(&span.account) {
            own.remove(&span.subject);
        }
        true
    }
}

/// A slicer's task.
async fn run(pulls: Weak<Pulls>, span: Arc<Span>) {
    loop {
        let wake = {
            let Some(pulls) = pulls.upgrade() else { return };
            let (wake, _) = pulls.advance(&span, true);
            if pulls.retire(&span) {
                return;
            }
            wake
        };
        let _ = tokio::time::timeout(wake.since(now()).to_std(), span.wake.notified()).await;
        // Reports of this node's own partitions can arrive without the task ever waiting.
        tokio::task::consume_budget().await;
    }
}

impl Span {
    fn pull(&self, TakenPull { reply, body, worker, served, arrived, is_resumed }: TakenPull) -> Pull {
        let header = worker_header(worker);
        let message = Inbound::one(MessageRef { header: &header, ..self.request(&reply, &body) });
        Pull { served, is_resumed, ..Pull::new(self.consumer.clone(), message, arrived) }
    }

    fn request<'a>(&'a self, reply: &'a [u8], payload: &'a [u8]) -> MessageRef<'a> {
        MessageRef { subject: &self.subject, reply, header: &[], payload }
    }
}

impl View<'_> {
    fn group(&self, partition: usize) -> Option<GroupId> {
        *self.partitions.as_ref()?.groups.get(partition)?
    }
}

impl PartitionView for View<'_> {
    type Leader = Holder;

    fn count(&self) -> usize {
        self.partitions.as_ref().map_or(0, |partitions| partitions.groups.len())
    }

    fn exists(&self, partition: usize) -> bool {
        self.group(partition).is_some()
    }

    fn leader(&self, partition: usize) -> Option<Holder> {
        self.pulls
            .leader(self.group(partition)?)
            .filter(|leader| !self.pulls.is_silent_for(*leader, UNRESPONSIVE_AFTER))
    }

    fn is_lost(&self, leader: Holder, age: Nanos) -> bool {
        self.pulls.is_lost(leader)
            || (age >= REPORT_TIMEOUT && self.pulls.is_silent_for(leader, UNRESPONSIVE_AFTER))
    }

    fn is_connected(&self, worker: u64) -> bool {
        self.pulls.workers.is_connected(worker)
    }

    fn has_interest(&self, reply: &[u8]) -> bool {
        self.pulls.router.has_interest(self.account, reply)
    }
}
