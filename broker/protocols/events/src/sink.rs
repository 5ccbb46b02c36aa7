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

/// Splits a URL into its origin and the rest. A secret can be anywhere in the rest, and nothing says where. `None` for another sink.
#[must_use]
pub fn split_url(sink: &str) -> Option<(&str, &str)> {
    let rest = sink.strip_prefix("http://").or_else(|| sink.strip_prefix("https://"))?;
    Some(sink.split_at(sink.len() - rest.len() + rest.find(['/', '?', '#']).unwrap_or(rest.len())))
}

/// Shows only the origin of a URL.
impl fmt::Display for Sink {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => out.write_str(split_url(url).unwrap_or_default().0),
            Self::Bus(name) => write!(out, "bus:{name}"),
            Self::Subject(subject) => write!(out, "subject:{subject}"),
        }
    }
}

/// The addresses that a server dials for webhooks.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AddressPolicy {
    /// `allow_sinks`, if it is set. Otherwise the public addresses are allowed.
    pub allowed: Option<Vec<Network>>,
    /// The server's listeners. An unspecified address stands for all of the machine's.
    pub listeners: Vec<SocketAddr>,
}

/// An entry of `allow_sinks`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Network {
    /// The addresses that the internet routes, except the machine's own.
    Public,
    /// All addresses in this network.
    Listed(IpNet),
}

impl Network {
    /// Parses `public`, a network or an address.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text == "public" {
            return Some(Self::Public);
        }
        text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)).map(Self::Listed)
    }
}

/// Why no address of a sink is dialed, and how the operator allows it.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Forbidden(String);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Refusal {
    Special,
    OwnListener,
    NotListed,
}

/// The metadata services that are not link-local: Amazon's for IPv6, Alibaba's, and Azure's platform address.
const METADATA: [IpAddr; 3] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
];

impl AddressPolicy {
    /// Those of a host's addresses that may be dialed. Fails if it has some, and all are forbidden. `is_local` says whether an
    /// address is one of the machine's own.
    pub fn select(
        &self,
        addresses: &[SocketAddr],
        is_local: impl Fn(IpAddr) -> bool,
    ) -> Result<Vec<SocketAddr>, Forbidden> {
        let (mut allowed, mut unlisted, mut never) = (Vec::new(), Vec::new(), None);
        for &address in addresses {
            let ip = address.ip().to_canonical();
            match self.check(ip, address.port(), &is_local) {
                Ok(()) => allowed.push(address),
                Err(Refusal::NotListed) => unlisted.push(ip),
                Err(Refusal::OwnListener) => never = Some((ip, "it is a listener of this server")),
                Err(Refusal::Special) => {
                    never = Some((ip, "it is a link-local, unspecified, multicast or metadata address"));
                }
            }
        }
        match (never, unlisted.first()) {
            _ if !allowed.is_empty() => Ok(allowed),
            (Some((ip, reason)), _) => Err(Forbidden(format!("{ip} is not allowed: {reason}"))),
            (None, Some(ip)) => Err(Forbidden(format!("{ip} is not allowed: {}", self.remedy(&unlisted)))),
            (None, None) => Ok(allowed),
        }
    }

    fn check(&self, ip: IpAddr, port: u16, is_local: impl Fn(IpAddr) -> bool) -> Result<(), Refusal> {
        if is_special(ip) {
            return Err(Refusal::Special);
        }
        let is_local = ip.is_loopback() || is_local(ip);
        let is_own = |listener: &SocketAddr| {
            listener.port() == port
                && (listener.ip().to_canonical() == ip || listener.ip().is_unspecified() && is_local)
        };
        if self.listeners.iter().any(is_own) {
            return Err(Refusal::OwnListener);
        }
        let contains = |network: &Network| match network {
            // A connection to the machine itself passes no firewall.
            Network::Public => is_public(ip) && !is_local,
            Network::Listed(network) => network.contains(&ip),
        };
        let allowed = self.allowed.as_deref().unwrap_or(&[Network::Public]);
        if allowed.iter().any(contains) { Ok(()) } else { Err(Refusal::NotListed) }
    }

    /// The change that allows these addresses, and leaves all others as they are. It does not show the operator's list to a tenant.
    fn remedy(&self, addresses: &[IpAddr]) -> String {
        let entries = addresses.iter().map(|ip| format!("\"{ip}\"")).collect::<Vec<_>>().join(", ");
        match self.allowed {
            Some(_) => format!("add {entries} to allow_sinks in levee.event_gateway, and reload each server"),
            None => format!(
                "it is a private or loopback address; add `allow_sinks: [\"public\", {entries}]` to \
                 levee.event_gateway, and reload each server"
            ),
        }
    }
}

fn is_special(ip: IpAddr) -> bool {
    ip.is_multicast()
        || METADATA.contains(&ip)
        || match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
            IpAddr::V6(ip) => {
                ip.is_unspecified() || ip.is_unicast_link_local() || embedded(ip).is_some_and(is_special)
            }
        }
}

