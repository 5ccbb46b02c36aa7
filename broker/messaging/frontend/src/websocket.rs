//! Accepts WebSocket clients: browsers, and clients that can use nothing else. After the HTTP upgrade,
//! traffic is framed and they are ordinary sessions.
//!
//! The handshake is our own, because it negotiates the compression that the libraries lack, and must refuse as nats-server does.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::BytesMut;
use http::StatusCode;
use levee_config::{Origin, WebSocket};
use levee_router::ConnectionKind;
use levee_runtime::net::refusals::ConnectionLimit;
use levee_runtime::net::tcp::{self, ReadHalf, TcpStream, WriteHalf};
use levee_runtime::net::websocket::Compression;
use levee_runtime::{clock, tasks};
use parking_lot::RwLock;
use sha1_smol::Sha1;
use tokio::time::timeout_at;

use crate::encrypted::{ClientTlsAcceptor, Halves};
use crate::leaf::LeafLinks;
use crate::listener::AcceptGate;
use crate::nats::listener_config::{Cookies, WebSocketInfo};
use crate::nats::{ListenerConfig, SessionHandle, Sessions};

/// Maximum bytes of a request, including cookies.
const REQUEST_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
const READ_MIN: usize = 4 << 10;
/// The GUID that RFC 6455 appends to the key to compute `Sec-WebSocket-Accept`.
const PROTOCOL_ID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Handles the WebSocket upgrades of a port.
pub struct Upgrades {
    settings: WebSocket,
    listener_config: Arc<ArcSwap<ListenerConfig>>,
    encrypted: Option<Arc<ClientTlsAcceptor>>,
    gate: AcceptGate,
    /// Takes the connections to `/leafnode`.
    leaves: OnceLock<Arc<LeafLinks>>,
    /// Each handshake in progress holds a clone, so the reference count tracks them.
    handshakes: Arc<()>,
    /// Handshakes allowed beyond `max_connections`, so that a client over the limit gets an error message.
    handshakes_max: usize,
    /// The paths of other protocols.
    routes: RwLock<Vec<Route>>,
}

/// Takes another protocol's connections from the WebSocket port.
pub trait WebSocketAcceptor: Send + Sync {
    /// How monitoring shows them.
    fn kind(&self) -> ConnectionKind;

    /// Serves a connection after its upgrade. Must not block.
    fn accept(&self, handle: Arc<SessionHandle>, reader: ReadHalf);
}

/// The path and the subprotocol of another protocol.
#[derive(Clone)]
struct Route {
    name: &'static str,
    /// `None` if the protocol is not configured.
    acceptor: Option<Arc<dyn WebSocketAcceptor>>,
}

/// The result of a valid upgrade request.
struct Upgrade {
    response: String,
    is_leaf: bool,
    compression: Compression,
    cookies: Cookies,
    /// The client address that a proxy reported.
    forwarded_for: Option<IpAddr>,
    /// Set if the request is for another protocol.
    acceptor: Option<Arc<dyn WebSocketAcceptor>>,
}

/// A rejected upgrade request. The reason is logged.
#[derive(Debug, Eq, PartialEq)]
struct Refusal {
    status: StatusCode,
    reason: String,
}

