//! The end of a link, for the other server and for the log.

use levee_router::closing::CloseReason;
use levee_router::outbound::Outbound;

use super::decode::DecodeError;

/// Why a link ends.
pub(crate) struct Ending {
    pub(crate) reason: CloseReason,
    /// The `-ERR` for the other server.
    pub(crate) error: Option<String>,
    /// For the log.
    pub(crate) cause: String,
}

impl Ending {
    pub(crate) fn error(reason: CloseReason, error: &str) -> Self {
        Self { reason, error: Some(error.to_owned()), cause: error.to_owned() }
    }

    pub(crate) fn silent(reason: CloseReason, cause: String) -> Self {
        Self { reason, error: None, cause }
    }

    /// Resolves when the link's outbound queue has ended.
    pub(crate) async fn of_cut_off(outbound: &Outbound) -> Self {
        outbound.cut_off().await;
        let reason = outbound.ended().unwrap_or(CloseReason::ClientClosed);
        Self::silent(reason, reason.text().to_owned())
    }

    /// Whether it needs no warning in the log.
    pub(crate) fn is_ordinary(&self) -> bool {
        matches!(self.reason, CloseReason::ClientClosed | CloseReason::ServerShutdown)
    }

    pub(crate) fn because(self, cause: String) -> Self {
        Self { cause, ..self }
    }
}

impl From<DecodeError> for Ending {
    fn from(error: DecodeError) -> Self {
        let reason = match error {
            DecodeError::MaxPayload => CloseReason::MaximumPayloadExceeded,
            DecodeError::MaxControlLine => CloseReason::MaximumControlLineExceeded,
            _ => CloseReason::ProtocolViolation,
        };
        Self::error(reason, &error.to_string())
    }
}
