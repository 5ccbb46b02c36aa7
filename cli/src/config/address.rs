//! Hosts and ports as configurations and URLs have them.

use std::net::IpAddr;
use std::ops::Range;

pub(crate) const CLIENT_PORT: u16 = 4222;
pub(crate) const CLUSTER_PORT: u16 = 6222;

/// The host as it is written before a port.
pub(crate) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// What a server with this address listens on. On the machine itself, its host name often resolves to a loopback address.
pub(crate) fn to_bind(host: &str) -> &str {
    if host.parse::<IpAddr>().is_ok() { host } else { "0.0.0.0" }
}

/// The host in `[scheme://][login@]host[:port]`, without brackets.
pub(super) fn host_in(address: &str) -> &str {
    address[host_span(address)].trim_matches(['[', ']'])
}

pub(super) fn has_host(address: &str, host: &str) -> bool {
    host_in(address).eq_ignore_ascii_case(host)
}

/// The same address on another host.
pub(super) fn with_host(address: &str, host: &str) -> String {
    let mut changed = address.to_owned();
    changed.replace_range(host_span(address), &bracketed(host));
    changed
}

fn host_span(address: &str) -> Range<usize> {
    let start = address.rfind('@').map(|at| at + 1).or_else(|| Some(address.find("://")? + 3)).unwrap_or(0);
    let rest = &address[start..];
    let end = if rest.starts_with('[') { rest.find(']').map(|at| at + 1) } else { rest.find([':', '/']) };
    start..start + end.unwrap_or(rest.len())
}
