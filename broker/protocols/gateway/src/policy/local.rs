//! Whether a request is from a browser on the server's own machine.
//!
//! The peer's address is not enough. A page of any site can reach loopback through a name that it controls (DNS rebinding),
//! and a reverse proxy on this machine connects from loopback for remote clients.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, Uri, Version, header};

const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip"];

/// Fails with the reason why the request is not local.
pub fn check_local(peer: Option<IpAddr>, version: Version, headers: &HeaderMap) -> Result<(), &'static str> {
    const PROXIED: &str = "access without a login is not available through a proxy";
    if !peer.is_some_and(|peer| peer.is_loopback()) {
        return Err("access without a login is available only from the server's own machine");
    }
    // No browser sends HTTP/1.0, but nginx long did by default, and without any of these headers.
    if version < Version::HTTP_11 || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name)) {
        return Err(PROXIED);
    }
    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let Some(host) = host.filter(is_loopback) else {
        return Err("access without a login is available only at localhost or a loopback address");
    };
    // A proxy that replaces Host still passes on the address of the page.
    let mut pages = [header::ORIGIN, header::REFERER].into_iter().filter_map(|name| headers.get(name));
    if pages.any(|page| !Uri::try_from(page.as_bytes()).is_ok_and(|page| page.authority() == Some(&host))) {
        return Err(PROXIED);
    }
    Ok(())
}

fn is_loopback(host: &Authority) -> bool {
    let name = host.host().trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_local(peer: &str, headers: &[(&'static str, &'static str)]) -> bool {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        check_local(peer.parse().ok(), Version::HTTP_11, &headers.collect()).is_ok()
    }

    #[test]
    fn the_peer_and_the_host_must_both_be_loopback() {
        for host in ["localhost", "LOCALHOST:8222", "127.0.0.1:8222", "[::1]:8222"] {
            assert!(is_local("::1", &[("host", host)]), "{host}");
            assert!(!is_local("192.0.2.1", &[("host", host)]), "{host}");
        }
        for host in ["", "example.com", "localhost.example.com", "127.0.0.1.example.com", "0.0.0.0:8222"] {
            assert!(!is_local("127.0.0.1", &[("host", host)]), "{host}");
        }
        assert!(!is_local("127.0.0.1", &[]));
    }

    #[test]
    fn a_request_through_a_proxy_is_not_local() {
        let with = |header| is_local("127.0.0.1", &[("host", "localhost:8222"), header]);

        assert!(with(("origin", "http://localhost:8222")));
        assert!(with(("referer", "http://localhost:8222/console/")));
        assert!(!with(("x-forwarded-for", "192.0.2.1")));
        assert!(!with(("origin", "null")));
        let host = HeaderMap::from_iter([(header::HOST, "localhost".parse().unwrap())]);
        assert!(check_local("::1".parse().ok(), Version::HTTP_10, &host).is_err());
        assert!(!with(("origin", "http://localhost:3000")));
        assert!(!with(("referer", "https://ops.example.com/console/")));
    }
}
