//! All sessions of the node: admission, cluster updates in INFO, listings and lame duck mode.

mod keep_alive;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use foldhash::HashMap;
use levee_auth::account_access::AccountAccess;
use levee_auth::hashing::Hashing;
use levee_auth::permissions::PermissionChecker;
use levee_auth::rate_limits::RateLimits;
use levee_auth::users::AuthConfig;
use levee_auth::{Authenticator, ExternalAuth, nkey};
use levee_cluster::Peers;
use levee_config::connection_limits::SessionLimits;
use levee_config::memory::Memory;
use levee_config::tls::Tls;
use levee_protocol::api::call;
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::{ServerInfo, encode};
use levee_reports::system::Server;
use levee_router::closing::CloseReason;
use levee_router::outbound::{Delivery, Outbound, TrafficCount};
use levee_router::{ConnectionKind, Router};
use levee_runtime::budget::{Budget, Share};
use levee_runtime::clock::{self, Clock};
use levee_runtime::net::descriptors::{self, Descriptor};
use levee_runtime::net::refusals::ConnectionLimit;
use levee_runtime::net::tcp::{self, ReadHalf, TcpStream, WriteHalf};
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use parking_lot::{Mutex, RwLock};

use crate::admission::Admission;
use crate::admission::quota::ConnectionQuota;
use crate::nats::listener_config::ListenerConfig;
use crate::nats::observer::ConnectionObserver;
use crate::nats::{ConnectionView, Session, SessionHandle, SubscriptionView, user_info};

/// The sessions of a node.
pub struct Sessions {
    router: Arc<Router>,
    clock: Clock,
    limits: ArcSwap<SessionLimits>,
    /// The settings of the client port. WebSocket connections carry their own.
    listener: ArcSwap<ListenerConfig>,
    /// Replace it before [`Self::change`], which makes the sessions check it again.
    pub(crate) account_access: ArcSwap<AccountAccess>,
    quota: ConnectionQuota,
    /// For the messages that clients and leaf nodes have not read yet.
    pub(crate) unread: ArcSwap<Budget>,
    rate_limits: RateLimits,
    domain_prefix: Option<Box<[u8]>>,
    hashing: Arc<Hashing>,
    external_auth: Arc<ExternalAuth>,
    info: RwLock<ServerInfo>,
    /// For auth callouts.
    server_tags: RwLock<Vec<String>>,
    other_urls: RwLock<Vec<String>>,
    other_websocket_urls: RwLock<Vec<String>>,
    alive: RwLock<HashMap<u64, Arc<SessionHandle>>>,
    /// Those of `alive` that are HTTP readers. Their frontend counts their sockets.
    readers: Mutex<HashMap<u64, Admission>>,
    closed: Mutex<Closed>,
    next_cid: AtomicU64,
    total_connections: AtomicU64,
    slow_consumers: AtomicU64,
    stale_connections: AtomicU64,
    stalls: AtomicU64,
    lame_duck: AtomicBool,
    /// For message traces.
    pub(super) peers: OnceLock<Arc<Peers>>,
    pub(super) observer: OnceLock<Weak<dyn ConnectionObserver>>,
    tasks: tasks::Scope,
}

levee_runtime::thread_safe! {
    Sessions: router, clock, limits, listener, account_access, quota, unread, rate_limits, domain_prefix,
    hashing, external_auth, info, server_tags, other_urls, other_websocket_urls, alive, readers, closed,
    next_cid, total_connections, slow_consumers, stale_connections, stalls, lame_duck, peers, observer, tasks
}

#[derive(Default)]
struct Closed {
    recent: VecDeque<ConnectionView>,
    /// The totals of all closed connections.
    accounts: BTreeMap<AccountName, Totals>,
}

/// The totals of all connections since startup.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Totals {
    /// Open connections.
    pub connections: usize,
    /// Connections since the start.
    pub total_connections: u64,
    /// Subscriptions of open connections.
    pub subscriptions: usize,
    /// Messages published by clients.
    pub received: TrafficCount,
    /// Messages delivered to clients.
    pub sent: TrafficCount,
    /// Clients cut off for being slow.
    pub slow_consumers: u64,
    /// Clients cut off for not answering PING.
    pub stale_connections: u64,
    /// Times that a producer was stalled for a slow client.
    pub stalls: u64,
}

