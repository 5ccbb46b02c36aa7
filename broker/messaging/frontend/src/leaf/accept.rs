//! The accepting side of the handshake: INFO, TLS, the leaf's CONNECT, and an INFO with its account and permissions.

use std::net::SocketAddr;
use std::sync::Arc;

use levee_auth::permissions::PermissionChecker;
use levee_auth::{
    Authenticator, ClientDetails, ConnectionType, Credentials, Identity, Rejection, TlsDetails, nkey,
};
use levee_config::Version;
use levee_config::tls::HandshakeFirst;
use levee_protocol::permission::Grant;
use levee_router::closing::CloseReason;
use levee_router::leaf::Role;
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tcp::{self, HANDSHAKE_TIMEOUT, TcpListener, TcpStream};
use levee_runtime::{clock, tasks};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::documents::{self, Connect, Info, LinkPermissions, SubjectLists};
use super::link::{Link, Terms};
use super::registry::{Counterpart, LeafLinks, label};
use super::settings::{PortSettings, Settings};
use crate::admission::Admission;
use crate::encrypted::{Halves, first_byte};
use crate::nats::Encryption;
use crate::server_link::connection::Connection;
use crate::server_link::decode::{Dialect, Op};
use crate::server_link::ending::Ending;
use crate::server_link::line;

/// Accepts leaves until the node stops accepting clients.
pub(super) async fn listen(links: Arc<LeafLinks>, listener: TcpListener) {
    loop {
        let accept = async { (Arc::clone(&links.handshakes).acquire_owned().await, listener.accept().await) };
        // Cancel safe: both only wait.
        let (permit, (stream, address)) = tokio::select! {
            accepted = accept => accepted,
            () = links.gate.closed() => return,
        };
        let links = Arc::clone(&links);
        tasks::spawn("leaf link", async move {
            let mut leaf = Applicant::new(links, address, ConnectionType::LeafNode);
            let Some(connection) = leaf.greet(stream).await else { return };
            leaf.serve(connection, permit).await;
        });
    }
}

impl LeafLinks {
    /// Whether the node has a leaf port, without which its WebSocket port takes no leaves either.
    pub(crate) fn accepts_leaves(&self) -> bool {
        self.settings().port.is_some()
    }

    /// Serves a leaf that has upgraded a connection to the WebSocket port.
    pub(crate) fn accept_websocket(
        self: &Arc<Self>,
        halves: Halves,
        address: SocketAddr,
        tls: Option<Encryption>,
    ) {
        let Ok(permit) = Arc::clone(&self.handshakes).try_acquire_owned() else {
            return tracing::debug!("{address} - too many leaf nodes are in their handshake");
        };
        let mut leaf = Applicant::new(Arc::clone(self), address, ConnectionType::LeafNodeWs);
        leaf.encryption = tls;
        tasks::spawn("leaf link", async move {
            let connection = Connection::new(halves, address, Dialect::Leaf);
            if matches!(timeout(HANDSHAKE_TIMEOUT, connection.send(&leaf.hello())).await, Ok(Ok(()))) {
                leaf.serve(connection, permit).await;
            }
        });
    }
}

/// The INFO of the leaf port, without the parts that depend on the step of the handshake.
pub(super) fn info(links: &LeafLinks, settings: &Settings, id: u64) -> Info {
    let server = links.sessions.info();
    let (host, port) =
        settings.port.as_ref().map(|port| (port.listen.host.clone(), port.listen.port)).unzip();
    Info {
        server_id: server.server_id,
        server_name: server.server_name,
        version: server.version,
        proto: server.proto,
        host: host.unwrap_or_default(),
        port: port.unwrap_or_default(),
        headers: true,
        auth_required: true,
        max_payload: server.max_payload,
        jetstream: server.jetstream,
        client_id: id,
        cluster: server.cluster,
        domain: server.domain,
        info_on_connect: true,
        leafnode_urls: Some(links.urls.lock().clone()),
        ws_connect_urls: Some(server.ws_connect_urls)
            .filter(|urls| !urls.is_empty() && !settings.leaf.no_advertise),
        ..Info::default()
    }
}

/// A server that has connected, with what it has presented so far. It is kept for reauthentication.
struct Applicant {
    links: Arc<LeafLinks>,
    /// Those by which it was last authenticated.
    settings: Arc<Settings>,
    id: u64,
    address: SocketAddr,
    transport: ConnectionType,
    nonce: String,
    encryption: Option<Encryption>,
    connect: Connect,
}

impl Applicant {
    fn new(links: Arc<LeafLinks>, address: SocketAddr, transport: ConnectionType) -> Self {
        let (settings, id, nonce) = (links.settings(), links.sessions.next_cid(), nkey::nonce());
        Self { links, settings, id, address, transport, nonce, encryption: None, connect: Connect::default() }
    }

    fn label(&self) -> String {
        label(self.address, self.id)
    }

    fn port(&self) -> &PortSettings {
        self.settings.port.as_ref().expect("leaves are accepted only with a port, which no reload removes")
    }

