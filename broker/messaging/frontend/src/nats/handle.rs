//! The shared part of a session: its subscriber, its liveness and its monitoring data.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use levee_auth::Identity;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_router::encoding::Encoding;
use levee_router::outbound::{Outbound, TrafficCount};
use levee_router::{ClientInfo, ConnectionKind, Subscriber};
use levee_runtime::clock;
use levee_runtime::net::certificate::Certificate;
use tokio::time::Instant;

use crate::admission;
use crate::nats::listener_config::WebSocketInfo;
use crate::nats::pings::Pings;
use crate::nats::reload_signal::ReloadSignal;

/// A client that has sent nothing for this long is taken to expect no reply.
/// It is no round time, because the close would then meet the next request of a client with that period.
const REPLY_TIME_MAX: Duration = Duration::from_millis(1300);
/// A request that depends on a reply, such as an update after a get, follows it within this time.
const FOLLOW_UP_TIME: Duration = Duration::from_millis(20);
const REPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The part of a session that the registry, the keep-alive task and monitoring share with its task.
pub struct SessionHandle {
    /// The connection's number; never used twice by a process.
    pub cid: u64,
    /// The outbound queue, shared with the subscriber.
    pub outbound: Arc<Outbound>,
    /// Where the client connects from.
    pub remote: SocketAddr,
    /// When it connected.
    pub started: Timestamp,
    /// The part that the router delivers to.
    pub(crate) subscriber: Arc<Subscriber>,
    pub(crate) liveness: Liveness,
    pub(crate) reload_signal: ReloadSignal,
    pub(crate) takes_info: AtomicBool,
    /// The nonce of the first INFO, if it had one.
    pub(crate) nonce: OnceLock<String>,
    /// Set once the client is in an account.
    pub(crate) identity: ArcSwapOption<Identity>,
    /// Whether its connect event was reported, so that a disconnect event must follow.
    pub(crate) is_announced: AtomicBool,
    /// Whether it is being sent to another site.
    pub(crate) is_leaving: AtomicBool,
    /// The user as which it failed to authenticate.
    pub(crate) refused_user: OnceLock<String>,
    encryption: OnceLock<Arc<Encryption>>,
    websocket: OnceLock<WebSocketInfo>,
    /// Without the distinction of WebSocket.
    protocol: ConnectionKind,
    received: [AtomicU64; 2],
    stalls: AtomicU64,
}

/// Liveness timestamps, as atomics that the session stores and the keep-alive task reads.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// [`clock::ticks`] of the accept.
    pub(crate) accepted: AtomicU64,
    /// When the client last did anything but answer a PING.
    pub(crate) active: AtomicU64,
    /// When the last bytes arrived from it.
    pub(crate) last_received: AtomicU64,
    /// When the next PING is due.
    pub(crate) next_ping: AtomicU64,
    /// When the last PING was sent; 0 before the first one.
    pub(crate) pinged: AtomicU64,
    /// PINGs without an answer.
    pub(crate) unanswered: AtomicU32,
    /// Round trip in nanoseconds; 0 if not measured yet.
    pub(crate) round_trip: AtomicU64,
    /// When CONNECT is overdue; 0 if it is not awaited.
    pub(crate) auth_due: AtomicU64,
    /// The deadline for the first complete operation; 0 once it has arrived.
    pub(crate) first_op_due: AtomicU64,
    /// The client's own pings.
    pub(crate) pings: Pings,
}

impl SessionHandle {
    /// The handle of a connection that was just accepted.
    #[must_use]
    pub fn new(cid: u64, outbound: Arc<Outbound>, remote: SocketAddr, started: Timestamp) -> Arc<Self> {
        let liveness = Liveness::default();
        liveness.last_received.store(clock::ticks(), Ordering::Relaxed);
        let client = ClientInfo::unnamed(cid, remote);
        let subscriber = Subscriber::new(client, Arc::clone(&outbound), Encoding::NatsText);
        Arc::new(Self {
            cid,
            outbound,
            remote,
            started,
            subscriber,
            liveness,
            reload_signal: ReloadSignal::default(),
            takes_info: AtomicBool::new(false),
            nonce: OnceLock::new(),
            identity: ArcSwapOption::empty(),
            is_announced: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            refused_user: OnceLock::new(),
            encryption: OnceLock::new(),
            websocket: OnceLock::new(),
            protocol: ConnectionKind::Nats,
            received: [AtomicU64::new(0), AtomicU64::new(0)],
            stalls: AtomicU64::new(0),
        })
    }

