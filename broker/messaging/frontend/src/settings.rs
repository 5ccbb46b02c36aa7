//! The client-facing settings of a node: authentication, limits, and advertised information.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use levee_auth::users::{AuthConfig, Identity, Secret, User};
use levee_auth::{CalloutAuth, OperatorAuth};
use levee_config::connection_limits::SessionLimits;
use levee_config::tls::Tls;
use levee_config::{
    Addresses, Authorization, Config, ConnectionTypes, LEVEE_VERSION, Listen, Login, NATS_VERSION,
};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use levee_protocol::wire::ServerInfo;
use levee_runtime::net::tcp;

use crate::nats::{ListenerConfig, Sessions, WebSocketPort};

/// A write deadline that never expires in practice.
pub(super) const NEVER: Duration = Duration::from_secs(100 * 365 * 86400);

/// The URLs advertised to clients.
pub fn client_urls(config: &Config, addresses: &Addresses) -> Vec<String> {
    urls(config, config.client_advertise.as_deref(), &addresses.client)
}

/// The URLs advertised to WebSocket clients.
pub fn websocket_urls(config: &Config, addresses: &Addresses) -> Vec<String> {
    let listen = addresses.ws.as_ref().or(addresses.wss.as_ref());
    let Some((websocket, listen)) = config.websocket.as_ref().zip(listen) else { return Vec::new() };
    urls(config, websocket.advertise.as_deref(), listen)
}

/// The URLs of a port for clients of a cluster. A wildcard listener has one per local address.
pub(super) fn urls(config: &Config, advertise: Option<&str>, listen: &Listen) -> Vec<String> {
    let Some(cluster) = config.cluster.as_ref().filter(|cluster| !cluster.no_advertise) else {
        return Vec::new();
    };
    let port = listen.port;
    if let Some(advertise) = advertise {
        return vec![host_and_port(advertise, port).to_string()];
    }
    match listen.host.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            // The cluster address is known to exist; loopback is all a development machine has.
            let seen = cluster.listen.host.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
            let hosts = seen.map_or_else(tcp::local_addresses, |ip| vec![ip]);
            hosts.into_iter().map(|ip| SocketAddr::new(ip, port).to_string()).collect()
        }
        Ok(_) | Err(_) => vec![listen.to_string()],
    }
}