    /// The first INFO. It offers no compression.
    fn hello(&self) -> Vec<u8> {
        let tls = self.settings.leaf.tls.as_ref().filter(|_| self.transport == ConnectionType::LeafNode);
        let info = Info {
            nonce: self.nonce.clone(),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some_and(|tls| tls.verify),
            ..info(&self.links, &self.settings, self.id)
        };
        line("INFO", &info)
    }

    /// Sends INFO and runs the TLS handshake, in the configured order. `None` if that fails, which is logged.
    async fn greet(&mut self, mut stream: TcpStream) -> Option<Connection> {
        let Some(tls) = self.port().tls.clone() else {
            stream.write_all(&self.hello()).await.ok()?;
            return Some(Connection::new(tcp::split(stream).ok()?, self.address, Dialect::Leaf));
        };
        let is_first = match tls.keyring.settings().handshake_first {
            HandshakeFirst::No => false,
            HandshakeFirst::Yes => true,
            HandshakeFirst::Within(delay) => first_byte(&stream, clock::monotonic() + delay).await.is_some(),
        };
        if !is_first {
            stream.write_all(&self.hello()).await.ok()?;
        }
        let until = clock::monotonic() + tls.keyring.settings().timeout;
        let (halves, encryption) =
            tls.acceptor.handshake(&self.label(), stream, is_first, until).await.ok()?;
        self.encryption = Some(encryption);
        let connection = Connection::new(halves, self.address, Dialect::Leaf);
        if is_first {
            connection.send(&self.hello()).await.ok()?;
        }
        Some(connection)
    }

    /// Finishes the handshake, which `handshake_permit` limits, and serves the link until it ends.
    async fn serve(mut self, mut connection: Connection, handshake_permit: impl Sized) {
        let admitted = self.admit(&mut connection).await.and_then(|identity| {
            let terms = self.terms(&identity)?;
            let admission =
                Admission::within(&self.links.quota, &self.links.sessions, &identity).map_err(|_| {
                    let error = "maximum account active connections exceeded";
                    Ending::error(CloseReason::MaximumAccountConnectionsExceeded, error)
                        .because(format!("account {} has its max_leafnodes", identity.account))
                })?;
            let descriptor = self.links.sessions.descriptor().ok_or_else(|| {
                Ending::error(CloseReason::MaximumConnectionsExceeded, "maximum connections exceeded")
                    .because("all file descriptors for connections are in use".to_owned())
            })?;
            Ok((identity, terms, admission, descriptor))
        });
        let (identity, terms, admission, _descriptor) = match admitted {
            Ok(admitted) => admitted,
            Err(ending) => return self.refuse(connection, ending).await,
        };
        drop(handshake_permit);
        let mut import = identity.permissions.as_ref().map(|own| own.grant().subscribe.clone());
        import.iter_mut().for_each(|import| self.links.frontend_subjects.load().allow_stored(import));
        let welcome = Info {
            connect_info: true,
            remote_account: identity.account.to_string(),
            permissions: LinkPermissions {
                import: import.as_ref().and_then(SubjectLists::of),
                export: SubjectLists::of(&terms.inbound),
            },
            ..info(&self.links, &self.settings, self.id)
        };
        let mut link = Link::open(&self.links, connection, terms, admission, line("INFO", &welcome));
        link.run(self.reauthenticate(identity)).await;
    }

    /// Reads CONNECT and authenticates the leaf.
    async fn admit(&mut self, connection: &mut Connection) -> Result<Identity, Ending> {
        let violation = || Ending::error(CloseReason::AuthenticationFailure, "Authorization Violation");
        let first = timeout(self.settings.leaf.auth_timeout(), connection.next()).await;
        let first =
            first.map_err(|_| Ending::error(CloseReason::AuthenticationTimeout, "Authentication Timeout"))?;
        let (op, bytes) =
            first.map_err(|cause| Ending::silent(CloseReason::ClientClosed, cause.to_string()))?;
        let Op::Connect { json } = op else {
            return Err(violation().because("it sent no CONNECT".to_owned()));
        };
        // The parser's message could quote a secret.
        self.connect = serde_json::from_slice(json.of(&bytes)).map_err(|_| {
            Ending::error(CloseReason::ParseError, "CONNECT is not valid JSON of a leaf node")
        })?;
        let refuse = |error: &str| Err(Ending::error(CloseReason::ProtocolViolation, error));
        let Connect { lang, gateway, cluster, version, user, .. } = &self.connect;
        if !lang.is_empty() || !gateway.is_empty() {
            return refuse("attempted to connect to leaf node port");
        }
        let identity = self.authenticator().authenticate(self.credentials(), self.certificate()).await;
        let identity = identity.map_err(|rejection| {
            let user =
                if self.connect.auth_token.is_empty() { format!(" - User {user:?}") } else { String::new() };
            violation().because(format!("authentication error{user}: {rejection}"))
        })?;
        if !cluster.is_empty() && *cluster == self.links.sessions.info().cluster {
            return refuse("remote leafnode has same cluster name");
        }
        if let Some(min) = self.settings.leaf.min_version.filter(|min| Version::parse(version) < Some(*min)) {
            return refuse(&format!("connection rejected since minimum version required is \"{min}\""));
        }
        if !self.links.gate.is_open() {
            return Err(Ending::silent(CloseReason::ServerShutdown, "this server is stopping".to_owned()));
        }
        Ok(self.in_account(identity))
    }