impl Sessions {
    /// Starts without sessions. `info` is the INFO template; the per-client fields are filled in later.
    #[must_use]
    pub fn new(
        router: Arc<Router>,
        clock: Clock,
        limits: SessionLimits,
        auth: AuthConfig,
        mut info: ServerInfo,
    ) -> Arc<Self> {
        info.max_payload = limits.max_payload as u64;
        let quota = ConnectionQuota::new(limits.connection_quotas());
        info.auth_required = auth.advertises_auth_required();
        let hashing = Hashing::new(hashing_max());
        let external_auth = ExternalAuth::new(clock.clone());
        let authenticator = Authenticator::new(auth, Arc::clone(&hashing), Arc::clone(&external_auth));
        let listener = ListenerConfig::new(authenticator, limits.auth_timeout, limits.ping_interval);
        let rate_limits = RateLimits::default();
        rate_limits.configure(&limits.rates);
        let sessions = Arc::new(Self {
            rate_limits,
            unread: ArcSwap::new(Outbound::budget(Self::unread_bytes(&limits))),
            router,
            clock,
            limits: ArcSwap::from_pointee(limits),
            quota,
            domain_prefix: (!info.domain.is_empty())
                .then(|| format!("{}.", call::domain_prefix(&info.domain)).into_bytes().into()),
            listener: ArcSwap::from_pointee(listener),
            account_access: ArcSwap::default(),
            hashing,
            external_auth,
            info: RwLock::new(info),
            server_tags: RwLock::default(),
            other_urls: RwLock::new(Vec::new()),
            other_websocket_urls: RwLock::new(Vec::new()),
            alive: RwLock::new(HashMap::default()),
            readers: Mutex::default(),
            closed: Mutex::new(Closed::default()),
            next_cid: AtomicU64::new(1),
            total_connections: AtomicU64::new(0),
            slow_consumers: AtomicU64::new(0),
            stale_connections: AtomicU64::new(0),
            stalls: AtomicU64::new(0),
            lame_duck: AtomicBool::new(false),
            peers: OnceLock::new(),
            observer: OnceLock::new(),
            tasks: tasks::Scope::default(),
        });
        user_info::register(&sessions);
        let checks = keep_alive::run(Arc::downgrade(&sessions), sessions.check_interval());
        sessions.tasks.spawn("keep sessions alive", checks);
        sessions
    }

    /// Serves a connection that was just accepted.
    pub fn accept(self: &Arc<Self>, stream: TcpStream, remote: SocketAddr) {
        let (reader, writer) = match tcp::split(stream) {
            Ok(halves) => halves,
            Err(error) => {
                tracing::debug!("{remote} is gone before it was served: {error}");
                return;
            }
        };
        self.start_session(self.new_handle(Some(writer), remote), reader);
    }

    /// Sends INFO to a client, and serves it if it is admitted.
    pub(crate) fn start_session(self: &Arc<Self>, handle: Arc<SessionHandle>, reader: ReadHalf) {
        handle.outbound.push(&mut self.hello(&handle), TrafficCount::default(), Delivery::Direct);
        if self.admit(&handle) {
            self.serve(handle, reader);
        }
    }

    /// Creates the handle of a new client, without registering it. Without a writer, its output waits for
    /// [`Outbound::open`].
    pub(crate) fn new_handle(&self, writer: Option<WriteHalf>, remote: SocketAddr) -> Arc<SessionHandle> {
        let cid = self.next_client();
        let limits = self.limits.load();
        let outbound = Outbound::new(writer, limits.max_pending, limits.write_deadline);
        let outbound =
            Arc::new(outbound.within(&self.unread.load_full(), levee_config::memory::is_nearly_full));
        let handle = SessionHandle::new(cid, Arc::clone(&outbound), remote, self.clock.now());
        // No PING before the session reads.
        handle.liveness.next_ping.store(u64::MAX, Ordering::Relaxed);
        tasks::spawn("session write", outbound.write_when_needed());
        handle
    }

    /// Creates the handle of an HTTP reader. Nothing is written to it.
    pub(crate) fn new_http_handle(&self, remote: SocketAddr) -> Arc<SessionHandle> {
        let (cid, outbound) = (self.next_client(), Outbound::without_socket(0));
        outbound.open(None);
        let handle = SessionHandle::new(cid, Arc::new(outbound), remote, self.clock.now()).into_http();
        handle.liveness.next_ping.store(u64::MAX, Ordering::Relaxed);
        handle
    }

    /// The initial INFO line for a client.
    pub(crate) fn hello(&self, handle: &SessionHandle) -> Vec<u8> {
        let mut hello = Vec::with_capacity(512);
        let mut info = self.info_for(handle);
        if self.listener_of(handle).authenticator.config().needs_nonce() {
            info.nonce.clone_from(handle.nonce.get_or_init(nkey::nonce));
        }
        encode::info(&mut hello, &info);
        hello
    }

