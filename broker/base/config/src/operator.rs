//! Operator mode: accounts and users are JWTs, which a chain of signatures ties to a trusted operator.

pub(super) mod parse;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::subject::has_wildcard;

use crate::jwt::{AccountClaims, Invalid, Token};

/// The settings of operator mode.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Operator {
    /// The keys that may issue accounts.
    pub trust: Trust,
    /// Where account JWTs come from.
    pub resolver: Resolver,
    /// The accounts of `resolver_preload`. Default: none.
    pub preload: AccountTokens,
    /// The only accounts whose users may connect, besides the system account. Default: empty, all may.
    pub pinned_accounts: BTreeSet<String>,
    /// The bearer JWT of clients that present none. Default: none.
    pub default_sentinel: Option<Sentinel>,
}

/// A bearer JWT from the configuration. It does not show up in logs.
#[derive(Clone, Eq, PartialEq)]
pub struct Sentinel(pub String);

impl std::fmt::Debug for Sentinel {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Sentinel")
    }
}

/// The source of account JWTs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Resolver {
    /// Only the preloaded accounts. Updates are not persisted.
    Memory,
    /// Every server keeps every account in a directory.
    Full(FullResolver),
    /// An HTTP server has the accounts.
    Url(UrlResolver),
}

/// The settings of `resolver { type: full }` and `resolver { type: cache }`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FullResolver {
    /// The directory of `<key>.jwt` files.
    pub dir: PathBuf,
    /// Whether an operator may delete accounts. Default: only in a cache.
    pub allow_delete: bool,
    /// The time between comparisons with the other servers, besides those when a server connects. Default: 1 min.
    pub interval: Duration,
    /// The number of accounts beyond which new ones are refused. Default: 100,000.
    pub limit: usize,
    /// Whether it takes from leaf links only the accounts that it uses, and looks those up again at the interval.
    pub is_cache: bool,
    /// How long a lookup waits for the JWT. Default: 1.9 s.
    pub lookup_timeout: Duration,
}

/// The settings of `resolver: URL(..)` and `resolver_tls`.
#[derive(Clone, Default, Eq, PartialEq)]
pub struct UrlResolver {
    /// The URL to which an account's key is appended. It ends with a slash.
    pub base: String,
    /// The authorities that sign the HTTP server's certificate. Default: those of the system.
    pub ca_file: Option<String>,
    /// This server's certificate, if the HTTP server requires one. Default: none.
    pub cert_file: Option<String>,
    /// The key of that certificate.
    pub key_file: Option<String>,
}

/// Without the URL, which may have a password.
impl std::fmt::Debug for UrlResolver {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("UrlResolver").field("ca_file", &self.ca_file).finish_non_exhaustive()
    }
}

/// The keys that may issue accounts, each with whether its operator has `strict_signing_key_usage`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Trust(BTreeMap<String, bool>);

/// Verified account JWTs by account.
pub type AccountTokens = BTreeMap<AccountName, Arc<AccountToken>>;

/// An account JWT that a trusted key has issued. It may have expired.
#[derive(Debug, Eq, PartialEq)]
pub struct AccountToken {
    /// The JWT as it was received.
    pub encoded: String,
    /// The account's public key, which is its name everywhere.
    pub key: AccountName,
    /// Its contents.
    pub token: Token<AccountClaims>,
    /// Whether its users must be issued by a signing key instead of the account's own.
    pub requires_signing_key: bool,
}

/// Why an account JWT is refused.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidAccount {
    /// It does not decode.
    #[error(transparent)]
    Token(#[from] Invalid),
    /// No trusted operator has this key.
    #[error("the issuer {0} is not a trusted operator key")]
    Untrusted(String),
    /// It contradicts its own limits.
    #[error("the account has {0} than its limits allow")]
    OverLimit(&'static str),
}

impl Trust {
    /// Whether this key may issue and delete accounts.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// Decodes an account JWT and checks its issuer.
    pub fn verify(&self, encoded: &str) -> Result<AccountToken, InvalidAccount> {
        let token = Token::<AccountClaims>::decode(encoded)?;
        let is_strict =
            self.0.get(&token.issuer).ok_or_else(|| InvalidAccount::Untrusted(token.issuer.clone()))?;
        let AccountClaims { limits, imports, exports, .. } = &token.claims;
        let exceeds = |count: usize, limit: i64| usize::try_from(limit).is_ok_and(|limit| count > limit);
        if exceeds(imports.len(), limits.imports) {
            return Err(InvalidAccount::OverLimit("more imports"));
        }
        if exceeds(exports.len(), limits.exports) {
            return Err(InvalidAccount::OverLimit("more exports"));
        }
        let has_wildcards = exports.iter().any(|export| has_wildcard(export.subject.as_bytes()));
        if has_wildcards && limits.exports >= 0 && !limits.wildcards {
            return Err(InvalidAccount::OverLimit("wider exports"));
        }
        let key =
            AccountName::parse(&token.subject).map_err(|error| Invalid::Malformed(error.to_string()))?;
        Ok(AccountToken { encoded: encoded.to_owned(), key, token, requires_signing_key: *is_strict })
    }
}
