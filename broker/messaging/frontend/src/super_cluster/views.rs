//! The cluster gateway as monitoring shows it, and its problems.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use levee_config::Listen;
use levee_protocol::time::{Nanos, Timestamp};
use levee_reports::problemz::{Affected, Problem, kinds};
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::super_cluster::interest::{ClusterInterest, InterestView};

use super::handle::Handle;
use super::registry::ClusterGateway;

/// Another cluster.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// Its name.
    pub name: String,
    /// Whether the configuration lists it. Otherwise it was discovered.
    pub is_configured: bool,
    /// Its known addresses.
    pub addresses: Vec<Listen>,
    /// Why there is no outbound connection.
    pub failure: Option<String>,
    /// The connection on which this server sends messages there.
    pub outbound: Option<ConnectionView>,
    /// The connections on which its servers send messages here, oldest first.
    pub inbound: Vec<ConnectionView>,
    /// Messages to it, on open and closed connections.
    pub sent: TrafficCount,
    /// Messages from it, on open and closed connections.
    pub received: TrafficCount,
}

/// An open connection.
#[derive(Clone, Debug)]
pub struct ConnectionView {
    /// The connection's number.
    pub id: u64,
    /// The other server's id.
    pub server_id: String,
    /// The other server's name.
    pub server_name: String,
    /// The other server's address.
    pub address: SocketAddr,
    /// The version of TLS and the cipher suite, if it is encrypted.
    pub cipher: Option<(&'static str, String)>,
    /// When it opened.
    pub started: Timestamp,
    /// When the other server last sent anything.
    pub last_activity: Timestamp,
    /// The last round trip; zero before the first.
    pub round_trip: Duration,
    /// Bytes that wait to be written.
    pub pending_bytes: u64,
    /// The number of subjects and queue groups that the other cluster has announced on it.
    pub subscriptions: usize,
    /// That interest by account, in the order of their names.
    pub accounts: Vec<InterestView>,
    /// Messages to the other server.
    pub sent: TrafficCount,
    /// Messages from the other server.
    pub received: TrafficCount,
}

/// The totals of some connections.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ClusterGatewayTotals {
    /// Messages to other clusters.
    pub sent: TrafficCount,
    /// Messages from other clusters.
    pub received: TrafficCount,
    /// Connections cut off for being slow.
    pub slow_consumers: u64,
    /// Connections cut off for not answering PING.
    pub stale_connections: u64,
}

impl ClusterGatewayTotals {
    pub(super) fn add(&mut self, connection: &Handle) {
        let outbound = &connection.subscriber.outbound;
        self.sent += outbound.tally();
        self.received += *connection.received.lock();
        self.slow_consumers += u64::from(outbound.ended().is_some_and(CloseReason::is_slow_consumer));
        self.stale_connections += u64::from(outbound.ended() == Some(CloseReason::StaleConnection));
    }

    fn with<'a>(mut self, connections: impl Iterator<Item = &'a Arc<Handle>>) -> Self {
        connections.for_each(|connection| self.add(connection));
        self
    }
}

impl ClusterGateway {
    /// The other clusters in the order of their names, with or without the subjects that they have announced.
    #[must_use]
    pub fn views(&self, with_subjects: bool) -> Vec<ClusterView> {
        let state = self.state.lock();
        let clusters = state.clusters.iter().map(|(name, cluster)| {
            let ClusterGatewayTotals { sent, received, .. } = cluster.closed.with(cluster.connections());
            let view = ClusterView {
                name: name.clone(),
                is_configured: cluster.config.is_some(),
                addresses: cluster.addresses(),
                failure: cluster.outbound.is_none().then(|| cluster.failure.clone()),
                outbound: None,
                inbound: cluster.inbound.values().map(|inbound| inbound.view(false)).collect(),
                sent,
                received,
            };
            (view, cluster.outbound.clone())
        });
        #[expect(clippy::needless_collect, reason = "ends the borrow of the lock")]
        let clusters: Vec<_> = clusters.collect();
        // The interest may be large, and inbound connections need this lock.
        drop(state);
        let complete = |(view, outbound): (ClusterView, Option<Arc<Handle>>)| ClusterView {
            outbound: outbound.map(|outbound| outbound.view(with_subjects)),
            ..view
        };
        clusters.into_iter().map(complete).collect()
    }

    /// The totals of all connections since startup.
    #[must_use]
    pub fn totals(&self) -> ClusterGatewayTotals {
        let state = self.state.lock();
        state.closed.with(state.clusters.values().flat_map(|cluster| cluster.connections()))
    }

    /// The number of servers in other clusters that answer requests in the system account.
    #[must_use]
    pub fn remote_servers(&self) -> usize {
        let outbound: Vec<_> =
            self.state.lock().clusters.values().map(|cluster| cluster.outbound.clone()).collect();
        outbound.iter().flatten().filter_map(|one| one.interest.as_ref()).map(ClusterInterest::servers).sum()
    }

    /// The bound address of the port.
    #[must_use]
    pub fn listen(&self) -> &Listen {
        &self.listen
    }

    /// When the certificate of the port expires.
    #[must_use]
    pub fn certificate_not_after(&self) -> Option<Timestamp> {
        self.tls.as_ref()?.0.current().not_after
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |cluster: &str, cause: String| {
            kinds::CLUSTER_GATEWAY_DOWN
                .of(Affected { remote_cluster: Some(cluster.to_owned()), ..Affected::default() }, cause)
        };
        let mut problems = Vec::new();
        for ClusterView { name, failure, outbound, .. } in self.views(false) {
            let overflowed = outbound
                .iter()
                .flat_map(|outbound| &outbound.accounts)
                .find(|account| account.has_overflowed);
            let overflow = overflowed.map(|InterestView { account, .. }| {
                format!("cluster {name:?} has too many subscriptions in account {account}, so its new queue groups get no messages")
            });
            let failure = failure.map(|cause| format!("there is no connection to cluster {name:?}: {cause}"));
            problems.extend(failure.or(overflow).map(|cause| problem(&name, cause)));
        }
        let without = self.state.lock().servers_without.join(", ");
        if !without.is_empty() {
            let cause = format!(
                "these servers have no `gateway` block, so their clients and streams reach no other cluster: {without}"
            );
            problems.push(problem(&self.settings().config.name, cause));
        }
        problems
    }
}

impl Handle {
    fn view(&self, with_subjects: bool) -> ConnectionView {
        let mut accounts =
            self.interest.as_ref().map(|interest| interest.views(with_subjects)).unwrap_or_default();
        accounts.sort_by(|one, other| one.account.cmp(&other.account));
        ConnectionView {
            id: self.id(),
            server_id: self.other.server_id.clone(),
            server_name: self.other.server_name.clone(),
            address: self.address,
            cipher: self.cipher.clone(),
            started: self.started,
            last_activity: self.started.plus(Nanos(
                i64::try_from(self.keep_alive.received_at().saturating_sub(self.opened)).unwrap_or(0),
            )),
            round_trip: self.keep_alive.round_trip(),
            pending_bytes: self.subscriber.outbound.pending() as u64,
            subscriptions: accounts.iter().map(|account| account.subscriptions).sum(),
            accounts,
            sent: self.subscriber.outbound.tally(),
            received: *self.received.lock(),
        }
    }
}
