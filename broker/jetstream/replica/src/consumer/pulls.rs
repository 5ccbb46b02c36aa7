//! Hot path: the way of a pull request from its client's node, the owner, to a consumer, and of the reports back
//! (broker/design/consumers.md). It costs one copy of the request and one report per flush. Deliveries go straight to
//! the client.
//!
//! | file | is |
//! |---|---|
//! | `whole` | requests for a plain stream, which the next leader continues |
//! | `kept` | their table, and the statuses with which they leave it |
//! | `spanning` | requests for a partitioned stream |
//! | `held_acks` | the way of acks, which may wait for the next leader |
//! | `stop` | passing requests and acks on when this node stops |
//! | `reconnects` | requests that wait for their clients to come back |
//! | `moved` | requests for a consumer that is in another site |
//! | `departures` | requests and watchers whose clients are sent to another site |
//! | `workers` | the connections that have pulled, and the reports of their ends |
//! | `leaders` | the way to a stream's leader, and whether it still responds |
//! | `frames` | requests and reports between nodes |
//! | `reply_subjects` | requests without reports, which a leader change ends |

mod departures;
mod frames;
mod held_acks;
mod kept;
mod leaders;
mod moved;
mod reconnects;
mod reply_subjects;
mod spanning;
mod stop;
mod whole;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::consumer::{Closed, Notice, PullEnd, PullScope, Report, Tracking};
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_meta::directory::Directory;
use levee_protocol::api;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::{Arrival, ClientInfo, Inbound, InboundItem, MessageRef, RouteBatch, Router};
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::held_acks::HeldAcks;
use self::leaders::Holder;
use self::reconnects::ParkedPull;
pub(crate) use self::reply_subjects::drop_served;
pub use self::reply_subjects::{InTransit, ReplySubjects, ServedPulls, ServedPullsRpc};
use self::spanning::Spans;
use self::stop::Stops;
use self::whole::WholePulls;
pub(super) use self::workers::{WorkerReport, parse_worker};
use self::workers::{Workers, worker_header};
use crate::consumer::driver::{Request, RequestKind};
use crate::stream::no_responders::reject_pull;
use crate::stream::{StreamHost, forward};

/// A longer request is not kept by its owner. Those of client libraries have about a hundred bytes.
const BODY_BYTES_MAX: usize = 1024;
/// How often a stream is reviewed while its requests or acks wait for a leader.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two reviews, which lets a burst of returned requests share one.
const REVIEW_PAUSE: Duration = Duration::from_millis(1);
/// The most peers whose last disconnect is known. A node without a store has a new id at each start.
const DISCONNECTS_MAX: usize = 1024;

/// The pull requests of this node's clients.
pub struct Pulls {
    node: NodeId,
    router: Arc<Router>,
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    /// Empty on a node without JetStream.
    host: Weak<StreamHost>,
    /// Starts at random, so that a report for an earlier process matches nothing.
    last_id: AtomicU64,
    whole: Mutex<WholePulls>,
    spans: Mutex<Spans>,
    workers: Workers,
    held_acks: Mutex<HeldAcks>,
    /// Locked while a review has taken acks out of `held_acks`, so that a stop misses none.
    releasing_acks: Mutex<()>,
    stops: Stops,
    /// `None` unless the task that waits for their clients runs.
    parked: Mutex<Option<Vec<ParkedPull>>>,
    /// When each peer last disconnected.
    disconnects: Mutex<BTreeMap<NodeId, Timestamp>>,
    reply_subjects: ReplySubjects,
    /// The streams whose requests or acks may wait for a leader. `None` unless the task that reviews them runs.
    unsettled: Mutex<Option<BTreeSet<GroupId>>>,
    review_requested: Notify,
}

/// A request on its way to a leader.
pub struct RoutedPull {
    /// The stream's account.
    pub account: AccountName,
    /// The stream or partition.
    pub group: GroupId,
    /// The consumer.
    pub consumer: ConsumerName,
    /// The request, as its only item.
    pub message: Inbound,
    tracking: Option<Tracking>,
}

impl Pulls {
    /// Creates the state of a node, and has it receive its peers' reports.
    pub fn new(
        node: NodeId,
        router: Arc<Router>,
        peers: Arc<Peers>,
        directory: Arc<Directory>,
        host: Weak<StreamHost>,
    ) -> Arc<Self> {
        let first_id = Rng::new().draw() >> 1;
        let pulls = Arc::new(Self {
            node,
            reply_subjects: ReplySubjects::new(Arc::clone(&router)),
            router,
            peers,
            directory,
            host,
            last_id: AtomicU64::new(first_id),
            workers: Workers::new(first_id),
            whole: Mutex::default(),
            spans: Mutex::default(),
            held_acks: Mutex::default(),
            releasing_acks: Mutex::default(),
            stops: Stops::default(),
            parked: Mutex::default(),
            disconnects: Mutex::default(),
            unsettled: Mutex::default(),
            review_requested: Notify::new(),
        });
        let weak = Arc::downgrade(&pulls);
        pulls.peers.on_forward(
            Forward::PullReports,
            Arc::new(move |from, frame| match (frames::decode_reports(node, &frame), weak.upgrade()) {
                (Ok((group, reports)), Some(pulls)) => pulls.on_reports(from, group, &reports),
                (Ok(_), None) => {}
                (Err(error), _) => tracing::error!(peer = %from, "{error}"),
            }),
        );
        pulls.listen_for_passed_pulls();
        pulls.serve_waiting_readers();
        pulls
    }

