//! The ways in which a request fails.

use async_nats::{RequestError, RequestErrorKind};
use levee_protocol::api::{ApiError, ResponseError};

/// Why a request has no result.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server responded with an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// No server or client subscribes to the subject. The request had no effect.
    #[error("the server does not support this command: it lacks JetStream, or needs an upgrade")]
    NoResponders,
    /// A publish had no responders. The message was not stored.
    #[error("no stream captures the subject, or the stream has no leader")]
    NoStream,
    /// The request may or may not have been carried out.
    #[error("no response in time{}", if *.needs_system_account { SYSTEM_ACCOUNT_ADVICE } else { "" })]
    TimedOut {
        /// nats-server ignores this request unless it comes from the system account.
        needs_system_account: bool,
    },
    /// The user's permissions deny this subject.
    #[error("the user lacks a permission for {0}")]
    Denied(String),
    /// No response can arrive. The request may or may not have been carried out.
    #[error("the user may not subscribe to {0}, and so gets no responses; pass a permitted --inbox-prefix")]
    InboxDenied(String),
    /// The response is not the expected document.
    #[error("malformed response: {0}")]
    Malformed(String),
    /// A list lacks the streams or consumers that did not respond.
    #[error("the list is incomplete, because these have no leader: {}", .0.join(", "))]
    Incomplete(Vec<String>),
    /// async-nats can not send this header block as it is. Nothing was sent.
    #[error("the headers are not UTF-8, or do not begin with a line `Name: value`")]
    UnsupportedHeader,
    /// The connection is closed, or the request is too large for it or has an invalid subject.
    #[error(transparent)]
    Connection(RequestError),
}

const SYSTEM_ACCOUNT_ADVICE: &str = "; with accounts configured, connect as a user of the system account";

impl Error {
    /// The server's error, if it responded with one.
    #[must_use]
    pub const fn api(&self) -> Option<&ApiError> {
        if let Self::Api(error) = self { Some(error) } else { None }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.api().is_some_and(ApiError::is_not_found)
    }

    /// Whether the server responded with this one of [`levee_protocol::api::code`].
    #[must_use]
    pub fn has_code(&self, err_code: u16) -> bool {
        self.api().is_some_and(|error| error.err_code == err_code)
    }

    /// Whether there was no responder, no response in time, or no permission to ask.
    #[must_use]
    pub const fn is_unanswered(&self) -> bool {
        matches!(self, Self::NoResponders | Self::NoStream | Self::TimedOut { .. } | Self::Denied(_))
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

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        match error.kind() {
            RequestErrorKind::NoResponders => Self::NoResponders,
            RequestErrorKind::TimedOut => Self::TimedOut { needs_system_account: false },
            _ => Self::Connection(error),
        }
    }
}
