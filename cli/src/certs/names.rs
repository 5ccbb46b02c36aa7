//! The names in a server certificate, and their validation.

use std::net::IpAddr;

use levee_runtime::net::certificate::Certificate;
use x509_parser::extensions::GeneralName;

const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const NAME_RULE: &str =
    "labels of 1 to 63 letters, digits, - and _ that do not begin or end with -, the last not only of digits";

/// The server that a certificate is for.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    pub(super) site: String,
    pub(super) server: String,
    pub(super) former_names: Vec<String>,
    /// Host names and IP addresses.
    pub(super) hosts: Vec<String>,
}

impl Subject {
    /// Without `hosts`, the server is dialed on this machine.
    pub(crate) fn new(site: &str, server: &str, hosts: Vec<String>) -> Self {
        Self { site: site.to_owned(), server: server.to_owned(), former_names: Vec::new(), hosts }
            .or_on_loopback()
    }

    pub(super) fn or_on_loopback(self) -> Self {
        if self.hosts.is_empty() {
            Self { hosts: LOOPBACK.map(str::to_owned).to_vec(), ..self }
        } else {
            self
        }
    }

    /// Its DNS names and IP addresses, each once.
    pub(super) fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for name in [&self.site, &self.server].into_iter().chain(&self.hosts) {
            let name = name.to_ascii_lowercase();
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

/// The DNS names and IP addresses in a certificate.
pub(crate) fn hosts_in(certificate: &Certificate) -> Vec<String> {
    let mut hosts = certificate.dns_names.clone();
    if let Ok((_, parsed)) = x509_parser::parse_x509_certificate(&certificate.der)
        && let Ok(Some(names)) = parsed.subject_alternative_name()
    {
        for name in &names.value.general_names {
            let GeneralName::IPAddress(bytes) = name else { continue };
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let ip = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            hosts.extend(ip.ok().map(|ip| ip.to_string()));
        }
    }
    hosts
}

/// The value of `--server`.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) hosts: Vec<String>,
}

pub(crate) fn site(text: &str) -> Result<String, String> {
    if text.contains('.') || !is_dns_name(text) || text.eq_ignore_ascii_case("localhost") {
        return Err(
            "a site is one DNS label other than localhost: 1 to 63 letters, digits, - and _, not only digits"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

pub(crate) fn server(text: &str) -> Result<Server, String> {
    let (name, hosts) = match text.split_once('=') {
        Some((name, hosts)) => (name, hosts.split(',').map(host).collect::<Result<_, _>>()?),
        None => (text, Vec::new()),
    };
    Ok(Server { name: server_name(name)?, hosts })
}

pub(crate) fn server_name(text: &str) -> Result<String, String> {
    if !is_dns_name(text) {
        return Err(format!("the server name {text:?} has to be a DNS name: {NAME_RULE}"));
    }
    Ok(text.to_owned())
}

pub(crate) fn host(text: &str) -> Result<String, String> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        if ip.is_unspecified() {
            return Err(format!("{ip} can not be dialed: name the addresses that other servers use"));
        }
        return Ok(ip.to_string());
    }
    if !is_dns_name(text.strip_prefix("*.").unwrap_or(text)) {
        return Err(format!("{text:?} is neither an IP address nor a host name without scheme and port"));
    }
    Ok(text.to_owned())
}

fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let ends_in_number =
        text.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    text.len() <= 253 && text.split('.').all(is_label) && !ends_in_number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_a_name_and_perhaps_hosts() {
        let parsed = server("n1=*.example.com,[::1],10.0.0.1").unwrap();

        assert_eq!(parsed.name, "n1");
        assert_eq!(parsed.hosts, ["*.example.com", "::1", "10.0.0.1"]);
    }

    #[test]
    fn names_that_no_certificate_or_file_can_have_are_refused() {
        for bad in ["", "..", "../n1", "n 1", "-n", "7", "n1=", "n1=host:6222", "n1=0.0.0.0", "n1=10.0.0.256"]
        {
            assert!(server(bad).is_err(), "{bad}");
        }
        for bad in ["", "a.b", "*", "LocalHost"] {
            assert!(site(bad).is_err(), "{bad}");
        }
    }
}
