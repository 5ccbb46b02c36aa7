//! Why a request to the object store fails.

/// A failed request. The texts have no secrets.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Error {
    /// The store did not respond, or refused the request.
    #[error("the object store is unavailable: {0}")]
    Unavailable(String),
    /// The store has no object of this name.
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

    /// The kind of failure, as a metric label.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Unavailable(_) => "unavailable",
            Self::Missing(_) => "missing",
            Self::Corrupt { .. } => "corrupt",
        }
    }
}

/// Settings with which no request could succeed.
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSettings(pub(crate) String);
