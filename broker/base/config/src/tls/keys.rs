//! Loads the files of `tls {}` into `rustls` configurations.

use std::fmt;
use std::sync::Arc;

use levee_protocol::time::Timestamp;
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tls::cipher_suite_name;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{DEFAULT_VERSIONS, Error, InconsistentKeys, ServerConfig, SupportedProtocolVersion};

use super::{Authorities, Pair, Tls, curve};
use crate::Source;

static ONLY_1_3: &[&SupportedProtocolVersion] = &[&TLS13];

/// The contents of all files, comparable to detect changes.
#[derive(Clone, Eq, PartialEq)]
pub struct Files {
    /// Certificates and keys.
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    authorities: Option<Vec<u8>>,
}

/// Without the keys.
impl fmt::Debug for Files {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Files")
    }
}

/// The keys and configurations for handshakes.
#[derive(Debug)]
pub struct Keys {
    /// For clients.
    pub clients: Arc<ServerConfig>,
    /// For monitoring, which requests no client certificate.
    pub monitoring: Arc<ServerConfig>,
    /// The own certificates with their keys, for connections that this server opens.
    pub certified: Vec<Arc<CertifiedKey>>,
    /// The contents of `ca_file`, if peers are verified.
    pub authorities: Option<Arc<Authorities>>,
    /// When the first certificate expires.
    pub not_after: Option<Timestamp>,
    /// The file contents that these were built from.
    pub files: Files,
}

impl Tls {
    /// Reads the files. The error names the unreadable one.
    pub fn read(&self, source: &dyn Source) -> Result<Files, String> {
        let read = |what: &str, path: &str| {
            let bytes = source.read(path);
            bytes.map_err(|error| {
                format!("{what} can not be read: {error}; name a PEM file that this server may read")
            })
        };
        let mut pairs = Vec::new();
        for Pair { cert_file, key_file } in &self.pairs {
            pairs.push((read("cert_file", cert_file)?, read("key_file", key_file)?));
        }
        let authorities = self.ca_file.as_ref().map(|path| read("ca_file", path)).transpose()?;
        Ok(Files { pairs, authorities })
    }

    /// Builds the keys from the file contents. The error says how to fix the problem.
    pub fn keys(&self, files: &Files) -> Result<Keys, String> {
        let provider = Arc::new(self.provider());
        let certified = self.certified(files, &provider)?;
        let Some(first) = certified.first() else {
            return Err("there is no certificate: name one with `cert_file` and `key_file`".to_owned());
        };
        let not_after = first.cert.first().and_then(|der| Certificate::read(der)).map(|own| own.not_after);

        let resolver = Arc::new(Certificates(certified.clone()));
        let versions = if self.is_at_least_1_3 { ONLY_1_3 } else { DEFAULT_VERSIONS };
        let config = |verifier: Arc<dyn ClientCertVerifier>| {
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
            let builder = builder.with_protocol_versions(versions).map_err(|error| error.to_string())?;
            let resolver: Arc<dyn ResolvesServerCert> = Arc::<Certificates>::clone(&resolver);
            let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(resolver);
            // No session resumption: a returning client's certificate may have expired or lost trust.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, String>(Arc::new(config))
        };
        let asks = self.verify || self.verify_if_given;
        let authorities = asks.then(|| self.authorities(files, &provider)).transpose()?;
        let clients = match &authorities {
            Some(authorities) => config(Arc::<Authorities>::clone(authorities))?,
            None => config(WebPkiClientVerifier::no_client_auth())?,
        };
        let monitoring = config(WebPkiClientVerifier::no_client_auth())?;
        Ok(Keys { clients, monitoring, certified, authorities, not_after, files: files.clone() })
    }

