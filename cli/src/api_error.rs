//! The JetStream API's errors among those of a command.

use levee_protocol::api::{ApiError, code};

/// The error that a server responded with, if that is the cause.
pub(crate) fn of(error: &anyhow::Error) -> Option<&ApiError> {
    error.downcast_ref::<levee_client::Error>()?.api()
}

/// Whether a server responded with this one of [`code`].
pub(crate) fn has_code(error: &anyhow::Error, err_code: u16) -> bool {
    of(error).is_some_and(|error| error.err_code == err_code)
}

/// Adds `cause` to the error "JetStream system temporarily unavailable", which does not name one.
pub(crate) fn explain_unavailable(error: levee_client::Error, cause: &'static str) -> anyhow::Error {
    if error.has_code(code::NOT_AVAILABLE) { anyhow::Error::new(error).context(cause) } else { error.into() }
}
