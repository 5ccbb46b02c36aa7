//! The dialing side: keeps one link to a remote open, on one of its configured or discovered addresses.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use levee_auth::Identity;
use levee_config::account_hash::AccountHashes;
use levee_config::tls::HandshakeFirst;
use levee_config::{LeafRemote, LeafUrl};
use levee_protocol::subject::Filter;
use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::leaf::Role;
use levee_runtime::clock;
use levee_runtime::net::tcp::{self, HANDSHAKE_TIMEOUT, TcpStream};
use levee_runtime::rng::Rng;
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::documents::{self, Connect, Info, SubjectLists};
use super::link::{Link, Terms};
use super::registry::{Counterpart, LeafLinks};
use super::{credentials, websocket};
use crate::admission::Admission;
use crate::encrypted::Halves;
use crate::server_link::connection::{Connection, HANDSHAKE_BYTES_MAX, READ_MIN};
use crate::server_link::decode::{Decoded, Dialect, Op, decode};
use crate::server_link::ending::Ending;
use crate::server_link::error::{HandshakeError, parse_info, remote_error};
use crate::server_link::{line, tls};
use crate::settings::host_and_port;

/// The pause after an error that only a change of the configuration ends, as on nats-server.
const MISCONFIGURED_PAUSE: Duration = Duration::from_secs(30);
/// How often the log repeats that a remote can't be reached.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most addresses that are taken from a hub.
const DISCOVERED_MAX: usize = 256;

/// Runs until dropped.
pub(super) async fn run(links: Arc<LeafLinks>, remote: LeafRemote) {
    let view = links.remotes.register(&remote);
    let mut dialer = Dialer { links, remote, discovered: Vec::new() };
    let mut turn = if dialer.remote.keeps_order { 0 } else { Rng::new().below(dialer.remote.urls.len()) };
    let mut logged: Vec<(LeafUrl, String, u64)> = Vec::new();
    loop {
        let urls: Vec<&LeafUrl> = dialer.remote.urls.iter().chain(&dialer.discovered).collect();
        let url = urls[turn % urls.len()].clone();
        turn = turn % urls.len() + 1;
        let cluster = dialer.links.own_cluster();
        let cause = match dialer.open(&url).await {
            Ok(mut link) => {
                logged.clear();
                view.lock().failure = None;
                let ending = link.run(renamed(&dialer.links, &cluster)).await;
                if let Some(info) = link.latest_info.take() {
                    dialer.discover(&url, &info);
                }
                ending.cause
            }
            Err(error) => {
                let cause = error.to_string();
                logged.retain(|(_, _, at)| clock::since(*at) < FAILURE_LOG_INTERVAL);
                if logged.len() < DISCOVERED_MAX
                    && !logged.iter().any(|known| (&known.0, &known.1) == (&url, &cause))
                {
                    tracing::warn!("Error trying to connect as leafnode to remote server \"{url}\": {cause}");
                    logged.push((url, cause.clone(), clock::ticks()));
                }
                cause
            }
        };
        let is_misconfigured = ["Loop detected", "same cluster name"].iter().any(|text| cause.contains(text));
        view.lock().failure = Some(cause);
        let pause =
            if is_misconfigured { MISCONFIGURED_PAUSE } else { dialer.links.settings().leaf.reconnect };
        // The leaves of a hub that restarts do not all return at the same moment.
        tokio::time::sleep(Rng::new().jitter(pause, 1.0..1.1)).await;
    }
}

/// Resolves when the nodes of a cluster without a configured name have agreed on another than `name`. A hub that knew
/// them by different names would send each the messages of the others.
async fn renamed(links: &LeafLinks, name: &str) -> Ending {
    let mut events = links.peers.events();
    while links.own_cluster() == name {
        // The name changes when a peer connects or changes its identity. The sender outlives the links.
        let _ = events.recv().await;
    }
    Ending::silent(CloseReason::ClientClosed, "the cluster's name has changed".to_owned())
}

struct Dialer {
    links: Arc<LeafLinks>,
    remote: LeafRemote,
    /// The other servers of the hub's cluster, with the scheme and credentials of the URL that led to them.
    discovered: Vec<LeafUrl>,
}