impl Upgrades {
    /// Uses TLS if `encrypted` is set. Clients are only accepted while `gate` is open.
    #[must_use]
    pub fn new(
        settings: &WebSocket,
        listener: ListenerConfig,
        encrypted: Option<Arc<ClientTlsAcceptor>>,
        gate: AcceptGate,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: settings.clone(),
            listener_config: Arc::new(ArcSwap::from_pointee(listener)),
            encrypted,
            gate,
            leaves: OnceLock::new(),
            handshakes: Arc::default(),
            handshakes_max: tcp::handshakes_max(),
            routes: RwLock::default(),
        })
    }

    /// Replaces the authentication settings for new clients. It does not reauthorize existing ones; see
    /// [`Sessions::change`].
    pub(crate) fn set_listener_config(&self, listener: ListenerConfig) {
        self.listener_config.store(Arc::new(listener));
    }

    /// Accepts leaf nodes too, if the node has a leaf port.
    pub(crate) fn accept_leaves(&self, links: &Arc<LeafLinks>) {
        if links.accepts_leaves() {
            let _ = self.leaves.set(Arc::clone(links));
        }
    }

    /// Reserves a path for another protocol.
    pub(crate) fn route(&self, name: &'static str, acceptor: Option<Arc<dyn WebSocketAcceptor>>) {
        self.routes.write().push(Route { name, acceptor });
    }

    /// Serves a newly accepted connection. Stalled handshakes do not delay it: beyond `handshakes_max` they
    /// count against the connection limit.
    pub(crate) fn accept(self: &Arc<Self>, sessions: &Arc<Sessions>, stream: TcpStream, remote: SocketAddr) {
        let others = Arc::strong_count(&self.handshakes) - 1;
        if others >= self.handshakes_max && !sessions.has_capacity_beside(others - self.handshakes_max) {
            ConnectionLimit::Server.count_refusal();
            tracing::debug!("{remote} - websocket handshake error: {others} other handshakes are pending");
            return;
        }
        let (upgrades, sessions) = (Arc::clone(self), Arc::clone(sessions));
        let permit = Arc::clone(&self.handshakes);
        tasks::spawn("WebSocket handshake", async move {
            upgrades.admit(&sessions, stream, remote).await;
            drop(permit);
        });
    }

    async fn admit(&self, sessions: &Arc<Sessions>, stream: TcpStream, remote: SocketAddr) {
        let until = clock::monotonic() + self.settings.handshake_timeout;
        let encrypted = match &self.encrypted {
            Some(encrypted) => encrypted
                .handshake(&format!("{remote} - websocket"), stream, true, until)
                .await
                .map(|(halves, encryption)| (halves, Some(encryption))),
            None => tcp::split(stream).map(|halves| (halves, None)).map_err(|_| None),
        };
        let ((mut reader, writer), encryption) = match encrypted {
            Ok(encrypted) => encrypted,
            Err(Some(halves)) => return reject(halves).await,
            Err(None) => return,
        };
        let agreed = timeout_at(until, self.negotiate(&mut reader, &writer, remote)).await;
        let Some(upgrade) = agreed.ok().flatten().filter(|_| self.gate.is_open()) else {
            return reject((reader, writer)).await;
        };
        let (reader, writer) = tcp::upgrade_to_websocket(reader, writer, upgrade.compression);
        if let Some(leaves) = self.leaves.get().filter(|_| upgrade.is_leaf) {
            return leaves.accept_websocket((reader, writer), remote, encryption);
        }
        let handle = sessions.new_handle(Some(writer), remote);
        let handle = match &upgrade.acceptor {
            Some(acceptor) => handle.with_inbox(acceptor.kind()),
            None => handle,
        };
        if let Some(encryption) = encryption {
            handle.set_encryption(encryption);
        }
        let Upgrade { cookies, forwarded_for, acceptor, .. } = upgrade;
        handle.set_websocket(WebSocketInfo {
            listener: Arc::clone(&self.listener_config),
            cookies,
            forwarded_for,
        });
        match acceptor {
            Some(acceptor) => acceptor.accept(handle, reader),
            None => sessions.start_session(handle, reader),
        }
    }

    /// Reads a request and responds. `None` if the upgrade fails.
    async fn negotiate(
        &self,
        reader: &mut ReadHalf,
        writer: &WriteHalf,
        remote: SocketAddr,
    ) -> Option<Upgrade> {
        let mut request = BytesMut::new();
        let validated = loop {
            request.reserve(READ_MIN);
            if !matches!(reader.read(&mut request).await, Ok(1..)) {
                return None;
            }
            if let Some(validated) = self.validate(&request).transpose() {
                break validated;
            }
        };
        match validated {
            Ok(upgrade) => {
                writer.write_all(upgrade.response.as_bytes()).await.ok()?;
                Some(upgrade)
            }
            Err(refusal) => {
                tracing::warn!("{remote} - websocket handshake error: {}", refusal.reason);
                writer.write_all(refusal.response().as_bytes()).await.ok()?;
                None
            }
        }
    }

    /// Validates a request, with nats-server's error texts. `None` if it is incomplete.
    fn validate(&self, text: &[u8]) -> Result<Option<Upgrade>, Refusal> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let refuse = |status, reason: &str| Err(Refusal { status, reason: reason.to_owned() });
        match request.parse(text) {
            Ok(httparse::Status::Complete(len)) if len < text.len() => {
                return refuse(StatusCode::BAD_REQUEST, "client sent data before handshake is complete");
            }
            Ok(httparse::Status::Complete(_)) => {}
            Ok(httparse::Status::Partial) if text.len() < REQUEST_MAX => return Ok(None),
            Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
                return refuse(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "too much in the request");
            }
            Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
        }
        let all = |name: &'static str| {
            let named = request.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
            named.filter_map(|header| std::str::from_utf8(header.value).ok())
        };
        let has = |name: &'static str, wanted: &str| {
            all(name).flat_map(|value| value.split(',')).any(|one| one.trim().eq_ignore_ascii_case(wanted))
        };
        if request.method != Some("GET") {
            return refuse(StatusCode::METHOD_NOT_ALLOWED, "request method must be GET");
        }
        let path = request.path.unwrap_or_default();
        let path = path.split('?').next().unwrap_or_default();
        let last_segment = path.rsplit_once('/').map(|(_, last)| last);
        let route = self.routes.read().iter().find(|route| Some(route.name) == last_segment).cloned();
        let is_unserved = route.as_ref().is_some_and(|route| route.acceptor.is_none());
        let is_leaf = path.ends_with("/leafnode");
        if is_unserved || (is_leaf && self.leaves.get().is_none()) {
            return refuse(StatusCode::NOT_FOUND, &format!("{path} is not for clients of NATS"));
        }
        let Some(host) = all("Host").next().filter(|host| !host.is_empty()) else {
            return refuse(StatusCode::BAD_REQUEST, "'Host' missing in request");
        };
        if !has("Upgrade", "websocket") {
            return refuse(StatusCode::BAD_REQUEST, "invalid value for header 'Upgrade'");
        }
        if !has("Connection", "Upgrade") {
            return refuse(StatusCode::BAD_REQUEST, "invalid value for header 'Connection'");
        }
        let Some(key) = all("Sec-WebSocket-Key").next() else {
            return refuse(StatusCode::BAD_REQUEST, "key missing");
        };
        if !BASE64.decode(key).is_ok_and(|key| key.len() == 16) {
            return refuse(StatusCode::BAD_REQUEST, "invalid websocket key");
        }
        if !has("Sec-WebSocket-Version", "13") {
            return refuse(StatusCode::BAD_REQUEST, "invalid version");
        }
        if let Some(origin) = all("Origin").next()
            && let Err(reason) = self.check_origin(origin, host)
        {
            return refuse(StatusCode::FORBIDDEN, &format!("origin not allowed: {reason}"));
        }
        let is_compressed =
            self.settings.compression && all("Sec-WebSocket-Extensions").any(offers_compression);
        let compression = if is_compressed { Compression::On } else { Compression::Off };
        let cookies = all("Cookie").flat_map(|value| value.split(';'));
        let forwarded_for = all("X-Forwarded-For").next().and_then(|address| address.trim().parse().ok());
        let protocol =
            route.as_ref().map(|route| route.name).filter(|name| has("Sec-WebSocket-Protocol", name));
        Ok(Some(Upgrade {
            response: self.response(key, compression, protocol),
            acceptor: route.and_then(|route| route.acceptor),
            is_leaf,
            compression,
            cookies: self.credentials(cookies),
            forwarded_for,
        }))
    }

    /// Checks that the origin is allowed. Clients other than browsers can omit or forge it.
    fn check_origin(&self, origin: &str, host: &str) -> Result<(), &'static str> {
        let WebSocket { same_origin, allowed_origins, .. } = &self.settings;
        if !same_origin && allowed_origins.is_empty() {
            return Ok(());
        }
        let origin = Origin::parse(origin).ok_or("not a page of a server")?;
        let scheme = if self.encrypted.is_some() { "https" } else { "http" };
        if *same_origin && Origin::parse(&format!("{scheme}://{host}")).as_ref() != Some(&origin) {
            return Err("not same origin");
        }
        if !allowed_origins.is_empty() && !allowed_origins.contains(&origin) {
            return Err("not in the allowed list");
        }
        Ok(())
    }

    /// Extracts credentials from cookies. If a name is repeated, the last one wins.
    fn credentials<'a>(&self, cookies: impl Iterator<Item = &'a str>) -> Cookies {
        let mut found = Cookies::default();
        for (name, value) in cookies.filter_map(|cookie| cookie.trim().split_once('=')) {
            let value = value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value);
            let WebSocket { user_cookie, pass_cookie, token_cookie, jwt_cookie, .. } = &self.settings;
            for (known, into) in [
                (user_cookie, &mut found.user),
                (pass_cookie, &mut found.pass),
                (token_cookie, &mut found.auth_token),
                (jwt_cookie, &mut found.jwt),
            ] {
                if known.as_deref() == Some(name) {
                    value.clone_into(into);
                }
            }
        }
        found
    }

    fn response(&self, key: &str, compression: Compression, protocol: Option<&str>) -> String {
        let accepted = accept_key(key);
        let mut answer = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accepted}\r\n"
        );
        if compression == Compression::On {
            answer += "Sec-WebSocket-Extensions: permessage-deflate; server_no_context_takeover; \
                       client_no_context_takeover\r\n";
        }
        if let Some(protocol) = protocol {
            answer += &format!("Sec-WebSocket-Protocol: {protocol}\r\n");
        }
        for (name, value) in &self.settings.headers {
            answer += &format!("{name}: {value}\r\n");
        }
        answer + "\r\n"
    }
}

