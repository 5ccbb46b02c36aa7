//! Whether the next handshake with a connected server would succeed. Routes outlive the renewal of a certificate or an
//! authority, so a wrong one would otherwise show only at the next restart.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{CertificateError, Error};

use super::{RouteTls, cause, read_own};
use crate::PeerView;

impl RouteTls {
    /// The chain that this server would present, in DER. Empty if it has several, because the handshake chooses then.
    #[must_use]
    pub fn own_chain(&self) -> Vec<Vec<u8>> {
        match self.keyring.current().certified.as_slice() {
            [only] => only.cert.iter().map(|der| der.to_vec()).collect(),
            _ => Vec::new(),
        }
    }

    /// Why this server would refuse a peer that presents `chain`, if it would.
    #[must_use]
    pub fn would_refuse(&self, peer: &PeerView, chain: &[Vec<u8>]) -> Option<String> {
        let chain: Vec<CertificateDer<'_>> = chain.iter().map(|der| der.as_slice().into()).collect();
        let (own, intermediates) = chain.split_first()?;
        let (keys, now) = (self.keyring.current(), UnixTime::now());
        let authorities = keys.authorities.as_ref()?;
        let verifies_dialed = !self.settings.load().insecure;
        let mut verified = authorities.verify_client_cert(own, intermediates, now).map(drop);
        if verifies_dialed && verified.is_ok() {
            verified = authorities.verify_server_chain(own, intermediates, now);
        }
        match verified {
            Ok(()) => {}
            // Its holder reports that as another kind of problem.
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => return None,
            Err(Error::InvalidCertificate(error)) => return Some(format!("it {}", cause::fault(&error))),
            Err(error) => return Some(error.to_string()),
        }
        let admitted = read_own(Some(chain.as_slice()))
            .and_then(|own| self.with_policy(&keys, |policy| policy.admit_dialer(&own)))
            .and_then(|certificate| certificate.check_name(&peer.name));
        if let Err(refusal) = admitted {
            return Some(refusal.to_string());
        }
        (verifies_dialed && peer.is_configured && !self.names_a_route(own))
            .then(|| "it is valid for no host in `routes`".to_owned())
    }

    fn names_a_route(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
        let active = self.active_config.load_full();
        let routes = active.config.cluster.iter().flat_map(|cluster| &cluster.routes);
        let mut hosts = routes.filter_map(|route| ServerName::try_from(route.address.host.as_str()).ok());
        hosts.any(|host| verify_server_name(&parsed, &host).is_ok())
    }
}