    /// Registers a client. Over `max_connections`, closes it with an error instead.
    pub(crate) fn admit(&self, handle: &Arc<SessionHandle>) -> bool {
        if !self.has_capacity_beside(0) {
            let has_files = descriptors::has_room(self.sockets());
            let limit = if has_files { ConnectionLimit::Server } else { ConnectionLimit::OpenFiles };
            limit.count_refusal();
            tracing::warn!("{} - {TOO_MANY}", handle.label());
            close_with(handle, CloseReason::MaximumConnectionsExceeded, TOO_MANY);
            return false;
        }
        self.alive.write().insert(handle.cid, Arc::clone(handle));
        tracing::debug!("{} - Client connection created", handle.label());
        true
    }

    /// Registers an HTTP reader.
    pub(crate) fn admit_reader(&self, handle: &Arc<SessionHandle>, admission: Admission) {
        self.readers.lock().insert(handle.cid, admission);
        self.alive.write().insert(handle.cid, Arc::clone(handle));
    }

    /// Whether another client could be admitted in addition to `others` unregistered ones.
    pub(crate) fn has_capacity_beside(&self, others: usize) -> bool {
        let (max, sockets) = (self.limits.load().max_connections, self.sockets() + others);
        (max == 0 || sockets < max) && descriptors::has_room(sockets)
    }

    /// Counts a socket that is no session against the file descriptors for connections. `None` if all are in use.
    #[must_use]
    pub fn descriptor(&self) -> Option<Descriptor> {
        let descriptor = Descriptor::take(self.sockets());
        if descriptor.is_none() {
            ConnectionLimit::OpenFiles.count_refusal();
        }
        descriptor
    }

    /// Like [`Self::descriptor`], for a connection to a webhook. Those have a small reserve.
    #[must_use]
    pub fn sink_descriptor(&self) -> Option<Descriptor> {
        Descriptor::take_for_sink(self.sockets())
    }

    /// How many sessions have a socket of their own.
    fn sockets(&self) -> usize {
        let readers = self.readers.lock().len();
        self.alive.read().len().saturating_sub(readers)
    }

    /// Serves an admitted client until it disconnects.
    pub(crate) fn serve(self: &Arc<Self>, handle: Arc<SessionHandle>, reader: ReadHalf) {
        let now = clock::ticks();
        handle.liveness.accepted.store(now, Ordering::Relaxed);
        let listener = self.listener_of(&handle);
        let timeout = listener.auth_timeout.max(tcp::HANDSHAKE_TIMEOUT);
        handle.liveness.first_op_due.store(now.saturating_add(nanos(timeout)), Ordering::Relaxed);
        listener.await_credentials(&handle);
        handle.liveness.next_ping.store(now + until_first_ping(&listener), Ordering::Relaxed);
        tasks::spawn("session read", Session::new(Arc::clone(self), handle, reader).run());
    }

