//! The destinations of triggers, and the addresses that a webhook may have.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use levee_protocol::subject::is_valid_literal;

use crate::Invalid;
use crate::resource::check_name;

const LENGTH_MAX: usize = 2048;

/// Where a trigger sends events.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Sink {
    /// An `http` or `https` URL.
    Url(String),
    /// A bus of the same account.
    Bus(String),
    /// A subject of the same account.
    Subject(String),
}

impl Sink {
    /// Parses a URL, `bus:<name>` or `subject:<subject>`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.len() > LENGTH_MAX {
            return Err(Invalid::new(format_args!("a sink is at most {LENGTH_MAX} bytes long")));
        }
        match text.split_once(':') {
            Some(("http" | "https", rest)) if rest.starts_with("//") => Ok(Self::Url(text.to_owned())),
            Some(("bus", name)) => check_name(name).map(|()| Self::Bus(name.to_owned())),
            Some(("subject", subject)) if subject.starts_with('$') => {
                Err(Invalid::new("a sink can not be a system subject"))
            }
            Some(("subject", subject)) if is_valid_literal(subject.as_bytes()) => {
                Ok(Self::Subject(subject.to_owned()))
            }
            Some(("subject", _)) => Err(Invalid::new("expected a subject without wildcards")),
            _ => Err(Invalid::new("a sink is an http:// or https:// URL, bus:<name> or subject:<subject>")),
        }
    }
}

/// Leaves out the query of a URL, which often holds a secret.
impl fmt::Display for Sink {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => out.write_str(url.split(['?', '#']).next().unwrap_or_default()),
            Self::Bus(name) => write!(out, "bus:{name}"),
            Self::Subject(subject) => write!(out, "subject:{subject}"),
        }
    }
}

/// The addresses that a server dials for webhooks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AddressPolicy {
    /// `allow_sinks`, if it is set.
    pub allowed: Option<Vec<IpNet>>,
    /// The server's listeners. An unspecified address stands for all of the machine's.
    pub listeners: Vec<SocketAddr>,
}

/// Why an address is not dialed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Forbidden {
    /// Link-local, unspecified, multicast or broadcast, or a cloud's metadata service.
    #[error("it is a link-local, unspecified, multicast or metadata address")]
    Special,
    /// One of the server's own ports.
    #[error("it is a listener of this server")]
    OwnListener,
    /// Loopback, without `allow_sinks`.
    #[error("it is a loopback address, which allow_sinks has to list")]
    Loopback,
    /// Outside `allow_sinks`.
    #[error("allow_sinks does not list it")]
    NotListed,
}

/// The metadata services that are not link-local: Amazon's for IPv6, and Alibaba's.
const METADATA: [IpAddr; 2] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

impl AddressPolicy {
    /// Checks a resolved address. `is_local` says whether it is one of the machine's own.
    pub fn check(&self, address: SocketAddr, is_local: bool) -> Result<(), Forbidden> {
        let ip = address.ip().to_canonical();
        if is_special(ip) {
            return Err(Forbidden::Special);
        }
        let is_local = is_local || ip.is_loopback();
        let is_own = |listener: &SocketAddr| {
            listener.port() == address.port()
                && (listener.ip().to_canonical() == ip || listener.ip().is_unspecified() && is_local)
        };
        if self.listeners.iter().any(is_own) {
            return Err(Forbidden::OwnListener);
        }
        match &self.allowed {
            Some(allowed) if !allowed.iter().any(|network| network.contains(&ip)) => {
                Err(Forbidden::NotListed)
            }
            None if ip.is_loopback() => Err(Forbidden::Loopback),
            _ => Ok(()),
        }
    }
}

fn is_special(ip: IpAddr) -> bool {
    ip.is_multicast()
        || METADATA.contains(&ip)
        || match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
            IpAddr::V6(ip) => match ip.segments() {
                // NAT64 reaches the IPv4 address in the last 32 bits.
                [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
                    is_special(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into())
                }
                _ => ip.is_unspecified() || ip.is_unicast_link_local(),
            },
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(allowed: Option<&[&str]>, address: &str) -> Result<(), Forbidden> {
        let policy = AddressPolicy {
            allowed: allowed.map(|list| list.iter().map(|network| network.parse().unwrap()).collect()),
            listeners: vec!["0.0.0.0:4222".parse().unwrap(), "127.0.0.1:8222".parse().unwrap()],
        };
        policy.check(address.parse().unwrap(), address.starts_with("192.0.2.7:"))
    }

    #[test]
    fn special_addresses_and_own_listeners_are_always_refused() {
        let all = Some(&["0.0.0.0/0", "::/0"][..]);
        for address in [
            "169.254.0.1:80",
            "[::ffff:169.254.0.1]:80",
            "[64:ff9b::a9fe:1]:80",
            "[fe80::1]:80",
            "0.0.0.0:80",
            "[::]:80",
            "224.0.0.1:80",
        ] {
            assert_eq!(check(all, address), Err(Forbidden::Special), "{address}");
        }
        for address in ["127.0.0.2:4222", "192.0.2.7:4222", "127.0.0.1:8222", "[::ffff:127.0.0.1]:8222"] {
            assert_eq!(check(all, address), Err(Forbidden::OwnListener), "{address}");
        }
        assert_eq!(check(all, "192.0.2.8:4222"), Ok(()));
    }

    #[test]
    fn loopback_needs_the_list_and_the_list_is_exclusive() {
        assert_eq!(check(None, "192.0.2.9:443"), Ok(()));
        assert_eq!(check(None, "[::1]:9000"), Err(Forbidden::Loopback));
        assert_eq!(check(None, "[::ffff:127.0.0.1]:9000"), Err(Forbidden::Loopback));
        assert_eq!(check(Some(&["127.0.0.0/8"]), "127.0.0.1:9000"), Ok(()));
        assert_eq!(check(Some(&["127.0.0.0/8"]), "192.0.2.9:443"), Err(Forbidden::NotListed));
    }

    #[test]
    fn a_sink_has_three_forms() {
        for text in ["https://example.com/in", "bus:audit", "subject:orders.new"] {
            assert_eq!(Sink::parse(text).unwrap().to_string(), text);
        }
        for text in ["file:///x", "bus:a.b", "subject:a.*", "subject:$JS.API.STREAM.DELETE.S", "example.com"]
        {
            assert!(Sink::parse(text).is_err(), "{text}");
        }
    }
}
