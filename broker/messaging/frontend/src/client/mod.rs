//! Hot path: a connection of another protocol than NATS, as the rest of the node sees it. It is one of the
//! [`Sessions`](crate::nats::Sessions), with their limits, permissions and monitoring. The router delivers to its inbox, and the
//! protocol writes to its socket.

mod held;
mod port;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use levee_auth::rate_limits::Turn;
use levee_auth::{ClientDetails, ConnectionType, Credentials, Identity, Rejection, TlsDetails};
use levee_protocol::ids::AccountName;
use levee_protocol::subject;
use levee_protocol::wire::quoted;
use levee_router::closing::CloseReason;
use levee_router::encoding::for_each_structured;
use levee_router::outbound::{Delivery, TrafficCount};
use levee_router::publisher::{Publisher, RouteId};
use levee_router::stage::Staged;
use levee_router::table::unsubscribe_all;
use levee_router::yield_budget::YieldBudget;
use levee_router::{ClientInfo, InboundItem, MessageRef, Subscription};
use levee_runtime::budget::Share;
use levee_runtime::clock;
use levee_runtime::net::tcp;

pub use self::held::{Offered, Wait};
use self::port::PortState;
pub use self::port::{AuthOverrides, ClientHandler, ClientPort};
use crate::admission::{self, Admission};
use crate::nats::SessionHandle;

/// Staged bytes after which a flush is due.
const STAGED_MAX: usize = 1 << 20;
/// Bytes in the socket's queue above which deliveries stay in the inbox, where publishers feel the backpressure.
const SOCKET_PENDING_MAX: usize = 1 << 20;
/// That limit falls to this as the server's budget for unread messages runs out.
const SOCKET_PENDING_MIN: usize = 64 << 10;
/// A topic has to fit into a subject, of at most 64 KiB, behind the prefix of a stream.
const SUBJECT_BYTES_MAX: usize = 32 << 10;
const VIOLATION_LOG_PAUSE: Duration = Duration::from_secs(1);

/// A connection to a [`ClientPort`] whose block has the type `S`. It is closed when it is dropped.
pub struct Client<S> {
    port: Arc<PortState<S>>,
    handle: Arc<SessionHandle>,
    settings: Arc<S>,
    info: Arc<ClientInfo>,
    limits: ClientLimits,
    /// The user name and password, for a reload.
    login: [String; 2],
    admission: Admission,
    publisher: Publisher,
    /// The messages since the last flush, for streams.
    chunk: Vec<u8>,
    destination: Vec<u8>,
    /// Whether a message was staged since the last flush.
    has_staged: bool,
    received: TrafficCount,
    budget: YieldBudget,
    should_flush: bool,
    was_congested: bool,
    /// [`clock::ticks`] of the last violation that was logged.
    violation_logged: Option<u64>,
}

/// The limits of the server, the account and the user together.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientLimits {
    /// Bytes of a message's header and payload.
    pub max_payload: usize,
    /// Bytes of a subject.
    pub max_subject: usize,
    /// Bytes that may wait for the client.
    pub max_pending: usize,
    /// Subscriptions of the connection.
    pub max_subscriptions: Option<u64>,
    /// Tokens of a subscription's subject.
    pub max_subscription_tokens: Option<usize>,
}

/// The permission to publish one message later.
#[derive(Debug)]
pub struct Reservation {
    /// What a weighted mapping has chosen.
    roll: Option<u8>,
}

/// Why a client may not connect or stay.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Denial {
    /// Its credentials are not, or no longer, valid. The cause is logged.
    Unauthorized,
    /// Its account takes no further connection here: it is at its limit, or its clients belong to another site.
    AccountFull,
}

/// What an idle connection wakes up for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Event {
    /// Messages may be ready to send, or a reload is pending.
    Ready,
    /// The node has closed the connection, or its socket has failed.
    Closed(CloseReason),
}

