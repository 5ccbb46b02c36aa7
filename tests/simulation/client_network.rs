//! The simulated network between nodes and clients. Messages to inboxes may be delayed, reordered or lost.
//! Messages to one subscription keep their order, as on a connection.
//!
//! The consumers of all nodes deliver through one real router. Each inbox and subscription is a local client
//! of it, whose messages then cross the network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::publish::fast::FastResponse;
use levee_protocol::ids::AccountName;
use levee_router::Router;
use levee_router::local_client::{LocalClient, Received};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::rng::Rng;

/// Time after which a call fails if its request or response is lost.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Subscriptions have a lower loss rate, because after a loss the subscriber restarts from the first unacked
/// message.
const LINE_LOSSES_OUT_OF: u64 = 2000;

/// More than a run ever sends at once, so that no client is a slow consumer.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// A message to an inbox.
#[derive(Clone, Debug)]
pub(crate) enum ClientMessage {
    /// A consumer's delivery.
    Message(Received),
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

impl From<Received> for ClientMessage {
    fn from(received: Received) -> Self {
        if received.reply.starts_with(b"$JS.ACK.") {
            Self::Message(received)
        } else if received.header.is_empty() {
            Self::Confirmed
        } else {
            let reply = Some(received.reply).filter(|reply| !reply.is_empty());
            Self::Status { header: received.header.to_vec(), reply }
        }
    }
}

/// One subscriber's messages, in the order sent. Unsubscribes on drop.
pub(crate) struct Subscription {
    _listener: JoinSet<()>,
    messages: mpsc::UnboundedReceiver<ClientMessage>,
    first: Option<ClientMessage>,
}

impl Subscription {
    /// The next received message, if any.
    pub(crate) fn next(&mut self) -> Option<ClientMessage> {
        self.first.take().or_else(|| self.messages.try_recv().ok())
    }

    /// Waits until a message is available. Cancel safe.
    pub(crate) async fn arrival(&mut self) {
        if self.first.is_none() {
            self.first = self.messages.recv().await;
        }
    }
}

/// An open inbox. Unsubscribes on drop.
struct Inbox {
    _listener: JoinSet<()>,
    messages: mpsc::UnboundedSender<ClientMessage>,
}

/// All inboxes of a run.
pub(crate) struct ClientNetwork {
    /// The router that consumers deliver through.
    pub(crate) router: Arc<Router>,
    inboxes: Mutex<BTreeMap<Bytes, Inbox>>,
    rng: Mutex<Rng>,
    /// Percentage of messages lost during the fault phase.
    loss: u64,
    latest: Duration,
    is_reliable: AtomicBool,
}

impl ClientNetwork {
    /// Creates a network with no open inboxes.
    pub(crate) fn new(seed: u64, loss: u64, latest: Duration) -> Self {
        Self {
            inboxes: Mutex::default(),
            router: Router::new(),
            rng: Mutex::new(Rng::new(seed, "post")),
            loss,
            latest,
            is_reliable: AtomicBool::new(false),
        }
    }

    /// Opens an inbox. If it is open already, its messages go to the new receiver.
    pub(crate) fn open(self: &Arc<Self>, inbox: &Bytes) -> mpsc::UnboundedReceiver<ClientMessage> {
        let (messages, receiver) = mpsc::unbounded_channel();
        let mut inboxes = self.inboxes.lock();
        if let Some(open) = inboxes.get_mut(inbox) {
            open.messages = messages;
            return receiver;
        }
        let (client_network, to) = (Arc::clone(self), inbox.clone());
        let listener = self.listen(inbox, move |incoming| client_network.send(&to, incoming));
        inboxes.insert(inbox.clone(), Inbox { _listener: listener, messages });
        receiver
    }

    /// Closes an inbox.
    pub(crate) fn close(&self, inbox: &Bytes) {
        self.inboxes.lock().remove(inbox);
    }

    /// Adds a subscriber to a subject.
    pub(crate) fn subscribe(self: &Arc<Self>, subject: &Bytes) -> Subscription {
        let (line, mut sent) = mpsc::unbounded_channel::<(Instant, ClientMessage)>();
        let (arrives, messages) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some((at, incoming)) = sent.recv().await {
                tokio::time::sleep_until(at).await;
                if arrives.send(incoming).is_err() {
                    return;
                }
            }
        });
        let client_network = Arc::clone(self);
        let listener = self.listen(subject, move |incoming| {
            if let Some(late) = client_network.draw_latency_out_of(LINE_LOSSES_OUT_OF) {
                let _ = line.send((Instant::now() + late, incoming));
            }
        });
        Subscription { _listener: listener, messages, first: None }
    }

    /// Subscribes at the router and passes each message to `forward`, until the result is dropped.
    fn listen(&self, subject: &[u8], forward: impl Fn(ClientMessage) + Send + 'static) -> JoinSet<()> {
        let mut client =
            LocalClient::subscribe(&self.router, &AccountName::global(), subject, PENDING_BYTES_MAX);
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            loop {
                client.by_ref().map(ClientMessage::from).for_each(&forward);
                client.arrival().await;
            }
        });
        listener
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
    pub(crate) fn draw_latency(&self) -> Option<Duration> {
        self.draw_latency_out_of(100)
    }

    /// Like `fate`, with a loss rate of `loss` in `out_of`.
    fn draw_latency_out_of(&self, out_of: u64) -> Option<Duration> {
        let mut rng = self.rng.lock();
        let lost = rng.below(out_of) < self.loss;
        let most = u64::try_from(self.latest.as_millis()).unwrap_or(0);
        let late = rng.millis(0, most.max(1));
        (!lost || self.is_reliable()).then_some(late)
    }

    /// Simulates a request and its response. `None` if either is lost.
    pub(crate) async fn call<T>(&self, answered: impl Future<Output = T>) -> Option<T> {
        let Some(there) = self.draw_latency() else {
            tokio::time::sleep(CALL_TIMEOUT).await;
            return None;
        };
        tokio::time::sleep(there).await;
        let answer = answered.await;
        let Some(back) = self.draw_latency() else {
            tokio::time::sleep(CALL_TIMEOUT).await;
            return None;
        };
        tokio::time::sleep(back).await;
        Some(answer)
    }

    /// Sends to an inbox. Loss is silent.
    pub(crate) fn send(self: &Arc<Self>, to: &Bytes, incoming: ClientMessage) {
        let Some(late) = self.draw_latency() else { return };
        let (client_network, to) = (Arc::clone(self), to.clone());
        tokio::spawn(async move {
            tokio::time::sleep(late).await;
            if let Some(inbox) = client_network.inboxes.lock().get(&to) {
                let _ = inbox.messages.send(incoming);
            }
        });
    }
}