impl Refusal {
    fn response(&self) -> String {
        let text = self.status.canonical_reason().unwrap_or_default();
        format!(
            "HTTP/1.1 {}\r\nContent-Type: text/plain; charset=utf-8\r\nSec-Websocket-Version: 13\r\n\
             X-Content-Type-Options: nosniff\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}\n",
            self.status,
            text.len() + 1
        )
    }
}

/// Whether the client offers permessage-deflate with supported parameters.
fn offers_compression(extensions: &str) -> bool {
    extensions.split(',').any(|extension| {
        let mut parts = extension.split(';').map(str::trim);
        parts.next().is_some_and(|name| name.eq_ignore_ascii_case("permessage-deflate"))
            && !parts.any(|part| part.starts_with("server_max_window_bits"))
    })
}

/// The `Sec-WebSocket-Accept` that answers a `Sec-WebSocket-Key`.
pub(super) fn accept_key(key: &str) -> String {
    let mut digest = Sha1::from(key);
    digest.update(PROTOCOL_ID);
    BASE64.encode(digest.digest().bytes())
}

/// Closes a connection so that the client can still read the response.
async fn reject((mut reader, writer): Halves) {
    writer.shutdown();
    reader.discard().await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use levee_auth::users::AuthConfig;
    use levee_config::Listen;
    use levee_config::connection_limits::SessionLimits;
    use levee_router::ConnectionKind;
    use levee_runtime::net::websocket::testing::{frame, masked};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::listener::Handshake;
    use crate::nats::WebSocketPort;
    use crate::nats::testing::Server;

    const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
    const MESSAGE: u8 = 0x82;
    const CLOSE: u8 = 0x88;

    fn upgrades(settings: &WebSocket, gate: AcceptGate) -> Arc<Upgrades> {
        let minute = Duration::from_secs(60);
        let listen = Listen { host: "ws".into(), port: 443 };
        let listener = ListenerConfig::new(crate::nats::testing::open_authenticator(), minute, minute);
        let listener = listener.by_websocket(WebSocketPort { listen, is_encrypted: false });
        Upgrades::new(settings, listener, None, gate)
    }

    /// A valid request with one header replaced, or removed if `value` is empty.
    fn request(name: &str, value: &str) -> String {
        let mut headers = vec![
            ("Host", "a.com"),
            ("Upgrade", "WebSocket"),
            ("Connection", "keep-alive, Upgrade"),
            ("Sec-WebSocket-Key", KEY),
            ("Sec-WebSocket-Version", "13"),
        ];
        headers.retain(|(known, _)| *known != name);
        headers.push((name, value));
        let headers = headers.iter().filter(|(_, value)| !value.is_empty());
        let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!("GET /any HTTP/1.1\r\n{headers}\r\n")
    }

    /// The status and reason with which a request is rejected.
    fn refusal(settings: &WebSocket, request: &str) -> Option<(u16, String)> {
        let upgrades = upgrades(settings, AcceptGate::default());
        upgrades.route("mqtt", None);
        let validated = upgrades.validate(request.as_bytes());
        validated.err().map(|refusal| (refusal.status.as_u16(), refusal.reason))
    }

    #[test]
    fn a_request_is_answered_when_all_of_it_is_there() {
        let headers = vec![("X-A".to_owned(), "b".to_owned())];
        let upgrades = upgrades(&WebSocket { headers, ..WebSocket::default() }, AcceptGate::default());
        let request = request("Sec-WebSocket-Extensions", "permessage-deflate");
        for cut in 0..request.len() {
            assert!(matches!(upgrades.validate(&request.as_bytes()[..cut]), Ok(None)), "cut at {cut}");
        }

        let upgrade = upgrades.validate(request.as_bytes()).unwrap().unwrap();

        // The key and its answer are those of RFC 6455.
        assert_eq!(
            upgrade.response,
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nX-A: b\r\n\r\n"
        );
    }

    #[test]
    fn invalid_upgrade_requests_are_rejected() {
        let check = |request: &str, status: u16, reason: &str| {
            let refused = refusal(&WebSocket::default(), request);
            assert_eq!(refused, Some((status, reason.to_owned())), "{request}");
        };

        check(&request("", "").replace("GET", "POST"), 405, "request method must be GET");
        check(&request("", "").replace("/any", "/mqtt"), 404, "/mqtt is not for clients of NATS");
        check(&request("Host", ""), 400, "'Host' missing in request");
        check(&request("Upgrade", "h2c"), 400, "invalid value for header 'Upgrade'");
        check(&request("Connection", "close"), 400, "invalid value for header 'Connection'");
        check(&request("Sec-WebSocket-Key", ""), 400, "key missing");
        check(&request("Sec-WebSocket-Key", "c2hvcnQ="), 400, "invalid websocket key");
        check(&request("Sec-WebSocket-Version", "12"), 400, "invalid version");
        check(&(request("", "") + "PING"), 400, "client sent data before handshake is complete");
        check(&request("Cookie", &"x".repeat(REQUEST_MAX))[..REQUEST_MAX], 431, "too much in the request");
        assert_eq!(refusal(&WebSocket::default(), "CONNECT {}\r\n\r\n").map(|(status, _)| status), Some(400));
    }

    #[test]
    fn only_allowed_origins_connect() {
        let same = WebSocket { same_origin: true, ..WebSocket::default() };
        let allowed_origins = vec![Origin::parse("https://b.com:444").unwrap()];
        let listed = WebSocket { allowed_origins, ..WebSocket::default() };
        let check = |settings: &WebSocket, origin: &str, reason: Option<&str>| {
            let refused = refusal(settings, &request("Origin", origin));
            let expected = reason.map(|reason| (403, format!("origin not allowed: {reason}")));
            assert_eq!(refused, expected, "{origin}");
        };

        check(&WebSocket::default(), "https://anywhere.com", None);
        for settings in [&same, &listed] {
            check(settings, "", None);
            check(settings, "null", Some("not a page of a server"));
        }
        check(&same, "http://A.com:80", None);
        check(&same, "https://a.com", Some("not same origin"));
        check(&listed, "https://b.com:444", None);
        check(&listed, "https://b.com", Some("not in the allowed list"));
    }

    #[test]
    fn compression_offers_and_cookies_are_used() {
        let named = |name: &str| Some(name.to_owned());
        let settings = WebSocket {
            compression: true,
            user_cookie: named("u"),
            pass_cookie: named("p"),
            ..WebSocket::default()
        };
        let upgrades = upgrades(&settings, AcceptGate::default());
        let judge =
            |name: &str, value: &str| upgrades.validate(request(name, value).as_bytes()).unwrap().unwrap();

        let cookies = judge("Cookie", "other=1; u=ann; p=\"a=b\"").cookies;
        assert_eq!((cookies.user.as_str(), cookies.pass.as_str()), ("ann", "a=b"));
        for (offer, compression) in [
            ("x, permessage-deflate; client_max_window_bits", Compression::On),
            ("permessage-deflate; server_max_window_bits=9", Compression::Off),
            ("x-webkit-deflate-frame", Compression::Off),
        ] {
            let upgrade = judge("Sec-WebSocket-Extensions", offer);
            assert_eq!(upgrade.compression, compression, "{offer}");
            let agrees = upgrade.response.contains("permessage-deflate; server_no_context_takeover");
            assert_eq!(agrees, compression == Compression::On);
        }
    }

    /// Connects a client and completes the upgrade.
    async fn connect(address: SocketAddr) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request("", "").as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            answer.push(stream.read_u8().await.unwrap());
        }
        assert!(answer.starts_with(b"HTTP/1.1 101 "));
        stream
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stalled_handshakes_block_no_client_while_there_is_capacity() {
        let limits = SessionLimits { max_connections: 2, ..SessionLimits::default() };
        let (server, gate) = (Server::with(limits, AuthConfig::default()), AcceptGate::default());
        let upgrades = upgrades(&WebSocket::default(), gate.clone());
        let mut silent = vec![Arc::clone(&upgrades.handshakes); upgrades.handshakes_max];
        let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = tasks::Scope::default();
        let handshake = Handshake::WebSocket(Arc::clone(&upgrades));
        tasks.spawn("port", gate.accept_clients(listener, handshake, Arc::clone(&server.sessions)));

        let _client = connect(address).await;
        silent.extend([Arc::clone(&upgrades.handshakes), Arc::clone(&upgrades.handshakes)]);
        let mut late = TcpStream::connect(address).await.unwrap();

        assert_eq!(late.read(&mut [0]).await.unwrap(), 0, "there is no room");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_of_websocket_are_clients_like_others() {
        let limits = SessionLimits { max_connections: 1, ..SessionLimits::default() };
        let (server, gate) = (Server::with(limits, AuthConfig::default()), AcceptGate::default());
        let upgrades = upgrades(&WebSocket::default(), gate.clone());
        let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = tasks::Scope::default();
        let handshake = Handshake::WebSocket(upgrades);
        tasks.spawn("port", gate.clone().accept_clients(listener, handshake, Arc::clone(&server.sessions)));

        let mut client = connect(address).await;
        let (first, info) = frame(&mut client).await.unwrap();
        let info = String::from_utf8(info).unwrap();
        assert!(first == MESSAGE && info.contains(r#""host":"ws","port":443,"#), "{info}");
        let text = b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\nPING\r\n";
        for part in text.chunks(7) {
            client.write_all(&masked(MESSAGE, part)).await.unwrap();
        }
        let mut received = Vec::new();
        while !received.ends_with(b"PONG\r\n") {
            received.extend(frame(&mut client).await.unwrap().1);
        }
        assert_eq!(String::from_utf8(received).unwrap(), "MSG a 1 2\r\nhi\r\nPONG\r\n");
        assert_eq!(server.sessions.connections()[0].kind, ConnectionKind::WebSocket);

        let mut late = connect(address).await;
        assert!(frame(&mut late).await.unwrap().1.starts_with(b"INFO {"));
        let error = b"-ERR 'maximum connections exceeded'\r\n";
        assert_eq!(frame(&mut late).await, Some((MESSAGE, error.to_vec())));
        assert_eq!(frame(&mut late).await, Some((CLOSE, b"\x03\xF0Maximum Connections Exceeded".to_vec())));

        gate.close();
        server.sessions.shutdown(Duration::from_secs(10)).await;
        assert_eq!(frame(&mut client).await, Some((CLOSE, b"\x03\xE9Server Shutdown".to_vec())));
        assert_eq!(frame(&mut client).await, None);
    }
}
