//! The tasks that make connections: one dialer for each URL and service, and the accept loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use levee_config::Listen;
use levee_runtime::backoff::Backoff;
use levee_runtime::net::{tcp, udp};
use levee_runtime::{clock, tasks};
use metrics::counter;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::handshake::{self, Established, HandshakeError};
use super::refusal::Reason;
use super::remote::Remote;
use super::status::RECONNECTS;
use super::{Links, Service, Transport, connection};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), BACKOFF_MAX);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A dialer logs at most one failure in this time.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Accepted connections whose peer is not authenticated yet.
const HANDSHAKES_MAX: usize = 256;
/// With this many, a peer must first prove its address, so that forged addresses cannot take the rest.
const UNVALIDATED_HANDSHAKES_MAX: usize = 64;

/// Keeps connections to a URL until the returned scope is dropped.
pub(super) fn dial(
    links: &Arc<Links>,
    transport: &Transport,
    remote: &Arc<Remote>,
    url: &Listen,
) -> tasks::Scope {
    let scope = tasks::Scope::default();
    for service in Service::ALL {
        let dialer = Dialer {
            links: Arc::clone(links),
            transport: transport.clone(),
            remote: Arc::clone(remote),
            address: url.to_string(),
            service,
            failures: 0,
            logged: None,
        };
        scope.spawn("dial a site", dialer.run());
    }
    scope
}

struct Dialer {
    links: Arc<Links>,
    transport: Transport,
    remote: Arc<Remote>,
    address: String,
    service: Service,
    /// Failed attempts so far. Selects among the addresses of a name.
    failures: usize,
    /// The last logged failure.
    logged: Option<(Instant, String)>,
}

impl Dialer {
    async fn run(mut self) {
        let (mut backoff, mut was_connected) = (BACKOFF, false);
        loop {
            let started = clock::monotonic();
            match self.attempt().await {
                Ok(established) => {
                    if std::mem::replace(&mut was_connected, true) {
                        counter!(RECONNECTS, "site" => self.remote.site.clone()).increment(1);
                    }
                    connection::run(&self.links, established).await;
                    // A connection that ends at once counts as a failure.
                    if started.elapsed() > BACKOFF_MAX {
                        backoff = BACKOFF;
                    }
                }
                Err(error) => self.report(error),
            }
            // Counted from the start of the attempt: one that timed out has waited already.
            tokio::time::sleep_until(started + backoff.next_jittered()).await;
        }
    }

    async fn attempt(&self) -> Result<Established, HandshakeError> {
        let found = udp::resolve(&self.address).await.map_err(HandshakeError::failed)?;
        let address = found.get(self.failures % found.len().max(1));
        let address = address.ok_or_else(|| HandshakeError::failed("the host has no address"))?;
        let connecting =
            self.transport.connect(*address, &self.remote.tls_name).map_err(HandshakeError::failed)?;
        handshake::initiate(&self.links, &self.remote, self.service, connecting).await
    }

    fn report(&mut self, HandshakeError { refused, cause }: HandshakeError) {
        let (site, address) = (&self.remote.site, &self.address);
        self.failures += 1;
        self.remote.set_error(format!("quic://{address}: {cause}"));
        if let Some(reason) = refused {
            let what = format_args!("the server of site {site} at quic://{address}: {cause}");
            self.links.refusals.record(site, reason, what);
            return;
        }
        // Both dialers of a URL fail alike, so one of them logs.
        let is_news = |(at, logged): &(Instant, String)| {
            at.elapsed() > if *logged == cause { FAILURE_LOG_INTERVAL } else { BACKOFF_MAX }
        };
        if self.service == Service::Api && self.logged.as_ref().is_none_or(is_news) {
            tracing::warn!("site link: cannot connect to site {site} at quic://{address}: {cause}");
            self.logged = Some((clock::monotonic(), cause));
        }
    }
}

/// Accepts connections until the transport is closed.
pub(super) async fn accept(links: &Arc<Links>, transport: &Transport) {
    let Some(listener) = transport.listener() else { return };
    if let Ok(address) = listener.local_addr() {
        tracing::info!("Listening for site links on {address}");
    }
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = listener.accept().await {
        let from = tcp::canonical(incoming.remote_address());
        let is_busy = HANDSHAKES_MAX - handshakes.available_permits() >= UNVALIDATED_HANDSHAKES_MAX;
        if is_busy && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() else {
            let what = format_args!("a connection from {from}: {HANDSHAKES_MAX} handshakes are in progress");
            links.refusals.record("", Reason::Overloaded, what);
            incoming.refuse();
            continue;
        };
        let (links, transport) = (Arc::clone(links), transport.clone());
        tasks::spawn("connection from a site", async move {
            let established = async {
                let config = transport.server_config().map_err(HandshakeError::failed)?;
                handshake::respond(&links, incoming.accept_with(config)?).await
            };
            let established = established.await;
            drop(permit);
            match established {
                Ok(established) => connection::run(&links, established).await,
                Err(error) => report_accept(&links, from, &error),
            }
        });
    }
}

fn report_accept(links: &Links, from: SocketAddr, HandshakeError { refused, cause }: &HandshakeError) {
    match refused {
        Some(reason) => links.refusals.record("", *reason, format_args!("a connection from {from}: {cause}")),
        None => tracing::debug!("site link: the handshake with {from} failed: {cause}"),
    }
}
