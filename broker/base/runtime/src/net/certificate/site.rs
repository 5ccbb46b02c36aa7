//! The site and the servers that a certificate is issued for, as URI names of the form `levee://SITE/SERVER`
//! (broker/design/security.md).

use super::Certificate;

const SCHEME: &str = "levee://";

/// The URI name that restricts a certificate to one server of one site.
#[must_use]
pub fn server_uri(site: &str, server: &str) -> String {
    format!("{SCHEME}{site}/{server}")
}

/// One `levee://` name of a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SiteName {
    /// The site, in lower case because it is a DNS name too.
    pub site: String,
    /// The server name. `levee://SITE` has none and stands for every server of the site.
    pub server: Option<String>,
}

impl Certificate {
    /// Its `levee://` names. Certificates that were made for nats-server have none.
    #[must_use]
    pub fn site_names(&self) -> Vec<SiteName> {
        self.uris.iter().filter_map(|uri| SiteName::parse(uri)).collect()
    }
}

impl SiteName {
    fn parse(uri: &str) -> Option<Self> {
        let (scheme, rest) = uri.split_at_checked(SCHEME.len())?;
        if !scheme.eq_ignore_ascii_case(SCHEME) {
            return None;
        }
        let (site, server) = rest.split_once('/').unwrap_or((rest, ""));
        Some(Self {
            site: site.to_ascii_lowercase(),
            server: (!server.is_empty()).then(|| server.to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_a_site_and_perhaps_a_server() {
        let name = |server: Option<&str>| {
            Some(SiteName { site: "east".to_owned(), server: server.map(str::to_owned) })
        };

        assert_eq!(SiteName::parse(&server_uri("East", "N1")), name(Some("N1")));
        assert_eq!(SiteName::parse("LEVEE://east"), name(None));
        assert_eq!(SiteName::parse("levee://east/"), name(None));
        assert_eq!(SiteName::parse("spiffe://east/n1"), None);
    }
}
