//! The certificate authorities that outgoing TLS connections trust.

use std::sync::{Arc, LazyLock};

use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

/// The authorities of the operating system, read once. Certificates that cannot be parsed are left out.
#[must_use]
pub fn system() -> Arc<RootCertStore> {
    static SYSTEM: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut authorities = RootCertStore::empty();
        authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(authorities)
    });
    Arc::clone(&SYSTEM)
}

/// The settings of a client that trusts `authorities` and has no certificate of its own.
#[must_use]
pub fn client_config(authorities: Arc<RootCertStore>) -> ClientConfig {
    client_builder(authorities).with_no_client_auth()
}

/// The same before the choice of a certificate.
#[must_use]
pub fn client_builder(authorities: Arc<RootCertStore>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(authorities)
}

/// The algorithms of TLS, with the default suites and groups.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but all of our cryptography is ring's")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
