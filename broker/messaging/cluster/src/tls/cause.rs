//! Why a handshake between two servers failed, in words that tell an operator what to change.

use std::io;
use std::time::Duration;

use levee_protocol::time::Timestamp;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};

/// A failed handshake. The text of a mismatch is the same at every attempt, so the log can suppress repeats.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    /// A certificate or a configuration has to change.
    #[error("TLS handshake error: {0}")]
    Mismatch(String),
    #[error("TLS handshake timeout: not complete within {0:?} (`timeout` in `cluster {{ tls }}`)")]
    Timeout(Duration),
    #[error("TLS handshake error: {0}")]
    Io(io::Error),
}

impl From<io::Error> for TlsError {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(error) => Self::Mismatch(describe(error)),
            None => Self::Io(error),
        }
    }
}

fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("the other server's certificate {}", fault(error)),
        Error::AlertReceived(alert) => match reported_fault(*alert) {
            Some(fault) => format!("the other server refuses this server's certificate: {fault}"),
            None => format!("the other server ended the handshake with the alert {alert:?}"),
        },
        Error::NoCertificatesPresented => {
            "the other side presented no certificate; the cluster port always requires one".to_owned()
        }
        Error::InvalidMessage(_) => {
            "the other side does not speak TLS; either all servers have `cluster { tls }` or none".to_owned()
        }
        other => other.to_string(),
    }
}

pub(super) fn fault(error: &CertificateError) -> String {
    match error {
        // A bad signature comes from another authority with the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is signed by an unknown authority: none in this server's `ca_file` issued it".to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => format!("expired at {}", date(*not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the clocks", date(*not_before))
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "is not valid for the name {:?}, only for [{}]",
            expected.to_str(),
            presented.join(", ").replace(char::is_control, " ")
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "lacks an extended key usage: it needs both serverAuth and clientAuth".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

/// The fault for which rustls sends an alert.
fn reported_fault(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it is signed by an unknown authority, one that is not in that server's `ca_file`"
        }
        AlertDescription::CertificateExpired => "it has expired or is not valid yet",
        AlertDescription::BadCertificate => "it is not valid for the name or address that was dialed",
        AlertDescription::UnsupportedCertificate => {
            "it needs the extended key usages serverAuth and clientAuth"
        }
        AlertDescription::CertificateUnknown => "the log of that server has the reason",
        _ => return None,
    })
}

fn date(time: UnixTime) -> Timestamp {
    Timestamp(i64::try_from(time.as_secs()).unwrap_or(i64::MAX).saturating_mul(1_000_000_000))
}
