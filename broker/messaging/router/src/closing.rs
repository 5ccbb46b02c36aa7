//! Close reasons, with their monitoring texts and WebSocket status codes.

use levee_auth::Rejection;

/// Why a connection ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CloseReason {
    /// The client closed it.
    ClientClosed,
    /// The server shuts down, or moves its clients elsewhere.
    ServerShutdown,
    /// No valid CONNECT in time.
    AuthenticationTimeout,
    /// Wrong or no credentials.
    AuthenticationFailure,
    /// The JWT of its user or account expired.
    AuthenticationExpired,
    /// Its user was revoked.
    Revocation,
    /// Over `max_pending`.
    SlowConsumerPendingBytes,
    /// A write took longer than `write_deadline`.
    SlowConsumerWriteDeadline,
    /// The socket failed on writing.
    WriteError,
    /// The socket failed on reading.
    ReadError,
    /// CONNECT with invalid JSON.
    ParseError,
    /// PINGs without PONGs.
    StaleConnection,
    /// Not our protocol.
    ProtocolViolation,
    /// CONNECT with an unknown `protocol`.
    BadClientProtocolVersion,
    /// Over `max_connections`.
    MaximumConnectionsExceeded,
    /// Over the `max_connections` of its account.
    MaximumAccountConnectionsExceeded,
    /// A message over `max_payload`.
    MaximumPayloadExceeded,
    /// A line over `max_control_line`.
    MaximumControlLineExceeded,
    /// HPUB from a client that did not announce headers.
    MessageHeaderViolation,
    /// `no_responders` without headers.
    NoRespondersRequiresHeaders,
    /// Required TLS is missing, or the handshake found no common parameters.
    TlsHandshakeFailure,
    /// An operator closed it with a system request.
    Kicked,
    /// Another MQTT connection has its client id.
    DuplicateClientId,
    /// The streams with its MQTT state failed.
    StorageFailure,
}

impl CloseReason {
    /// The text in monitoring documents and disconnect events.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::ClientClosed => "Client Closed",
            Self::ServerShutdown => "Server Shutdown",
            Self::AuthenticationTimeout => "Authentication Timeout",
            Self::AuthenticationFailure => "Authentication Failure",
            Self::AuthenticationExpired => "Authentication Expired",
            Self::Revocation => "Credentials Revoked",
            Self::SlowConsumerPendingBytes => "Slow Consumer (Pending Bytes)",
            Self::SlowConsumerWriteDeadline => "Slow Consumer (Write Deadline)",
            Self::WriteError => "Write Error",
            Self::ReadError => "Read Error",
            Self::ParseError => "Parse Error",
            Self::StaleConnection => "Stale Connection",
            Self::ProtocolViolation => "Protocol Violation",
            Self::BadClientProtocolVersion => "Bad Client Protocol Version",
            Self::MaximumConnectionsExceeded => "Maximum Connections Exceeded",
            Self::MaximumAccountConnectionsExceeded => "Maximum Account Connections Exceeded",
            Self::MaximumPayloadExceeded => "Maximum Message Payload Exceeded",
            Self::MaximumControlLineExceeded => "Maximum Control Line Exceeded",
            Self::MessageHeaderViolation => "Message Header Violation",
            Self::NoRespondersRequiresHeaders => "No Responders Requires Headers",
            Self::TlsHandshakeFailure => "TLS Handshake Failure",
            Self::Kicked => "Kicked",
            Self::DuplicateClientId => "Duplicate Client ID",
            Self::StorageFailure => "Storage Failure",
        }
    }

    /// The WebSocket close status (RFC 6455, section 7.4), as nats-server sends it.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::ClientClosed => 1000,
            Self::ServerShutdown | Self::StaleConnection | Self::ReadError | Self::WriteError => 1001,
            Self::ParseError | Self::ProtocolViolation | Self::BadClientProtocolVersion => 1002,
            Self::AuthenticationTimeout
            | Self::AuthenticationFailure
            | Self::AuthenticationExpired
            | Self::Revocation
            | Self::Kicked
            | Self::DuplicateClientId
            | Self::SlowConsumerPendingBytes
            | Self::SlowConsumerWriteDeadline
            | Self::MaximumConnectionsExceeded
            | Self::MaximumAccountConnectionsExceeded
            | Self::MaximumControlLineExceeded => 1008,
            Self::MaximumPayloadExceeded => 1009,
            Self::MessageHeaderViolation
            | Self::NoRespondersRequiresHeaders
            | Self::StorageFailure
            // There are no frames yet.
            | Self::TlsHandshakeFailure => 1011,
        }
    }

    /// Whether pending output is discarded, because the client is gone or does not read. A client that closed
    /// the connection may have half-closed it and still be reading.
    #[must_use]
    pub(crate) fn is_abrupt(self) -> bool {
        matches!(
            self,
            Self::SlowConsumerPendingBytes
                | Self::SlowConsumerWriteDeadline
                | Self::WriteError
                | Self::ReadError
        )
    }

    /// Whether the client was too slow.
    #[must_use]
    pub fn is_slow_consumer(self) -> bool {
        matches!(self, Self::SlowConsumerPendingBytes | Self::SlowConsumerWriteDeadline)
    }
}

impl From<&Rejection> for CloseReason {
    fn from(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::Credentials | Rejection::Signature | Rejection::Token(_) | Rejection::Other(_) => {
                Self::AuthenticationFailure
            }
            Rejection::UserExpired | Rejection::AccountExpired => Self::AuthenticationExpired,
            Rejection::Revoked => Self::Revocation,
        }
    }
}
