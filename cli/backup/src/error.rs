//! Why a command, or its work on one stream, fails.

use levee_protocol::api::backup::STANDBY_BEHIND;
use levee_protocol::api::{ApiError, ResponseError, code};

/// A failure. The texts have no secrets.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object store did not respond, or failed in a way that may pass.
    #[error("{0}")]
    Store(String),
    /// The object store has refused a request, and would refuse it again.
    #[error("{0}")]
    StoreRefused(String),
    /// The directory's file system or quota is full.
    #[error("{0}")]
    StoreFull(String),
    /// An object is missing, or is not what was stored.
    #[error("the backup is damaged: {name} {reason}")]
    Damaged {
        /// The object's path below the URL.
        name: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The store refuses to return an object, although it returns others. The object may be whole.
    #[error(
        "{name} can not be read: {reason}; restore it from the archive if it is archived, or else allow reading it"
    )]
    Withheld {
        /// The object's path below the URL.
        name: String,
        /// What the store says.
        reason: String,
    },
    /// The repository is encrypted under another key.
    #[error("wrong key: the backups at {0} were made with another one")]
    WrongKey(String),
    /// A later release wrote the repository.
    #[error("the backups have format {0}, which this release can not read; use a later one")]
    NewerFormat(u32),
    /// Another command writes to the repository.
    #[error("{0} is using the repository; if it was killed, its lock expires within two minutes")]
    Locked(String),
    /// Another command may have taken this one's lock for abandoned.
    #[error("the lock on the repository could not be renewed; run the command again")]
    LockLost,
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] levee_client::Error),
    /// The connection has been down for as long as the command waits.
    #[error("the connection to the cluster is lost; run the command again to continue")]
    Disconnected,
    /// The server refused a subject.
    #[error("the user lacks a permission for {0}")]
    Denied(String),
    /// The command's arguments or settings are invalid, whatever the state of the cluster and the repository.
    #[error("{0}")]
    Invalid(String),
    /// The command does not do what was asked, for this reason.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    pub(crate) fn damaged(name: &str, reason: impl ToString) -> Self {
        Self::Damaged { name: name.to_owned(), reason: reason.to_string() }
    }

    /// The path of the object that is damaged or withheld, and why.
    pub(crate) fn unusable_object(&self) -> Option<(&str, &str)> {
        match self {
            Self::Damaged { name, reason } | Self::Withheld { name, reason } => Some((name, reason)),
            _ => None,
        }
    }

    pub(crate) fn is_unusable(&self) -> bool {
        self.unusable_object().is_some()
    }

    /// Turns a damaged or withheld object into a refusal that ends with `advice`. Other errors stay as they are.
    pub(crate) fn advising(self, advice: &str) -> Self {
        if self.is_unusable() { Self::Refused(format!("{self}; {advice}")) } else { self }
    }

    pub(crate) fn malformed(reason: impl ToString) -> Self {
        Self::Cluster(levee_client::Error::Malformed(reason.to_string()))
    }

    /// Whether the cluster responded with one of these codes.
    pub(crate) fn has_code(&self, codes: &[u16]) -> bool {
        matches!(self, Self::Cluster(error) if codes.iter().any(|code| error.has_code(*code)))
    }

    /// Whether the same request may succeed after an election or a reconnect.
    pub(crate) fn is_transient(&self) -> bool {
        let Self::Cluster(error) = self else { return false };
        error.is_unanswered()
            || error.api().is_some_and(ApiError::is_transient)
            // After these, the step starts over.
            || self.has_code(&[code::RESOURCE_CHANGED, code::BACKUP_CUT_ENDED, code::IMPORT_PARTS_MISSING])
    }

    /// Whether a standby has deferred its cut.
    pub(crate) fn is_standby_behind(&self) -> bool {
        let Self::Cluster(error) = self else { return false };
        error.api().is_some_and(|error| error.description.starts_with(STANDBY_BEHIND))
    }

    /// Whether the other streams would fail too.
    pub(crate) const fn ends_command(&self) -> bool {
        matches!(
            self,
            Self::Store(_) | Self::StoreRefused(_) | Self::StoreFull(_) | Self::Disconnected | Self::LockLost
        )
    }
}

impl From<levee_tier::Error> for Error {
    fn from(error: levee_tier::Error) -> Self {
        match error {
            levee_tier::Error::Missing(name) => Self::damaged(&name, "is missing"),
            levee_tier::Error::Corrupt { name, reason } => {
                Self::damaged(&name, format_args!("is corrupt: {reason}"))
            }
            levee_tier::Error::Full(_) => Self::StoreFull(error.to_string()),
            levee_tier::Error::Unavailable(_) => Self::Store(error.to_string()),
            levee_tier::Error::Refused(_) => Self::StoreRefused(error.to_string()),
        }
    }
}

impl From<ResponseError> for Error {
    fn from(error: ResponseError) -> Self {
        Self::Cluster(error.into())
    }
}

/// `None` if the object is damaged or withheld.
pub(crate) fn usable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if error.is_unusable() => Ok(None),
        read => read.map(Some),
    }
}

/// `None` if the object is damaged. For callers whose result is worse without it, so that a withheld one is worth waiting for.
pub(crate) fn readable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Damaged { .. }) => Ok(None),
        read => read.map(Some),
    }
}
