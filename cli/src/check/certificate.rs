//! The certificates of a configuration: when they expire, and whether they name the address under which the server is dialed.
//!
//! No name is resolved, because this machine may not see the DNS that clients see.

use std::net::{IpAddr, UdpSocket};

use levee_config::tls::Tls;
use levee_config::{Config, Disk, Listen, Source, is_loopback};
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::clock::Clock;
use levee_runtime::net::certificate::Certificate;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;

use super::handshake::{self, Reason};
use super::{Finding, Verdict};
use crate::certs::hosts_in;

const CHECK: &str = "certificate";
const EXPIRY_WARNING: Nanos = Nanos::from_secs(30 * 24 * 3600);
pub(super) const ROUTES: &str = "routes";
pub(super) const GATEWAYS: &str = "other clusters";
pub(super) const LINKS: &str = "links";

/// A `tls` block and its port.
pub(super) struct Port<'a> {
    pub(super) purpose: &'static str,
    pub(super) tls: &'a Tls,
    /// The advertised host, or else that of the listener. `None` if peers do not compare it with the certificate.
    pub(super) host: Option<&'a str>,
    /// Host names that peers accept in place of an IP address.
    aliases: Vec<&'a str>,
}

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let (now, mut findings) = (Clock::system().now(), Vec::new());
    for port in ports(config) {
        // Loading the configuration has already refused files that can not be used.
        let Ok(keys) = port.tls.read(&Disk).and_then(|files| port.tls.keys(&files)) else { continue };
        findings.extend(keys.not_after.map(|not_after| expiry(port.purpose, not_after, now)));
        let own: Vec<Certificate> =
            keys.certified.iter().filter_map(|own| Certificate::read(own.cert.first()?)).collect();
        findings.extend(port.host.filter(|_| !own.is_empty()).map(|host| address(&port, host, &own)));
    }
    // The hosts are checked above.
    let mut faults = handshake::faults(config, &Disk);
    faults.retain(|fault| !matches!(fault.reason, Reason::LacksHost(_)));
    findings.extend(faults.iter().map(|fault| Verdict::Warning.of(CHECK, fault.to_string())));
    findings
}

/// Like [`check`], for the files of a server on another machine, whose own addresses are unknown.
pub(super) fn check_files(config: &Config, source: &dyn Source) -> Vec<Finding> {
    let now = Clock::system().now();
    let expiries = ports(config).into_iter().filter_map(|port| {
        let keys = port.tls.read(source).and_then(|files| port.tls.keys(&files)).ok()?;
        Some(expiry(port.purpose, keys.not_after?, now))
    });
    let faults = handshake::faults(config, source).into_iter().map(|fault| {
        let verdict = if fault.is_certain() { Verdict::Failed } else { Verdict::Warning };
        verdict.of(CHECK, fault.to_string())
    });
    expiries.chain(faults).collect()
}

pub(super) fn ports(config: &Config) -> Vec<Port<'_>> {
    fn port<'a>(
        purpose: &'static str,
        tls: Option<&'a Tls>,
        listen: Option<&'a Listen>,
        advertise: Option<&'a str>,
    ) -> Option<Port<'a>> {
        let host = listen.map(|listen| advertise.map_or(listen.host.as_str(), host_of));
        Some(Port { purpose, tls: tls?, host, aliases: Vec::new() })
    }
    let routes = config.cluster.as_ref().and_then(|cluster| {
        let tls = cluster.tls.as_ref()?;
        let listen = (!tls.insecure).then_some(&cluster.listen);
        let hosts = cluster.routes.iter().map(|route| route.address.host.as_str());
        let aliases = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
        Some(Port { aliases, ..port(ROUTES, Some(&tls.common), listen, cluster.advertise.as_deref())? })
    });
    let leaves = &config.leafnodes;
    let ports = [
        port("clients", config.tls.as_ref(), Some(&config.listen), config.client_advertise.as_deref()),
        config.websocket.as_ref().and_then(|websocket| {
            port("WebSocket", websocket.tls.as_ref(), Some(&websocket.listen), websocket.advertise.as_deref())
        }),
        routes,
        config.cluster_gateway.as_ref().and_then(|gateway| {
            // Other clusters may dial it by a name that only their configuration has.
            port(GATEWAYS, gateway.tls.as_ref().map(|tls| &tls.common), None, None)
        }),
        port("leaf nodes", leaves.tls.as_ref(), leaves.listen.as_ref(), leaves.advertise.as_deref()),
        // Other sites expect the site's name, whatever address they dial.
        port(LINKS, config.levee.links.as_ref().map(|links| &links.tls), None, None),
    ];
    let of_frontends = config.frontend_ports().map(|own| port(own.name, own.tls, Some(own.listen), None));
    ports.into_iter().chain(of_frontends).flatten().collect()
}

