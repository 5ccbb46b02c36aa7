//! The certificates of `ca_file`, and the check that a peer's certificate chains to one of them.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use x509_parser::time::ASN1Time;

/// Trusted certificate authorities.
#[derive(Debug)]
pub struct Authorities {
    listed: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    provider: Arc<CryptoProvider>,
    /// Whether a client without a certificate is refused.
    is_required: bool,
}

impl Authorities {
    /// Trusts the listed certificates.
    pub fn new(
        listed: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
        is_required: bool,
    ) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        for authority in &listed {
            roots.add(authority.clone()).map_err(|error| error.to_string())?;
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider));
        let clients = clients.build().map_err(|error| error.to_string())?;
        Ok(Self { listed, roots, clients, provider: Arc::clone(provider), is_required })
    }

    /// Verifies the chain of a server that was dialed. The caller checks the name.
    pub fn verify_server_chain(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.is_valid_authority(own, now) {
            return Ok(());
        }
        let algorithms = self.provider.signature_verification_algorithms.all;
        let own = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(&own, &self.roots, intermediates, now, algorithms)
    }

    /// `openssl req -x509` marks a self-signed certificate as an authority. nats-server accepts such a
    /// certificate from a peer if it is in `ca_file`, and webpki does not. Its holder could sign any other
    /// certificate, so accepting it grants nothing new.
    fn is_valid_authority(&self, own: &CertificateDer<'_>, now: UnixTime) -> bool {
        if !self.listed.iter().any(|listed| listed.as_ref() == own.as_ref()) {
            return false;
        }
        let now = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
        x509_parser::parse_x509_certificate(own)
            .is_ok_and(|(_, own)| own.is_ca() && now.is_some_and(|now| own.validity().is_valid_at(now)))
    }
}

impl ClientCertVerifier for Authorities {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.is_valid_authority(own, now) {
            return Ok(ClientCertVerified::assertion());
        }
        self.clients.verify_client_cert(own, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.clients.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.clients.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}
