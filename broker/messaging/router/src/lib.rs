//! Routes messages to local clients, interested peers and services.
//!
//! A publisher (a session, a peer's message stream, a consumer) looks up each subject once and keeps the
//! result in a [`route`] cache until interest in one of its subjects changes. It collects outgoing messages
//! in a [`stage`] and flushes once per read chunk. The router is the table behind those caches:
//!
//! | file | contents |
//! |---|---|
//! | [`table`] | subscriptions and remote interest, per account |
//! | [`subscriber`] | the receiving side of a client |
//! | [`encoding`] | the formats of delivered messages |
//! | [`publisher`] | the publishing side of a client |
//! | [`route`] | a publisher's route cache |
//! | [`queue_group`] | the draw among a queue group's members |
//! | [`stage`] | staged messages, per destination |
//! | [`crossing`] | subject mappings, and imports between accounts |
//! | [`pause_gate`] | holds back clients' messages after a pause of the process |
//! | [`server_traffic`] | an account's messages to and from other servers |
//! | [`yield_budget`] | how long a task runs before it yields |
//! | [`batch`] | the node's own messages: deliveries, responses, advisories |
//! | [`repeat`] | who gets a partition's advisory under the name of its stream |
//! | [`changes`] | recent interest changes, for selective cache invalidation |
//! | [`watchers`] | notifications of interest changes on a subject |
//! | [`local_client`] | a client inside this process |
//! | [`interest`] | interest propagation to and from peers |
//! | [`leaf`] | leaf links: their interest, and what crosses them |
//! | [`super_cluster`] | cluster gateways, which are leaf links for all accounts |
//! | `homes`, `misdirected` | which site serves an account's clients; those that write in the wrong one |
//! | [`outbound`], [`peer_queue`] | the write queues of clients and peers |
//! | [`services`], [`sink`] | the registry of services, such as JetStream, and how they receive publishes |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub(crate) mod batch;
pub mod buckets;
pub(crate) mod changes;
pub mod closing;
pub mod crossing;
pub mod encoding;
pub mod homes;
pub mod interest;
pub mod leaf;
pub mod local_client;
mod misdirected;
mod no_responders;
pub mod outbound;
pub mod pause_gate;
pub mod peer_frames;
pub mod peer_queue;
pub(crate) mod pending_flushes;
pub mod publisher;
pub mod queue_group;
mod repeat;
pub mod route;
pub mod server_traffic;
pub(crate) mod services;
pub(crate) mod sink;
pub mod stage;
pub mod stall_budget;
pub mod subscriber;
pub mod super_cluster;
pub mod table;
pub(crate) mod watchers;
pub mod yield_budget;

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use parking_lot::RwLock;
use tokio::sync::watch;

pub use self::batch::RouteBatch;
use self::changes::InterestLog;
use self::interest::LocalInterest;
use self::leaf::announcer::Source;
pub use self::no_responders::no_responders;
use self::outbound::TrafficCount;
use self::pause_gate::PauseGate;
use self::server_traffic::ServerTraffic;
use self::services::ServiceRegistry;
pub use self::services::{Resolved, Services, WorkerView};
pub use self::sink::{
    Arrival, ClientInfo, ConnectionKind, ImportOrigin, Inbound, InboundItem, RequestOrigin, Sink, SinkId,
};
pub use self::subscriber::Subscriber;
pub use self::table::{AccountTable, Subscription};
use self::table::{Interest, RemoteInterest, unsubscribe_all};
pub use self::watchers::InterestWatcher;
use self::watchers::Watchers;
use crate::peer_queue::Link;

/// Approximate size to which a node's reports on client messages and requests are truncated. Streams and
/// peers handle them like client publishes, but `max_payload` does not bound them.
pub const REPORT_BYTES_MAX: usize = 8 << 20;

/// The node's routing table.
pub struct Router {
    accounts: RwLock<HashMap<AccountName, Arc<AccountTable>, RandomState>>,
    /// The same tables in the order of their creation.
    tables: watch::Sender<Vec<Arc<AccountTable>>>,
    changes: InterestLog,
    services: ServiceRegistry,
    local_interest: LocalInterest,
    watchers: Watchers,
    crossings: crossing::registry::Registry,
    /// The cluster's name, if it has a cluster gateway.
    gateway_name: OnceLock<String>,
    homes: homes::Homes,
    misdirected: misdirected::Writers,
    pause_gate: PauseGate,
}

levee_runtime::thread_safe! {
    Router: accounts, tables, changes, services, local_interest, watchers, crossings, gateway_name, homes,
    misdirected, pause_gate
}

/// A borrowed message.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageRef<'a> {
    /// The subject in its control line.
    pub subject: &'a [u8],
    /// The reply subject; may be empty.
    pub reply: &'a [u8],
    /// The header block; empty if there is none.
    pub header: &'a [u8],
    /// The body.
    pub payload: &'a [u8],
}

