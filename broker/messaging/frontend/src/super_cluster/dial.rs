//! The dialing side: keeps one connection to another cluster open, on any of its addresses.

use std::sync::Arc;
use std::time::Duration;

use levee_config::Listen;
use levee_config::super_cluster::RemoteCluster;
use levee_protocol::wire::encode;
use levee_runtime::backoff::Backoff;
use levee_runtime::clock;
use levee_runtime::net::tcp::{self, HANDSHAKE_TIMEOUT};
use levee_runtime::rng::Rng;
use rand::seq::SliceRandom as _;
use tokio::time::timeout;

use super::documents::{Connect, Info};
use super::gossip::REPORT_LIFETIME;
use super::outbound;
use super::registry::ClusterGateway;
use crate::server_link::connection::Connection;
use crate::server_link::decode::{Dialect, Op};
use crate::server_link::error::{HandshakeError, parse_info, remote_error};
use crate::server_link::{line, tls};

const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_secs(1);
/// The pauses with `connect_backoff`, as in nats-server.
const BACKOFF: Backoff = Backoff::new(PAUSE, Duration::from_secs(30));
/// The pause after a connection that has worked. Messages are lost until the next one opens.
const PAUSE_AFTER_CLOSE: Duration = Duration::from_millis(20);
/// How often the log repeats that a cluster can't be reached.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until it is dropped, or until it forgets a discovered cluster.
pub(super) async fn run(gateway: Arc<ClusterGateway>, name: String) {
    let (mut failures, mut backoff, mut logged) = (0, BACKOFF, None);
    loop {
        let known = gateway
            .state
            .lock()
            .clusters
            .get(&name)
            .map(|known| (known.addresses(), known.config.clone(), Arc::clone(&known.is_back)));
        let Some((addresses, remote, is_back)) = known else { return };
        let dialer = Dialer { gateway: &gateway, name: &name, remote: remote.as_ref() };
        let (cause, has_worked) = match dialer.open_any(addresses).await {
            Ok((connection, info)) => {
                let began = clock::monotonic();
                logged = None;
                (outbound::run(&gateway, connection, info).await.cause, began.elapsed() > PAUSE)
            }
            Err(cause) => {
                if logged
                    .as_ref()
                    .is_none_or(|(known, at)| *known != cause || clock::since(*at) > FAILURE_LOG_INTERVAL)
                {
                    tracing::warn!("Error connecting to gateway {name:?}: {cause}");
                    logged = Some((cause.clone(), clock::ticks()));
                }
                (cause, false)
            }
        };
        failures = if has_worked { 0 } else { failures + 1 };
        if !dialer.record_failure(cause, failures) {
            return tracing::info!(
                "Gateway {name:?} is not configured and does not answer, so it is no longer dialed"
            );
        }
        let pause = if has_worked {
            backoff = BACKOFF;
            PAUSE_AFTER_CLOSE
        } else if gateway.settings().config.connect_backoff {
            backoff.next_delay()
        } else {
            PAUSE
        };
        // The servers of a cluster do not all return at the same moment.
        let _ = timeout(Rng::new().jitter(pause, 1.0..1.1), is_back.notified()).await;
    }
}

struct Dialer<'a> {
    gateway: &'a ClusterGateway,
    name: &'a str,
    remote: Option<&'a RemoteCluster>,
}