    /// Turns a new handle into that of another protocol's connection, whose messages arrive in an inbox and not at its socket.
    pub(crate) fn with_inbox(self: Arc<Self>, protocol: ConnectionKind) -> Arc<Self> {
        let handle = Arc::into_inner(self).expect("a new handle is not shared");
        let inbox = Arc::new(handle.outbound.inbox());
        let client = ClientInfo::unnamed(handle.cid, handle.remote);
        let subscriber = Subscriber::new(client, inbox, Encoding::Structured);
        subscriber.headers.store(true, Ordering::Relaxed);
        Arc::new(Self { subscriber, protocol, ..handle })
    }

    /// Turns a new handle into that of an [`HttpReader`](crate::admission::HttpReader).
    pub(crate) fn into_http(self: Arc<Self>) -> Arc<Self> {
        let handle = Arc::into_inner(self).expect("a new handle is not shared");
        Arc::new(Self { protocol: ConnectionKind::Http, ..handle })
    }

    /// Publishes the identity with which the client was admitted, and its own description.
    pub(crate) fn set_user(&self, identity: Identity, described: ClientInfo) -> Arc<ClientInfo> {
        let client =
            Arc::new(ClientInfo { kind: self.kind(), ..admission::client_info(&identity, described) });
        self.identity.store(Some(Arc::new(identity)));
        self.subscriber.set_client(Arc::clone(&client));
        client
    }

    /// The prefix of log lines about this connection.
    pub(crate) fn label(&self) -> Label<'_> {
        Label(self)
    }

    /// The client's identity and self-description.
    #[must_use]
    pub fn client(&self) -> Arc<ClientInfo> {
        self.subscriber.client()
    }

    /// How it is encrypted, if it is.
    pub(crate) fn encryption(&self) -> Option<&Arc<Encryption>> {
        self.encryption.get()
    }

    /// The client's own certificate, if it presented one.
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        self.encryption()?.certificates.first()
    }

    /// Call once, before the session begins.
    pub(crate) fn set_encryption(&self, encryption: Encryption) {
        // There is one handshake.
        let _ = self.encryption.set(Arc::new(encryption));
    }

    pub(crate) fn kind(&self) -> ConnectionKind {
        match self.protocol {
            ConnectionKind::Nats if self.websocket().is_some() => ConnectionKind::WebSocket,
            other => other,
        }
    }

    /// The WebSocket details, if it is a WebSocket connection.
    pub(crate) fn websocket(&self) -> Option<&WebSocketInfo> {
        self.websocket.get()
    }

    /// Call once, before the session begins.
    pub(crate) fn set_websocket(&self, info: WebSocketInfo) {
        // There is one upgrade.
        let _ = self.websocket.set(info);
    }

    /// Counts the messages of one read. Only the session itself calls it, so loads and stores need no lock.
    #[inline]
    pub(crate) fn count_received(&self, tally: TrafficCount) {
        let [msgs, bytes] = &self.received;
        msgs.store(msgs.load(Ordering::Relaxed) + tally.msgs, Ordering::Relaxed);
        bytes.store(bytes.load(Ordering::Relaxed) + tally.bytes, Ordering::Relaxed);
    }

    pub(crate) fn count_stall(&self) {
        self.stalls.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until an active client has had replies to its next requests. A close is then least likely to make one time out.
    pub(super) async fn wait_for_reply(&self, deadline: Instant) {
        let deadline = deadline.min(clock::monotonic() + REPLY_TIME_MAX);
        let (received, delivered, mut answered_at) = (self.received().msgs, self.outbound.tally().msgs, None);
        let is_active = || clock::since(self.liveness.last_received.load(Ordering::Relaxed)) < REPLY_TIME_MAX;
        while received > 0 && is_active() && clock::monotonic() < deadline {
            let (requests, now) = (self.received().msgs - received, clock::monotonic());
            if self.outbound.tally().msgs - delivered < requests.max(1) {
                answered_at = None;
            } else if now >= *answered_at.get_or_insert(now) + FOLLOW_UP_TIME {
                return;
            }
            tokio::time::sleep(REPLY_POLL_INTERVAL).await;
        }
    }

    /// Messages published by the client.
    #[must_use]
    pub(crate) fn received(&self) -> TrafficCount {
        let [msgs, bytes] = &self.received;
        TrafficCount { msgs: msgs.load(Ordering::Relaxed), bytes: bytes.load(Ordering::Relaxed) }
    }

    /// Everything that monitoring shows of it.
    #[must_use]
    pub fn view(&self) -> ConnectionView {
        let client = self.client();
        let round_trip = self.liveness.round_trip.load(Ordering::Relaxed);
        let last_received = self.liveness.last_received.load(Ordering::Relaxed);
        ConnectionView {
            cid: self.cid,
            remote: self.remote,
            started: self.started,
            idle: clock::since(last_received.max(self.outbound.delivered_at())),
            round_trip: (round_trip != 0).then(|| Duration::from_nanos(round_trip)),
            pending_bytes: self.outbound.pending(),
            received: self.received(),
            sent: self.outbound.tally(),
            stalls: self.stalls.load(Ordering::Relaxed),
            subscriptions: self.subscriber.subscriptions.lock().len(),
            stopped: None,
            reason: None,
            encryption: self.encryption().cloned(),
            kind: self.kind(),
            client,
        }
    }

    /// Its subscriptions, in no particular order.
    #[must_use]
    pub(crate) fn subscription_views(&self) -> Vec<SubscriptionView> {
        SubscriptionView::all_of(&self.subscriber, &self.client().account, self.cid)
    }
}