/// The limits of each client connection.
pub fn session_limits(config: &Config) -> SessionLimits {
    let unlimited =
        |limit: Option<u64>| limit.map_or(0, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    SessionLimits {
        max_payload: config.max_payload as usize,
        max_pending: usize::try_from(config.max_pending).unwrap_or(usize::MAX),
        // Subjects travel between nodes with a length of two bytes.
        max_control_line: (config.max_control_line as usize).min(usize::from(u16::MAX)),
        max_connections: unlimited(config.max_connections),
        max_subscriptions: unlimited(config.max_subscriptions),
        max_subscription_tokens: unlimited(config.max_subscription_tokens),
        write_deadline: if config.keeps_slow_clients { NEVER } else { config.write_deadline },
        ping_interval: config.ping_interval,
        ping_max: config.ping_max,
        auth_timeout: config.auth_timeout,
        accounts: config.accounts.iter().map(|account| (account.name.clone(), account.limits)).collect(),
        system_account: config.system_account(),
        traced: config.log.traced,
        rates: config.levee.rate_limits.clone(),
        ..SessionLimits::default()
    }
}

/// The settings of the WebSocket listener, if any, including its authentication.
pub(crate) fn websocket_listener_config(
    config: &Config,
    addresses: &Addresses,
    sessions: &Sessions,
) -> Option<ListenerConfig> {
    let websocket = config.websocket.as_ref()?;
    let listen = addresses.ws.as_ref().or(addresses.wss.as_ref())?.clone();
    let own = with_authorization(config, &websocket.authorization, websocket.no_auth_user.as_deref());
    let auth_timeout = websocket.auth_timeout.unwrap_or(config.auth_timeout);
    let ping_interval = websocket.ping_interval.unwrap_or(config.ping_interval);
    let auth = auth(&own, websocket.tls.as_ref(), |types| types.websocket);
    let auth = follow_client_port(auth, config, websocket.no_auth_user.as_deref());
    let listener = ListenerConfig::new(sessions.authenticator(auth), auth_timeout, ping_interval);
    Some(listener.by_websocket(WebSocketPort { listen, is_encrypted: websocket.tls.is_some() }))
}

/// The configuration as a port sees it that may have users and a guest of its own.
pub(crate) fn with_authorization(
    config: &Config,
    authorization: &Authorization,
    guest: Option<&str>,
) -> Config {
    let mut own = config.clone();
    if *authorization != Authorization::Open || guest.is_some() {
        own.no_auth_user = guest.map(str::to_owned);
    }
    if *authorization != Authorization::Open {
        own.authorization = authorization.clone();
    }
    own
}

/// Keeps a port from being a way around the certificates of the client port. `guest` is the port's own `no_auth_user`.
pub(crate) fn follow_client_port(auth: AuthConfig, config: &Config, guest: Option<&str>) -> AuthConfig {
    let own_guest = guest.filter(|guest| !guest.is_empty()).map(str::to_owned);
    AuthConfig { needs_proof: config.requires_certificates(), own_guest, ..auth }
}

/// The authentication settings for a port with this `tls`, limited to users whose connection types pass
/// `may`.
#[must_use]
pub fn auth(config: &Config, tls: Option<&Tls>, may: fn(ConnectionTypes) -> bool) -> AuthConfig {
    // As on nats-server, a single user is not mapped from a certificate.
    let is_single = matches!(config.authorization, Authorization::User(_));
    let maps = !is_single && tls.is_some_and(|tls| tls.verify_and_map);
    let logins = config.logins().filter(|(login, _)| {
        let is_guest = config.no_auth_user.as_ref() == Some(&login.user);
        may(login.connection_types) && (is_single || maps || is_guest || !needs_certificate(config, login))
    });
    let (nkeys, users): (Vec<_>, Vec<_>) = logins.partition(|(login, _)| login.is_nkey);
    let user = |(login, account): (&Login, AccountName)| User {
        name: login.user.clone(),
        password: Secret::new(login.password.clone()),
        account,
        permissions: login.permissions.clone().map(|grant| Arc::new(Permissions::new(grant))),
    };
    let [nkeys, users]: [Vec<User>; 2] = [nkeys, users].map(|logins| logins.into_iter().map(user).collect());
    let guest = match &config.no_auth_user {
        Some(name) => users.iter().chain(&nkeys).find(|user| user.name == *name).map(User::identity),
        None if config.lets_strangers_in() => Some(Identity::unrestricted(AccountName::global(), "")),
        None => None,
    };
    let token = match &config.authorization {
        Authorization::Token(token) => Some(Secret::new(token.clone())),
        Authorization::Open | Authorization::User(_) | Authorization::Users(_) => None,
    };
    AuthConfig {
        maps_certificates: maps && !users.is_empty(),
        has_others: config.logins().count() > users.len() + nkeys.len(),
        users,
        nkeys,
        token,
        guest,
        operator: OperatorAuth::of(config),
        callout: CalloutAuth::of(config),
        ..AuthConfig::default()
    }
}

/// Whether only a certificate can authenticate this user: it has no password, and a port maps certificates.
/// On other ports its name alone would be enough.
fn needs_certificate(config: &Config, login: &Login) -> bool {
    let maps = |tls: Option<&Tls>| tls.is_some_and(|tls| tls.verify_and_map);
    let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
    let types = login.connection_types;
    login.password.is_empty()
        && !login.is_nkey
        && (types.standard && maps(config.tls.as_ref())
            || config.frontend_ports().any(|port| (port.admits)(types) && maps(port.tls))
            || types.has_websocket() && maps(of_websocket)
            || types.leafnode && maps(config.leafnodes.tls.as_ref()))
}

/// The `INFO` that clients get first.
pub fn server_info(
    config: &Config,
    addresses: &Addresses,
    server_id: &str,
    name: &str,
    cluster: Option<&str>,
    jetstream: bool,
) -> ServerInfo {
    // The advertised address applies from the first INFO on.
    let Listen { host, port } = client_address(config, addresses);
    ServerInfo {
        server_id: server_id.to_owned(),
        server_name: name.to_owned(),
        version: NATS_VERSION.to_owned(),
        proto: 1,
        go: "rust".to_owned(),
        host,
        port,
        headers: true,
        tls_required: config.tls.is_some() && !config.allow_non_tls,
        tls_verify: config.tls.as_ref().is_some_and(|tls| tls.verify),
        tls_available: config.tls.is_some() && config.allow_non_tls,
        max_payload: u64::from(config.max_payload),
        jetstream,
        cluster: cluster.unwrap_or_default().to_owned(),
        cluster_dynamic: config.cluster.as_ref().is_some_and(|cluster| cluster.name.is_none()),
        domain: config.jetstream.as_ref().and_then(|js| js.domain.clone()).unwrap_or_default(),
        api_level: u64::from(levee_protocol::api::level::API_LEVEL),
        levee: LEVEE_VERSION.to_owned(),
        ..ServerInfo::default()
    }
}

/// This server's address in `INFO`.
pub(crate) fn client_address(config: &Config, addresses: &Addresses) -> Listen {
    config
        .client_advertise
        .as_deref()
        .map_or_else(|| addresses.client.clone(), |advertise| host_and_port(advertise, addresses.client.port))
}

/// `host`, `host:port` or `[v6]:port`. An IPv6 address without a port needs no brackets.
pub fn host_and_port(text: &str, default_port: u16) -> Listen {
    let parts = text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err());
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.unwrap_or((text, default_port));
    Listen { host: host.trim_matches(['[', ']']).to_owned(), port }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_is_advertised_with_the_port_of_the_listener_unless_it_has_one() {
        let check =
            |text: &str, advertised: &str| assert_eq!(host_and_port(text, 4222).to_string(), advertised);

        check("[2001:db8::1]:80", "[2001:db8::1]:80");
        check("[2001:db8::1]", "[2001:db8::1]:4222");
        check("2001:db8::1", "[2001:db8::1]:4222");
    }
}