/// The host in `host`, `host:port` or `[host]:port`.
fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, _)) if !host.contains(':') || host.ends_with(']') => host,
        _ => address,
    }
    .trim_matches(['[', ']'])
}

fn expiry(purpose: &str, not_after: Timestamp, now: Timestamp) -> Finding {
    let (verdict, state) = if not_after <= now {
        (Verdict::Failed, "expired at")
    } else if not_after <= now.plus(EXPIRY_WARNING) {
        (Verdict::Warning, "expires soon, at")
    } else {
        (Verdict::Ok, "valid until")
    };
    verdict.of(CHECK, format!("for {purpose}: {state} {not_after}"))
}

/// A mismatch is only a warning if the certificate has a name that may belong to DNS, a load balancer or NAT.
fn address(port: &Port<'_>, host: &str, own: &[Certificate]) -> Finding {
    let finding =
        |verdict: Verdict, detail: String| verdict.of(CHECK, format!("for {}: {detail}", port.purpose));
    let ip = host.parse::<IpAddr>().ok();
    let is_any = host.is_empty() || ip.is_some_and(|ip| ip.is_unspecified());
    let mut accepted = vec![host];
    accepted.extend(port.aliases.iter().filter(|_| is_any || ip.is_some()));
    accepted.extend(["127.0.0.1", "::1"].contains(&host).then_some("localhost"));
    if let Some(name) = accepted.iter().find(|name| own.iter().any(|own| is_valid_for(own, name))) {
        return finding(Verdict::Ok, format!("valid for {name}"));
    }
    let hosts: Vec<String> = own.iter().flat_map(hosts_in).collect();
    let names = if hosts.is_empty() { "no host".to_owned() } else { hosts.join(", ") };
    let is_identity = |host: &str| {
        let mut identities = own.iter().flat_map(Certificate::site_names);
        identities
            .any(|name| name.site == host || name.server.is_some_and(|own| own.eq_ignore_ascii_case(host)))
    };
    let mut public = hosts.iter().filter(|host| !is_loopback(host) && !is_identity(host)).peekable();
    if !is_any {
        let is_local_only = public.peek().is_none() && hosts.iter().any(|host| is_loopback(host));
        let verdict = if is_local_only { Verdict::Failed } else { Verdict::Warning };
        return finding(verdict, format!("not valid for this server's address {host}; it names {names}"));
    }
    if public.any(|host| host.parse().ok().is_none_or(is_of_this_machine)) {
        return finding(Verdict::Ok, format!("valid for {names}"));
    }
    finding(
        Verdict::Warning,
        format!("names no address under which other hosts reach this machine, only {names}"),
    )
}

pub(super) fn is_valid_for(certificate: &Certificate, host: &str) -> bool {
    let der = CertificateDer::from(certificate.der.as_slice());
    let parsed = ParsedCertificate::try_from(&der).ok().zip(ServerName::try_from(host).ok());
    parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

/// Binding sends nothing.
fn is_of_this_machine(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_may_lack_its_port() {
        let addresses = ["a.example", "a.example:4222", "[::1]:4222", "[::1]", "fe80::1"];

        assert_eq!(addresses.map(host_of), ["a.example", "a.example", "::1", "::1", "fe80::1"]);
    }
}
