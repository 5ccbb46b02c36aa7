//! Parses the routes and route authentication of `cluster {}`.

use super::accounts::Login;
use super::grammar::{Entry, Problem};
use super::options::{Read, all_or_problems, block_of, credential, each, other, seconds, texts};
use super::url::{InvalidAddress, parse_address, split_user_info};
use super::{Config, DraftCluster, Listen};

const DEFAULT_PORT: u16 = 6222;

/// A configured route to another node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Route {
    /// The node's cluster address.
    pub address: Listen,
    /// Credentials to send. Default: none, see [`Cluster::authorization`](super::Cluster::authorization).
    pub login: Option<Login>,
}

/// The address alone, because monitoring and logs show it.
impl std::fmt::Display for Route {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}", self.address)
    }
}

const AUTHORIZATION_UNSUPPORTED: &[&str] = &[
    "auth_callout",
    "auth_hook",
    "default_permission",
    "default_permissions",
    "permissions",
    "proxy_required",
];

/// `cluster { authorization {} }`
pub(super) fn authorization(
    config: &mut Config,
    cluster: &mut DraftCluster,
    entry: &Entry,
) -> Result<(), Vec<Problem>> {
    let (mut user, mut password) = (None, None);
    all_or_problems(each(block_of(entry, "cluster.authorization")?, |entry, key| {
        let done = match key {
            "user" | "username" => credential(entry).map(|text| user = Some(text)),
            "pass" | "password" => credential(entry).map(|text| password = Some(text)),
            "timeout" => seconds(&mut config.warnings, entry).map(|timeout| cluster.auth_timeout = timeout),
            "token" => Err(entry.problem("Cluster authorization does not support tokens")),
            "users" => Err(entry.problem("Cluster authorization does not allow multiple users")),
            _ => other(config, entry, key, &[], AUTHORIZATION_UNSUPPORTED, "cluster.authorization."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    cluster.authorization = match (user, password) {
        (None, None) => None,
        (Some(user), password) => Some(Login::unrestricted(user, password.unwrap_or_default())),
        (None, Some(_)) => return Err(vec![entry.problem("a password needs a user")]),
    };
    Ok(())
}

/// `cluster { routes [] }`
pub(super) fn read(entry: &Entry) -> Read<Vec<Route>> {
    let routes = texts(entry)?.into_iter();
    routes.map(|(element, text)| route(text).map_err(|message| element.problem(message))).collect()
}

/// `nats://host:port`, `nats-route://host:port`, `tls://host:port` or `host:port`, each with `user:password@`
/// before the host or without. As in nats-server, the scheme does not decide on TLS; `cluster { tls }` does.
pub(super) fn route(text: &str) -> Result<Route, String> {
    let refused = |why: &str| {
        // Keeps the password out of the log.
        let shown = text.rsplit_once('@').map(|(_, host)| format!("[REDACTED]@{host}"));
        format!("error parsing route url [\"{}\"]{why}", shown.as_deref().unwrap_or(text))
    };
    let url = text.trim();
    let rest = ["nats-route://", "nats://", "tls://"]
        .iter()
        .find_map(|scheme| url.strip_prefix(scheme))
        .unwrap_or(url);
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if rest.contains("://") {
        return Err(refused(": only nats://, nats-route:// and tls:// are known"));
    }
    let (login, rest) =
        login(rest).ok_or_else(|| refused(": in user and password, % begins a code like %40"))?;
    match parse_address(rest, DEFAULT_PORT) {
        Ok(address) => Ok(Route { address, login }),
        Err(InvalidAddress::Malformed) => Err(refused("")),
        Err(InvalidAddress::Incomplete) => Err(refused(": it needs a host and a port")),
    }
}

/// Splits `user:password@` off a URL without a scheme. `None` if it is malformed.
pub(super) fn login(url: &str) -> Option<(Option<Login>, &str)> {
    let (user_info, rest) = split_user_info(url);
    if user_info.is_empty() {
        return Some((None, rest));
    }
    let (user, password) = user_info.decode().filter(|_| user_info.has_valid_escapes())?;
    Some((Some(Login::unrestricted(user, password.unwrap_or_default())), rest))
}
