//! An account's exports, imports and subject mappings, whether they come from the configuration file or from
//! an account token. [`resolve`] matches imports with exports, and the router applies the result.

mod mapping;
pub(super) mod parse;
mod renaming;
mod resolve;

use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::subject::{Filter, Subject};

pub use self::mapping::{Destination, InvalidMapping, Mapping};
pub use self::renaming::{InvalidRenaming, Renaming};
pub use self::resolve::{ImportFault, ResolvedImport, resolve};

/// How long a service may stay silent before its reply subject expires, unless its export sets a threshold.
pub const RESPONSE_THRESHOLD_DEFAULT: Duration = Duration::from_secs(120);

/// The exports, imports and subject mappings of one account.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Sharing {
    /// The subjects that other accounts may import.
    pub exports: Vec<Export>,
    /// The subjects that this account takes from others.
    pub imports: Vec<Import>,
    /// Subject mappings. A literal source wins over wildcards; otherwise the first match applies.
    pub mappings: Vec<Mapping>,
}

/// The direction in which messages cross between accounts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// Messages flow from the exporter to the importer.
    Stream,
    /// Requests flow from the importer to the exporter, and responses flow back.
    Service,
}

impl Kind {
    /// The name in configuration files, tokens and monitoring.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Service => "service",
        }
    }
}

/// Subjects that other accounts may import.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Export {
    /// Stream or service.
    pub kind: Kind,
    /// The exported subjects.
    pub subject: Filter,
    /// The accounts that may import it. Default: all.
    pub access: Access,
    /// How many responses a service may send to one request. Default: one.
    pub response_type: ResponseType,
    /// How long a service may stay silent before its reply subject expires. Default: 2 min.
    pub response_threshold: Duration,
    /// Latency sampling of a service. Default: none.
    pub latency: Option<Latency>,
}

impl Export {
    /// A public export with the default settings.
    #[must_use]
    pub fn public(kind: Kind, subject: Filter) -> Self {
        Self {
            kind,
            subject,
            access: Access::Public,
            response_type: ResponseType::Singleton,
            response_threshold: RESPONSE_THRESHOLD_DEFAULT,
            latency: None,
        }
    }
}

/// The accounts that may import an export.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Access {
    /// Every account.
    Public,
    /// The listed accounts.
    Accounts(Vec<AccountName>),
    /// Every account, for the subjects that have its name as the token at this position, counted from 1.
    AccountToken(usize),
    /// Accounts whose import [is activated](Import::is_activated).
    Activation,
}

/// How many responses a service may send to one request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ResponseType {
    /// One.
    Singleton,
    /// Any number, until an empty message.
    Stream,
    /// One response in several parts, until an empty message.
    Chunked,
}

impl ResponseType {
    /// Parses a name in any case.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "single" | "singleton" => Some(Self::Singleton),
            "stream" => Some(Self::Stream),
            "chunk" | "chunked" => Some(Self::Chunked),
            _ => None,
        }
    }

    /// The name in tokens and monitoring.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Singleton => "Singleton",
            Self::Stream => "Stream",
            Self::Chunked => "Chunked",
        }
    }
}

/// Latency sampling of a service export.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Latency {
    /// The requests that are measured.
    pub sampling: Sampling,
    /// The subject in the exporting account on which measurements are published.
    pub results: Subject,
}

/// The requests whose latency is measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Sampling {
    /// A random share, from 1 to 100 percent.
    Percent(u8),
    /// Requests whose tracing headers ask for sampling.
    Headers,
}

/// Subjects that an account takes from another account's export.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Import {
    /// Stream or service.
    pub kind: Kind,
    /// The exporting account.
    pub account: AccountName,
    /// The subjects as the exporter and the importer name them.
    pub subjects: Renaming,
    /// Whether the exporter of a service sees details of the requesting client. Default: only its account.
    pub share: bool,
    /// Whether the import carries an activation token that was verified and is neither expired nor revoked.
    pub is_activated: bool,
}

impl Import {
    /// An import that shares no client details and has no activation token.
    #[must_use]
    pub fn new(kind: Kind, account: AccountName, subjects: Renaming) -> Self {
        Self { kind, account, subjects, share: false, is_activated: false }
    }
}