impl<S> Client<S> {
    fn new(port: &Arc<PortState<S>>, handle: Arc<SessionHandle>) -> Self {
        Self {
            port: Arc::clone(port),
            settings: port.settings.load_full(),
            info: handle.client(),
            limits: ClientLimits::default(),
            login: Default::default(),
            admission: Admission::default(),
            publisher: Publisher::new(Arc::clone(port.sessions.router()), Arc::clone(&handle.subscriber)),
            chunk: Vec::new(),
            destination: Vec::new(),
            has_staged: false,
            received: TrafficCount::default(),
            budget: YieldBudget::default(),
            should_flush: false,
            was_congested: false,
            violation_logged: None,
            handle,
        }
    }

    /// The prefix of log lines about this connection.
    #[must_use]
    pub fn label(&self) -> impl Display + '_ {
        self.handle.label()
    }

    /// Its number, and after [`Self::authenticate`] its account and user.
    #[must_use]
    pub fn info(&self) -> &ClientInfo {
        &self.info
    }

    /// The name of the listener that has accepted it. Empty for the block's first port.
    #[must_use]
    pub fn listener(&self) -> &str {
        &self.port.listener
    }

    /// The protocol's block, as of the last authentication.
    #[inline]
    #[must_use]
    pub fn settings(&self) -> &S {
        &self.settings
    }

    /// Its limits, as of the last authentication.
    #[inline]
    #[must_use]
    pub fn limits(&self) -> ClientLimits {
        self.limits
    }

    /// How long the client may take to log in.
    #[must_use]
    pub fn connect_timeout(&self) -> Duration {
        let auth = self.port.auth.load();
        let needs_credentials = auth.of(&self.handle).0.config().rejects_anonymous();
        if needs_credentials { auth.timeout } else { auth.timeout.max(tcp::HANDSHAKE_TIMEOUT) }
    }

    /// Checks the credentials, and joins the user's account. Must be called on the connection's task.
    pub async fn authenticate(&mut self, client_id: &str, user: &str, password: &str) -> Result<(), Denial> {
        self.handle.reload_signal.register_task().await;
        self.info = Arc::new(ClientInfo {
            name: client_id.to_owned(),
            kind: self.handle.kind(),
            ..(*self.info).clone()
        });
        self.login = [user, password].map(str::to_owned);
        self.reauthenticate().await?;
        if self.site_refusal().is_some() {
            return Err(Denial::AccountFull);
        }
        self.port.sessions.announce_connect(&self.handle);
        Ok(())
    }

    /// Why it may not stay in this site. When that begins, it [needs reauthorization](Self::needs_reauthorization), and is
    /// closed a moment later.
    #[must_use]
    pub fn site_refusal(&self) -> Option<String> {
        self.port.sessions.site_refusal(&self.handle)
    }

    /// Records how often it has promised to ping, for `levee site drill`. Zero means never.
    pub fn declare_ping_interval(&self, interval: Duration) {
        self.handle.liveness.pings.set_interval(if interval.is_zero() { Duration::MAX } else { interval });
    }

    /// Whether this site would turn it away whichever user it is, apart from those of the system account.
    #[must_use]
    pub fn is_refused_before_login(&self) -> bool {
        let (auth, sessions) = (self.port.auth.load(), &self.port.sessions);
        let (config, limits) = (auth.of(&self.handle).0.config(), sessions.limits());
        let is_refused = |account: &AccountName| sessions.router().homes().refusal(account).is_some();
        let has_refused_login = config.anonymous().map_or_else(
            || config.users.iter().any(|user| is_refused(&user.account)),
            |guest| is_refused(&guest.account),
        );
        has_refused_login
            && !config.is_external()
            && config
                .users
                .iter()
                .all(|user| user.account == limits.system_account || is_refused(&user.account))
    }

    /// See [`levee_auth::Authenticator::password_of`].
    #[must_use]
    pub fn password_of(&self, user: &str) -> Option<String> {
        self.port.auth.load().of(&self.handle).0.password_of(user).map(str::to_owned)
    }

    /// Whether the configuration was reloaded since the last call.
    #[must_use]
    pub fn needs_reauthorization(&self) -> bool {
        self.handle.reload_signal.take()
    }

    /// Checks the credentials against the current configuration, and applies its permissions and limits. The caller removes
    /// the subscriptions that are no longer allowed.
    pub async fn reauthenticate(&mut self) -> Result<(), Denial> {
        self.settings = self.port.settings.load_full();
        let auth = self.port.auth.load_full();
        let ((authenticator, connection), certificate) = (auth.of(&self.handle), self.handle.certificate());
        let given = self.credentials(*connection);
        let identity = match self.handle.identity.load_full() {
            Some(before) => authenticator.reauthenticate(&before, given, certificate).await,
            None => authenticator.authenticate(given, certificate).await,
        };
        let identity = identity.map_err(|rejection| self.report_rejection(&rejection))?;
        if self.publisher.account.is_some() {
            self.admission.renew(&self.port.sessions, &identity);
        } else {
            let admitted = Admission::of_client(&self.port.sessions, &self.handle, &identity);
            self.admission = admitted.map_err(|_| Denial::AccountFull)?;
        }
        self.join_account(identity);
        Ok(())
    }

    fn credentials(&self, connection: ConnectionType) -> Credentials<'_> {
        let (handle, [user, password]) = (&self.handle, &self.login);
        let client = ClientDetails {
            connection,
            address: Some(handle.remote.ip().to_canonical()),
            id: handle.cid,
            tls: handle.encryption().map(|tls| TlsDetails {
                version: tls.version,
                cipher_suite: &tls.cipher_suite,
                certificates: &tls.certificates,
            }),
            ..ClientDetails::default()
        }
        .named(&self.info.name);
        Credentials { user, password, token: password, client, ..Credentials::default() }
    }

    fn report_rejection(&self, rejection: &Rejection) -> Denial {
        let [user, _] = &self.login;
        self.handle.refused_user.get_or_init(|| user.clone());
        tracing::warn!("{} - authentication error - User {user:?}: {rejection}", self.label());
        Denial::Unauthorized
    }

    fn join_account(&mut self, identity: Identity) {
        let sessions = Arc::clone(&self.port.sessions);
        let of_node = sessions.limits();
        self.limits = ClientLimits {
            max_payload: self.admission.max_payload(),
            max_subject: of_node.max_control_line.min(SUBJECT_BYTES_MAX),
            max_pending: of_node.max_pending,
            max_subscriptions: self.admission.max_subscriptions(),
            max_subscription_tokens: Some(of_node.max_subscription_tokens).filter(|max| *max > 0),
        };
        if self.info.permissions != identity.permissions {
            self.set_permissions(&identity);
        }
        let described = ClientInfo::clone(&self.info);
        self.info =
            admission::join_account(&sessions, &self.handle, &mut self.publisher, identity, described);
        self.publisher.clear_routes();
    }

    fn set_permissions(&mut self, identity: &Identity) {
        let (sessions, subscriber) = (&self.port.sessions, &self.handle.subscriber);
        self.publisher.set_guard(sessions.permission_checker(identity.permissions.clone()));
        let subscriptions = subscriber.subscriptions.lock();
        if subscriptions.is_empty() {
            return;
        }
        if let Some(guard) = self.publisher.guard() {
            for subscription in subscriptions.values() {
                guard.prepare(&subscription.filter, &subscription.queue);
            }
        }
        subscriber.permissions_changed.store(true, Ordering::Relaxed);
        sessions.router().invalidate_routes();
    }

    /// Stages a message until [`Self::flush`]. Its subjects must be valid. Returns false if the user may not publish it.
    #[inline]
    pub fn publish(&mut self, message: MessageRef<'_>) -> bool {
        self.refresh_routes();
        self.count(message);
        let Some(route) = self.authorize(message.subject, message.reply) else { return false };
        self.stage(route, message);
        true
    }

    /// Staged messages refer to their routes, so these change only between flushes.
    #[inline]
    fn refresh_routes(&mut self) {
        if !self.has_staged {
            self.publisher.refresh_routes();
        }
    }

    #[inline]
    fn count(&mut self, message: MessageRef<'_>) {
        self.received += TrafficCount { msgs: 1, bytes: message.payload.len() as u64 };
    }

    #[inline]
    fn stage(&mut self, route: RouteId, message: MessageRef<'_>) {
        let item = InboundItem::append(&mut self.chunk, message);
        let staged = Staged { message, to: message.subject, tail: &[] };
        let published = self.publisher.publish(route, &staged, item, false);
        self.has_staged = true;
        self.count_work(published.copies);
    }

    #[inline]
    fn count_work(&mut self, copies: usize) {
        self.should_flush = self.budget.should_yield_after(copies + self.publisher.take_looked_up())
            || self.publisher.stage.staged() > STAGED_MAX
            || self.admission.is_charge_due(self.received);
    }

    /// The subject of the last message that was published or checked, after the account's mappings. Empty if one drops it.
    #[inline]
    #[must_use]
    pub fn destination(&self) -> &[u8] {
        &self.destination
    }

    /// Whether the user may publish a message later. Permissions to respond do not count, because they expire.
    pub fn may_publish(&mut self, subject: &[u8], reply: &[u8]) -> bool {
        if self.authorize(subject, reply).is_none() {
            return false;
        }
        let checked = if self.destination.is_empty() { subject } else { &self.destination };
        self.info.permissions.as_ref().is_none_or(|permissions| permissions.may_publish(checked))
    }

    #[inline]
    fn authorize(&mut self, subject: &[u8], reply: &[u8]) -> Option<RouteId> {
        let Ok(route) = self.publisher.authorize(subject, reply) else {
            self.log_violation(subject);
            return None;
        };
        self.set_destination(route, subject);
        Some(route)
    }

    #[inline]
    fn set_destination(&mut self, route: RouteId, subject: &[u8]) {
        self.destination.clear();
        self.destination.extend_from_slice(self.publisher.destination(route, subject).unwrap_or_default());
    }

    #[cold]
    fn log_violation(&mut self, subject: &[u8]) {
        if self.violation_logged.is_none_or(|logged| clock::since(logged) >= VIOLATION_LOG_PAUSE) {
            self.violation_logged = Some(clock::ticks());
            let (ClientInfo { account, user, .. }, subject) = (&*self.info, quoted(subject));
            tracing::warn!("{} - user {user:?} of {account} - Violation: Publish to {subject}", self.label());
        }
    }

    /// Whether much is staged, or the time slice or the rate limit is used up.
    #[inline]
    #[must_use]
    pub fn should_flush(&self) -> bool {
        self.should_flush
    }

    /// Sends the staged messages. Under backpressure, returns a future to await before publishing more.
    #[must_use]
    pub fn flush(&mut self) -> Option<BoxFuture<'static, ()>> {
        if !std::mem::take(&mut self.has_staged) && self.received.msgs == 0 {
            // This ends an unused turn.
            return self.admission.charge(self.received);
        }
        let mut full = Vec::new();
        self.publisher.flush_messages();
        if self.publisher.stage.has_sinks() {
            self.publisher.stage.flush_sinks(&self.info, &std::mem::take(&mut self.chunk).into(), &mut full);
        }
        self.chunk.clear();
        self.publisher.stage.flush_own();
        full.extend(self.publisher.stage.take_drain());
        let received = std::mem::take(&mut self.received);
        full.extend(self.charge(received));
        (self.budget, self.should_flush) = (YieldBudget::default(), false);
        let socket = (!full.is_empty()).then(|| Arc::clone(&self.handle.outbound))?;
        Some(Box::pin(async move {
            tokio::select! {
                _ = join_all(full) => {}
                () = socket.cut_off() => {}
            }
        }))
    }

    /// Counts messages that bypass [`Self::publish`]. Over a rate limit, returns a future to await before taking more.
    #[must_use]
    pub(crate) fn charge(&mut self, received: TrafficCount) -> Option<BoxFuture<'static, ()>> {
        self.record(received);
        self.admission.charge(received)
    }

    /// Whether the client has a rate limit, and must [wait](Self::take_turn) before its first publish.
    #[inline]
    #[must_use]
    pub fn needs_turn(&self) -> bool {
        self.admission.needs_turn()
    }

    /// Waits until the earlier messages under its rate limits are paid for. Other new clients then wait for its next flush. Returns
    /// early if it [needs reauthorization](Self::needs_reauthorization), and fails if the connection ends first.
    pub async fn take_turn(&mut self) -> Result<(), CloseReason> {
        self.admission.take_turn_of(&self.handle).await
    }

    /// After a pause of the server, the future to await before publishing what the client has sent meanwhile.
    #[inline]
    #[must_use]
    pub fn hold_after_pause(&self) -> Option<BoxFuture<'_, ()>> {
        self.port.sessions.router().pause_gate().hold()
    }

    /// Marks the client as active and counts messages for monitoring, but not against its rate limits.
    pub fn record(&self, received: TrafficCount) {
        self.handle.count_received(received);
        self.handle.liveness.last_received.store(clock::ticks(), Ordering::Relaxed);
    }

    /// For a protocol of batches: the future to await before each, if the client has a rate limit.
    #[must_use]
    pub fn turn(&self) -> Option<BoxFuture<'static, Turn>> {
        self.admission.turn()
    }

    /// Whether the user may subscribe to a filter, or receive a subject, in a queue group, which may be empty.
    #[must_use]
    pub fn may_subscribe(&self, filter: &[u8], queue: &[u8]) -> bool {
        self.info.permissions.as_ref().is_none_or(|permissions| permissions.may_subscribe(filter, queue))
    }

    /// The user's subscribe permissions that concern these filters. Users with the same text may receive the same subjects.
    pub fn subscribe_rules<'a>(&self, filters: impl Iterator<Item = &'a [u8]>) -> String {
        let Some(permissions) = &self.info.permissions else { return String::new() };
        let (grant, filters) = (&permissions.grant().subscribe, Vec::from_iter(filters));
        let rules =
            grant.allow.iter().map(|rule| ('+', rule)).chain(grant.deny.iter().map(|rule| ('-', rule)));
        rules
            .filter(|(_, rule)| {
                filters.iter().any(|filter| subject::collides(filter, rule.filter.as_bytes()))
            })
            .map(|(sign, rule)| format!("{sign}{rule}\n"))
            .collect()
    }

    /// Subscribes to those of at most two valid filters that the user may have. Their messages carry `number`. Requires that
    /// nothing is staged.
    pub fn subscribe<'a>(&mut self, number: u64, filters: impl Iterator<Item = &'a [u8]>, queue: &[u8]) {
        let (Some(account), router) = (&self.publisher.account, self.port.sessions.router()) else {
            return;
        };
        for (filter, sid) in filters.zip(sids(number)).filter(|(filter, _)| self.may_subscribe(filter, queue))
        {
            let (guard, owner) = (self.publisher.guard().cloned(), Arc::clone(&self.handle.subscriber));
            if guard.as_ref().is_some_and(|guard| guard.prepare(filter, queue)) {
                router.invalidate_routes();
            }
            let subscription = Subscription::new(account, filter, queue, &sid, owner, guard);
            self.handle.subscriber.subscriptions.lock().insert(sid, Arc::clone(&subscription));
            router.subscribe(&subscription);
        }
    }

    /// Ends the subscriptions with this number.
    pub fn unsubscribe(&mut self, number: u64) {
        let removed = sids(number).map(|sid| self.handle.subscriber.subscriptions.lock().remove(&sid));
        unsubscribe_all(self.port.sessions.router(), removed.into_iter().flatten().collect());
    }

    /// Takes the messages in the inbox, each with the number of its subscription.
    #[inline]
    pub fn receive(&self, mut visit: impl FnMut(u64, MessageRef<'_>)) {
        let inbox = &self.handle.subscriber.outbound;
        if inbox.pending() == 0 {
            return;
        }
        for buffer in inbox.take_queued() {
            for_each_structured(&buffer, |sid, message| {
                let digits = sid.iter().take_while(|byte| byte.is_ascii_digit());
                visit(digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0')), message);
            });
        }
    }

    /// The bytes that wait for the socket.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.handle.outbound.pending()
    }

    /// Whether deliveries have to wait for the socket. If so, [`Self::event`] waits for that too.
    pub fn is_congested(&mut self) -> bool {
        self.was_congested = self.handle.outbound.pending() > self.socket_mark();
        self.was_congested
    }

    fn socket_mark(&self) -> usize {
        let unused = self.handle.outbound.share().unused();
        unused.clamp(SOCKET_PENDING_MIN, SOCKET_PENDING_MAX).min(self.limits.max_pending / 4)
    }

    /// A share of the server's budget for unread messages, for a queue that the protocol keeps.
    #[must_use]
    pub fn unread_share(&self) -> Share {
        self.handle.outbound.share().sibling()
    }

    /// Writes or queues whole packets, and empties the buffer.
    pub fn send(&self, packets: &mut Vec<u8>, tally: TrafficCount) {
        // The limit of the inbox has applied to them.
        self.handle.outbound.allow_large_message(packets.len());
        self.handle.outbound.push(packets, tally, Delivery::Direct);
    }

    /// Like [`send`](Self::send), for one packet in several buffers.
    pub fn send_parts(&self, parts: Vec<Vec<u8>>, mut tally: TrafficCount) {
        self.handle.outbound.allow_large_message(parts.iter().map(Vec::len).sum());
        for mut part in parts.into_iter().filter(|part| !part.is_empty()) {
            self.handle.outbound.push(&mut part, std::mem::take(&mut tally), Delivery::Direct);
        }
    }

    /// Waits until there is something to do. Cancel safe.
    pub async fn event(&self) -> Event {
        let (socket, inbox) = (&self.handle.outbound, &self.handle.subscriber.outbound);
        let ready = async {
            if self.was_congested {
                socket.caught_up_to(self.socket_mark()).await
            } else {
                inbox.data_available().await
            }
        };
        let woken = async {
            tokio::select! {
                biased;
                () = ready => {}
                () = socket.cut_off() => {}
            }
        };
        self.handle.reload_signal.unless_signalled(woken).await;
        socket.ended().or_else(|| inbox.ended()).map_or(Event::Ready, Event::Closed)
    }

    /// Frees the buffers of a busy period, unless messages are staged.
    pub fn release_buffers(&mut self) {
        if self.received.msgs == 0 {
            if self.publisher.has_large_cache() {
                self.publisher.release_routes();
            }
            self.publisher.stage.drop_buffers();
            self.chunk = Vec::new();
        }
        self.handle.outbound.drop_buffers();
    }

    /// Ends the connection and its subscriptions. The first reason wins.
    pub fn close(&mut self, reason: CloseReason, last_words: &[u8]) {
        let handle = &self.handle;
        handle.reload_signal.unregister_task();
        handle.outbound.end(reason, last_words);
        // An abrupt reason frees the queued messages.
        handle.subscriber.outbound.end(CloseReason::ReadError, &[]);
        let subscriptions = std::mem::take(&mut *handle.subscriber.subscriptions.lock());
        unsubscribe_all(self.port.sessions.router(), subscriptions.into_values().collect());
        self.admission = Admission::default();
        self.port.sessions.on_closed(handle);
    }
}

impl<S> Drop for Client<S> {
    fn drop(&mut self) {
        self.close(CloseReason::ClientClosed, &[]);
    }
}

/// The ids of the two subscriptions with a number.
fn sids(number: u64) -> [Box<[u8]>; 2] {
    [number.to_string(), format!("{number}+")].map(|sid| sid.into_bytes().into())
}
