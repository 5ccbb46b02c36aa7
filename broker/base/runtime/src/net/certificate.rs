//! Names, digests and expiry of an X.509 certificate. Only parsing happens here; `rustls` verifies the
//! certificate first.

mod name;
mod site;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use levee_protocol::time::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest, Sha256};
use x509_parser::extensions::GeneralName;

pub use self::name::DistinguishedName;
pub use self::site::{SiteName, server_uri};

/// The names and digests of a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    /// The subject name.
    pub subject: DistinguishedName,
    /// Email addresses among the subject alternative names.
    pub emails: Vec<String>,
    /// Host names.
    pub dns_names: Vec<String>,
    /// URIs, such as SPIFFE ids.
    pub uris: Vec<String>,
    /// When it expires.
    pub not_after: Timestamp,
    /// SHA-256 of the whole certificate, in hexadecimal.
    pub digest: String,
    /// SHA-256 of the SubjectPublicKeyInfo, in hexadecimal.
    pub key_digest: String,
    /// The whole certificate.
    pub der: Vec<u8>,
}

impl Certificate {
    /// Reads the first certificate of a PEM file.
    #[must_use]
    pub fn read_pem(pem: &[u8]) -> Option<Self> {
        Self::read(&CertificateDer::from_pem_slice(pem).ok()?)
    }

    /// Parses DER. `None` if it is not a certificate or its names use an obsolete encoding.
    #[must_use]
    pub fn read(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let (mut emails, mut dns_names, mut uris) = (Vec::new(), Vec::new(), Vec::new());
        if let Some(others) = certificate.subject_alternative_name().ok()? {
            for name in &others.value.general_names {
                match name {
                    GeneralName::RFC822Name(text) => emails.push((*text).to_owned()),
                    GeneralName::DNSName(text) => dns_names.push((*text).to_owned()),
                    GeneralName::URI(text) => uris.push((*text).to_owned()),
                    _ => {}
                }
            }
        }
        let not_after = certificate.validity().not_after.timestamp();
        Some(Self {
            subject: DistinguishedName::read(certificate.subject())?,
            emails,
            dns_names,
            uris,
            not_after: Timestamp(not_after.saturating_mul(1_000_000_000)),
            digest: HEXLOWER.encode(&Sha256::digest(der)),
            key_digest: HEXLOWER.encode(&Sha256::digest(certificate.public_key().raw)),
            der: der.to_vec(),
        })
    }

    /// The certificate as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        // 48 bytes make a line of 64 characters.
        let lines: String = self.der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }

    /// Whether one of its DNS names matches a host.
    #[must_use]
    pub fn names_host(&self, host: &str) -> bool {
        self.dns_names.iter().any(|name| matches_host(name, host))
    }
}

/// A wildcard stands for the leftmost label only (RFC 6125).
fn matches_host(name: &str, host: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(parent)),
        None => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData as _, SanType, date_time_ymd};

    use super::*;

    #[test]
    fn names_and_digests_are_read() {
        let names = ["ann.example.com", "*.example.org"].map(str::to_owned);
        let (key, mut owner) = (KeyPair::generate().unwrap(), CertificateParams::new(names).unwrap());
        owner.distinguished_name.push(DnType::CommonName, "ann");
        owner.distinguished_name.push(DnType::OrganizationName, "Levee");
        owner.subject_alt_names.push(SanType::Rfc822Name("ann@example.com".try_into().unwrap()));
        owner.subject_alt_names.push(SanType::URI("spiffe://x/ann".try_into().unwrap()));
        owner.not_after = date_time_ymd(2049, 12, 31);
        let signed = owner.self_signed(&key).unwrap();

        let certificate = Certificate::read(signed.der()).unwrap();

        assert_eq!(certificate.subject.to_string(), "CN=ann,O=Levee");
        assert_eq!(certificate.emails, ["ann@example.com"]);
        assert_eq!(certificate.dns_names, ["ann.example.com", "*.example.org"]);
        assert_eq!(certificate.uris, ["spiffe://x/ann"]);
        assert_eq!(certificate.not_after.to_string(), "2049-12-31T00:00:00Z");
        assert_eq!(certificate.digest, HEXLOWER.encode(&Sha256::digest(signed.der())));
        assert_eq!(certificate.key_digest, HEXLOWER.encode(&Sha256::digest(key.subject_public_key_info())));
        assert_eq!(Certificate::read(&signed.der()[1..]), None);
    }

    #[test]
    fn a_wildcard_matches_one_label() {
        assert!(matches_host("*.Example.com", "n1.example.com") && matches_host("N1", "n1"));
        assert!(
            !matches_host("*.example.com", "a.n1.example.com")
                && !matches_host("*.example.com", "example.com")
        );
    }
}