    /// Monitoring views of the open connections, oldest first.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionView> {
        let mut views: Vec<_> = self.handles().iter().map(|handle| handle.view()).collect();
        views.sort_by_key(|view| view.cid);
        views
    }

    /// Monitoring views of the retained closed connections, oldest first.
    #[must_use]
    pub fn closed_connections(&self) -> Vec<ConnectionView> {
        self.closed.lock().recent.iter().cloned().collect()
    }

    /// Subscriptions of all open connections.
    #[must_use]
    pub fn subscriptions(&self) -> Vec<SubscriptionView> {
        self.handles().iter().flat_map(|handle| handle.subscription_views()).collect()
    }

    /// A number for a client or a leaf link, which `/connz` lists together.
    pub(crate) fn next_cid(&self) -> u64 {
        self.next_cid.fetch_add(1, Ordering::Relaxed)
    }

    fn next_client(&self) -> u64 {
        self.total_connections.fetch_add(1, Ordering::Relaxed);
        self.next_cid()
    }

    /// The account and the subscriptions of one open connection.
    #[must_use]
    pub fn subscriptions_of(&self, cid: u64) -> Option<(AccountName, Vec<SubscriptionView>)> {
        let handle = self.handle(cid)?;
        Some((handle.client().account.clone(), handle.subscription_views()))
    }

    /// The totals of all connections.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals {
            total_connections: self.total_connections.load(Ordering::Relaxed),
            slow_consumers: self.slow_consumers.load(Ordering::Relaxed),
            stale_connections: self.stale_connections.load(Ordering::Relaxed),
            stalls: self.stalls.load(Ordering::Relaxed),
            ..Totals::default()
        };
        for account in self.totals_by_account().into_values() {
            totals.connections += account.connections;
            totals.subscriptions += account.subscriptions;
            totals.received += account.received;
            totals.sent += account.sent;
        }
        totals
    }

    /// The totals of each account's connections. Accounts without any are missing.
    #[must_use]
    pub fn totals_by_account(&self) -> BTreeMap<AccountName, Totals> {
        let (handles, mut accounts) = {
            // The lock keeps connections from moving from open to closed meanwhile.
            let closed = self.closed.lock();
            (self.handles(), closed.accounts.clone())
        };
        for handle in handles {
            let totals = accounts.entry(handle.client().account.clone()).or_default();
            totals.connections += 1;
            totals.total_connections += 1;
            totals.received += handle.received();
            totals.sent += handle.outbound.tally();
            totals.subscriptions += handle.subscriber.subscriptions.lock().len();
        }
        accounts
    }

    /// Sets the client URLs of this node and the others, and notifies clients if they changed.
    pub(crate) fn set_connect_urls(&self, own: Vec<String>, others: Vec<String>) {
        self.other_urls.write().clone_from(&others);
        let is_notified = |client: &SessionHandle| client.websocket().is_none();
        self.change_urls(|info| &mut info.connect_urls, [own, others].concat(), is_notified);
    }

    /// Like [`Self::set_connect_urls`], for WebSocket ports and clients.
    pub(crate) fn set_websocket_urls(&self, own: Vec<String>, others: Vec<String>) {
        self.other_websocket_urls.write().clone_from(&others);
        let is_notified = |client: &SessionHandle| client.websocket().is_some();
        self.change_urls(|info| &mut info.ws_connect_urls, [own, others].concat(), is_notified);
    }

    fn change_urls(
        &self,
        known: fn(&mut ServerInfo) -> &mut Vec<String>,
        urls: Vec<String>,
        is_notified: fn(&SessionHandle) -> bool,
    ) {
        {
            let mut info = self.info.write();
            let known = known(&mut info);
            if *known == urls {
                return;
            }
            *known = urls;
        }
        self.broadcast_info(is_notified);
    }

    /// Changes the INFO template and notifies connected clients.
    pub(crate) fn change_info(&self, change: impl FnOnce(&mut ServerInfo)) {
        change(&mut self.info.write());
        self.broadcast_info(|_| true);
    }

    /// The INFO template, without the per-client fields.
    #[must_use]
    pub fn info(&self) -> ServerInfo {
        self.info.read().clone()
    }

    pub(crate) fn set_server_tags(&self, tags: &[String]) {
        *self.server_tags.write() = tags.to_vec();
    }

    pub(crate) fn server_tags(&self) -> Vec<String> {
        self.server_tags.read().clone()
    }

    /// This server, as it identifies itself in responses and events.
    pub fn server_summary(&self) -> Server {
        let info = self.info();
        Server {
            name: info.server_name,
            host: info.host,
            id: info.server_id,
            ver: info.version,
            jetstream: info.jetstream,
            flags: info.jetstream.into(),
            time: self.now(),
            cluster: info.cluster,
            domain: info.domain,
            ..Server::default()
        }
    }

    /// Announces lame duck mode, waits for `grace`, then closes the clients one by one over `spread`. Stop
    /// accepting clients before calling this. Workers are left to the node's stop, which waits for their acks.
    pub(crate) async fn lame_duck(&self, grace: Duration, spread: Duration) {
        self.lame_duck.store(true, Ordering::Relaxed);
        {
            let others = self.other_urls.read().clone();
            let others_by_websocket = self.other_websocket_urls.read().clone();
            let mut info = self.info.write();
            info.lame_duck_mode = true;
            info.connect_urls = others;
            info.ws_connect_urls = others_by_websocket;
        }
        self.broadcast_info(|_| true);
        tokio::time::sleep(grace).await;
        let (workers, mut handles): (Vec<_>, Vec<_>) =
            self.handles().into_iter().partition(|handle| self.router().is_worker(handle.cid));
        handles.extend(workers.into_iter().skip(LAST_WORKERS_MAX));
        let (mut rng, mut next) = (Rng::new(), clock::monotonic());
        let share = spread / u32::try_from(handles.len().max(1)).unwrap_or(u32::MAX);
        let (between, mut latest) = (share.min(CLOSE_SPACING_MAX), next);
        for handle in handles {
            latest += share;
            handle.wait_for_reply(latest).await;
            handle.outbound.end(CloseReason::ServerShutdown, &[]);
            // Between half of the interval and all of it, so that clients do not reconnect in step.
            next += between / 2 + (between / 2).mul_f64(rng.below(1000) as f64 / 1000.0);
            // A sleep takes a millisecond at least, in which many may be due.
            if clock::monotonic() < next {
                tokio::time::sleep_until(next).await;
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Closes all connections now, and waits up to `timeout` for their queued output to be written.
    pub(crate) async fn shutdown(&self, timeout: Duration) {
        self.tasks.stop();
        let handles = self.handles();
        for handle in &handles {
            handle.outbound.end(CloseReason::ServerShutdown, &[]);
        }
        let closed = async {
            for handle in &handles {
                handle.outbound.closed().await;
            }
        };
        let _ = tokio::time::timeout(timeout, closed).await;
    }

    /// The wall-clock time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Whether [`Self::lame_duck`] was called.
    #[must_use]
    pub fn is_lame_duck(&self) -> bool {
        self.lame_duck.load(Ordering::Relaxed)
    }

    /// A share of the budget for unread messages, for a buffer that belongs to no connection.
    #[must_use]
    pub fn unread_share(&self) -> Share {
        self.unread.load().share()
    }

    fn unread_bytes(limits: &SessionLimits) -> usize {
        Memory::of_process().unread_messages().max(limits.max_pending)
    }

    /// Applies new limits and authentication settings, and signals connected clients' sessions to
    /// reauthorize.
    pub fn change(&self, limits: SessionLimits, auth: AuthConfig) {
        let (max_connections, max_payload) = (limits.max_connections, limits.max_payload as u64);
        let auth_required = auth.advertises_auth_required();
        self.rate_limits.configure(&limits.rates);
        self.quota.change(limits.connection_quotas());
        let authenticator = self.authenticator(auth);
        self.listener.store(Arc::new(ListenerConfig::new(
            authenticator,
            limits.auth_timeout,
            limits.ping_interval,
        )));
        let unread_bytes = Self::unread_bytes(&limits);
        if unread_bytes != Self::unread_bytes(&self.limits.load_full()) {
            // Like `max_pending`, it applies to new connections.
            self.unread.store(Outbound::budget(unread_bytes));
        }
        self.limits.store(Arc::new(limits));
        let advertised = self.info();
        if (advertised.max_payload, advertised.auth_required) != (max_payload, auth_required) {
            self.change_info(|info| (info.max_payload, info.auth_required) = (max_payload, auth_required));
        }
        let mut handles = self.handles();
        self.close_over_quota(&handles);
        for reader in handles.extract_if(.., |handle| handle.kind() == ConnectionKind::Http) {
            if let Some(identity) = reader.identity.load_full()
                && let Some(admission) = self.readers.lock().get_mut(&reader.cid)
            {
                admission.renew(self, &identity);
            }
        }
        for handle in &handles {
            handle.reload_signal.signal();
        }
        // Busy sessions notice the signal through this invalidation.
        self.router.invalidate_routes();
        if max_connections > 0 && handles.len() > max_connections {
            handles.sort_unstable_by_key(|handle| Reverse(handle.cid));
            handles.truncate(handles.len() - max_connections);
            for handle in &handles {
                close_with(handle, CloseReason::MaximumConnectionsExceeded, TOO_MANY);
            }
            tracing::info!("Closed {} connections to fall within max_connections", handles.len());
        }
    }

    /// Closes the TLS connections of the client port whose keys `tls` does not allow.
    pub(crate) fn close_unpinned(&self, tls: &Tls) {
        for handle in self.handles() {
            if handle.kind() == ConnectionKind::Nats
                && handle.encryption().is_some()
                && !tls.pins(handle.certificate())
            {
                tracing::warn!("{} - closing the connection: certificate not pinned", handle.label());
                handle.outbound.end(CloseReason::AuthenticationFailure, &[]);
            }
        }
    }

    /// Closes the newest connections of each account that is over its quota.
    fn close_over_quota(&self, handles: &[Arc<SessionHandle>]) {
        let mut by_account = BTreeMap::<AccountName, Vec<&SessionHandle>>::new();
        for handle in handles.iter().filter(|handle| handle.outbound.ended().is_none()) {
            if let Some(identity) = &*handle.identity.load() {
                by_account.entry(identity.account.clone()).or_default().push(handle);
            }
        }
        for (account, mut clients) in by_account {
            let excess = self.quota.excess(&account, clients.len());
            clients.sort_unstable_by_key(|handle| Reverse(handle.cid));
            for handle in clients.into_iter().take(excess) {
                tracing::warn!("{} - maximum connections of account {account} exceeded", handle.label());
                close_with(handle, CloseReason::MaximumAccountConnectionsExceeded, super::ACCOUNT_FULL);
            }
        }
    }

    /// An authenticator for another port. All ports share the capacity for checking hashes.
    #[must_use]
    pub fn authenticator(&self, auth: AuthConfig) -> Authenticator {
        Authenticator::new(auth, Arc::clone(&self.hashing), Arc::clone(&self.external_auth))
    }

    /// Checks users that logged in earlier against a configuration.
    #[must_use]
    pub fn recorded_users(&self, config: &levee_config::Config) -> levee_auth::RecordedUsers {
        levee_auth::RecordedUsers::new(config, Arc::clone(&self.external_auth))
    }

    /// The identity of a connected client.
    #[must_use]
    pub fn identity(&self, cid: u64) -> Option<Arc<levee_auth::Identity>> {
        self.handle(cid)?.identity.load_full()
    }

    /// The account JWTs and the callout client, which all ports share.
    #[must_use]
    pub fn external_auth(&self) -> &ExternalAuth {
        &self.external_auth
    }

    /// The limits in force.
    #[must_use]
    pub fn limits(&self) -> Arc<SessionLimits> {
        self.limits.load_full()
    }

    /// The token buckets of accounts and users.
    #[must_use]
    pub(crate) fn rate_limits(&self) -> &RateLimits {
        &self.rate_limits
    }

    /// The connection quotas of accounts.
    #[must_use]
    pub fn quota(&self) -> &ConnectionQuota {
        &self.quota
    }

    /// The subject prefix of JetStream requests for this server's domain, if it has one.
    #[must_use]
    pub fn domain_prefix(&self) -> Option<&[u8]> {
        self.domain_prefix.as_deref()
    }

    /// The checker of a user's permissions, unless it has no restrictions.
    pub(crate) fn permission_checker(
        &self,
        permissions: Option<Arc<Permissions>>,
    ) -> Option<Arc<PermissionChecker>> {
        permissions.map(|permissions| Arc::new(PermissionChecker::new(permissions, self.domain_prefix())))
    }

    /// The node's router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// The current settings of a client's listener.
    pub(crate) fn listener_of(&self, handle: &SessionHandle) -> Arc<ListenerConfig> {
        handle.websocket().map_or(&self.listener, |websocket| &*websocket.listener).load_full()
    }

    pub(crate) fn info_for(&self, handle: &SessionHandle) -> ServerInfo {
        let mut info = self.info.read().clone();
        info.client_id = handle.cid;
        info.client_ip = handle.remote.ip().to_canonical().to_string();
        let of_user = handle.identity.load().as_ref().map(|identity| identity.limits).unwrap_or_default();
        if let Some(max) = self.limits.load().of(&handle.client().account).within(of_user).max_payload {
            info.max_payload = info.max_payload.min(max);
        }
        self.listener_of(handle).adapt_info(&mut info);
        info
    }

    pub(crate) fn count_stall(&self) {
        self.stalls.fetch_add(1, Ordering::Relaxed);
    }

    /// A session ended.
    pub(crate) fn on_closed(&self, handle: &Arc<SessionHandle>) {
        let reason = handle.outbound.ended().unwrap_or(CloseReason::ClientClosed);
        // Locked before `alive`, as when computing totals, and held until the client is recorded.
        let mut closed = self.closed.lock();
        if self.alive.write().remove(&handle.cid).is_none() {
            return;
        }
        self.readers.lock().remove(&handle.cid);
        let mut view = handle.view();
        view.stopped = Some(self.clock.now());
        view.reason = Some(reason.text());
        let of_account = closed.accounts.entry(view.client.account.clone()).or_default();
        of_account.total_connections += 1;
        of_account.received += view.received;
        of_account.sent += view.sent;
        of_account.slow_consumers += u64::from(reason.is_slow_consumer());
        let kept = self.limits.load().max_closed_clients.max(1);
        while closed.recent.len() >= kept {
            closed.recent.pop_front();
        }
        closed.recent.push_back(view.clone());
        drop(closed);
        self.announce_close(handle, &view, reason);
        if reason.is_slow_consumer() {
            self.slow_consumers.fetch_add(1, Ordering::Relaxed);
            tracing::warn!("{} - {}", handle.label(), reason.text());
        }
        tracing::debug!("{} - Client connection closed: {}", handle.label(), reason.text());
    }

    /// The open connection with this number.
    pub(super) fn handle(&self, cid: u64) -> Option<Arc<SessionHandle>> {
        self.alive.read().get(&cid).cloned()
    }

    pub(super) fn handles(&self) -> Vec<Arc<SessionHandle>> {
        self.alive.read().values().cloned().collect()
    }

    fn broadcast_info(&self, is_notified: fn(&SessionHandle) -> bool) {
        for handle in self.handles() {
            if handle.takes_info.load(Ordering::Relaxed) && is_notified(&handle) {
                let mut line = Vec::with_capacity(512);
                encode::info(&mut line, &self.info_for(&handle));
                handle.outbound.push(&mut line, TrafficCount::default(), Delivery::Task);
            }
        }
    }
}

/// The delay until the first PING, in nanoseconds, with jitter.
pub(super) fn until_first_ping(listener: &ListenerConfig) -> u64 {
    let first_ping = listener.ping_interval.min(FIRST_PING);
    let jitter = first_ping.mul_f64(Rng::new().below(1000) as f64 / 5000.0);
    nanos(first_ping + jitter)
}

fn close_with(handle: &SessionHandle, reason: CloseReason, error: &str) {
    let mut final_error = Vec::new();
    if matches!(handle.kind(), ConnectionKind::Nats | ConnectionKind::WebSocket) {
        encode::err(&mut final_error, error);
    }
    handle.outbound.end(reason, &final_error);
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX / 4)
}

/// Password hashes that are verified at the same time: where there are more than two cores, messages keep one of them.
fn hashing_max() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| (cores.get() - 1).max(2))
}