impl Dialer<'_> {
    /// False if the cluster is forgotten now.
    fn record_failure(&self, cause: String, failures: u64) -> bool {
        let retries = self.gateway.settings().config.connect_retries;
        let mut state = self.gateway.state.lock();
        let Some(cluster) = state.clusters.get_mut(self.name) else { return false };
        cluster.failure = cause;
        let is_kept = cluster.config.is_some()
            || !cluster.inbound.is_empty()
            || failures <= retries
            || cluster.reported.elapsed() < REPORT_LIFETIME;
        if !is_kept {
            state.clusters.remove(self.name);
        }
        is_kept
    }

    /// Tries the addresses in random order, which spreads this cluster's servers over the other's. The error is for the log.
    async fn open_any(&self, addresses: Vec<Listen>) -> Result<(Connection, Info), String> {
        let mut order: Vec<usize> = (0..addresses.len()).collect();
        order.shuffle(&mut rand::rng());
        let mut failures = Vec::new();
        for at in order {
            match self.open(&addresses[at]).await {
                Ok(opened) => return Ok(opened),
                Err(error) => failures.push((at, error)),
            }
        }
        // A server that refuses says more than one that is down. The choice is stable, so that the log does not repeat it.
        let is_silent =
            |error: &HandshakeError| matches!(error, HandshakeError::Io(_) | HandshakeError::DialTimeout);
        let telling = failures.iter().min_by_key(|(at, error)| (is_silent(error), *at));
        Err(telling.map_or_else(
            || "it has reported no address".to_owned(),
            |(at, error)| format!("{}: {error}", addresses[*at]),
        ))
    }

    async fn open(&self, address: &Listen) -> Result<(Connection, Info), HandshakeError> {
        let dialed = tcp::connect((address.host.as_str(), address.port), DIAL_TIMEOUT).await;
        let stream = dialed.map_err(HandshakeError::of_dial)?;
        let (remote_address, settings) = (tcp::canonical(stream.peer_addr()?), self.gateway.settings());
        let dial_tls = settings.dial_tls(self.remote);
        let (halves, cipher) = match &dial_tls {
            Some(dial_tls) => {
                let urls = self.remote.map_or(&[][..], |remote| &remote.urls);
                let is_discovered = urls.iter().all(|url| url.address != *address);
                let hosts: Vec<_> =
                    urls.iter().filter(|_| is_discovered).map(|url| url.address.host.as_str()).collect();
                let (halves, cipher) = tls::connect(stream, dial_tls, &address.host, &hosts).await?;
                (halves, Some(cipher))
            }
            None => (tcp::split(stream)?, None),
        };
        let mut connection = Connection::new(halves, remote_address, Dialect::Gateway);
        connection.cipher = cipher;
        let info = timeout(HANDSHAKE_TIMEOUT, self.read_info(&mut connection)).await;
        let info = info.map_err(|_| HandshakeError::GatewayInfoTimeout)??;
        let (own, login) = (self.gateway.info(), settings.login(self.name, address));
        let connect = Connect {
            user: login.map(|login| login.user.clone()).unwrap_or_default(),
            pass: login.map(|login| login.password.clone()).unwrap_or_default(),
            tls_required: dial_tls.is_some(),
            name: own.server_id.clone(),
            gateway: own.gateway.clone(),
            ..Connect::default()
        };
        let lines = [line("CONNECT", &connect), line("INFO", &own), encode::PING.to_vec()].concat();
        let accepted = timeout(HANDSHAKE_TIMEOUT, introduce(&mut connection, &lines)).await;
        accepted.map_err(|_| HandshakeError::ConnectTimeout)??;
        Ok((connection, info))
    }

    async fn read_info(&self, connection: &mut Connection) -> Result<Info, HandshakeError> {
        let info: Info = match connection.next().await? {
            (Op::Info { json }, bytes) => parse_info(json, &bytes)?,
            (Op::Err { text }, bytes) => return Err(remote_error(text, &bytes)),
            _ => return Err(HandshakeError::NoGatewayPort),
        };
        match () {
            () if info.gateway.is_empty() => Err(HandshakeError::NoGatewayPort),
            () if info.gateway != self.name => {
                Err(HandshakeError::OtherCluster(info.gateway.chars().take(100).collect()))
            }
            () if !info.gateway_iom => Err(HandshakeError::NotInterestOnly),
            () => Ok(info),
        }
    }
}

/// Sends this server's lines. Any response but `-ERR` shows that it is accepted, and stays in the buffer.
async fn introduce(connection: &mut Connection, lines: &[u8]) -> Result<(), HandshakeError> {
    connection.send(lines).await?;
    match connection.peek().await? {
        (Op::Err { text }, _) => Err(remote_error(text, &connection.buf)),
        _ => Ok(()),
    }
}
