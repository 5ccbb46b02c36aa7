//! A CA and the certificates of sites, valid and invalid.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use crate::place::Dir;
use crate::secured::Files;

/// The kind of certificate that a site presents.
#[derive(Clone, Debug)]
pub enum Certificate {
    /// Signed by the trusted CA, with the site's name as its DNS name.
    Valid,
    /// Signed by the trusted CA, with another DNS name.
    Named(&'static str),
    /// Like [`Valid`](Self::Valid), but expired.
    Expired,
    /// Has the site's name, but is signed by a CA that no site trusts.
    Untrusted,
}

/// A CA and the directory with the certificates that it issued.
#[derive(Debug)]
pub struct Certificates {
    ca: CertifiedIssuer<'static, KeyPair>,
    dir: Dir,
}

impl Certificates {
    /// A new CA.
    ///
    /// # Errors
    /// When its certificate can not be written.
    pub fn new() -> Result<Self> {
        let certificates = Self { ca: new_ca("trusted test CA")?, dir: Dir::new("site-certificates")? };
        std::fs::write(certificates.ca_file(), certificates.ca.pem()).context("write the CA certificate")?;
        Ok(certificates)
    }

    /// The CA's certificate.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Where the certificate and the key of a site are.
    #[must_use]
    pub fn files(&self, site: &str) -> Files {
        let file = |ending: &str| self.dir.path().join(format!("site-{site}.{ending}"));
        Files { certificate: file("pem"), key: file("key") }
    }

    /// Writes a new certificate and key for a site, over its previous ones.
    ///
    /// # Errors
    /// When the files can not be written.
    pub fn issue(&self, site: &str, kind: &Certificate) -> Result<Files> {
        let name = if let Certificate::Named(name) = kind { name } else { site };
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(kind, Certificate::Expired) {
            (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2021, 1, 1));
        }
        let key = KeyPair::generate()?;
        let certificate = match kind {
            Certificate::Untrusted => params.signed_by(&key, &*new_ca("untrusted test CA")?)?,
            _ => params.signed_by(&key, &self.ca)?,
        };
        let files = self.files(site);
        std::fs::write(&files.certificate, certificate.pem()).context("write a certificate")?;
        std::fs::write(&files.key, key.serialize_pem()).context("write a key")?;
        Ok(files)
    }
}

fn new_ca(name: &str) -> Result<CertifiedIssuer<'static, KeyPair>> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?)
}
