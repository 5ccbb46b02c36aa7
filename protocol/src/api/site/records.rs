//! Site records: what the meta group stores of how an account stands with other sites (broker/design/sites.md). Feature level 6.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::clients::Home;
use super::protection::{Exclusions, Notice, Policy};
use crate::api::ApiError;
use crate::ids::AccountName;

/// The name of an account's one [`Home`]. The other records are named after the other site.
pub const HOME: &str = "home";

/// The contents of one kind of record.
pub trait SiteRecord: DeserializeOwned + PartialEq + Serialize {
    /// That kind.
    const KIND: RecordKind;
}

impl SiteRecord for Home {
    const KIND: RecordKind = RecordKind::Home;
}

impl SiteRecord for Exclusions {
    const KIND: RecordKind = RecordKind::Exclusions;
}

impl SiteRecord for Policy {
    const KIND: RecordKind = RecordKind::LaterAccounts;
}

impl SiteRecord for Notice {
    const KIND: RecordKind = RecordKind::Notice;
}

impl SiteRecord for Stopped {
    const KIND: RecordKind = RecordKind::Stopped;
}

/// Tells a rule that the operator has stopped from one that was never set, or was lost.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stopped(bool);

impl Stopped {
    /// What is stored. Only its presence has a meaning.
    pub const MARK: Self = Self(true);
}

/// What a record is about. The known kinds are in the order of their names, which is that of their rows.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(from = "String", into = "String")]
pub enum RecordKind {
    /// Where the account's clients belong.
    Home,
    /// What this site's rule leaves out.
    Exclusions,
    /// The [`Policy`] for later accounts. It belongs to [`AccountName::system`].
    LaterAccounts,
    /// Another site's last [`Notice`].
    Notice,
    /// See [`Stopped`].
    Stopped,
    /// Replicas store a kind that they do not know, and nothing reads it.
    Unknown(String),
}

impl RecordKind {
    /// The least kind, where a range over all kinds begins.
    pub const FIRST: Self = Self::Home;
    const KNOWN: [Self; 5] = [Self::Home, Self::Exclusions, Self::LaterAccounts, Self::Notice, Self::Stopped];

    /// Its name. Persisted: never rename.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Home => "clients",
            Self::Exclusions => "excluded",
            Self::LaterAccounts => "later_accounts",
            Self::Notice => "protected_by",
            Self::Stopped => "stopped",
            Self::Unknown(name) => name,
        }
    }

    /// Fails unless a document is a record of this kind.
    pub fn check(&self, document: &str) -> serde_json::Result<()> {
        match self {
            Self::Home => serde_json::from_str::<Home>(document).map(drop),
            Self::Exclusions => serde_json::from_str::<Exclusions>(document).map(drop),
            Self::LaterAccounts => serde_json::from_str::<Policy>(document).map(drop),
            Self::Notice => serde_json::from_str::<Notice>(document).map(drop),
            Self::Stopped => serde_json::from_str::<Stopped>(document).map(drop),
            Self::Unknown(_) => Ok(()),
        }
    }
}

impl From<String> for RecordKind {
    fn from(name: String) -> Self {
        Self::KNOWN.into_iter().find(|kind| kind.as_str() == name).unwrap_or(Self::Unknown(name))
    }
}

impl From<RecordKind> for String {
    fn from(kind: RecordKind) -> Self {
        kind.as_str().to_owned()
    }
}

/// A record that does not parse. The message names the command that replaces it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct UnreadableRecord {
    /// Its account.
    pub account: AccountName,
    /// Its kind.
    pub kind: RecordKind,
    /// The other site, or [`HOME`].
    pub name: String,
    /// The parser's error.
    pub reason: String,
}

impl fmt::Display for UnreadableRecord {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { account, kind, name, reason } = self;
        write!(
            out,
            "the site record {}/{name} of account {account} does not parse ({reason})",
            kind.as_str()
        )?;
        let protect = format!("levee site protect --from {name}");
        let command = match kind {
            RecordKind::Home => "levee site clients --from SITE --to SITE".to_owned(),
            RecordKind::Exclusions => format!("{protect} --all --keep-clients --exclude PATTERN"),
            RecordKind::LaterAccounts => {
                format!("{protect} --all --all-accounts --keep-clients --exclude PATTERN")
            }
            RecordKind::Notice | RecordKind::Stopped => format!("{protect} --stop"),
            RecordKind::Unknown(_) => return Ok(()),
        };
        write!(out, "; `{command}` in the site that stores it replaces it")
    }
}

impl std::error::Error for UnreadableRecord {}

impl From<UnreadableRecord> for ApiError {
    fn from(record: UnreadableRecord) -> Self {
        Self::replication_refused(record)
    }
}