/// The error for a client over `max_connections`.
const TOO_MANY: &str = "maximum connections exceeded";
/// The first PING comes early, to measure the round trip.
const FIRST_PING: Duration = Duration::from_secs(2);
/// The most workers that lame duck mode leaves to the stop, after which they all reconnect at once.
const LAST_WORKERS_MAX: usize = 1024;
/// In lame duck mode, the closes of two idle clients are at most that far apart.
const CLOSE_SPACING_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use levee_auth::users::{Secret, User};
    use levee_router::MessageRef;

    use super::*;
    use crate::nats::testing::{Server, wait_until};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_timely_connect_may_wait_for_its_password_check() {
        let ann = User {
            name: "ann".into(),
            password: Secret::new(bcrypt::hash("pw", 4).unwrap()),
            account: AccountName::global(),
            permissions: None,
        };
        let timeout = Duration::from_secs(1);
        let limits =
            SessionLimits { auth_timeout: timeout, ping_interval: timeout, ..SessionLimits::default() };
        let server = Server::with(limits, AuthConfig { users: vec![ann], ..AuthConfig::default() });
        let mut others = Vec::new();
        for _ in 0..hashing_max() {
            others.push(server.sessions.hashing.acquire().await);
        }
        let connect = "CONNECT {\"user\":\"ann\",\"pass\":\"pw\",\"verbose\":false}\r\nPING\r\n";
        let mut stays = server.dial().await;
        stays.send(connect).await;
        let mut leaves = server.dial().await;
        leaves.send(connect).await;

        tokio::time::sleep(timeout * 2).await;
        drop(leaves);
        wait_until("the client that left is removed", || server.sessions.connections().len() == 1).await;
        drop(others);

        stays.expect("PONG\r\n").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_admitted_client_is_closed_if_its_password_check_times_out() {
        let users = |ann: &str| {
            let user = |name: &str, password: &str| User {
                name: name.into(),
                password: Secret::new(password),
                account: AccountName::global(),
                permissions: None,
            };
            AuthConfig { users: vec![user("ann", ann), user("bob", "pw")], ..AuthConfig::default() }
        };
        let server = Server::with(SessionLimits::default(), users("pw"));
        let mut ann = server.client_with(r#""user":"ann","pass":"pw""#).await;
        let mut bob = server.client_with(r#""user":"bob","pass":"pw""#).await;
        bob.send("SUB a 1\r\n").await;
        bob.expect_nothing().await;
        let mut others = Vec::new();
        for _ in 0..hashing_max() {
            others.push(server.sessions.hashing.acquire().await);
        }

        let limits = SessionLimits { auth_timeout: Duration::from_millis(50), ..SessionLimits::default() };
        server.sessions.change(limits, users(&bcrypt::hash("other", 4).unwrap()));
        ann.expect_end().await;
        bob.expect_nothing().await;
        bob.send("CONNECT {\"user\":\"ann\",\"pass\":\"pw\"}\r\n").await;
        bob.expect_end().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_previously_verified_secret_needs_no_permit() {
        let ann = User {
            name: "ann".into(),
            password: Secret::new(bcrypt::hash("pw", 4).unwrap()),
            account: AccountName::global(),
            permissions: None,
        };
        let auth = AuthConfig { users: vec![ann], ..AuthConfig::default() };
        let server = Server::with(SessionLimits::default(), auth);
        let options = r#""user":"ann","pass":"pw""#;
        server.client_with(options).await;
        let mut others = Vec::new();
        for _ in 0..hashing_max() {
            others.push(server.sessions.hashing.acquire().await);
        }

        server.client_with(options).await.expect_nothing().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_lame_duck_sends_very_many_clients_away_in_the_time_it_has() {
        let server = Server::start();
        let handle = |cid| {
            let outbound = Arc::new(Outbound::without_socket(1 << 20));
            (cid, SessionHandle::new(cid, outbound, server.address, Timestamp(1)))
        };
        server.sessions.alive.write().extend((1..=2000).map(handle));
        let (began, spread) = (clock::monotonic(), Duration::from_millis(200));

        server.sessions.lame_duck(Duration::ZERO, spread).await;

        assert!(clock::monotonic() - began <= spread);
        assert!(server.sessions.handles().iter().all(|handle| handle.outbound.ended().is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lame_duck_closes_a_client_after_the_reply_to_its_request() {
        let (server, one) = (Server::start(), TrafficCount { msgs: 1, bytes: 1 });
        let outbound = Arc::new(Outbound::without_socket(1 << 20));
        let handle = SessionHandle::new(1, Arc::clone(&outbound), server.address, Timestamp(1));
        handle.count_received(one);
        handle.liveness.last_received.store(clock::ticks(), Ordering::Relaxed);
        server.sessions.alive.write().insert(1, Arc::clone(&handle));
        let reply = async {
            for (request, after_ms) in [("get", 480), ("update", 5)] {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                handle.count_received(one);
                tokio::time::sleep(Duration::from_millis(100)).await;
                assert_eq!(outbound.ended(), None, "the {request} has no reply yet");

                outbound.push(&mut b"reply".to_vec(), one, Delivery::Task);
            }

            tokio::time::sleep(Duration::from_millis(30)).await;
            assert_eq!(outbound.ended(), Some(CloseReason::ServerShutdown));
        };
        tokio::join!(server.sessions.lame_duck(Duration::ZERO, Duration::from_secs(30)), reply);
    }

    #[tokio::test]
    async fn a_client_is_counted_also_while_it_leaves() {
        let server = Server::start();
        let outbound = Arc::new(Outbound::without_socket(1 << 20));
        let handle = SessionHandle::new(1, outbound, server.address, Timestamp(1));
        handle.count_received(TrafficCount { msgs: 1, bytes: 1 });
        let sessions = &server.sessions;
        sessions.alive.write().insert(1, Arc::clone(&handle));

        let counted = std::thread::scope(|scope| {
            // Blocks it from reporting its totals.
            let held_up = handle.subscriber.subscriptions.lock();
            scope.spawn(|| sessions.on_closed(&handle));
            while !sessions.alive.read().is_empty() {
                std::thread::yield_now();
            }
            let counting = scope.spawn(|| sessions.totals().received.msgs);
            std::thread::sleep(Duration::from_millis(20));
            drop(held_up);
            counting.join().unwrap()
        });

        assert_eq!(counted, 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_shutdown_waits_for_clients_that_still_have_to_read() {
        const COUNT: usize = 32;
        let server = Server::start();
        let mut client = server.client().await;
        client.send("SUB a 1\r\n").await;
        client.expect_nothing().await;
        let payload = "x".repeat(1 << 20);
        for _ in 0..COUNT {
            let message = MessageRef { subject: b"a", payload: payload.as_bytes(), ..MessageRef::default() };
            server.router.send_one(&AccountName::global(), b"a", message);
        }

        let shutdown = server.sessions.shutdown(Duration::from_secs(60));
        tokio::pin!(shutdown);
        let soon = tokio::time::timeout(Duration::from_millis(50), &mut shutdown).await;
        assert!(soon.is_err(), "over before the client has read anything");

        let reading = async {
            for _ in 0..COUNT {
                client.expect(&format!("MSG a 1 1048576\r\n{payload}\r\n")).await;
            }
            client.expect_end().await;
        };
        tokio::join!(shutdown, reading);
    }
}
