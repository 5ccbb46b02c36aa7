//! Why a request failed.

use levee_protocol::api::{ApiError, ResponseError};
use levee_router::local_client::{Refusal, RequestError};

/// Why an append, a read or a call failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Error {
    /// The user may not publish to the subject of the request. It had no effect.
    #[error("this needs the permission to publish to {0:?}")]
    Forbidden(String),
    /// The request was not sent, nothing received it, or the handle was closed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// JetStream responded with an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// A direct get was answered with this status in place of messages.
    #[error("{code} {description}")]
    Status {
        /// Like an HTTP status.
        code: u16,
        /// The cause.
        description: String,
    },
    /// The request may have had its effect.
    #[error("JetStream did not respond in time")]
    Timeout,
    /// A subscriber responded before JetStream did. The request may have had its effect.
    #[error("malformed response: {0}")]
    Malformed(String),
}

impl Error {
    pub(crate) fn of_request(error: RequestError, subject: &[u8]) -> Self {
        if error == RequestError::Refused(Refusal::Subject) {
            return Self::Forbidden(String::from_utf8_lossy(subject).into_owned());
        }
        error.into()
    }
}

impl From<ResponseError> for Error {
    fn from(error: ResponseError) -> Self {
        match error {
            ResponseError::Api(error) => Self::Api(error),
            ResponseError::Malformed(cause) => Self::Malformed(cause),
        }
    }
}
