//! The defense against DNS rebinding: a foreign site makes its own name resolve to this server, and its page then counts as
//! being of the same origin. Such a request has that name as its `Host`, and need not have an `Origin`.

use std::net::IpAddr;

use http::request::Parts;
use http::{HeaderMap, header};
use levee_config::Origin;

use crate::block::GatewayBlock;

/// Checks a request without credentials. Fails with the name that is refused.
pub(crate) fn check_host<'a>(
    options: &GatewayBlock,
    peer: Option<IpAddr>,
    request: &'a Parts,
) -> Result<(), &'a str> {
    let headers = &request.headers;
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    // Browsers always name the host.
    let Some(name) = host.map(without_port).or_else(|| request.uri.host()) else { return Ok(()) };
    // With TLS, the browser has verified that the name is this server's.
    if options.tls.is_some() || !is_public_name(name) {
        return Ok(());
    }
    let is_listed = |own: &String| own == "*" || own.eq_ignore_ascii_case(name);
    let origin = || Origin::parse(headers.get(header::ORIGIN)?.to_str().ok()?);
    // Without the list the server does not know its names, and programs elsewhere may use any.
    let is_remote_program = || {
        options.allowed_hosts.is_empty()
            && peer.is_some_and(|peer| !peer.is_loopback())
            && !may_be_rebound_page(headers)
    };
    let is_allowed = options.allowed_hosts.iter().chain([&options.listen.host]).any(is_listed)
        || origin().is_some_and(|origin| options.allowed_origins.contains(&origin))
        || is_remote_program();
    if is_allowed { Ok(()) } else { Err(name) }
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(host, |(name, _)| name)
}

/// Whether public DNS could answer for a name. It can not for an address, a single label, or a name below `localhost`.
fn is_public_name(name: &str) -> bool {
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
        && name.rsplit_once('.').is_some_and(|(_, top)| !top.eq_ignore_ascii_case("localhost"))
}

/// Whether a browser may have sent the request over plain HTTP. Browsers send `Sec-Fetch-Mode` only to secure origins, and no
/// script can set it.
fn may_be_rebound_page(headers: &HeaderMap) -> bool {
    !headers.contains_key("sec-fetch-mode")
        && [header::ORIGIN, header::REFERER, header::ACCEPT_LANGUAGE]
            .iter()
            .any(|name| headers.contains_key(name))
}

#[cfg(test)]
mod tests {
    use levee_config::Listen;

    use super::*;

    fn is_served(allowed_hosts: &[&str], peer: &str, headers: &[(&str, &str)]) -> bool {
        let options = GatewayBlock {
            listen: Listen { host: "0.0.0.0".to_owned(), port: 8080 },
            allowed_hosts: allowed_hosts.iter().map(|&name| name.to_owned()).collect(),
            ..GatewayBlock::default()
        };
        let request =
            headers.iter().fold(http::Request::builder(), |all, (name, value)| all.header(*name, *value));
        check_host(&options, peer.parse().ok(), &request.body(()).unwrap().into_parts().0).is_ok()
    }

    #[test]
    fn only_a_name_that_public_dns_can_serve_needs_the_list() {
        for host in
            ["localhost:80", "a.localhost", "levee:8080", "192.0.2.1:80", "[::ffff:192.0.2.1]", "[::1]:80"]
        {
            assert!(is_served(&[], "127.0.0.1", &[("host", host)]), "{host}");
        }
        for host in ["a.example", "a.example.:80", "localhost.example", "127.0.0.1.example:80"] {
            assert!(!is_served(&[], "127.0.0.1", &[("host", host)]), "{host}");
        }
        assert!(is_served(&["a.example"], "127.0.0.1", &[("host", "A.example:80")]));
    }

    #[test]
    fn a_program_on_another_machine_may_use_any_name_until_there_is_a_list() {
        let (host, language) = (("host", "a.example"), ("accept-language", "en"));

        assert!(is_served(&[], "192.0.2.1", &[host]));
        assert!(is_served(&[], "192.0.2.1", &[host, language, ("sec-fetch-mode", "cors")]));
        assert!(!is_served(&[], "192.0.2.1", &[host, language]));
        assert!(!is_served(&["b.example"], "192.0.2.1", &[host]));
    }
}
