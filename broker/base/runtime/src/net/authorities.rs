//! The certificate authorities that outgoing TLS connections trust.

use std::sync::{Arc, LazyLock};

use rustls::{ClientConfig, RootCertStore};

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
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(authorities)
        .with_no_client_auth()
}