    /// Takes a pull request from a client, or from a peer that wants no reports. Returns the peer that it was sent to. The consumer
    /// is notified when `client` disconnects.
    pub fn accept_from(
        self: &Arc<Self>,
        client: Option<&ClientInfo>,
        account: &AccountName,
        request: &api::endpoints::Request<'_>,
        batch: &Inbound,
        item: &InboundItem,
        arrival: Arrival,
    ) -> Option<NodeId> {
        let (subject, reply, payload) = (batch.subject(item), batch.reply(item), batch.payload(item));
        if reply.is_empty() {
            return None;
        }
        if self.refuses_pulls() {
            self.notify(account, &Notice::closed(Bytes::copy_from_slice(reply), Closed::Shutdown));
            return None;
        }
        let header =
            worker_header(client.and_then(|client| {
                self.workers.record(client, (request.stream, request.consumer), Some(reply))
            }));
        let message = MessageRef { subject, reply, header: &header, payload };
        let found = (self.directory.group(account, request.stream), ConsumerName::parse(request.consumer));
        let (group, consumer) = match found {
            (Some(group), Ok(consumer)) => (group, consumer),
            (None, Ok(consumer)) if self.directory.partitions(account, request.stream).is_some() => {
                return self.accept_spanning(account, request.stream, consumer, message);
            }
            _ => {
                reject_pull(&self.router, account, reply, subject);
                return None;
            }
        };
        let message = Inbound::one(message);
        let pull = RoutedPull { account: account.clone(), group, consumer, message, tracking: None };
        if arrival == Arrival::Forwarded {
            self.serve(&pull);
            return None;
        }
        let leader = self.leader(group).filter(|_| !self.is_stopping());
        if payload.len() <= BODY_BYTES_MAX {
            return self.accept_whole(pull, leader);
        }
        let _in_transit = self.reply_subjects.begin(account, group, reply);
        // The leader may have changed before the subject was recorded.
        let leader = self.leader(group)?.node;
        if leader == self.node {
            self.serve(&pull);
            return None;
        }
        let frame = forward::encode(account, group, &Inbound::one(pull.request()));
        self.peers.forward(leader, Forward::Request, frame).ok().map(|()| leader)
    }

    /// Passes a request to its consumer on this node, or tells its owner or its client why not.
    pub fn serve(self: &Arc<Self>, pull: &RoutedPull) {
        let Err(mut end) = self.enqueue_or_return(pull) else { return };
        let (account, message) = (&pull.account, pull.request());
        let is_whole = pull.tracking.is_none_or(|tracking| tracking.ticket.scope == PullScope::Whole);
        if end == PullEnd::Missing && is_whole {
            self.reject(account, pull.group, message);
            end = PullEnd::Finished;
        } else if pull.tracking.is_none() {
            // The next leader's announcement makes the client pull again. This node may have become leader meanwhile.
            self.reply_subjects.track(account, pull.group, message.reply);
            let _ = self.enqueue(pull);
        }
        if let Some(tracking) = pull.tracking {
            self.report(&mut self.router.batch(), pull.group, &[Report::ended(tracking.ticket, end)]);
        }
    }

    /// Sends reports to the owners of their requests, and flushes. A peer gets them in the same frame as the deliveries that
    /// are staged for it, so a crash loses both or neither.
    pub fn report(self: &Arc<Self>, route: &mut RouteBatch, group: GroupId, reports: &[Report]) {
        let mut owners: Vec<NodeId> = Vec::new();
        for owner in reports.iter().map(|report| report.ticket.owner).filter(|owner| *owner != self.node) {
            if !owners.contains(&owner) {
                owners.push(owner);
            }
        }
        for link in owners.into_iter().filter_map(|owner| self.peers.link(owner)) {
            let own = reports.iter().filter(|report| report.ticket.owner == link.node());
            route.forward(&link, Forward::PullReports as u8, &frames::encode_reports(group, own));
        }
        route.flush();
        self.on_reports(self.node, group, reports);
    }

    /// Continues the requests of a stream, or ends those without reports, because a leader is ready.
    pub fn notify_leader_change(self: &Arc<Self>, group: GroupId) {
        self.reply_subjects.notify_leader_change(group);
        if self.whole.lock().has_any(group) || self.held_acks.lock().has_any(group) {
            self.review(group);
        }
    }

    /// Takes back the requests that a disconnected peer had.
    pub fn on_peer_down(self: &Arc<Self>) {
        let groups = self.whole.lock().groups();
        groups.into_iter().for_each(|group| self.review(group));
        self.spans.lock().request_checks();
    }

