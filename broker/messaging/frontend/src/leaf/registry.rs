//! The open links of a node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_cluster::Peers;
use levee_config::{Config, Listen};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_router::closing::CloseReason;
use levee_router::leaf::rules::FrontendSubjects;
use levee_router::leaf::{LOOP_PREFIX, Origin, Role};
use levee_router::outbound::TrafficCount;
use levee_router::{ConnectionKind, Subscriber};
use levee_runtime::{clock, nuid};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::remotes::{RemoteView, Remotes};
use super::settings::{PortTls, Settings};
use crate::admission::quota::ConnectionQuota;
use crate::listener::AcceptGate;
use crate::nats::{ConnectionView, Sessions, SubscriptionView};
use crate::server_link;
use crate::server_link::keep_alive::KeepAlive;

/// The leaf links of a node, and what their handshakes share.
pub struct LeafLinks {
    pub(super) sessions: Arc<Sessions>,
    pub(super) peers: Arc<Peers>,
    pub(super) gate: AcceptGate,
    pub(super) settings: watch::Sender<Arc<Settings>>,
    /// The accounts' `max_leafnodes`.
    pub(super) quota: ConnectionQuota,
    pub(super) handshakes: Arc<Semaphore>,
    /// The leaf ports of the cluster, as they are advertised.
    pub(super) urls: Mutex<Vec<String>>,
    /// Set before the first link opens.
    pub(super) frontend_subjects: ArcSwap<FrontendSubjects>,
    pub(super) remotes: Remotes,
    state: Mutex<State>,
    loop_id: String,
}

#[derive(Default)]
struct State {
    open: BTreeMap<u64, Arc<LinkHandle>>,
    closed: LeafTotals,
}

/// The server at the other end of a link.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Counterpart {
    pub(super) name: String,
    pub(super) cluster: String,
    /// The account that the link joins there.
    pub(super) account: String,
}

/// The shared part of an open link.
pub(super) struct LinkHandle {
    pub(super) id: u64,
    pub(super) subscriber: Arc<Subscriber>,
    pub(super) account: AccountName,
    pub(super) address: SocketAddr,
    pub(super) started: Timestamp,
    pub(super) counterpart: Counterpart,
    /// Whether the other server dialed.
    pub(super) is_accepted: bool,
    pub(super) received: Mutex<TrafficCount>,
    pub(super) keep_alive: KeepAlive,
}

/// A link as monitoring shows it.
#[derive(Clone, Debug)]
pub struct LeafView {
    /// The link's number.
    pub id: u64,
    /// The other server's name.
    pub name: String,
    /// The other server's address.
    pub address: SocketAddr,
    /// The local account.
    pub account: AccountName,
    /// Whether this node is the leaf.
    pub is_spoke: bool,
    /// Whether the interest of other links is kept from it.
    pub is_isolated: bool,
    /// The last round trip; zero before the first.
    pub round_trip: Duration,
    /// Messages from the other server.
    pub received: TrafficCount,
    /// Messages to the other server.
    pub sent: TrafficCount,
    /// The number of subjects and queue groups that the other server has announced.
    pub subscriptions: usize,
    /// Their subjects, if they were requested.
    pub subjects: Vec<String>,
}

/// The totals of all links since startup.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LeafTotals {
    /// Open links.
    pub links: usize,
    /// Messages from other servers.
    pub received: TrafficCount,
    /// Messages to other servers.
    pub sent: TrafficCount,
    /// Links cut off for being slow.
    pub slow_consumers: u64,
    /// Links cut off for not answering PING.
    pub stale_connections: u64,
}

impl LeafLinks {
    /// Starts without links. `listen` is the bound address of the leaf port. Fails if its certificates can't be used.
    pub fn new(
        config: &Config,
        listen: Option<Listen>,
        sessions: &Arc<Sessions>,
        peers: &Arc<Peers>,
        gate: &AcceptGate,
    ) -> Result<Arc<Self>, String> {
        let tls = config.leafnodes.tls.as_ref().map(PortTls::open).transpose()?;
        let settings = Settings::new(config, listen, tls, sessions);
        Ok(Arc::new(Self {
            sessions: Arc::clone(sessions),
            peers: Arc::clone(peers),
            gate: gate.clone(),
            urls: Mutex::new(settings.port.iter().flat_map(|port| port.urls.clone()).collect()),
            settings: watch::Sender::new(Arc::new(settings)),
            quota: ConnectionQuota::new(quotas(config)),
            handshakes: server_link::handshake_permits(),
            frontend_subjects: ArcSwap::default(),
            remotes: Remotes::default(),
            state: Mutex::default(),
            loop_id: nuid::generate(12),
        }))
    }

    /// The open links, oldest first.
    #[must_use]
    pub fn views(&self, with_subjects: bool) -> Vec<LeafView> {
        self.handles().iter().map(|link| link.view(with_subjects)).collect()
    }

