//! What inbound and outbound connections share once they are open.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::time::Timestamp;
use levee_router::closing::CloseReason;
use levee_router::outbound::{Outbound, TrafficCount};
use levee_router::super_cluster::interest::ClusterInterest;
use levee_router::{ClientInfo, Subscriber, local_client};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;

use super::documents::Info;
use super::registry::ClusterGateway;
use crate::server_link;
use crate::server_link::connection::Connection;
use crate::server_link::ending::Ending;
use crate::server_link::input::Input;
use crate::server_link::keep_alive::KeepAlive;
use crate::server_link::tls::Cipher;

/// As on nats-server, a dead cluster is noticed sooner than a dead client.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// The shared part of an open connection.
pub(super) struct Handle {
    pub(super) subscriber: Arc<Subscriber>,
    pub(super) address: SocketAddr,
    pub(super) cipher: Option<Cipher>,
    /// The other server's first INFO.
    pub(super) other: Info,
    pub(super) started: Timestamp,
    /// The same in [`clock::ticks`].
    pub(super) opened: u64,
    pub(super) received: Mutex<TrafficCount>,
    pub(super) keep_alive: KeepAlive,
    /// Set for an outbound connection.
    pub(super) interest: Option<ClusterInterest>,
}

/// The side that has dialed.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Direction {
    /// This node, which sends messages on the connection.
    Outbound,
    /// The other server.
    Inbound,
}

/// Lists a connection until it is dropped, which closes the connection.
pub(super) struct Registration {
    pub(super) gateway: Arc<ClusterGateway>,
    pub(super) handle: Arc<Handle>,
}

impl Registration {
    /// Opens a connection after its handshake. Fails if its cluster is no longer known.
    pub(super) fn open(
        gateway: &Arc<ClusterGateway>,
        Connection { reader, writer, buf, address, cipher, .. }: Connection,
        other: Info,
        direction: Direction,
    ) -> Result<(Self, Input), Ending> {
        let sessions = &gateway.sessions;
        let outbound = Arc::new(Outbound::of_link(
            writer,
            sessions.limits().max_pending,
            gateway.settings().write_deadline,
        ));
        tasks::spawn("cluster gateway write", Arc::clone(&outbound).write_when_needed());
        let client = ClientInfo {
            name: other.server_name.clone(),
            ..ClientInfo::unnamed(local_client::next_cid(), address)
        };
        let subscriber = Subscriber::for_leaf(
            client,
            outbound,
            gateway.local.end(&other.gateway, !other.levee.is_empty()),
        );
        subscriber.headers.store(other.headers, Ordering::Relaxed);
        let handle = Arc::new(Handle {
            interest: (direction == Direction::Outbound)
                .then(|| ClusterInterest::new(sessions.router(), &subscriber)),
            subscriber,
            address,
            cipher,
            other,
            started: sessions.now(),
            opened: clock::ticks(),
            received: Mutex::default(),
            keep_alive: KeepAlive::default(),
        });
        let registration = Self { gateway: Arc::clone(gateway), handle };
        let Handle { other, .. } = &*registration.handle;
        if !gateway.register(&registration.handle) {
            return Err(Ending::silent(
                CloseReason::ClientClosed,
                "its cluster is no longer known".to_owned(),
            ));
        }
        tracing::info!("{} ({:?}) registered", registration.handle.label(), other.server_name);
        Ok((registration, Input::new(reader, buf)))
    }

    /// Runs `work` until it or the connection ends, and closes the connection.
    pub(super) async fn serve(self, work: impl Future<Output = Ending>) -> Ending {
        let Self { gateway, handle } = &self;
        let outbound = &handle.subscriber.outbound;
        // Cancel safe: the read loops wait only after they have flushed.
        let ending = tokio::select! {
            biased;
            ending = Ending::of_cut_off(outbound) => ending,
            ending = handle.keep_alive.run(&gateway.sessions, outbound, Duration::ZERO, PING_INTERVAL_MAX) => ending,
            ending = work => ending,
        };
        server_link::close(outbound, ending.reason, ending.error.as_deref().unwrap_or_default());
        if ending.is_ordinary() {
            tracing::info!("{} closed: {}", handle.label(), ending.cause);
        } else {
            tracing::warn!("{} closed: {}", handle.label(), ending.cause);
        }
        ending
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        server_link::close(&self.handle.subscriber.outbound, CloseReason::ClientClosed, "");
        self.gateway.unregister(&self.handle);
        self.handle.interest.iter().for_each(ClusterInterest::close);
    }
}

impl Handle {
    pub(super) fn id(&self) -> u64 {
        self.subscriber.cid
    }

    /// Sends protocol lines after everything that was flushed to the connection.
    pub(super) fn send(&self, lines: Vec<u8>) {
        server_link::send(&self.subscriber.outbound, lines);
    }

    /// The start of its lines in the log, as on nats-server.
    fn label(&self) -> String {
        let way = if self.interest.is_some() {
            "Outbound gateway connection to"
        } else {
            "Inbound gateway connection from"
        };
        format!("{} - gid:{} - {way} {:?}", self.address, self.id(), self.other.gateway)
    }
}
