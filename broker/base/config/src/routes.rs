//! Parses the routes and route authentication of `cluster {}`.

use std::time::Duration;

use super::accounts::Login;
use super::grammar::{Entry, Problem};
use super::options::{Read, all_or_problems, block_of, credential, each, other, seconds, texts};
use super::url::{InvalidAddress, parse_address, split_user_info};
use super::{Config, Listen};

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

/// The login and the timeout in the `authorization {}` of a port for servers. `port` is `Cluster` or `Gateway`.
pub(super) fn authorization(
    config: &mut Config,
    entry: &Entry,
    port: &str,
) -> Result<(Option<Login>, Option<Duration>), Vec<Problem>> {
    let (mut user, mut password, mut timeout) = (None, None, None);
    let block = format!("{}.authorization", port.to_ascii_lowercase());
    all_or_problems(each(block_of(entry, &block)?, |entry, key| {
        let done = match key {
            "user" | "username" => credential(entry).map(|text| user = Some(text)),
            "pass" | "password" => credential(entry).map(|text| password = Some(text)),
            "timeout" => seconds(&mut config.warnings, entry).map(|read| timeout = read),
            "token" => Err(entry.problem(format!("{port} authorization does not support tokens"))),
            "users" => Err(entry.problem(format!("{port} authorization does not allow multiple users"))),
            _ => other(config, entry, key, &[], AUTHORIZATION_UNSUPPORTED, &format!("{block}.")),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    match (user, password) {
        (None, None) => Ok((None, timeout)),
        (Some(user), password) => {
            Ok((Some(Login::unrestricted(user, password.unwrap_or_default())), timeout))
        }
        (None, Some(_)) => Err(vec![entry.problem("a password needs a user")]),
    }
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