impl Dialer {
    /// Connects and runs the handshake. The error is for the log.
    async fn open(&mut self, url: &LeafUrl) -> Result<Link, HandshakeError> {
        let time_limit = self.remote.dial_timeout.unwrap_or_else(|| self.links.settings().leaf.dial_timeout);
        let dialed = tcp::connect((url.address.host.as_str(), url.address.port), time_limit).await;
        let stream = dialed.map_err(HandshakeError::of_dial)?;
        let (mut connection, hello) = self.greet(stream, url).await?;
        if hello.client_id == 0 || hello.leafnode_urls.is_none() {
            return Err(HandshakeError::WrongPort);
        }
        let connect = self.connect(url, &hello)?;
        let welcome = timeout(HANDSHAKE_TIMEOUT, introduce(&mut connection, &connect, &hello)).await;
        let welcome = welcome.map_err(|_| HandshakeError::ConnectTimeout)??;
        self.discover(url, &welcome);
        let terms = self.terms(hello, welcome)?;
        Ok(Link::open(&self.links, connection, terms, Admission::default(), Vec::new()))
    }

    /// Gets the hub's first INFO, with TLS and WebSocket before or after it.
    async fn greet(
        &self,
        mut stream: TcpStream,
        url: &LeafUrl,
    ) -> Result<(Connection, Info), HandshakeError> {
        let address = tcp::canonical(stream.peer_addr()?);
        let time_limit = self.remote.first_info_timeout;
        let no_info = |_| HandshakeError::InfoTimeout;
        let wants_tls = url.is_encrypted || self.remote.tls.is_some();
        let is_tls_first =
            self.remote.tls.as_ref().is_some_and(|tls| tls.common.handshake_first != HandshakeFirst::No);
        if !url.is_websocket && !is_tls_first {
            let hello = timeout(time_limit, read_plain_info(&mut stream)).await.map_err(no_info)??;
            if wants_tls && !hello.tls_required {
                return Err(HandshakeError::TlsNotOffered);
            }
            let halves = self.split(stream, url, hello.tls_required).await?;
            return Ok((Connection::new(halves, address, Dialect::Leaf), hello));
        }
        let mut connection =
            Connection::new(self.split(stream, url, wants_tls).await?, address, Dialect::Leaf);
        let greeted = async move {
            if url.is_websocket {
                connection = websocket::upgrade(connection, url).await?;
            }
            let (op, bytes) = connection.next().await?;
            Ok::<_, HandshakeError>((connection, expect_info(op, &bytes)?))
        };
        timeout(time_limit, greeted).await.map_err(no_info)?
    }

    /// Splits the connection, after a TLS handshake if `is_encrypted`.
    async fn split(
        &self,
        stream: TcpStream,
        url: &LeafUrl,
        is_encrypted: bool,
    ) -> Result<Halves, HandshakeError> {
        if !is_encrypted {
            return Ok(tcp::split(stream)?);
        }
        let settings = self.remote.tls.clone().unwrap_or_default();
        let configured = self.remote.urls.iter().filter(|_| !self.remote.urls.contains(url));
        let hosts: Vec<_> = configured.map(|url| url.address.host.as_str()).collect();
        Ok(tls::connect(stream, &settings, &url.address.host, &hosts).await?.0)
    }

    fn connect(&self, url: &LeafUrl, hello: &Info) -> Result<Connect, HandshakeError> {
        let (remote, server) = (&self.remote, self.links.sessions.info());
        // An older hub knows no functions. Only the hub can replace the one for its own account.
        let hashes = AccountHashes::of(remote.account.as_str());
        let expand = |filter: &Filter| hashes.expand(filter.as_str()).unwrap_or_else(|_| filter.to_string());
        let denied: Vec<String> = remote.deny_imports.iter().map(expand).collect();
        Ok(Connect {
            version: server.version,
            server_id: server.server_id,
            name: server.server_name,
            cluster: self.links.own_cluster(),
            domain: server.domain,
            remote_account: remote.account.to_string(),
            headers: hello.headers,
            jetstream: server.jetstream,
            is_hub: remote.is_hub,
            isolate: remote.requests_isolation,
            deny_pub: Some(denied).filter(|denied| !denied.is_empty()),
            ..credentials::present(remote, url, &hello.nonce)?
        })
    }