impl MessageRef<'_> {
    /// What it adds to the counters of monitoring.
    #[inline]
    #[must_use]
    pub fn traffic(&self) -> TrafficCount {
        TrafficCount { msgs: 1, bytes: (self.header.len() + self.payload.len()) as u64 }
    }
}

impl Router {
    /// An empty table.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            accounts: RwLock::new(HashMap::default()),
            tables: watch::Sender::default(),
            changes: InterestLog::default(),
            services: ServiceRegistry::default(),
            local_interest: LocalInterest::default(),
            watchers: Watchers::default(),
            crossings: crossing::registry::Registry::default(),
            gateway_name: OnceLock::new(),
            homes: homes::Homes::default(),
            misdirected: misdirected::Writers::default(),
            pause_gate: PauseGate::default(),
        })
    }

    /// Registers services for the subjects that start with `prefix`, in one account or in all.
    pub fn register_services(
        &self,
        account: Option<AccountName>,
        prefix: &[u8],
        services: Arc<dyn Services>,
    ) {
        self.services.register(account, prefix, services);
        self.invalidate_routes();
    }

    /// The registered services of this type, for a part of the same server that calls them directly.
    #[must_use]
    pub fn find_services<T: Services>(&self) -> Option<Arc<T>> {
        self.services.find()
    }

    /// Registers services for all subjects of all accounts, as streams need.
    pub fn attach_services(&self, services: Arc<dyn Services>) {
        self.register_services(None, b"", services);
    }

    /// Stage many messages, then flush once. Used by consumers (deliveries), acks, API replies, advisories.
    #[must_use]
    pub fn batch(self: &Arc<Self>) -> RouteBatch {
        RouteBatch::new(Arc::clone(self))
    }

    /// Routes a single message; see [`RouteBatch::send`].
    pub fn send_one(self: &Arc<Self>, account: &AccountName, to: &[u8], message: MessageRef<'_>) -> usize {
        self.batch().send(account, to, message)
    }

    /// Publishes one message as a client would; see [`RouteBatch::publish`].
    pub fn publish_one(self: &Arc<Self>, account: &AccountName, message: MessageRef<'_>) -> usize {
        self.batch().publish(account, message)
    }

    /// Whether `subject` has a subscriber, here or on a connected peer. Streams do not count.
    #[must_use]
    pub fn has_interest(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.find_account(account).is_some_and(|table| table.has_interest(subject))
    }

    /// Like [`Self::has_interest`], for one queue group. An empty name matches all subscribers.
    #[must_use]
    pub fn has_group_interest(&self, account: &AccountName, subject: &[u8], group: &[u8]) -> bool {
        if group.is_empty() {
            return self.has_interest(account, subject);
        }
        self.find_account(account).is_some_and(|table| table.has_queue_interest(subject, group))
    }

    /// Like [`Self::has_interest`], ignoring wildcard subscriptions.
    #[must_use]
    pub fn has_literal_interest(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.find_account(account).is_some_and(|table| table.has_literal_interest(subject))
    }

    /// Which site serves each account's clients.
    pub fn homes(&self) -> &homes::Homes {
        &self.homes
    }

    /// Whether a session has pulled from a consumer.
    #[must_use]
    pub fn is_worker(&self, cid: u64) -> bool {
        self.services.is_worker(cid)
    }

    /// Tells the services that a [session](ClientInfo::is_session) has ended.
    pub fn on_disconnect(&self, cid: u64) {
        self.services.on_disconnect(cid);
    }

    /// Whether a stream lists exactly this subject, in the account or in one that imports the subject.
    #[must_use]
    pub fn is_stream_subject(&self, account: &AccountName, subject: &[u8]) -> bool {
        let lists =
            |table: &AccountTable, subject: &[u8]| self.services.is_stream_subject(&table.name, subject);
        let table = self.account(account);
        lists(&table, subject) || table.any_crossing(subject, &lists)
    }

    /// The watchers to notify when [`Self::has_interest`] may have changed for a subject.
    pub fn watchers(&self) -> &Watchers {
        &self.watchers
    }

    /// The table of an account, created on first use.
    #[must_use]
    pub fn account(&self, name: &AccountName) -> Arc<AccountTable> {
        if let Some(table) = self.find_account(name) {
            return table;
        }
        let mut accounts = self.accounts.write();
        let table = accounts.entry(name.clone()).or_insert_with(|| {
            let table = Arc::new(AccountTable::new(name.clone()));
            self.tables.send_modify(|tables| tables.push(Arc::clone(&table)));
            table
        });
        Arc::clone(table)
    }

    fn find_account(&self, name: &AccountName) -> Option<Arc<AccountTable>> {
        self.accounts.read().get(name).cloned()
    }

    /// Every account that was ever named, with the number of its subscriptions and peers' interests.
    #[must_use]
    pub fn accounts(&self) -> Vec<(AccountName, usize)> {
        self.accounts.read().values().map(|table| (table.name.clone(), table.len())).collect()
    }

    /// The messages that an account has exchanged with other servers since the start.
    #[must_use]
    pub fn server_traffic(&self, account: &AccountName) -> ServerTraffic {
        self.find_account(account).map(|table| *table.server_traffic.lock()).unwrap_or_default()
    }

    /// All interest that peers have announced.
    #[must_use]
    pub fn remote_interest(&self) -> Vec<(AccountName, Arc<RemoteInterest>)> {
        let (tables, mut all) = (self.tables.borrow().clone(), Vec::new());
        for table in tables {
            table.for_each(|interest| {
                if let Interest::Remote(remote) = interest {
                    all.push((table.name.clone(), Arc::clone(remote)));
                }
            });
        }
        all
    }

    /// The gate that a reader passes before it routes what a client or a link has sent.
    pub fn pause_gate(&self) -> &PauseGate {
        &self.pause_gate
    }

    /// The subjects that the server itself serves.
    pub fn services(&self) -> &ServiceRegistry {
        &self.services
    }

    /// The interest and service generations. Caches are valid while both are unchanged.
    pub fn generations(&self) -> (u64, u64) {
        (self.changes.count(), self.services.generation())
    }

    pub(crate) fn changes(&self) -> &InterestLog {
        &self.changes
    }

    /// The interest of this node's clients, as peers learn it.
    pub fn local_interest(&self) -> &LocalInterest {
        &self.local_interest
    }

    /// The name of this cluster, if it is part of a super-cluster.
    pub fn gateway_name(&self) -> Option<&str> {
        self.gateway_name.get().map(String::as_str)
    }

    /// The interest that is announced on leaf links and cluster gateways.
    pub fn leaves(&self) -> &leaf::Announcer {
        &self.local_interest.leaves
    }

    /// Returns a congested link, if any, to wait for before subscribing further.
    pub fn subscribe(&self, subscription: &Arc<Subscription>) -> Option<Arc<Link>> {
        subscription.table.insert(Interest::Local(Arc::clone(subscription)));
        self.changes.add([&*subscription.filter]);
        self.watchers.notify(&subscription.table.name, &subscription.filter);
        self.local_interest.added(&subscription.table.name, &subscription.filter, &subscription.queue)
    }

    pub(crate) fn unsubscribe(&self, subscription: &Arc<Subscription>) {
        subscription.close();
        if subscription.table.remove_local(subscription) {
            self.changes.add([&*subscription.filter]);
            self.watchers.notify(&subscription.table.name, &subscription.filter);
            self.withdraw(subscription);
        }
    }

    /// Notifies peers and leaf links of a subscription that was removed from its table.
    fn withdraw(&self, subscription: &Subscription) {
        if subscription.owner.leaf.is_some() {
            leaf::subscriptions::propagate(self, subscription, subscription.weight(), 0);
        } else {
            self.local_interest.removed(&subscription.table.name, &subscription.filter, &subscription.queue);
        }
    }

    /// Removes subscriptions that had their last delivery or were unsubscribed. Empties the list.
    pub fn subscriptions_ended(&self, ended: &mut Vec<Arc<Subscription>>) {
        for subscription in ended.iter() {
            let mut owned = subscription.owner.subscriptions.lock();
            if owned.get(&subscription.sid).is_some_and(|known| Arc::ptr_eq(known, subscription)) {
                owned.remove(&subscription.sid);
            }
        }
        if let [only] = &ended[..] {
            self.unsubscribe(only);
            ended.clear();
        } else {
            unsubscribe_all(self, std::mem::take(ended));
        }
    }

    pub(crate) fn add_remote(&self, table: &AccountTable, remote: &Arc<RemoteInterest>) {
        table.insert(Interest::Remote(Arc::clone(remote)));
        self.changes.add([&*remote.filter]);
        self.watchers.notify(&table.name, &remote.filter);
        let weight = remote.weight.load(Ordering::Relaxed);
        self.leaves().set(&table.name, &remote.filter, &remote.queue, Source::peer(remote), weight);
    }

    pub(crate) fn remove_remote(&self, table: &AccountTable, remote: &Arc<RemoteInterest>) {
        table.remove_remote(remote);
        self.changes.add([&*remote.filter]);
        self.watchers.notify(&table.name, &remote.filter);
        self.leaves().set(&table.name, &remote.filter, &remote.queue, Source::peer(remote), 0);
    }

    /// A link to a peer came up or broke.
    pub fn on_link_change(&self) {
        self.invalidate_routes();
        self.watchers.notify_all();
    }

    /// Invalidates all route caches.
    pub fn invalidate_routes(&self) {
        self.changes.invalidate_all();
    }
}
