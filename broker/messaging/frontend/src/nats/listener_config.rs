//! Client listeners: the client port and the WebSocket port. Each has its own authentication and its own
//! advertised address.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_auth::Authenticator;
use levee_auth::users::{Credentials, Identity};
use levee_config::Listen;
use levee_protocol::wire::ServerInfo;
use levee_runtime::clock;

use crate::nats::SessionHandle;

/// The settings of a client listener.
pub struct ListenerConfig {
    pub(crate) authenticator: Authenticator,
    /// How long a client may take to authenticate, if it has to.
    pub(crate) auth_timeout: Duration,
    /// The interval between PINGs to an idle client.
    pub(crate) ping_interval: Duration,
    websocket: Option<WebSocketPort>,
}

/// The WebSocket port as INFO advertises it.
#[derive(Clone, Debug)]
pub(crate) struct WebSocketPort {
    /// Where it listens.
    pub(crate) listen: Listen,
    /// Whether it uses TLS.
    pub(crate) is_encrypted: bool,
}

impl ListenerConfig {
    /// The settings of the client port.
    #[must_use]
    pub fn new(authenticator: Authenticator, auth_timeout: Duration, ping_interval: Duration) -> Self {
        Self { authenticator, auth_timeout, ping_interval, websocket: None }
    }

    /// Turns these into the settings of a WebSocket port.
    #[must_use]
    pub(crate) fn by_websocket(self, port: WebSocketPort) -> Self {
        Self { websocket: Some(port), ..self }
    }

    /// Adapts `info` to the clients of this port.
    pub(crate) fn adapt_info(&self, info: &mut ServerInfo) {
        let websocket_urls = std::mem::take(&mut info.ws_connect_urls);
        if let Some(WebSocketPort { listen, is_encrypted }) = &self.websocket {
            (info.host, info.port) = (listen.host.clone(), listen.port);
            (info.tls_required, info.tls_available) = (*is_encrypted, *is_encrypted);
            info.auth_required = self.authenticator.config().is_required();
            info.connect_urls = websocket_urls;
        }
    }

    /// Sets the authentication deadline of a new client, if it must authenticate.
    pub(crate) fn await_credentials(&self, handle: &SessionHandle) {
        let mut due = 0;
        if self.authenticator.config().rejects_anonymous() {
            let timeout = u64::try_from(self.auth_timeout.as_nanos()).unwrap_or(u64::MAX);
            due = clock::ticks().saturating_add(timeout);
        }
        handle.liveness.auth_due.store(due, Ordering::Relaxed);
    }

    /// The identity of a client that sends an operation before CONNECT.
    pub(crate) fn guest(&self, handle: &SessionHandle) -> Option<Identity> {
        self.authenticator.guest(handle.certificate())
    }
}

/// Details of a WebSocket connection.
pub(crate) struct WebSocketInfo {
    /// The listener's current settings.
    pub(crate) listener: Arc<ArcSwap<ListenerConfig>>,
    pub(crate) cookies: Cookies,
    /// The client's address according to a reverse proxy.
    pub(crate) forwarded_for: Option<IpAddr>,
}

/// Credentials from browser cookies. Each applies where CONNECT leaves the field empty.
#[derive(Clone, Default, Eq, PartialEq)]
pub(crate) struct Cookies {
    pub(crate) user: String,
    pub(crate) pass: String,
    pub(crate) auth_token: String,
    pub(crate) jwt: String,
}

impl Cookies {
    pub(crate) fn complete<'a>(&'a self, given: Credentials<'a>) -> Credentials<'a> {
        let or = |given: &'a str, cookie: &'a str| if given.is_empty() { cookie } else { given };
        Credentials {
            user: or(given.user, &self.user),
            password: or(given.password, &self.pass),
            token: or(given.token, &self.auth_token),
            jwt: or(given.jwt, &self.jwt),
            ..given
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nats::testing::open_authenticator;

    #[test]
    fn a_cookie_applies_where_connect_has_no_value() {
        let cookies = Cookies { user: "ann".into(), pass: "kept".into(), ..Cookies::default() };
        let given = Credentials { password: "given", ..Credentials::default() };
        let complete = |cookies: &Cookies| {
            let Credentials { user, password, token, .. } = cookies.complete(given);
            [user, password, token].map(str::to_owned)
        };

        assert_eq!(complete(&cookies), ["ann", "given", ""]);
        assert_eq!(complete(&Cookies::default()), ["", "given", ""]);
    }

    #[test]
    fn each_port_advertises_ports_of_its_own_kind() {
        let timeout = Duration::from_secs(2);
        let port = ListenerConfig::new(open_authenticator(), timeout, timeout);
        let advertised = || ServerInfo {
            host: "10.0.0.1".into(),
            port: 4222,
            connect_urls: vec!["a:4222".into()],
            ws_connect_urls: vec!["a:443".into()],
            ..ServerInfo::default()
        };

        let mut info = advertised();
        port.adapt_info(&mut info);
        assert_eq!(info, ServerInfo { ws_connect_urls: Vec::new(), ..advertised() });

        let listen = Listen { host: "0.0.0.0".into(), port: 443 };
        port.by_websocket(WebSocketPort { listen, is_encrypted: true }).adapt_info(&mut info);
        let (host, urls) = ("0.0.0.0".to_owned(), Vec::<String>::new());
        assert_eq!((&info.host, info.port, info.tls_required, &info.connect_urls), (&host, 443, true, &urls));
    }
}