    /// When each file expires: a chain with its first certificate to expire, and `ca_file` with its last, because it keeps an
    /// old authority while that is replaced.
    #[must_use]
    pub fn expiries(&self, files: &Files) -> Vec<(&str, Timestamp)> {
        let times = |pem: &[u8]| -> Vec<Timestamp> {
            let certificates = CertificateDer::pem_slice_iter(pem).flatten();
            certificates.filter_map(|der| Some(Certificate::read(&der)?.not_after)).collect()
        };
        let chains = self.pairs.iter().zip(&files.pairs);
        let chains = chains.map(|(pair, (pem, _))| (pair.cert_file.as_str(), times(pem).into_iter().min()));
        let authorities = self.ca_file.iter().zip(&files.authorities);
        let authorities = authorities.map(|(file, pem)| (file.as_str(), times(pem).into_iter().max()));
        // A file that serves as both expires with its chain.
        let authorities =
            authorities.filter(|(file, _)| self.pairs.iter().all(|pair| pair.cert_file != *file));
        chains.chain(authorities).filter_map(|(file, time)| Some((file, time?))).collect()
    }

    pub(super) fn certified(
        &self,
        files: &Files,
        provider: &CryptoProvider,
    ) -> Result<Vec<Arc<CertifiedKey>>, String> {
        let pairs = self.pairs.iter().zip(&files.pairs);
        pairs
            .map(|(pair, (certificate, key))| pair.certified(certificate, key, provider).map(Arc::new))
            .collect()
    }

    /// The offered suites and groups. TLS 1.3 suites are not configurable, as in nats-server.
    pub(super) fn provider(&self) -> CryptoProvider {
        let mut provider = levee_runtime::net::authorities::provider();
        if let Some(names) = &self.cipher_suites {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || names.contains(&cipher_suite_name(*suite)));
        }
        if let Some(names) = &self.curves {
            provider.kx_groups = names.iter().filter_map(|name| curve(name)).collect();
        }
        provider
    }

    pub(super) fn authorities(
        &self,
        files: &Files,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<Authorities>, String> {
        let Some((path, pem)) = self.ca_file.as_ref().zip(files.authorities.as_ref()) else {
            return Err(
                "`verify` needs `ca_file`: name the authority that signs client certificates".to_owned()
            );
        };
        let authorities = Authorities::new(certificates("ca_file", path, pem)?, provider, self.verify);
        authorities.map(Arc::new).map_err(|error| format!("ca_file {path} can not be used: {error}"))
    }
}

impl Pair {
    fn certified(
        &self,
        certificate: &[u8],
        key: &[u8],
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, String> {
        let Self { cert_file, key_file } = self;
        let chain = certificates("cert_file", cert_file, certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            format!(
                "key_file {key_file} has no private key, or a corrupt one: it has to be PEM, without a password \
                 (`-----BEGIN PRIVATE KEY-----`)"
            )
        })?;
        let key = provider.key_provider.load_private_key(key).map_err(|error| {
            format!(
                "key_file {key_file} can not be used: {error}; it has to be an ECDSA key (P-256 or P-384), Ed25519, or RSA \
                 of 2048 bits or more"
            )
        })?;
        let certified = CertifiedKey::new(chain, key);
        match certified.keys_match() {
            Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(certified),
            Err(Error::InconsistentKeys(_)) => Err(format!(
                "key_file {key_file} is not the key of cert_file {cert_file}: name the two that were made together"
            )),
            Err(error) => Err(format!("cert_file {cert_file} can not be used: {error}")),
        }
    }
}

fn certificates(what: &str, path: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| {
        format!("{what} {path} has no certificate, or a corrupt one: it has to be PEM (`-----BEGIN CERTIFICATE-----`)")
    })
}

/// The server certificates to choose from.
#[derive(Debug)]
struct Certificates(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for Certificates {
    /// Among certificates with a signature scheme that the client supports, picks the first that matches its
    /// SNI name, or else the first.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = self.0.as_slice() {
            return Some(Arc::clone(only));
        }
        let is_known = |one: &&Arc<CertifiedKey>| one.key.choose_scheme(hello.signature_schemes()).is_some();
        let known: Vec<Arc<CertifiedKey>> = self.0.iter().filter(is_known).cloned().collect();
        let named = known.iter().find(|one| hello.server_name().is_some_and(|name| is_for(one, name)));
        named.or_else(|| known.first()).cloned()
    }
}

fn is_for(certified: &CertifiedKey, name: &str) -> bool {
    let (Ok(certificate), Ok(name)) = (certified.end_entity_cert(), ServerName::try_from(name)) else {
        return false;
    };
    ParsedCertificate::try_from(certificate)
        .is_ok_and(|certificate| verify_server_name(&certificate, &name).is_ok())
}
