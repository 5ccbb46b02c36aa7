//! The certificate authority: creating one, loading one, and signing server certificates. Keys are ECDSA P-256.

use anyhow::{Context as _, ensure};
use data_encoding::HEXLOWER;
use levee_runtime::net::certificate::{Certificate, server_uri};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _, SanType,
};
use sha2::{Digest as _, Sha256};
use time::{Duration, OffsetDateTime};

use super::Subject;

const AUTHORITY_LIFETIME: Duration = Duration::days(3653);
/// Certificates are backdated so that a server whose clock is behind accepts them at once.
const CLOCK_SKEW: Duration = Duration::hours(1);

/// A certificate and its private key.
pub(super) struct Pem {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// An authority with its key.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: OffsetDateTime,
}

impl Authority {
    /// The files of a new authority.
    pub(super) fn generate() -> anyhow::Result<Pem> {
        let (key, now) = (KeyPair::generate()?, OffsetDateTime::now_utc());
        let mut params = CertificateParams::default();
        // A name of its own, so that errors and bundles tell two authorities apart.
        params.distinguished_name.push(DnType::CommonName, format!("Levee CA {}", &key_digest(&key)[..8]));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = (now - CLOCK_SKEW, now + AUTHORITY_LIFETIME);
        Ok(Pem { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Checks that the two files belong together and can sign.
    pub(super) fn load(pem: &Pem) -> anyhow::Result<Self> {
        let certificate =
            Certificate::read_pem(pem.certificate.as_bytes()).context("ca.pem is not a PEM certificate")?;
        let key = KeyPair::from_pem(&pem.key)
            .ok()
            .context("ca.key is not a PKCS#8 key without a password (`-----BEGIN PRIVATE KEY-----`)")?;
        ensure!(key_digest(&key) == certificate.key_digest, "ca.key is not the key of ca.pem");
        let not_after = OffsetDateTime::from_unix_timestamp_nanos(certificate.not_after.0.into())?;
        ensure!(not_after > OffsetDateTime::now_utc(), "ca.pem expired on {}", not_after.date());
        let issuer = Issuer::from_ca_cert_pem(&pem.certificate, key).context("ca.pem can not be used")?;
        let usages = issuer.key_usages();
        ensure!(
            usages.is_empty() || usages.contains(&KeyUsagePurpose::KeyCertSign),
            "ca.pem may not sign certificates"
        );
        Ok(Self { issuer, not_after })
    }

    /// The end of a validity of `days`, which can't outlast the authority.
    pub(super) fn expiry(&self, days: u16) -> OffsetDateTime {
        self.not_after.min(OffsetDateTime::now_utc() + Duration::days(days.into()))
    }

    /// A new key, and a certificate for both ends of routes and links.
    pub(super) fn issue(&self, subject: &Subject, not_after: OffsetDateTime) -> anyhow::Result<Pem> {
        let mut params = CertificateParams::new(subject.names())?;
        for server in [&subject.server].into_iter().chain(&subject.former_names) {
            params.subject_alt_names.push(SanType::URI(server_uri(&subject.site, server).try_into()?));
        }
        params.distinguished_name.push(DnType::CommonName, &subject.server);
        params.distinguished_name.push(DnType::OrganizationalUnitName, &subject.site);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        (params.not_before, params.not_after) = (OffsetDateTime::now_utc() - CLOCK_SKEW, not_after);
        let key = KeyPair::generate()?;
        Ok(Pem { certificate: params.signed_by(&key, &self.issuer)?.pem(), key: key.serialize_pem() })
    }
}

fn key_digest(key: &KeyPair) -> String {
    HEXLOWER.encode(&Sha256::digest(key.subject_public_key_info()))
}
