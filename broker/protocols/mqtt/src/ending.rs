//! Why a connection ends, for the client, the log and monitoring.

use std::borrow::Cow;

use levee_frontend::client::Denial;
use levee_router::closing::CloseReason;

use crate::packet::reason;
use crate::store::StoreError;

/// The end of a connection.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Ending {
    pub(crate) close: CloseReason,
    /// The MQTT 5 reason code. With `SUCCESS`, the client gets no further packet.
    pub(crate) code: u8,
    pub(crate) text: Cow<'static, str>,
}

impl Ending {
    pub(crate) fn new(close: CloseReason, code: u8, text: impl Into<Cow<'static, str>>) -> Self {
        Self { close, code, text: text.into() }
    }

    pub(crate) fn silent(close: CloseReason) -> Self {
        Self::new(close, reason::SUCCESS, "")
    }

    pub(crate) fn violation(code: u8, text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(CloseReason::ProtocolViolation, code, text)
    }

    pub(crate) fn malformed(text: impl Into<Cow<'static, str>>) -> Self {
        Self::violation(reason::MALFORMED_PACKET, text)
    }

    pub(crate) fn protocol_error(text: &'static str) -> Self {
        Self::violation(reason::PROTOCOL_ERROR, text)
    }

    pub(crate) fn too_large(bytes: usize, max: usize) -> Self {
        let text = format!("{bytes} bytes exceed the limit of {max}");
        Self::new(CloseReason::MaximumPayloadExceeded, reason::PACKET_TOO_LARGE, text)
    }

    pub(crate) fn taken_over() -> Self {
        let text = "another connection has taken over the session";
        Self::new(CloseReason::DuplicateClientId, reason::SESSION_TAKEN_OVER, text)
    }

    pub(crate) fn queue_deleted() -> Self {
        let text = "the session's consumer was deleted, and its messages are lost";
        Self::new(CloseReason::StorageFailure, reason::IMPLEMENTATION_SPECIFIC_ERROR, text)
    }

    pub(crate) fn moved(refusal: String) -> Self {
        Self::new(CloseReason::Kicked, reason::USE_ANOTHER_SERVER, refusal)
    }

    pub(crate) fn shutting_down() -> Self {
        Self::new(CloseReason::ServerShutdown, reason::SERVER_SHUTTING_DOWN, "the server is shutting down")
    }
}

impl From<StoreError> for Ending {
    fn from(error: StoreError) -> Self {
        let code = match error {
            StoreError::Conflict => return Self::taken_over(),
            StoreError::Refused(_) => reason::QUOTA_EXCEEDED,
            StoreError::Unavailable(_) => reason::SERVER_BUSY,
            StoreError::Elsewhere(_) => reason::USE_ANOTHER_SERVER,
        };
        Self::new(CloseReason::StorageFailure, code, error.to_string())
    }
}

impl From<Denial> for Ending {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Unauthorized => {
                Self::new(CloseReason::AuthenticationFailure, reason::NOT_AUTHORIZED, "not authorized")
            }
            Denial::AccountFull => Self::new(
                CloseReason::MaximumAccountConnectionsExceeded,
                reason::QUOTA_EXCEEDED,
                "maximum account active connections exceeded",
            ),
        }
    }
}
