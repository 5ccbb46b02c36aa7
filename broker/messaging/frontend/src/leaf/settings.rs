//! The settings of leaf links, from one reload to the next.

use std::sync::Arc;
use std::time::Duration;

use levee_auth::Authenticator;
use levee_auth::keyring::{self, Keyring};
use levee_auth::users::{AuthConfig, Secret, User};
use levee_config::tls::Tls;
use levee_config::{Config, ConnectionTypes, LeafNodes, Listen};
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;

use crate::encrypted::ClientTlsAcceptor;
use crate::nats::Sessions;
use crate::settings::{self, NEVER};

/// The settings in effect.
pub(super) struct Settings {
    pub(super) leaf: LeafNodes,
    /// Set if this node accepts leaves.
    pub(super) port: Option<PortSettings>,
    pub(super) write_deadline: Duration,
}

/// The settings of the leaf port.
pub(super) struct PortSettings {
    /// The address with the port that was bound.
    pub(super) listen: Listen,
    /// The addresses advertised to leaves.
    pub(super) urls: Vec<String>,
    pub(super) authenticator: Authenticator,
    pub(super) websocket_authenticator: Authenticator,
    /// Whether leaves join the account of `leafnodes.authorization`, because nothing identifies them.
    pub(super) is_open: bool,
    pub(super) tls: Option<Arc<PortTls>>,
}

/// The certificates of the leaf port, which are polled as long as they are in effect.
pub(super) struct PortTls {
    pub(super) keyring: Arc<Keyring>,
    pub(super) acceptor: Arc<ClientTlsAcceptor>,
    _poller: tasks::Scope,
}

impl PortTls {
    pub(super) fn open(tls: &Tls) -> Result<Arc<Self>, String> {
        let (keyring, poller) = (Keyring::open(tls)?, tasks::Scope::default());
        poller.spawn("certificates", Arc::clone(&keyring).watch_files(keyring::POLL_INTERVAL));
        let acceptor = ClientTlsAcceptor::new(Arc::clone(&keyring), false);
        Ok(Arc::new(Self { keyring, acceptor, _poller: poller }))
    }
}

impl Settings {
    pub(super) fn new(
        config: &Config,
        listen: Option<Listen>,
        tls: Option<Arc<PortTls>>,
        sessions: &Sessions,
    ) -> Self {
        let leaf = &config.leafnodes;
        let port = listen.map(|listen| {
            let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
            let by_tcp = auth(config, leaf.tls.as_ref(), |types| types.leafnode);
            let by_tcp = settings::follow_client_port(by_tcp, config, None);
            let guest = config.websocket.as_ref().and_then(|websocket| websocket.no_auth_user.as_deref());
            let with_guest =
                guest.map(|guest| Config { no_auth_user: Some(guest.to_owned()), ..config.clone() });
            let by_websocket =
                auth(with_guest.as_ref().unwrap_or(config), of_websocket, |types| types.leafnode_ws);
            let by_websocket = settings::follow_client_port(by_websocket, config, guest);
            PortSettings {
                urls: match &leaf.advertise {
                    _ if leaf.no_advertise => Vec::new(),
                    Some(advertise) => vec![settings::host_and_port(advertise, listen.port).to_string()],
                    None => settings::urls(config, None, &listen),
                },
                is_open: !by_tcp.is_required(),
                authenticator: sessions.authenticator(by_tcp),
                websocket_authenticator: sessions.authenticator(by_websocket),
                listen,
                tls,
            }
        });
        let write_deadline = leaf.write_deadline.unwrap_or(config.write_deadline);
        Self {
            leaf: leaf.clone(),
            port,
            write_deadline: if leaf.keeps_slow_links { NEVER } else { write_deadline },
        }
    }

    /// Whether the account's JetStream requests cross links without a domain.
    pub(super) fn shares_jetstream(&self, account: &AccountName) -> bool {
        self.leaf.default_domains.get(account).is_some_and(String::is_empty)
    }
}

/// The users of `leafnodes.authorization`, or else those of clients.
fn auth(config: &Config, tls: Option<&Tls>, may: fn(ConnectionTypes) -> bool) -> AuthConfig {
    if config.leafnodes.users.is_empty() {
        return settings::auth(config, tls, may);
    }
    let users = |is_nkey: bool| -> Vec<User> {
        let logins = config.leafnodes.users.iter().filter(|(login, _)| login.is_nkey == is_nkey);
        let users = logins.map(|(login, account)| User {
            name: login.user.clone(),
            password: Secret::new(login.password.clone()),
            account: account.clone(),
            permissions: None,
        });
        users.collect()
    };
    let is_mapped = |tls: Option<&Tls>| tls.is_some_and(|tls| tls.verify_and_map);
    let mut auth =
        AuthConfig { users: users(false), nkeys: users(true), has_others: true, ..AuthConfig::default() };
    auth.maps_certificates = is_mapped(tls) && !auth.users.is_empty();
    if is_mapped(config.leafnodes.tls.as_ref()) && !is_mapped(tls) {
        // Over WebSocket, the name of a user that its certificate identifies would be enough.
        let has_password = |name: &str| {
            config.leafnodes.users.iter().any(|(login, _)| login.user == name && !login.password.is_empty())
        };
        auth.users.retain(|user| has_password(&user.name));
    }
    auth
}
