//! The deliveries of a session's consumers, and the acks for them.
//!
//! The window relies on the session's own consumer to deliver without gaps. So its delivery numbers are checked, and after
//! a gap, a repetition or a lost ack, all of which a leader change can cause, it is reset and repeats what is
//! unacknowledged.
//!
//! That consumer delivers no more than the window holds. While the client acknowledges anything, the `ack_wait` of its other
//! messages is extended, so only a client that has stopped gets or loses them by redelivery.
//!
//! A push consumer does not report its deletion. But the router brings a copy of each message, so the connection notices that
//! deliveries are missing, and then looks the consumer up.
//!
//! The queue counts in the server's budget for unread messages. When it is full, the connection unsubscribes, which pauses the
//! consumer on whichever server leads it. Once the client has read enough, a reset brings what was dropped.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use levee_config::memory;
use levee_protocol::api::AckReply;
use levee_router::local_client::{LocalClient, LocalSubscription, Received, Request, Requester, Response};
use levee_runtime::budget::Share;
use levee_runtime::{clock, tasks};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Connection;
use super::burst::SMALL_MAX;
use super::deliver::Origin;
use super::shared::{self, Memberships, UNREQUESTED};
use crate::consumer::{self, DELIVER_GROUP};
use crate::cover;
use crate::ending::Ending;
use crate::frontend::Client;
use crate::history::Provenance;
use crate::site;
use crate::store::{MESSAGES, Store, StoreError};
use crate::subscriptions::Subscription;
use crate::window::{Arrival, Window};
use crate::writes::Writes;

/// The subscription number of the session's own consumer.
const OWN: u64 = 0;
/// An ack without a confirmation after this long counts as lost.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay of a reset. Deliveries from before an earlier reset look like a gap, until its first delivery arrives.
const RESET_DELAY: Duration = Duration::from_millis(200);
/// The session's own consumer is looked up if it does not deliver an expected message for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often in an `ack_wait` it is extended.
const EXTENSIONS_MAX: u32 = 8;
/// A queue may hold this much, whatever the others hold.
const QUEUED_BYTES_MIN: usize = 256 << 10;
/// The precision with which a queue counts in the budget, so that a client which keeps up writes to nothing shared.
const BUDGET_STEP: usize = 32 << 10;

/// The session's own consumer, while it is in use.
enum Own {
    Receiving {
        _subscription: LocalSubscription,
    },
    /// Until the next reset.
    Paused,
}

pub(super) struct Feed {
    /// Its messages carry the number of their subscription.
    pub(super) inbox: LocalClient,
    pub(super) shared: Memberships,
    own: Option<Own>,
    /// For the connection's queue.
    share: Share,
    /// The filters of the session's own consumer.
    subjects: Vec<String>,
    /// The next delivery number of that consumer. A new message may also have 1, which follows a reset.
    expected: u64,
    /// The highest sequence that was queued.
    last_queued: u64,
    /// What that consumer had left at its last delivery.
    pending: u64,
    /// At most this many of its messages precede the retained messages of a subscription.
    marked: u64,
    reset_at: Option<Instant>,
    /// When that consumer is looked up, unless it delivers a message first.
    lookup_at: Option<Instant>,
    /// Yields whether it is missing. It is a task, so that a stream without a leader does not hold up QoS 0.
    lookup: Option<JoinHandle<Option<bool>>>,
    is_deleted: bool,
    /// Since when messages have waited for the client without an extension of their `ack_wait`.
    waiting_since: Option<Instant>,
    acks: Vec<Request>,
    /// The last ack of each flush.
    confirmations: Writes<(), Response>,
}

impl Feed {
    pub(super) fn new(store: &Store, client: &Client) -> Self {
        Self {
            // The window bounds it.
            inbox: LocalClient::within(store.router(), client.unread_share()),
            share: client.unread_share(),
            shared: Memberships::default(),
            own: None,
            subjects: Vec::new(),
            expected: 1,
            last_queued: 0,
            pending: 0,
            marked: 0,
            reset_at: None,
            lookup_at: None,
            lookup: None,
            is_deleted: false,
            waiting_since: None,
            acks: Vec::new(),
            confirmations: Writes::new(),
        }
    }

