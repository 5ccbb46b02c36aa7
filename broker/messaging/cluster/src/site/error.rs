//! Why a channel fails, for callers and on the wire.

use levee_protocol::ids::AccountName;
use quinn::{ConnectionError, ReadError, VarInt, WriteError};

/// The longest text from another site that is repeated in a log line or an error, in characters.
const QUOTED_CHARS_MAX: usize = 300;

/// Why a channel cannot be opened or has failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum LinkError {
    /// The site is not under `remotes`.
    #[error("site {site:?} is not listed in levee.links.remotes")]
    UnknownSite {
        /// The other site.
        site: String,
    },
    /// One of the two sites does not list the account.
    #[error(
        "account {account} is not allowed on the link to site {site}: {} does not list it",
        if *.by_remote { "that site" } else { "this site" }
    )]
    AccountNotAllowed {
        /// The other site.
        site: String,
        /// The account.
        account: AccountName,
        /// Whether the other site refused, not this one.
        by_remote: bool,
    },
    /// There is no connection, or it was lost.
    #[error("site {site} is unreachable: {cause}")]
    Unreachable {
        /// The other site.
        site: String,
        /// The last failure.
        cause: String,
    },
    /// The remote server is starting and does not serve such channels yet.
    #[error("site {site} is not ready: its server is starting")]
    NotReady {
        /// The other site.
        site: String,
    },
    /// The remote server dropped its end of the channel.
    #[error("site {site} closed the channel")]
    Closed {
        /// The other site.
        site: String,
    },
    /// A frame exceeds [`Service::frame_bytes_max`](super::Service::frame_bytes_max).
    #[error("a frame is too large for the link to site {site}")]
    FrameTooLarge {
        /// The other site.
        site: String,
    },
    /// One side sent bytes that the other cannot decode.
    #[error("malformed data on the link to site {site}")]
    Malformed {
        /// The other site.
        site: String,
    },
}

impl LinkError {
    /// Whether a new channel may succeed without a change of configuration.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::NotReady { .. } | Self::Closed { .. })
    }
}

/// The error code of a reset or stopped stream. Part of the link protocol: never renumber.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(super) enum Code {
    /// Also what quinn sends for a dropped stream.
    Closed = 0,
    AccountNotAllowed = 1,
    NotReady = 2,
    FrameTooLarge = 3,
    Malformed = 4,
    /// A connection on the way was lost.
    Lost = 5,
}

impl Code {
    /// Codes of later versions count as [`Self::Closed`].
    pub(super) fn from_wire(number: u64) -> Self {
        let known =
            [Self::AccountNotAllowed, Self::NotReady, Self::FrameTooLarge, Self::Malformed, Self::Lost];
        known.into_iter().find(|code| *code as u64 == number).unwrap_or(Self::Closed)
    }
}

impl From<Code> for VarInt {
    fn from(code: Code) -> Self {
        Self::from(code as u8)
    }
}

/// Why one direction of a byte stream ended early.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Failure {
    /// The other end reset or stopped it.
    Remote(Code),
    /// This server lost the connection under it.
    Lost(String),
}

impl Failure {
    /// The code that a relay passes on.
    pub(super) fn code(&self) -> Code {
        match self {
            Self::Remote(code) => *code,
            Self::Lost(_) => Code::Lost,
        }
    }
}

impl From<ConnectionError> for Failure {
    fn from(error: ConnectionError) -> Self {
        Self::Lost(describe(&error))
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Remote(Code::from_wire(code.into())),
            ReadError::ConnectionLost(error) => error.into(),
            other => Self::Lost(other.to_string()),
        }
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Remote(Code::from_wire(code.into())),
            WriteError::ConnectionLost(error) => error.into(),
            other => Self::Lost(other.to_string()),
        }
    }
}

/// Why a connection ended, for operators.
pub(super) fn describe(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TimedOut => "no response".to_owned(),
        ConnectionError::LocallyClosed => "this server closed the connection".to_owned(),
        ConnectionError::ApplicationClosed(close) => {
            format!("closed by the remote server: {}", printable(&String::from_utf8_lossy(&close.reason)))
        }
        other => printable(&other.to_string()),
    }
}

/// Bounds text that another site chose and keeps it on one line.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).map(|c| if c.is_control() { '?' } else { c }).collect()
}