/// See [`SessionHandle::label`].
pub(crate) struct Label<'a>(&'a SessionHandle);

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(handle) = self;
        if let Some(client) = handle.websocket().and_then(|info| info.forwarded_for) {
            write!(f, "{client}/")?;
        }
        write!(f, "{} - cid:{}", handle.remote, handle.cid)
    }
}

/// Details of a TLS connection.
#[derive(Debug)]
pub struct Encryption {
    /// The version of TLS: `1.2` or `1.3`.
    pub version: &'static str,
    /// The cipher suite.
    pub cipher_suite: String,
    /// The certificates that the client presented, its own first.
    pub certificates: Vec<Certificate>,
    /// Whether the TLS handshake preceded INFO.
    pub is_first: bool,
}

/// A connection as monitoring shows it.
#[derive(Clone, Debug)]
pub struct ConnectionView {
    /// The connection's number.
    pub cid: u64,
    /// Where the client connects from.
    pub remote: SocketAddr,
    /// The client's identity and self-description.
    pub client: Arc<ClientInfo>,
    /// When it connected.
    pub started: Timestamp,
    /// When it ended, for connections that did.
    pub stopped: Option<Timestamp>,
    /// Why it ended.
    pub reason: Option<&'static str>,
    /// How it is encrypted, if it is.
    pub encryption: Option<Arc<Encryption>>,
    /// How it is connected.
    pub kind: ConnectionKind,
    /// The time since data was last received from it or a message was delivered to it.
    pub idle: Duration,
    /// The last measured round trip.
    pub round_trip: Option<Duration>,
    /// Bytes queued for it.
    pub pending_bytes: usize,
    /// Messages published by it.
    pub received: TrafficCount,
    /// Messages delivered to it.
    pub sent: TrafficCount,
    /// How often it was stalled for being faster than a subscriber.
    pub stalls: u64,
    /// How many subscriptions it has.
    pub subscriptions: usize,
}

/// A subscription as monitoring shows it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SubscriptionView {
    /// Its account.
    pub account: AccountName,
    /// The owning connection's number.
    pub cid: u64,
    /// The subject filter.
    pub subject: String,
    /// The queue group, or empty.
    pub queue: String,
    /// The client's name for it.
    pub sid: String,
    /// Messages delivered.
    pub msgs: u64,
    /// Removed after that many deliveries; 0 is never.
    pub max: u64,
}

impl SubscriptionView {
    /// The subscriptions of the connection `cid`, in any order.
    pub(crate) fn all_of(subscriber: &Subscriber, account: &AccountName, cid: u64) -> Vec<Self> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let subscriptions = subscriber.subscriptions.lock();
        let views = subscriptions.values().map(|subscription| Self {
            account: account.clone(),
            cid,
            subject: text(&subscription.filter),
            queue: text(&subscription.queue),
            sid: text(&subscription.sid),
            msgs: subscription.delivered(),
            max: subscription.max(),
        });
        views.collect()
    }
}