    fn terms(&self, hello: Info, welcome: Info) -> Result<Terms, HandshakeError> {
        let narrowed = |lists: &Option<SubjectLists>, denied: &[Filter]| {
            let mut grant = lists.as_ref().map(SubjectLists::grant).transpose()?.unwrap_or_default();
            grant.deny.extend(documents::deny_list(
                denied.iter().map(Filter::as_str),
                self.remote.account.as_str(),
                welcome.remote_account.as_str(),
            )?);
            Ok::<_, HandshakeError>(grant)
        };
        Ok(Terms {
            id: self.links.sessions.next_cid(),
            identity: Identity::unrestricted(self.remote.account.clone(), ""),
            counterpart: Counterpart {
                name: hello.server_name,
                cluster: hello.cluster,
                account: welcome.remote_account.clone(),
            },
            domain: hello.domain,
            role: if self.remote.is_hub { Role::Hub } else { Role::Leaf },
            is_isolated: self.remote.is_isolated,
            takes_headers: hello.headers,
            outbound: narrowed(&welcome.permissions.export, &self.remote.deny_exports)?,
            inbound: narrowed(&welcome.permissions.import, &self.remote.deny_imports)?,
            hub_permissions: Some(welcome.permissions),
            responses: None,
        })
    }

    /// Replaces the discovered addresses with those that the hub at `url` advertises.
    fn discover(&mut self, url: &LeafUrl, info: &Info) {
        let advertised = if url.is_websocket { &info.ws_connect_urls } else { &info.leafnode_urls };
        let Some(advertised) = advertised.as_ref().filter(|_| !self.remote.ignores_discovered) else {
            return;
        };
        let addresses =
            advertised.iter().take(DISCOVERED_MAX).map(|text| host_and_port(text, url.address.port));
        // A host becomes part of an HTTP request.
        let addresses = addresses.filter(|address| ServerName::try_from(address.host.as_str()).is_ok());
        let addresses =
            addresses.filter(|address| self.remote.urls.iter().all(|known| known.address != *address));
        self.discovered = addresses.map(|address| LeafUrl { address, ..url.clone() }).collect();
    }
}

/// Reads the first INFO from the bare socket, because TLS may follow it.
async fn read_plain_info(stream: &mut TcpStream) -> Result<Info, HandshakeError> {
    let mut buf = BytesMut::new();
    while buf.len() < HANDSHAKE_BYTES_MAX {
        buf.reserve(READ_MIN);
        if stream.read_buf(&mut buf).await? == 0 {
            return Err(HandshakeError::ClosedBeforeInfo);
        }
        // Further lines can only be updates of the hub's addresses, which the next INFO repeats.
        if buf.ends_with(b"\n")
            && let Decoded::Op(op, _) =
                decode(&buf, 0, 0, Dialect::Leaf).map_err(|_| HandshakeError::WrongPort)?
        {
            return expect_info(op, &buf);
        }
    }
    Err(HandshakeError::InfoTooLong)
}

/// Sends CONNECT, and returns the INFO with the link's account and permissions.
async fn introduce(
    connection: &mut Connection,
    connect: &Connect,
    hello: &Info,
) -> Result<Info, HandshakeError> {
    connection.send(&line("CONNECT", connect)).await?;
    if !hello.info_on_connect {
        // An old hub may send no INFO. The PONG then shows that it has accepted the link.
        connection.send(encode::PING).await?;
    }
    loop {
        let (op, len) = connection.peek().await?;
        match op {
            Op::Ping => connection.send(encode::PONG).await?,
            Op::Info { .. } | Op::Err { .. } => {
                let info = expect_info(op, &connection.buf)?;
                if info.connect_info || !hello.info_on_connect {
                    connection.buf.advance(len);
                    return Ok(info);
                }
            }
            _ if hello.info_on_connect => return Err(HandshakeError::NoInfo),
            _ => return Ok(hello.clone()),
        }
        connection.buf.advance(len);
    }
}

fn expect_info(op: Op, buf: &[u8]) -> Result<Info, HandshakeError> {
    match op {
        Op::Info { json } => parse_info(json, buf),
        Op::Err { text } => Err(remote_error(text, buf)),
        _ => Err(HandshakeError::WrongPort),
    }
}