    /// Resolves when a delivery or a confirmation may have arrived. Cancel safe.
    pub(super) async fn ready(&mut self) {
        tokio::select! {
            () = self.inbox.arrival() => {}
            () = self.confirmations.done() => {}
            Some(()) = self.shared.handed_over() => {}
            Some(is_missing) = OptionFuture::from(self.lookup.as_mut()) => {
                (self.lookup, self.is_deleted) = (None, matches!(is_missing, Ok(Some(true))));
            }
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let ack_due = self.confirmations.oldest().map(|sent| sent + ACK_TIMEOUT);
        [ack_due, self.reset_at, self.lookup_at, self.shared.next_check(), self.shared.next_pull()]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn needs_repair(&self) -> bool {
        self.is_deleted
            || is_past(self.reset_at)
            || is_past(self.lookup_at)
            || is_past(self.shared.next_check())
    }

    /// Notes that the session's own consumer has a message, and the window a slot for it.
    pub(super) fn expect_delivery(&mut self) {
        if self.own.is_some() && self.lookup.is_none() {
            self.lookup_at.get_or_insert_with(|| clock::monotonic() + DELIVERY_TIMEOUT);
        }
    }

    /// Marks the messages that the session's own consumer has not delivered yet. Its next delivery reports their number.
    pub(super) fn mark_backlog(&mut self, window: &Window) {
        if self.own.is_some() && (self.pending > 0 || window.holds_back_consumer()) {
            self.marked = u64::MAX;
        }
    }

    pub(super) fn has_marked_backlog(&self) -> bool {
        self.marked > 0
    }

    pub(super) fn acknowledge(&mut self, subject: Bytes) {
        self.acks.push(Request { subject, ..Request::default() });
    }

    /// Makes a consumer deliver a message again at once.
    pub(super) fn refuse(&mut self, subject: Bytes) {
        self.acks.push(Request { subject, header: Bytes::new(), payload: consumer::NAK });
    }

    pub(super) async fn send_acks(&mut self, requester: &Requester) {
        let Some(last) = self.acks.pop() else { return };
        for ack in self.acks.drain(..) {
            requester.publish(ack).await;
        }
        self.confirmations.stage(Some(last), ());
        self.confirmations.send(|ack| requester.send(Vec::new(), ack)).await;
    }

    /// Lost acks would occupy the consumer's slots until `ack_wait` has passed.
    fn check_confirmations(&mut self) {
        let mut is_lost = false;
        while let Some((outcome, ())) = self.confirmations.take_done() {
            is_lost |= matches!(outcome, Some(Err(_)));
        }
        if is_lost || is_past(self.confirmations.oldest().map(|sent| sent + ACK_TIMEOUT)) {
            self.confirmations = Writes::new();
            self.request_reset();
        }
    }

    pub(super) fn count_queued(&self, bytes: usize) {
        self.share.set(bytes / BUDGET_STEP * BUDGET_STEP);
    }

    /// The bytes beyond which the queue is full.
    fn allowance(&self, client: &Client) -> usize {
        self.share.unused().max(QUEUED_BYTES_MIN).min(client.limits().max_pending)
    }

    fn is_paused(&self) -> bool {
        matches!(self.own, Some(Own::Paused))
    }

    fn receive_own(&mut self, store: &Store, session: &str) {
        let subject = consumer::deliver_subject(&consumer::own_name(session));
        let subscription = self.inbox.subscriber().subscribe(
            &store.account,
            subject.as_bytes(),
            DELIVER_GROUP.as_bytes(),
            OWN,
        );
        self.own = Some(Own::Receiving { _subscription: subscription });
    }

    fn pause_own(&mut self, store: &Store) {
        self.request_reset();
        // A consumer that can expire must keep its subscriber. Its deliveries are dropped until the reset.
        if self.own.is_some() && store.parts.settings.load().consumer_inactive_threshold.is_none() {
            self.own = Some(Own::Paused);
        }
    }

    fn request_reset(&mut self) {
        if self.own.is_some() {
            self.expected = 1;
            self.reset_at.get_or_insert_with(|| clock::monotonic() + RESET_DELAY);
        }
    }
}

fn is_past(due: Option<Instant>) -> bool {
    due.is_some_and(|due| due <= clock::monotonic())
}

impl Connection {
    /// Queues what the consumers have delivered.
    pub(super) fn take_deliveries(&mut self) {
        let Some(feed) = &mut self.feed else { return };
        feed.check_confirmations();
        let (is_memory_nearly_full, mut taken) = (LazyCell::new(memory::is_nearly_full), 0);
        while let Some(mut message) = feed.inbox.next() {
            let sid = std::str::from_utf8(&message.sid).ok().and_then(|sid| sid.parse::<u64>().ok());
            let Some(sid) = sid else { continue };
            let (number, is_pulled) = (sid & !UNREQUESTED, sid != OWN && sid & UNREQUESTED == 0);
            let Some(ack) = AckReply::parse(&message.reply) else {
                if is_pulled {
                    feed.shared.on_status(number, &message);
                } else if let Some(subscription) = self.subscriptions.get(number) {
                    shared::answer_offer(&self.account, &self.client, subscription, &message);
                }
                continue;
            };
            let (seq, delivery, attempt, pending) =
                (ack.stream_seq.0, ack.consumer_seq, ack.attempt, ack.pending);
            if !message.subject.starts_with(MESSAGES.prefix.as_bytes()) {
                continue;
            }
            if is_pulled {
                feed.shared.on_delivery(number, &message, pending);
            }
            message.subject = message.subject.slice(MESSAGES.prefix.len()..);
            let is_full = self.queue.bytes() > feed.allowance(&self.client);
            if number != OWN {
                // A dropped message is redelivered only after `ack_wait`, so these may exceed the budget while there is memory.
                let is_dropped = is_full
                    && (self.queue.bytes() > self.client.limits().max_pending || *is_memory_nearly_full);
                if !is_dropped {
                    self.queue.push(Origin::Shared(number), message);
                }
                continue;
            }
            feed.lookup_at = None;
            if is_full || feed.is_paused() {
                feed.pause_own(&self.account.store);
                self.queue.detach_newest(std::mem::take(&mut taken));
                continue;
            }
            if delivery != feed.expected && !(delivery == 1 && self.window.is_new(seq)) {
                feed.request_reset();
                continue;
            }
            if delivery == 1 {
                feed.reset_at = None;
            }
            feed.expected = delivery + 1;
            (feed.pending, feed.marked) =
                (pending, feed.marked.saturating_sub(u64::from(attempt == 1)).min(pending));
            // Of a message that a reset repeats, only the ack subject matters. The rest would keep new ones out of the queue.
            let ack = || Bytes::copy_from_slice(&message.reply);
            match if self.window.is_new(seq) { Arrival::New } else { self.window.classify(seq) } {
                Arrival::New if seq <= feed.last_queued => {}
                Arrival::Done if attempt == 1 => feed.acknowledge(ack()),
                Arrival::Sent { id, .. } if attempt == 1 => self.window.resend(id, ack()),
                _ => {
                    (feed.last_queued, taken) = (feed.last_queued.max(seq), taken + 1);
                    self.queue.push(Origin::Own { seq, is_redelivery: attempt > 1 }, message);
                }
            }
            if pending == 0 && attempt == 1 && self.window.has_unsent() {
                self.queue.push(Origin::CaughtUp, Received::default());
            }
        }
    }

    /// Restarts the `ack_wait` of the messages in the window and the queue, if the client has just acknowledged others.
    pub(super) fn extend_ack_wait(&mut self) {
        let Some(feed) = &mut self.feed else { return };
        if self.window.is_empty() && self.queue.len() == 0 {
            feed.waiting_since = None;
            return;
        }
        let now = clock::monotonic();
        let since = feed.waiting_since.get_or_insert(now);
        if !feed.acks.is_empty() && now - *since >= self.client.settings().ack_wait / EXTENSIONS_MAX {
            *since = now;
            let extension = |subject: &Bytes| Request {
                subject: subject.clone(),
                header: Bytes::new(),
                payload: consumer::IN_PROGRESS,
            };
            // The last ack is confirmed, which must cover the client's own.
            feed.acks.splice(..0, self.window.acks().chain(self.queue.acks()).map(extension));
        }
    }

    /// Resets or looks up the session's own consumer, or checks the shared ones. The connection survives a failure that a retry can cure.
    pub(super) async fn repair_feed(&mut self) -> Result<(), Ending> {
        let Some(feed) = &mut self.feed else { return Ok(()) };
        let has_capacity = self.queue.bytes() <= feed.allowance(&self.client) / 2;
        let mut repaired = Ok(());
        if feed.is_deleted {
            self.account.store.distrust_streams();
            return Err(Ending::queue_deleted());
        } else if is_past(feed.lookup_at) {
            // The backlog may have expired.
            (feed.pending, feed.marked) = (0, 0);
            let (account, name) = (Arc::clone(&self.account), consumer::own_name(&self.session.record.id));
            let is_missing = async move { matches!(consumer::info(&account.store, &name).await, Ok(None)) };
            (feed.lookup_at, feed.lookup) = (None, Some(tasks::spawn("MQTT consumer lookup", is_missing)));
        } else if is_past(feed.shared.next_check()) {
            repaired = self.check_shared().await;
            if let Err(error @ StoreError::Refused(_)) = repaired {
                return Err(self.account.failed(error));
            }
        } else if has_capacity {
            feed.reset_at = None;
            repaired = self.reset_own().await;
            if let Some(feed) = self.feed.as_mut().filter(|_| repaired.is_err()) {
                feed.request_reset();
                feed.expect_delivery();
            }
        } else {
            feed.reset_at = Some(clock::monotonic() + RESET_DELAY);
        }
        if let Err(error) = repaired {
            tracing::debug!("{} - failed to repair an MQTT consumer: {error}", self.client.label());
        }
        Ok(())
    }

    async fn reset_own(&mut self) -> Result<(), StoreError> {
        // A restore brings the consumer back as it was, with sequences that the session has passed.
        self.adopt_history(self.window.provenance.consumer_created).await?;
        consumer::reset_own(&self.account.store, &self.session.record.id).await?;
        if let Some(feed) = self.feed.as_mut().filter(|feed| feed.is_paused()) {
            feed.receive_own(&self.account.store, &self.session.record.id);
        }
        Ok(())
    }

    /// Whether the session's own consumer exists and is in use.
    pub(super) fn has_own_consumer(&self) -> bool {
        self.feed.as_ref().is_some_and(|feed| feed.own.is_some())
    }

    /// Makes the consumers match the subscriptions, of which those with the numbers `added` are new or changed.
    pub(super) async fn update_consumers(&mut self, added: &[u64]) -> Result<(), StoreError> {
        if !self.subscriptions.has_queued() {
            self.remove_own().await?;
        } else if let Some(subjects) = self.next_subjects(added) {
            self.provide_own(subjects).await?;
        }
        self.update_shared(added).await
    }

    /// The filters for the session's own consumer, if they have to change. During a burst they only get wider.
    fn next_subjects(&self, added: &[u64]) -> Option<Vec<String>> {
        let current = self.feed.as_ref().map_or(&[][..], |feed| &feed.subjects);
        let next = if self.burst.is_active() && !current.is_empty() {
            let queued = added
                .iter()
                .filter_map(|number| self.subscriptions.get(*number))
                .filter(|one| one.is_queued());
            let new: Vec<&str> = queued.flat_map(Subscription::subjects).collect();
            let is_covered = |subject: &&str| current.len() <= SMALL_MAX && cover::includes(current, subject);
            if new.iter().all(is_covered) {
                return None;
            }
            cover::of(current.iter().map(String::as_str).chain(new), SMALL_MAX)
        } else {
            self.subscriptions.queued_subjects()
        };
        (next != current).then_some(next)
    }

    async fn remove_own(&mut self) -> Result<(), StoreError> {
        if self.window.has_unsent() {
            self.queue.push(Origin::CaughtUp, Received::default());
        }
        if let Some(feed) = &mut self.feed {
            (feed.own, feed.subjects, feed.reset_at) = (None, Vec::new(), None);
            (feed.lookup_at, feed.lookup, feed.is_deleted) = (None, None, false);
            (feed.pending, feed.marked) = (0, 0);
        }
        if self.session.record.consumer_created != 0 {
            consumer::delete(&self.account.store, &consumer::own_name(&self.session.record.id)).await?;
            self.session.record.consumer_created = 0;
        }
        Ok(())
    }

    async fn provide_own(&mut self, subjects: Vec<String>) -> Result<(), StoreError> {
        self.session.record.has_state = true;
        let capacity = self.window.capacity();
        let info =
            consumer::provide_own(&self.account.store, &self.session.record, &subjects, capacity).await?;
        if !self.has_own_consumer() || self.window.provenance.consumer_created != info.created.0 {
            self.adopt_history(info.created.0).await?;
        }
        let store = &self.account.store;
        let feed = self.feed.get_or_insert_with(|| Box::new(Feed::new(store, &self.client)));
        if feed.own.is_none() {
            feed.expected = info.delivered.consumer_seq + 1;
            feed.pending = info.num_ack_pending + info.num_pending;
            // Just after a leader change, a young consumer reports its unacknowledged messages as pending.
            if feed.pending > 0 {
                consumer::reset_own(store, &self.session.record.id).await?;
                feed.expected = 1;
            } else if self.window.has_unsent() {
                self.queue.push(Origin::CaughtUp, Received::default());
            }
            feed.receive_own(store, &self.session.record.id);
        }
        feed.subjects = subjects;
        Ok(())
    }

    /// Moves the session to the stream's present history, and forgets the sequences that do not hold in it.
    async fn adopt_history(&mut self, consumer_created: i64) -> Result<(), StoreError> {
        let lineage = site::lineage(&self.account.store).await?;
        let (present, is_receiving) =
            (Provenance::new(consumer_created, lineage.history()), self.has_own_consumer());
        let common_seq = |mut saved: Provenance| {
            if is_receiving {
                saved.survive(&lineage);
            }
            saved.common_seq(consumer_created, &lineage)
        };
        let record = &mut self.session.record;
        let start_max = common_seq(record.provenance());
        self.subscriptions.limit_starts(start_max);
        record.subscriptions.iter_mut().for_each(|stored| stored.after_seq = stored.after_seq.min(start_max));
        record.set_provenance(present.clone());
        let saved = std::mem::replace(&mut self.window.provenance, present);
        if let Some(released) = self.window.rewind(common_seq(saved)) {
            self.send_pubrels(released);
            self.queue.remove(|origin| matches!(origin, Origin::Own { .. }));
            if let Some(feed) = &mut self.feed {
                feed.last_queued = 0;
            }
        }
        Ok(())
    }

    /// Stops all deliveries, and returns the unacknowledged messages of shared subscriptions for other members.
    pub(super) fn return_shared(&mut self) {
        let Some(feed) = &mut self.feed else { return };
        feed.own = None;
        feed.shared.leave_all(&self.account);
        self.take_deliveries();
        let queued = self.queue.remove(|origin| matches!(origin, Origin::Shared(_)));
        let subjects =
            self.window.shared_acks().cloned().chain(queued.into_iter().map(|one| one.message.reply));
        if let Some(feed) = &mut self.feed {
            subjects.for_each(|subject| feed.refuse(subject));
        }
    }
}
