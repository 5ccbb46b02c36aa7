//! Client listeners: the client port and the WebSocket port. Each has its own authentication and its own
//! advertised address.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_protocol::wire::{ConnectOptions, ServerInfo};

use crate::auth::cert_users::CertUserMap;
use crate::auth::users::{AuthConfig, Credentials, Identity};
use crate::config::Listen;
use crate::frontend::nats::SessionHandle;
use crate::runtime::clock;

/// The settings of a client listener.
pub struct ListenerConfig {
    pub(crate) credentials: Arc<Credentials>,
    /// Set if users are identified by their certificates.
    cert_users: Option<CertUserMap>,
    /// How long a client may take to authenticate, if it has to.
    pub(crate) auth_timeout: Duration,
    /// The interval between PINGs to an idle client.
    pub(crate) ping_interval: Duration,
    websocket: Option<WebSocketPort>,
}

/// The WebSocket port as INFO advertises it.
#[derive(Clone, Debug)]
pub struct WebSocketPort {
    /// Where it listens.
    pub listen: Listen,
    /// Whether it uses TLS.
    pub is_encrypted: bool,
}

impl ListenerConfig {
    /// The settings of the client port.
    #[must_use]
    pub fn new(auth: AuthConfig, auth_timeout: Duration, ping_interval: Duration) -> Self {
        Self {
            cert_users: auth.maps_certificates.then(|| CertUserMap::new(&auth.users)),
            credentials: Arc::new(Credentials::new(auth)),
            auth_timeout,
            ping_interval,
            websocket: None,
        }
    }

    /// Turns these into the settings of a WebSocket port.
    #[must_use]
    pub fn by_websocket(self, port: WebSocketPort) -> Self {
        Self { websocket: Some(port), ..self }
    }

    /// Adapts `info` to the clients of this port.
    pub(crate) fn adapt_info(&self, info: &mut ServerInfo) {
        let websocket_urls = std::mem::take(&mut info.ws_connect_urls);
        if let Some(WebSocketPort { listen, is_encrypted }) = &self.websocket {
            (info.host, info.port) = (listen.host.clone(), listen.port);
            (info.tls_required, info.tls_available) = (*is_encrypted, *is_encrypted);
            info.auth_required = self.credentials.config.is_required();
            info.connect_urls = websocket_urls;
        }
    }

    /// Sets the authentication deadline of a new client, if it must authenticate.
    pub(crate) fn await_credentials(&self, handle: &SessionHandle) {
        let mut due = 0;
        if self.credentials.config.rejects_anonymous() {
            let patience = u64::try_from(self.auth_timeout.as_nanos()).unwrap_or(u64::MAX);
            due = clock::ticks().saturating_add(patience);
        }
        handle.liveness.auth_due.store(due, Ordering::Relaxed);
    }

    /// The identity of a client that sends an operation before CONNECT.
    pub(crate) fn guest(&self, handle: &SessionHandle) -> Option<Identity> {
        let guest = self.credentials.config.anonymous()?;
        if self.cert_users.is_none() {
            return Some(guest);
        }
        let nothing = ConnectOptions::default();
        let options = self.with_cert_user(&nothing, handle)?;
        // No password was given, and an empty one is not checked against a hash.
        if self.credentials.is_slow(&options) { None } else { self.credentials.identify(&options) }
    }

    /// The client's options, with the user from its certificate. `None` if a mapping is required and fails.
    pub(crate) fn with_cert_user<'a>(
        &self,
        options: &'a ConnectOptions,
        handle: &SessionHandle,
    ) -> Option<Cow<'a, ConnectOptions>> {
        let Some(owners) = &self.cert_users else { return Some(Cow::Borrowed(options)) };
        let user = owners.find(handle.encryption()?.certificates.first()?)?.to_owned();
        Some(Cow::Owned(ConnectOptions { user, ..options.clone() }))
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
}

impl Cookies {
    pub(crate) fn complete<'a>(&self, options: &'a ConnectOptions) -> Cow<'a, ConnectOptions> {
        if *self == Self::default() {
            return Cow::Borrowed(options);
        }
        let or = |said: &str, kept: &str| if said.is_empty() { kept.to_owned() } else { said.to_owned() };
        Cow::Owned(ConnectOptions {
            user: or(&options.user, &self.user),
            pass: or(&options.pass, &self.pass),
            auth_token: or(&options.auth_token, &self.auth_token),
            ..options.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_applies_where_connect_has_no_value() {
        let cookies = Cookies { user: "ann".into(), pass: "kept".into(), auth_token: String::new() };
        let said = ConnectOptions { pass: "said".into(), name: "app".into(), ..ConnectOptions::default() };

        let complete = cookies.complete(&said).into_owned();

        assert_eq!(complete, ConnectOptions { user: "ann".into(), ..said.clone() });
        assert_eq!(Cookies::default().complete(&said).into_owned(), said);
    }

    #[test]
    fn each_port_advertises_ports_of_its_own_kind() {
        let timeout = Duration::from_secs(2);
        let port = ListenerConfig::new(AuthConfig::default(), timeout, timeout);
        let told = || ServerInfo {
            host: "10.0.0.1".into(),
            port: 4222,
            connect_urls: vec!["a:4222".into()],
            ws_connect_urls: vec!["a:443".into()],
            ..ServerInfo::default()
        };

        let mut info = told();
        port.adapt_info(&mut info);
        assert_eq!(info, ServerInfo { ws_connect_urls: Vec::new(), ..told() });

        let listen = Listen { host: "0.0.0.0".into(), port: 443 };
        port.by_websocket(WebSocketPort { listen, is_encrypted: true }).adapt_info(&mut info);
        let (host, urls) = ("0.0.0.0".to_owned(), Vec::<String>::new());
        assert_eq!((&info.host, info.port, info.tls_required, &info.connect_urls), (&host, 443, true, &urls));
    }
}
