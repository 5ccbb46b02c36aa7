//! The failures of the resolver. Their texts go into responses and the log.

use std::error::Error as StdError;
use std::io;
use std::path::PathBuf;

use levee_config::jwt;
use levee_config::operator::InvalidAccount;
use levee_protocol::ids::{AccountName, InvalidName};

/// An error of the HTTP client or of TLS.
pub(super) type Cause = Box<dyn StdError + Send + Sync>;

/// The reason why the resolver could not start, or an account was not fetched, stored or deleted.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant describes it")]
pub enum Error {
    // Settings and files.
    #[error("can not create {path}: {error}")]
    CreateDirectory { path: PathBuf, error: io::Error },
    #[error("can not read {path}: {error}")]
    ReadDirectory { path: PathBuf, error: io::Error },
    #[error("account {key} was not written to disk: {error}")]
    Write { key: AccountName, error: io::Error },
    #[error("resolver_tls: {0}")]
    Tls(Cause),
    #[error("invalid URL: {0}")]
    Url(#[from] http::uri::InvalidUri),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),

    // Updates.
    #[error(transparent)]
    InvalidAccount(#[from] InvalidAccount),
    #[error("the JWT was issued in the future; check the clocks")]
    IssuedInFuture,
    #[error("the server has a JWT for this account that was issued later")]
    Outdated,
    #[error("the subject names another account than the JWT")]
    SubjectMismatch,
    #[error("a memory resolver has only the accounts of resolver_preload")]
    NotPreloaded,
    #[error("the resolver has reached its limit of {0} accounts")]
    Full(usize),

    // Deletions.
    #[error("delete must be enabled in server config")]
    DeleteDisabled,
    #[error(transparent)]
    InvalidRequest(#[from] jwt::Invalid),
    #[error("the request must be self-signed by a trusted operator key")]
    UntrustedRequest,
    #[error("only public keys of accounts other than the system account can be deleted")]
    NotDeletable,
    #[error("the JWT of account {0} was issued after the request")]
    OutdatedRequest(AccountName),

    // Fetches and lookups.
    #[error("{}", with_causes(cause.as_ref()))]
    Http { cause: Cause },
    #[error("the resolver did not respond in time")]
    HttpTimeout,
    #[error("the resolver responded with the JWT of {0}")]
    OtherAccount(AccountName),
    #[error("nothing responds to lookups")]
    NoResponders,
    #[error("nothing responded to the lookup in time")]
    LookupTimeout,
    #[error("no responder to the lookup has the account")]
    LookupEmpty,
    #[error("the lookup returned an older JWT than this server has")]
    LookupOutdated,
    #[error("it was deleted")]
    Deleted,
    #[error("responses arrived faster than they were stored")]
    Overflow,

    // Pulls from other servers.
    #[error("it did not respond; check the permissions of the link")]
    PullTimeout,
    #[error("a response is not of the form <key>|<JWT>")]
    MalformedPack,
    #[error(transparent)]
    InvalidKey(#[from] InvalidName),
    #[error("account {key}: {error}")]
    OfAccount { key: String, error: Box<Self> },
}

impl Error {
    /// Names the account that failed, among several.
    pub(super) fn of_account(key: &str, error: impl Into<Self>) -> Self {
        Self::OfAccount { key: key.to_owned(), error: Box::new(error.into()) }
    }
}

/// The HTTP client's own message does not say what failed.
fn with_causes(error: &(dyn StdError + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
