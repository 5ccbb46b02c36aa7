//! Why a request to the object store fails.

/// A failed request. The texts have no secrets.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Error {
    /// The store did not respond, or failed in a way that may pass.
    #[error("the object store is unavailable: {0}")]
    Unavailable(String),
    /// The store is a directory whose file system or quota is full. That may pass too.
    #[error("the object store is unavailable: its disk is full: {0}")]
    Full(String),
    /// The store has refused the request, and would refuse it again.
    #[error("the object store has refused a request: {0}")]
    Refused(String),
    /// The store says that it has no object of this name.
    #[error("object {0} is missing from the object store")]
    Missing(String),
    /// The object is not what was uploaded.
    #[error("object {name} in the object store is corrupt: {reason}")]
    Corrupt {
        /// The object's name.
        name: String,
        /// What is wrong with it.
        reason: String,
    },
}

impl Error {
    pub(crate) fn corrupt(name: &str, reason: impl ToString) -> Self {
        Self::Corrupt { name: name.to_owned(), reason: reason.to_string() }
    }

    /// Whether the object is missing or corrupt. Any other failure says nothing about it.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        match self {
            Self::Missing(_) | Self::Corrupt { .. } => true,
            Self::Unavailable(_) | Self::Full(_) | Self::Refused(_) => false,
        }
    }

    /// The kind of failure, as a metric label.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Unavailable(_) | Self::Full(_) | Self::Refused(_) => "unavailable",
            Self::Missing(_) => "missing",
            Self::Corrupt { .. } => "corrupt",
        }
    }
}

/// Settings with which no request could succeed.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSettings(pub(crate) String);