    fn authenticator(&self) -> &Authenticator {
        let port = self.port();
        if self.transport == ConnectionType::LeafNode {
            &port.authenticator
        } else {
            &port.websocket_authenticator
        }
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.encryption.as_ref()?.certificates.first()
    }

    fn credentials(&self) -> Credentials<'_> {
        let Connect { user, pass, auth_token, nkey, jwt, sig, name, version, .. } = &self.connect;
        let tls = self.encryption.as_ref().map(|tls| TlsDetails {
            version: tls.version,
            cipher_suite: &tls.cipher_suite,
            certificates: &tls.certificates,
        });
        let (connection, address) = (self.transport, Some(self.address.ip()));
        let client = ClientDetails {
            connection,
            address,
            id: self.id,
            name,
            version,
            tls,
            ..ClientDetails::default()
        };
        Credentials {
            user,
            password: pass,
            token: auth_token,
            nkey,
            jwt,
            signature: sig,
            nonce: &self.nonce,
            client,
        }
    }

    /// Without any authentication, the configuration names the account.
    fn in_account(&self, identity: Identity) -> Identity {
        if self.port().is_open {
            Identity::unrestricted(self.settings.leaf.account.clone(), "")
        } else {
            identity
        }
    }

    fn terms(&self, identity: &Identity) -> Result<Terms, Ending> {
        let Connect { name, cluster, remote_account, .. } = &self.connect;
        let Grant { publish, subscribe: mut outbound, responses } =
            identity.permissions.as_ref().map(|own| own.grant().clone()).unwrap_or_default();
        let unwanted = documents::deny_list(
            self.connect.deny_pub.iter().flatten(),
            remote_account.as_str(),
            identity.account.as_str(),
        );
        outbound
            .deny
            .extend(unwanted.map_err(|cause| Ending::silent(CloseReason::ParseError, cause.to_string()))?);
        let mut inbound = documents::as_subscribe_grant(&publish);
        let responses = identity.permissions.clone().filter(|_| responses.is_some());
        if responses.is_some() {
            // The leaf can't know which responses are allowed, so it sends all, and this node filters them.
            inbound.allow.clear();
        }
        let frontends = self.links.frontend_subjects.load();
        frontends.allow_stored(&mut inbound);
        frontends.allow_stored(&mut outbound);
        Ok(Terms {
            id: self.id,
            identity: identity.clone(),
            counterpart: Counterpart {
                name: name.clone(),
                cluster: cluster.clone(),
                account: remote_account.clone(),
            },
            domain: self.connect.domain.clone(),
            hub_permissions: None,
            role: if self.connect.is_hub { Role::Leaf } else { Role::Hub },
            is_isolated: self.connect.isolate,
            takes_headers: self.connect.headers,
            outbound,
            inbound,
            responses: responses.map(|permissions| Arc::new(PermissionChecker::new(permissions, None))),
        })
    }

    async fn refuse(&self, connection: Connection, ending: Ending) {
        if ending.error.is_none() {
            return tracing::debug!("{} - Leafnode connection closed: {}", self.label(), ending.cause);
        }
        tracing::warn!("{} - Leafnode connection refused: {}", self.label(), ending.cause);
        connection.refuse(&ending).await;
    }

    /// Resolves when the leaf's credentials no longer give it `identity`: after a reload, an expiry or a revocation. A
    /// leaf learns its permissions only in the handshake, so a change of them also makes it reconnect.
    async fn reauthenticate(&mut self, mut identity: Identity) -> Ending {
        let mut reloads = self.links.settings.subscribe();
        let rejection = loop {
            let current = Arc::clone(&reloads.borrow_and_update());
            if !Arc::ptr_eq(&current, &self.settings) {
                self.settings = current;
                let checked = if self.port().is_open {
                    let admitted = self.in_account(identity.clone());
                    self.authenticator().require_proof(admitted, self.credentials(), self.certificate())
                } else {
                    self.authenticator()
                        .reauthenticate(&identity, self.credentials(), self.certificate())
                        .await
                };
                match checked {
                    Ok(now)
                        if (&now.account, &now.permissions) == (&identity.account, &identity.permissions) =>
                    {
                        identity = now;
                    }
                    Ok(_) => break Rejection::Other("its account or permissions have changed".to_owned()),
                    Err(rejection) => break rejection,
                }
            }
            // Cancel safe: both only wait.
            tokio::select! {
                rejection = self.authenticator().revoked(&identity) => break rejection,
                _ = reloads.changed() => {}
            }
        };
        let (error, cause) = (rejection.error_text().map(str::to_owned), rejection.to_string());
        Ending { reason: CloseReason::AuthenticationFailure, error, cause }
    }
}
