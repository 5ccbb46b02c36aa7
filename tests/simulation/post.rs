//! The simulated network between nodes and clients. Messages to inboxes may be delayed, reordered or lost.
//! Messages to one subscription keep their order, as on a connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::publish::fast::FastResponse;
use levee_protocol::record::Record;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::chance::Chance;

/// Time after which a call fails if its request or response is lost.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Subscriptions have a lower loss rate, because after a loss the subscriber restarts from the first unacked
/// message.
const LINE_LOSSES_OUT_OF: u64 = 2000;

/// A message to an inbox.
#[derive(Clone, Debug)]
pub(crate) enum Parcel {
    /// A consumer's delivery.
    Message {
        /// The ack subject.
        ack: Vec<u8>,
        /// The delivered record.
        record: Record,
    },
    /// A status message for a request or a subscription.
    Status {
        /// The header block.
        header: Vec<u8>,
        /// The reply subject, if a reply is expected.
        reply: Option<Bytes>,
    },
    /// An ack is confirmed.
    Confirmed,
    /// A response about a fast batch.
    Fast(FastResponse),
}

/// The channel to a subscription: each message with its earliest arrival time.
type Line = mpsc::UnboundedSender<(Instant, Parcel)>;

/// One subscriber's messages, in the order sent. Unsubscribes on drop.
pub(crate) struct Subscription {
    post: Arc<Post>,
    subject: Bytes,
    number: u64,
    parcels: mpsc::UnboundedReceiver<Parcel>,
    first: Option<Parcel>,
}

impl Subscription {
    /// The next received message, if any.
    pub(crate) fn next(&mut self) -> Option<Parcel> {
        self.first.take().or_else(|| self.parcels.try_recv().ok())
    }

    /// Waits until a message is available. Cancel safe.
    pub(crate) async fn arrival(&mut self) {
        if self.first.is_none() {
            self.first = self.parcels.recv().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut subscriptions = self.post.subscriptions.lock();
        if let Some(lines) = subscriptions.get_mut(&self.subject) {
            lines.remove(&self.number);
        }
        drop(subscriptions);
        self.post.interest.send_modify(|changes| *changes += 1);
    }
}

/// All inboxes of a run.
pub(crate) struct Post {
    inboxes: Mutex<BTreeMap<Bytes, mpsc::UnboundedSender<Parcel>>>,
    subscriptions: Mutex<BTreeMap<Bytes, BTreeMap<u64, Line>>>,
    subscribed: AtomicU64,
    interest: watch::Sender<u64>,
    chance: Mutex<Chance>,
    /// Percentage of messages lost during the fault phase.
    loss: u64,
    latest: Duration,
    is_reliable: AtomicBool,
}

impl Post {
    /// Creates a network with no open inboxes.
    pub(crate) fn new(seed: u64, loss: u64, latest: Duration) -> Self {
        Self {
            inboxes: Mutex::default(),
            subscriptions: Mutex::default(),
            subscribed: AtomicU64::new(0),
            interest: watch::Sender::new(0),
            chance: Mutex::new(Chance::new(seed, "post")),
            loss,
            latest,
            is_reliable: AtomicBool::new(false),
        }
    }

    /// Opens an inbox.
    pub(crate) fn open(&self, inbox: &Bytes) -> mpsc::UnboundedReceiver<Parcel> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.inboxes.lock().insert(inbox.clone(), sender);
        self.interest.send_modify(|changes| *changes += 1);
        receiver
    }

    /// Closes an inbox.
    pub(crate) fn close(&self, inbox: &Bytes) {
        self.inboxes.lock().remove(inbox);
        self.interest.send_modify(|changes| *changes += 1);
    }

    /// Adds a subscriber to a subject.
    pub(crate) fn subscribe(self: &Arc<Self>, subject: &Bytes) -> Subscription {
        let number = self.subscribed.fetch_add(1, Ordering::Relaxed);
        let (line, mut sent) = mpsc::unbounded_channel::<(Instant, Parcel)>();
        let (arrives, parcels) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some((at, parcel)) = sent.recv().await {
                tokio::time::sleep_until(at).await;
                if arrives.send(parcel).is_err() {
                    return;
                }
            }
        });
        self.subscriptions.lock().entry(subject.clone()).or_default().insert(number, line);
        self.interest.send_modify(|changes| *changes += 1);
        Subscription { post: Arc::clone(self), subject: subject.clone(), number, parcels, first: None }
    }

    /// Whether the subject has an open inbox or a subscriber.
    pub(crate) fn listens(&self, inbox: &[u8]) -> bool {
        self.inboxes.lock().contains_key(inbox)
            || self.subscriptions.lock().get(inbox).is_some_and(|lines| !lines.is_empty())
    }

    /// A watch that fires whenever interest is added or removed.
    pub(crate) fn interest(&self) -> watch::Receiver<u64> {
        self.interest.subscribe()
    }

    /// Stops message loss.
    pub(crate) fn heal(&self) {
        self.is_reliable.store(true, Ordering::Relaxed);
    }

    /// Whether message loss has stopped.
    pub(crate) fn is_reliable(&self) -> bool {
        self.is_reliable.load(Ordering::Relaxed)
    }

    /// Draws a message's latency; `None` if it is lost.
    pub(crate) fn fate(&self) -> Option<Duration> {
        self.fate_out_of(100)
    }

    /// Like `fate`, with a loss rate of `loss` in `out_of`.
    fn fate_out_of(&self, out_of: u64) -> Option<Duration> {
        let mut chance = self.chance.lock();
        let lost = chance.below(out_of) < self.loss;
        let most = u64::try_from(self.latest.as_millis()).unwrap_or(0);
        let late = chance.millis(0, most.max(1));
        (!lost || self.is_reliable()).then_some(late)
    }

    /// Simulates a request and its response. `None` if either is lost.
    pub(crate) async fn call<T>(&self, answered: impl Future<Output = T>) -> Option<T> {
        let Some(there) = self.fate() else {
            tokio::time::sleep(CALL_TIMEOUT).await;
            return None;
        };
        tokio::time::sleep(there).await;
        let answer = answered.await;
        let Some(back) = self.fate() else {
            tokio::time::sleep(CALL_TIMEOUT).await;
            return None;
        };
        tokio::time::sleep(back).await;
        Some(answer)
    }

    /// Sends to an inbox or to a subject's subscribers. Loss is silent.
    pub(crate) fn send(self: &Arc<Self>, to: &Bytes, parcel: Parcel) {
        if let Some(lines) = self.subscriptions.lock().get(to) {
            for line in lines.values() {
                if let Some(late) = self.fate_out_of(LINE_LOSSES_OUT_OF) {
                    let _ = line.send((Instant::now() + late, parcel.clone()));
                }
            }
            return;
        }
        let Some(late) = self.fate() else { return };
        let (post, to) = (Arc::clone(self), to.clone());
        tokio::spawn(async move {
            tokio::time::sleep(late).await;
            if let Some(inbox) = post.inboxes.lock().get(&to) {
                let _ = inbox.send(parcel);
            }
        });
    }
}
