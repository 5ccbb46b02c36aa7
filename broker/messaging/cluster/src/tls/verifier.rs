//! The dialer's side of the handshake: its certificate, and the check of the dialed server's chain and name.

use std::sync::Arc;

use levee_config::tls::{Authorities, DialKeys, Keys, RemoteTls};
use levee_runtime::net::authorities;
use levee_runtime::net::certificate::Certificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DEFAULT_VERSIONS, DigitallySignedStruct, Error, SignatureScheme, SupportedProtocolVersion,
};

/// Alternative ways to identify a dialed server whose certificate lacks the dialed host. Servers gossip IP
/// addresses, which certificates rarely have.
#[derive(Debug)]
pub(super) struct Expected {
    /// The host names of the configured routes, if an IP address is dialed. nats-server uses the first of them.
    pub(super) route_hosts: Vec<ServerName<'static>>,
    /// Keys of servers that have authenticated already. A nats-server route carries both directions, so a server there is never
    /// dialed back and needs no name that its peers know.
    pub(super) known_keys: Vec<String>,
    /// Whether the configuration names the address. If it does not, a certificate that names a site needs no host: the site
    /// is checked after the handshake.
    pub(super) is_configured: bool,
}

/// The configuration for one connection. Without `expected`, any certificate passes (`insecure`).
pub(super) fn client_config(keys: &Keys, expected: Option<Expected>) -> Result<ClientConfig, String> {
    let authorities = Some(keys.authorities.clone().ok_or("there is no `ca_file`")?);
    let (provider, certified) = (Arc::clone(keys.clients.crypto_provider()), keys.certified.clone());
    build(DialKeys { provider, certified, authorities }, &[&TLS13], expected)
}

/// The configuration for a leaf link. The hub's certificate must have the dialed name, or one of `other_hosts`.
pub fn client_config_for_hub(
    settings: &RemoteTls,
    keys: DialKeys,
    other_hosts: Vec<ServerName<'static>>,
) -> Result<ClientConfig, String> {
    let expected = Expected { route_hosts: other_hosts, known_keys: Vec::new(), is_configured: true };
    let only_1_3 = [&TLS13];
    let versions = if settings.common.is_at_least_1_3 { &only_1_3 } else { DEFAULT_VERSIONS };
    build(keys, versions, (!settings.insecure).then_some(expected))
}

fn build(
    keys: DialKeys,
    versions: &[&'static SupportedProtocolVersion],
    expected: Option<Expected>,
) -> Result<ClientConfig, String> {
    let DialKeys { provider, certified, authorities } = keys;
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { authorities, algorithms, expected }))
        .with_client_cert_resolver(Arc::new(OwnCertificates(certified)));
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// The configuration for a connection to a server whose certificate must have the dialed name, as on links between sites.
pub(crate) fn client_config_by_name(keys: &Keys) -> Result<ClientConfig, String> {
    client_config(
        keys,
        Some(Expected { route_hosts: Vec::new(), known_keys: Vec::new(), is_configured: true }),
    )
}

/// Checks that a server's certificate has the dialed name, and is one of the authorities or chains to one.
pub fn verifier_by_name(
    authorities: Authorities,
    algorithms: WebPkiSupportedAlgorithms,
) -> Arc<dyn ServerCertVerifier> {
    let expected = Expected { route_hosts: Vec::new(), known_keys: Vec::new(), is_configured: true };
    Arc::new(Verifier { authorities: Some(Arc::new(authorities)), algorithms, expected: Some(expected) })
}

#[derive(Debug)]
struct Verifier {
    /// `None` for those of the system.
    authorities: Option<Arc<Authorities>>,
    algorithms: WebPkiSupportedAlgorithms,
    expected: Option<Expected>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(expected) = &self.expected else { return Ok(ServerCertVerified::assertion()) };
        if let Some(authorities) = &self.authorities {
            authorities.verify_server_chain(own, intermediates, now)?;
        }
        let parsed = ParsedCertificate::try_from(own)?;
        if self.authorities.is_none() {
            let system = authorities::system();
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &system,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        let is_known = |own: Certificate| {
            expected.known_keys.contains(&own.key_digest)
                || (!expected.is_configured && !own.site_names().is_empty())
        };
        if let Err(mismatch) = verify_server_name(&parsed, dialed)
            && !expected.route_hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok())
            && !Certificate::read(own).is_some_and(is_known)
        {
            return Err(mismatch);
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct OwnCertificates(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for OwnCertificates {
    /// Ignores the acceptor's list of authorities: "unknown authority" is a more useful error than "no certificate".
    fn resolve(&self, _authorities: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.iter().find(|own| own.key.choose_scheme(schemes).is_some()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}
