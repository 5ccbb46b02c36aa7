//! The TLS settings of a connection to Kafka, Postgres or Redis. The server's certificate and name are always verified.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use levee_runtime::net::authorities::client_builder;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;

/// PEM files.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    /// By default, the authorities of the system.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) cert_file: Option<PathBuf>,
    pub(crate) key_file: Option<PathBuf>,
}

impl Tls {
    /// With the authorities and the client certificate of `other`, where these settings have none.
    pub(crate) fn or(&self, other: Self) -> Self {
        let ca_file = self.ca_file.clone().or(other.ca_file);
        if self.cert_file.is_some() || self.key_file.is_some() {
            Self { ca_file, ..self.clone() }
        } else {
            Self { ca_file, ..other }
        }
    }

    /// Checks that the files are readable. librdkafka parses them itself, and takes encrypted keys too.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.cert_file.is_some() == self.key_file.is_some(),
            "cert_file and key_file must be given together"
        );
        for path in [&self.ca_file, &self.cert_file].into_iter().flatten() {
            certificates(path)?;
        }
        self.key_file.as_deref().map(super::read_pem).transpose().map(drop)
    }

    pub(crate) fn client_config(&self) -> anyhow::Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca_file {
            Some(path) => certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let builder = client_builder(roots.into());
        let (Some(certificate), Some(key)) = (&self.cert_file, &self.key_file) else {
            return Ok(builder.with_no_client_auth());
        };
        let key = PrivateKeyDer::from_pem_file(key).with_context(|| format!("read {}", key.display()))?;
        Ok(builder.with_client_auth_cert(certificates(certificate)?, key)?)
    }
}

fn certificates(path: &std::path::Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    match CertificateDer::pem_slice_iter(super::read_pem(path)?.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => bail!("{} has no PEM certificate", path.display()),
    }
}
