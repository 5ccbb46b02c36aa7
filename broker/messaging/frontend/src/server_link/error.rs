//! The failures of a handshake, on either side. They are logged.

use levee_protocol::wire::Span;
use serde::de::DeserializeOwned;

use super::connection::HANDSHAKE_BYTES_MAX;
use super::decode::DecodeError;

/// Why a link does not open.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the connection timed out")]
    DialTimeout,
    #[error("the hub sent no INFO in time; it may expect TLS first, or WebSocket")]
    InfoTimeout,
    #[error("the other server did not answer CONNECT in time")]
    ConnectTimeout,
    #[error("the connection was closed before INFO")]
    ClosedBeforeInfo,
    #[error("the connection was closed during the handshake")]
    Closed,
    #[error("more than {HANDSHAKE_BYTES_MAX} bytes in one line of the handshake")]
    LineTooLong,
    #[error("the hub's INFO has more than {HANDSHAKE_BYTES_MAX} bytes")]
    InfoTooLong,
    #[error("INFO is not valid: {0}")]
    InvalidInfo(serde_json::Error),
    #[error("the hub sent no INFO after CONNECT")]
    NoInfo,
    #[error("this is not a leaf node port")]
    WrongPort,
    #[error("the other server sent no INFO in time; it may expect TLS")]
    GatewayInfoTimeout,
    #[error("this is not a gateway port")]
    NoGatewayPort,
    #[error("the server there belongs to cluster {0:?}")]
    OtherCluster(String),
    #[error("interest-only mode (gateway_iom) is required, which nats-server has since 2.9")]
    NotInterestOnly,
    /// The other server's `-ERR`.
    #[error("the other server reports {0:?}")]
    Remote(String),
    #[error("the permission {0:?} is not a valid subject")]
    Permission(String),
    #[error("a deny list can not be applied: {0}")]
    Function(#[from] levee_config::account_hash::InvalidFunction),
    #[error("TLS is configured for this remote, but the hub does not offer it")]
    TlsNotOffered,
    /// The remote's certificate files can't be used.
    #[error("{0}")]
    Certificates(String),
    #[error("TLS handshake error: {0}")]
    Tls(String),
    #[error("this is not a WebSocket port: {0}")]
    NotWebSocket(httparse::Error),
    #[error("the WebSocket upgrade was refused with status {0}")]
    UpgradeRefused(u16),
    #[error("the WebSocket upgrade was answered with a wrong key")]
    UpgradeKey,
    #[error("credentials can not be read: {0}")]
    CredentialsUnreadable(String),
    #[error("the credentials file {0} has no user JWT and seed")]
    CredentialsIncomplete(String),
    #[error("the seed of the credentials is not valid")]
    Seed,
    #[error("the hub's nonce is not safe to sign")]
    Nonce,
    #[error(transparent)]
    Signature(nkeys::error::Error),
}

impl HandshakeError {
    pub(crate) fn of_dial(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::TimedOut { Self::DialTimeout } else { error.into() }
    }
}

pub(crate) fn parse_info<T: DeserializeOwned>(json: Span, buf: &[u8]) -> Result<T, HandshakeError> {
    serde_json::from_slice(json.of(buf)).map_err(HandshakeError::InvalidInfo)
}

/// The other server's `-ERR`, fit for the log.
pub(crate) fn remote_error(text: Span, buf: &[u8]) -> HandshakeError {
    let text: String = String::from_utf8_lossy(text.of(buf)).trim_matches('\'').chars().take(300).collect();
    HandshakeError::Remote(text)
}