    /// The open links, as `/connz` lists them beside the clients.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionView> {
        self.handles().iter().map(|link| link.connection()).collect()
    }

    /// The interest that the other servers have announced, in any order.
    #[must_use]
    pub fn subscriptions(&self) -> Vec<SubscriptionView> {
        let links = self.handles();
        links
            .iter()
            .flat_map(|link| SubscriptionView::all_of(&link.subscriber, &link.account, link.id))
            .collect()
    }

    /// The configured remotes.
    #[must_use]
    pub fn remotes(&self) -> Vec<RemoteView> {
        self.remotes.views()
    }

    /// The totals of open and closed links.
    #[must_use]
    pub fn totals(&self) -> LeafTotals {
        let state = self.state.lock();
        let mut totals = LeafTotals { links: state.open.len(), ..state.closed };
        state.open.values().for_each(|link| link.add_traffic(&mut totals));
        totals
    }

    /// When the certificate of the leaf port expires.
    #[must_use]
    pub fn certificate_not_after(&self) -> Option<Timestamp> {
        self.settings().port.as_ref()?.tls.as_ref()?.keyring.current().not_after
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.borrow())
    }

    /// Applies a reload. Open links notice it, and close if their terms have changed.
    pub(super) fn configure(&self, config: &Config) {
        let before = self.settings();
        let current = before.port.as_ref().and_then(|port| port.tls.clone());
        let tls = match &config.leafnodes.tls {
            Some(tls) if before.leaf.tls.as_ref() != Some(tls) => match PortTls::open(tls) {
                Ok(tls) => Some(tls),
                Err(reason) => return tracing::error!("keeping the current leafnodes settings: {reason}"),
            },
            Some(_) => current,
            None => None,
        };
        let listen = before.port.as_ref().map(|port| port.listen.clone());
        self.quota.change(quotas(config));
        self.settings.send_replace(Arc::new(Settings::new(config, listen, tls, &self.sessions)));
    }

    /// The subject that this node announces on all links of an account. If it comes back, the links form a loop.
    pub(super) fn loop_subject(&self, account: &AccountName) -> Vec<u8> {
        [LOOP_PREFIX, format!("{}{:016x}", self.loop_id, Origin::named(account, "").0).as_bytes()].concat()
    }

    /// The name that tags this node's interest and messages at a hub.
    pub(super) fn own_cluster(&self) -> String {
        self.peers.cluster_name().0
    }

    pub(super) fn handles(&self) -> Vec<Arc<LinkHandle>> {
        self.state.lock().open.values().cloned().collect()
    }

    /// Registers a link. It replaces an older one from the same leaf, whose end may not have been noticed yet.
    pub(super) fn register(&self, link: &Arc<LinkHandle>) {
        let mut state = self.state.lock();
        let is_identified =
            link.is_accepted && !link.counterpart.name.is_empty() && !link.counterpart.account.is_empty();
        for older in state.open.values().filter(|older| is_identified && older.is_accepted) {
            if older.account == link.account && older.counterpart == link.counterpart {
                tracing::warn!("{} - Replacing connection from same server", link.label());
                older.close(CloseReason::ClientClosed, "Duplicate Remote LeafNode Connection");
            }
        }
        state.open.insert(link.id, Arc::clone(link));
    }

    pub(super) fn unregister(&self, link: &LinkHandle) {
        let mut state = self.state.lock();
        state.open.remove(&link.id);
        link.add_traffic(&mut state.closed);
        let reason = link.subscriber.outbound.ended();
        state.closed.slow_consumers += u64::from(reason.is_some_and(CloseReason::is_slow_consumer));
        state.closed.stale_connections += u64::from(reason == Some(CloseReason::StaleConnection));
    }
}

impl LinkHandle {
    /// The start of its lines in the log.
    pub(super) fn label(&self) -> String {
        label(self.address, self.id)
    }

    /// Sends protocol lines after everything that was flushed to the link.
    pub(super) fn send(&self, lines: Vec<u8>) {
        server_link::send(&self.subscriber.outbound, lines);
    }

    /// Ends the link, with a final `-ERR` unless `error` is empty.
    pub(super) fn close(&self, reason: CloseReason, error: &str) {
        server_link::close(&self.subscriber.outbound, reason, error);
    }

    fn add_traffic(&self, totals: &mut LeafTotals) {
        totals.received += *self.received.lock();
        totals.sent += self.subscriber.outbound.tally();
    }

    fn connection(&self) -> ConnectionView {
        let outbound = &self.subscriber.outbound;
        let received = *self.received.lock();
        let subscriptions = self.subscriber.subscriptions.lock().len();
        ConnectionView {
            cid: self.id,
            remote: self.address,
            started: self.started,
            idle: clock::since(self.keep_alive.received_at().max(outbound.delivered_at())),
            round_trip: Some(self.keep_alive.round_trip()).filter(|measured| !measured.is_zero()),
            pending_bytes: outbound.pending(),
            received,
            sent: outbound.tally(),
            stalls: 0,
            subscriptions,
            stopped: None,
            reason: None,
            encryption: None,
            kind: ConnectionKind::Nats,
            client: self.subscriber.client(),
        }
    }

    fn view(&self, with_subjects: bool) -> LeafView {
        let (subscriptions, subjects) = {
            let owned = self.subscriber.subscriptions.lock();
            let subjects = owned.values().filter(|_| with_subjects);
            (owned.len(), subjects.map(|one| String::from_utf8_lossy(&one.filter).into_owned()).collect())
        };
        let end = self.subscriber.leaf.as_ref();
        let received = *self.received.lock();
        LeafView {
            id: self.id,
            name: self.counterpart.name.clone(),
            address: self.address,
            account: self.account.clone(),
            is_spoke: end.is_some_and(|end| end.role == Role::Leaf),
            is_isolated: end.is_some_and(|end| end.is_isolated),
            round_trip: self.keep_alive.round_trip(),
            received,
            sent: self.subscriber.outbound.tally(),
            subscriptions,
            subjects,
        }
    }
}

/// The start of a link's lines in the log, as on nats-server.
pub(super) fn label(address: SocketAddr, id: u64) -> String {
    format!("{address} - lid:{id}")
}

fn quotas(config: &Config) -> impl Iterator<Item = (AccountName, u64)> {
    config.accounts.iter().filter_map(|account| Some((account.name.clone(), account.limits.max_leafnodes?)))
}