    /// Records that a peer may no longer know the requests that it has assigned to this node.
    pub(crate) fn note_disconnect(&self, node: NodeId) {
        let mut disconnects = self.disconnects.lock();
        if disconnects.len() >= DISCONNECTS_MAX {
            disconnects.pop_first();
        }
        disconnects.insert(node, now());
    }

    pub(crate) fn has_disconnected_within(&self, node: NodeId, span: Nanos) -> bool {
        self.disconnects.lock().get(&node).is_some_and(|at| now().since(*at) < span)
    }

    /// Ends the requests of a deleted stream.
    pub fn remove_stream(&self, group: GroupId) {
        self.reply_subjects.remove_stream(group);
        self.remove_whole(group);
    }

    /// The reply subjects of the requests without reports.
    pub fn reply_subjects(&self) -> &ReplySubjects {
        &self.reply_subjects
    }

    /// Sends a tracked request to a leader. A failure arrives as a report, like any other outcome.
    fn assign(self: &Arc<Self>, leader: Holder, mut pull: RoutedPull, tracking: Tracking) {
        pull.tracking = Some(tracking);
        if leader.node == self.node {
            return self.serve(&pull);
        }
        if self.peers.forward(leader.node, Forward::Pull, pull.encode(tracking)).is_err() {
            self.on_reports(leader.node, pull.group, &[Report::ended(tracking.ticket, PullEnd::Returned)]);
        }
    }

    /// Puts a request into its consumer's inbox.
    fn enqueue(&self, pull: &RoutedPull) -> Result<(), PullEnd> {
        let Some(led) = self.host.upgrade().and_then(|host| host.local_leader(pull.group)) else {
            return Err(if self.directory.is_gone(pull.group) {
                PullEnd::Missing
            } else {
                PullEnd::Returned
            });
        };
        let consumers = &led.leader.consumers;
        let request =
            Request { kind: RequestKind::Pull, batch: pull.message.clone(), tracking: pull.tracking };
        if consumers.take(&pull.consumer, request) {
            return Ok(());
        }
        Err(if consumers.takes_no_requests() { PullEnd::Returned } else { PullEnd::Missing })
    }

    /// Answers a request for a consumer that a group does not have.
    fn reject(&self, account: &AccountName, group: GroupId, pull: MessageRef<'_>) {
        if !self.pass_to_origin(account, group, pull) {
            reject_pull(&self.router, account, pull.reply, pull.subject);
        }
    }

    /// Applies the reports that are for this node. It may run under a driver's or a stream's lock, so it only wakes tasks.
    fn on_reports(self: &Arc<Self>, from: NodeId, group: GroupId, reports: &[Report]) {
        for report in reports.iter().filter(|report| report.ticket.owner == self.node) {
            match report.ticket.scope {
                PullScope::Whole => self.on_whole_report(from, group, report),
                PullScope::Slice | PullScope::Probe => self.on_spanning_report(report),
            }
        }
    }

    /// Has a stream's requests and acks reviewed now, and then until none of them waits for a leader.
    fn review(self: &Arc<Self>, group: GroupId) {
        self.review_later(group);
        self.review_requested.notify_one();
    }

    /// Like [`review`](Self::review), from the next interval on.
    fn review_later(self: &Arc<Self>, group: GroupId) {
        let mut unsettled = self.unsettled.lock();
        if unsettled.is_none() {
            tasks::spawn("review pulls", Arc::clone(self).keep_reviewing());
        }
        unsettled.get_or_insert_default().insert(group);
    }

    async fn keep_reviewing(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(REVIEW_INTERVAL, self.review_requested.notified()).await;
            let mut groups = self.unsettled.lock().replace(BTreeSet::new()).unwrap_or_default();
            // Acks go first, because they free the slots that the requests need.
            groups.retain(|group| self.release_acks(*group) | self.review_whole(*group));
            {
                let mut unsettled = self.unsettled.lock();
                groups.extend(unsettled.take().unwrap_or_default());
                // The node has stopped if only this task is left.
                if groups.is_empty() || Arc::strong_count(&self) == 1 {
                    return;
                }
                *unsettled = Some(groups);
            }
            tokio::time::sleep(REVIEW_PAUSE).await;
        }
    }

    fn notify(&self, account: &AccountName, notice: &Notice) {
        let message = MessageRef { subject: &notice.to, header: &notice.header, ..MessageRef::default() };
        self.router.send_one(account, &notice.to, message);
    }
}

impl RoutedPull {
    fn request(&self) -> MessageRef<'_> {
        only_message(&self.message)
    }
}

/// The request in a batch of one.
fn only_message(batch: &Inbound) -> MessageRef<'_> {
    let item = &batch.items[0];
    MessageRef {
        subject: batch.subject(item),
        reply: batch.reply(item),
        header: &[],
        payload: batch.payload(item),
    }
}

/// The monotonic clock, as the time that an owner's timers use.
fn now() -> Timestamp {
    Timestamp(clock::ticks().cast_signed())
}