/// Whether the internet routes an address that is not special, by IANA's registries of special-purpose addresses.
fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            // Carrier-grade NAT, which clouds and VPNs use too; protocol assignments; benchmarks; the reserved rest.
            let is_reserved = matches!(
                ip.octets(),
                [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] | [240..=255, ..]
            );
            !(ip.is_private() || ip.is_loopback() || ip.is_documentation() || is_reserved)
        }
        IpAddr::V6(ip) => {
            let [first, second, ..] = ip.segments();
            // Protocol assignments such as Teredo, and documentation.
            let is_reserved = matches!((first, second), (0x2001, 0..=0x1ff | 0xdb8) | (0x3fff, 0..=0xfff));
            let is_global = (0x2000..0x4000).contains(&first) && !is_reserved;
            embedded(ip).map_or(is_global, is_public)
        }
    }
}

/// The IPv4 address that NAT64 or 6to4 reaches.
fn embedded(ip: Ipv6Addr) -> Option<IpAddr> {
    match ip.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            Some(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges addresses, without any connection. The machine has 192.0.2.7 and 11.0.0.7.
    fn select(allowed: Option<&[&str]>, addresses: &[&str]) -> Result<usize, String> {
        let policy = AddressPolicy {
            allowed: allowed.map(|list| list.iter().map(|entry| Network::parse(entry).unwrap()).collect()),
            listeners: vec!["0.0.0.0:4222".parse().unwrap(), "127.0.0.1:8222".parse().unwrap()],
        };
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let is_local = |ip: IpAddr| ["192.0.2.7", "11.0.0.7"].contains(&ip.to_string().as_str());
        policy.select(&addresses, is_local).map(|allowed| allowed.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn special_addresses_and_own_listeners_are_always_refused() {
        let all = Some(&["0.0.0.0/0", "::/0"][..]);
        for address in [
            "169.254.0.1:80",
            "[::ffff:169.254.0.1]:80",
            "[64:ff9b::a9fe:1]:80",
            "[2002:a9fe:1::1]:80",
            "[fe80::1]:80",
            "0.0.0.0:80",
            "[::]:80",
            "224.0.0.1:80",
        ] {
            assert!(select(all, &[address]).unwrap_err().contains("link-local"), "{address}");
        }
        for address in ["127.0.0.2:4222", "192.0.2.7:4222", "127.0.0.1:8222", "[::ffff:127.0.0.1]:8222"] {
            assert!(select(all, &[address]).unwrap_err().contains("listener"), "{address}");
        }
        assert_eq!(select(all, &["192.0.2.8:4222", "10.0.0.1:80", "[::1]:80"]), Ok(3));
    }

    #[test]
    fn only_public_addresses_are_allowed_by_default() {
        let private = "10.0.0.1 172.31.0.1 192.168.0.1 127.0.0.2 100.64.0.1 198.19.0.1 192.0.0.8 203.0.113.1 240.0.0.1 \
            11.0.0.7 [::1] [fd00::1] [fec0::1] [::ffff:10.0.0.1] [::10.0.0.1] [64:ff9b::a00:1] [64:ff9b:1::1] \
            [2002:a00:1::1] [2001::1] [2001:db8::1]";
        let public = "11.0.0.1 172.32.0.1 100.128.0.1 [2600::1] [::ffff:11.0.0.1] [64:ff9b::b00:1]";

        for allowed in [None, Some(&["public"][..])] {
            for host in private.split(' ') {
                assert!(select(allowed, &[&format!("{host}:80")]).is_err(), "{host}");
            }
            for host in public.split(' ') {
                assert_eq!(select(allowed, &[&format!("{host}:80"), "10.0.0.1:80"]), Ok(1), "{host}");
            }
        }
    }

    #[test]
    fn the_remedy_keeps_public_addresses_as_they_are() {
        let (localhost, public) = (["[::1]:80", "127.0.0.1:80"], ["11.0.0.1:80"]);
        let (added, exclusive) = (Some(&["public", "::1", "127.0.0.1"][..]), Some(&["10.0.0.0/8"][..]));

        let refusal = select(None, &localhost).unwrap_err();

        assert!(refusal.contains(r#"`allow_sinks: ["public", "::1", "127.0.0.1"]`"#), "{refusal}");
        assert_eq!((select(added, &localhost), select(added, &public)), (Ok(2), Ok(1)));
        assert!(select(exclusive, &public).unwrap_err().contains(r#"add "11.0.0.1" to allow_sinks"#));
    }

    #[test]
    fn a_sink_has_three_forms() {
        for text in ["https://example.com:8443", "bus:audit", "subject:orders.new"] {
            assert_eq!(Sink::parse(text).unwrap().to_string(), text);
        }
        for text in ["file:///x", "bus:a.b", "subject:a.*", "subject:$JS.API.STREAM.DELETE.S", "example.com"]
        {
            assert!(Sink::parse(text).is_err(), "{text}");
        }
    }
}
