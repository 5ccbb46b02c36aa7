//! Whether a verified certificate admits its holder to this cluster, and as which servers (broker/design/security.md).
//! No I/O.
//!
//! Both sides log these reasons, so they are worded to be true on either.

use std::collections::BTreeSet;

use levee_config::Config;
use levee_config::tls::ClusterTls;
use levee_runtime::net::certificate::{Certificate, SiteName};

use crate::refusal::CertificateRefusal;

/// The identities that a peer's certificate grants.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PeerCertificate {
    /// The server names that it may use. `None` is any name.
    servers: Option<BTreeSet<String>>,
    pub(super) key_digest: String,
}

impl PeerCertificate {
    fn new(certificate: &Certificate, names: Vec<SiteName>) -> Self {
        let servers: Option<BTreeSet<String>> = names.into_iter().map(|name| name.server).collect();
        let servers = servers.filter(|servers| !servers.is_empty());
        Self { servers, key_digest: certificate.key_digest.clone() }
    }

    /// The servers of all sites that the certificate names.
    pub(super) fn unrestricted_by_site(certificate: &Certificate) -> Self {
        Self::new(certificate, certificate.site_names())
    }

    /// Whether it restricts its holder to certain server names.
    pub(crate) fn names_servers(&self) -> bool {
        self.servers.is_some()
    }

    /// Checks that its holder may act as `server`.
    pub(crate) fn check_name(&self, server: &str) -> Result<(), CertificateRefusal> {
        match &self.servers {
            Some(servers) if !servers.contains(server) => {
                Err(CertificateRefusal::OtherServer { certified: quoted(servers), server: server.to_owned() })
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// The inputs of the decision.
pub(super) struct Policy<'a> {
    pub(super) settings: &'a ClusterTls,
    pub(super) config: &'a Config,
    /// This server's certificates.
    pub(super) own: &'a [Certificate],
}

impl Policy<'_> {
    /// The checks for both directions: pinned keys and the site.
    pub(super) fn admit(&self, peer: &Certificate) -> Result<PeerCertificate, CertificateRefusal> {
        let pinned = &self.settings.common.pinned_certs;
        if !pinned.is_empty() && !pinned.contains(&peer.key_digest) {
            return Err(CertificateRefusal::NotPinned(peer.key_digest.clone()));
        }
        let mut names = peer.site_names();
        let (theirs, ours) = (self.sites_of(peer, &names), self.own_sites());
        if !theirs.is_empty() && theirs.is_disjoint(&ours) {
            return Err(CertificateRefusal::OtherSite { certified: quoted(&theirs), own: quoted(&ours) });
        }
        names.retain(|name| ours.contains(&name.site));
        Ok(PeerCertificate::new(peer, names))
    }

    /// The checks for a server that dialed in. As in nats-server, one of the two options suffices if both are set.
    pub(super) fn admit_dialer(&self, peer: &Certificate) -> Result<PeerCertificate, CertificateRefusal> {
        let admitted = self.admit(peer)?;
        let cluster = self.config.cluster.as_ref();
        let mut refusal = None;
        if self.settings.checks_known_urls {
            let mut routes = cluster.iter().flat_map(|cluster| &cluster.routes);
            if routes.any(|route| peer.names_host(&route.address.host)) {
                return Ok(admitted);
            }
            refusal = Some(CertificateRefusal::UnknownHost(peer.dns_names.clone()));
        }
        if self.settings.common.verify_and_map {
            let subject = peer.subject.to_string();
            let mut names = peer.emails.iter().chain(&peer.dns_names).chain(&peer.uris).chain([&subject]);
            let login = cluster.and_then(|cluster| cluster.authorization.as_ref());
            if login.is_some_and(|login| names.any(|name| *name == login.user)) {
                return Ok(admitted);
            }
            refusal = Some(CertificateRefusal::UnknownUser(subject.clone()));
        }
        refusal.map_or(Ok(admitted), Err)
    }

    /// The sites of its `levee://` names, or else the remote sites as which a link would accept it.
    fn sites_of(&self, peer: &Certificate, names: &[SiteName]) -> BTreeSet<String> {
        if !names.is_empty() {
            return names.iter().map(|name| name.site.clone()).collect();
        }
        let has = |certificate: &Certificate, name: &str| {
            certificate.dns_names.iter().any(|own| own.eq_ignore_ascii_case(name))
        };
        let remotes = self.config.levee.links.iter().flat_map(|links| &links.remotes);
        remotes
            .filter(|remote| {
                has(peer, &remote.tls_name) && !self.own.iter().any(|own| has(own, &remote.tls_name))
            })
            .map(|remote| remote.site.to_ascii_lowercase())
            .collect()
    }

    /// The sites of this server's certificate. If that names none, the JetStream domain or else the cluster name stands in, so that
    /// a cluster can change to certificates with sites one server at a time.
    fn own_sites(&self) -> BTreeSet<String> {
        let named: BTreeSet<String> =
            self.own.iter().flat_map(Certificate::site_names).map(|name| name.site).collect();
        if !named.is_empty() {
            return named;
        }
        let domain = self.config.jetstream.as_ref().and_then(|jetstream| jetstream.domain.as_ref());
        let cluster = self.config.cluster.as_ref().and_then(|cluster| cluster.name.as_ref());
        domain.or(cluster).map(|name| name.to_ascii_lowercase()).into_iter().collect()
    }
}

fn quoted(names: &BTreeSet<String>) -> String {
    if names.is_empty() {
        return "(unnamed)".to_owned();
    }
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(" or ")
}

#[cfg(test)]
mod tests {
    use levee_config::JetStream;
    use levee_config::tls::Tls;
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    fn certificate(uris: &[&str]) -> Certificate {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.subject_alt_names.extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
        Certificate::read(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap()
    }

    /// The decision of a server in the domain `east`.
    fn admit(own: &[&str], peer: &[&str]) -> Result<PeerCertificate, CertificateRefusal> {
        let settings = ClusterTls { common: Tls::default(), insecure: false, checks_known_urls: false };
        let jetstream = JetStream { domain: Some("east".to_owned()), ..JetStream::default() };
        let config = Config { jetstream: Some(jetstream), ..Config::default() };
        Policy { settings: &settings, config: &config, own: &[certificate(own)] }.admit(&certificate(peer))
    }

    #[test]
    fn a_certificate_acts_only_as_the_servers_that_it_names_in_this_site() {
        let peer =
            admit(&["levee://east/n1"], &["levee://east/n2", "levee://west/n3", "levee://west"]).unwrap();

        assert_eq!(peer.check_name("n2"), Ok(()));
        assert_eq!(
            peer.check_name("n3").unwrap_err().to_string(),
            r#"a certificate for server "n2" can not act as server "n3""#
        );
    }

    #[test]
    fn a_certificate_without_a_server_acts_as_any() {
        for peer in [&[][..], &["levee://east"], &["levee://east", "levee://east/n2"]] {
            assert_eq!(admit(&["levee://east/n1"], peer).unwrap().check_name("n9"), Ok(()));
        }
    }

    #[test]
    fn the_site_is_that_of_the_own_certificate_or_else_the_domain() {
        assert!(admit(&["levee://east/n1"], &["levee://west/n1"]).is_err());
        assert!(admit(&["levee://north/n1"], &["levee://north/n2"]).is_ok());
        assert!(admit(&["levee://north/n1"], &["levee://east/n2"]).is_err());
        assert!(admit(&[], &["levee://east/n2"]).is_ok());
        assert!(admit(&[], &["levee://west/n2"]).is_err());
    }
}
