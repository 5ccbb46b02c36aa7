//! Opens the configured ports, and resolves the names of the routes. It connects to nothing.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use levee_config::{Config, Listen};
use levee_runtime::net::tcp;

use super::{Finding, Verdict};

/// Needs a Tokio runtime.
pub(super) fn check(config: &Config) -> Vec<Finding> {
    let is_running =
        config.jetstream.as_ref().is_some_and(|jetstream| levee_offline::is_in_use(&jetstream.data_dir()));
    let judge = |purpose: &str, listen: &Listen, opened: io::Result<()>| match opened {
        // A check before a restart must not fail for the server's own ports.
        Err(error) if is_running && error.kind() == io::ErrorKind::AddrInUse => Verdict::Warning
            .of("port", format!("{listen} ({purpose}) is in use, and is not tested while the server runs")),
        opened => port(purpose, listen, opened),
    };
    let mut findings = Vec::new();
    // Kept open, so that two listeners of the configuration on one port conflict.
    let mut listeners = Vec::new();
    for (purpose, listen) in tcp_ports(config) {
        let opened = resolve(listen).and_then(tcp::listen).map(|listener| listeners.push(listener));
        findings.push(judge(purpose, listen, opened));
    }
    if let Some(listen) = config.levee.links.as_ref().and_then(|links| links.listen.as_ref()) {
        findings.push(judge("other sites, UDP", listen, resolve(listen).and_then(UdpSocket::bind).map(drop)));
    }
    for route in config.cluster.iter().flat_map(|cluster| &cluster.routes) {
        if let Err(error) = resolve(&route.address) {
            findings.push(Verdict::Warning.of("route", format!("{}: {error}", route.address)));
        }
    }
    findings
}

/// A message for the first port on an IP address that this machine does not have. It opens none of the ports.
pub(crate) fn foreign_address(config: &Config) -> Option<String> {
    tcp_ports(config).find_map(|(purpose, listen)| {
        let ip = listen.host.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified() && !ip.is_loopback())?;
        let error = UdpSocket::bind((ip, 0)).err()?;
        (error.kind() == io::ErrorKind::AddrNotAvailable).then(|| port(purpose, listen, Err(error)).detail)
    })
}

fn tcp_ports(config: &Config) -> impl Iterator<Item = (&'static str, &Listen)> {
    let ports = [
        ("clients", Some(&config.listen)),
        ("monitoring", config.http.as_ref().or(config.https.as_ref())),
        ("other servers", config.cluster.as_ref().map(|cluster| &cluster.listen)),
        ("other clusters", config.cluster_gateway.as_ref().map(|gateway| &gateway.listen)),
        ("leaf nodes", config.leafnodes.listen.as_ref()),
        ("WebSocket", config.websocket.as_ref().map(|websocket| &websocket.listen)),
    ];
    let of_frontends = config.frontend_ports().map(|port| (port.name, port.listen));
    ports.into_iter().filter_map(|(purpose, listen)| Some((purpose, listen?))).chain(of_frontends)
}

/// The first IPv4 address, or else the first, as the server chooses.
fn resolve(listen: &Listen) -> io::Result<SocketAddr> {
    let found = listen.to_string().to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    found.ok_or_else(|| io::Error::other("the host has no address"))
}

fn port(purpose: &str, listen: &Listen, opened: io::Result<()>) -> Finding {
    let Err(error) = opened else { return Verdict::Ok.of("port", format!("{listen} ({purpose}) is free")) };
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => "; is a server running already?",
        io::ErrorKind::AddrNotAvailable => "; this machine does not have that address",
        io::ErrorKind::PermissionDenied => "; ports below 1024 need CAP_NET_BIND_SERVICE",
        _ => "",
    };
    Verdict::Failed.of("port", format!("{listen} ({purpose}): {error}{advice}"))
}
