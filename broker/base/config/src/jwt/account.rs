//! The claims of an account, and of the activations that admit it to private exports.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::jwt::{Claims, KeyKind, PermissionClaims, Restrictions, Token};

/// The claims of an account.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct AccountClaims {
    /// The limits that its operator has set.
    pub limits: Limits,
    /// Further keys that may issue users and activations.
    pub signing_keys: Vec<SigningKey>,
    /// Revoked users.
    pub revocations: Revocations,
    /// The subjects that it takes from other accounts.
    pub imports: Vec<ImportClaim>,
    /// The subjects that it offers.
    pub exports: Vec<ExportClaim>,
    /// Destinations by source subject.
    pub mappings: BTreeMap<String, Vec<MappingClaim>>,
    /// The permissions of users that have none.
    pub default_permissions: PermissionClaims,
    /// Its auth callout.
    pub authorization: ExternalAuthorization,
    /// Labels, usually `key:value`.
    pub tags: Vec<String>,
}

impl Claims for AccountClaims {
    const TYPE: &'static str = "account";
    const ISSUER: KeyKind = KeyKind::Operator;
    const SUBJECT: KeyKind = KeyKind::Account;
}

impl Token<AccountClaims> {
    /// The signing key with this public key.
    #[must_use]
    pub fn signing_key(&self, key: &str) -> Option<&SigningKey> {
        self.claims.signing_keys.iter().find(|known| known.key() == key)
    }

    /// Whether `key` is the account's own key or one of its signing keys.
    #[must_use]
    pub fn has_key(&self, key: &str) -> bool {
        key == self.subject || self.signing_key(key).is_some()
    }
}

/// An account's limits. An absent one is zero, and a negative one is no limit.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct Limits {
    /// Subscriptions of one connection.
    pub subs: i64,
    /// Bytes of one message.
    pub payload: i64,
    /// Client connections.
    pub conn: i64,
    /// Leaf node connections.
    pub leaf: i64,
    /// The number of imports.
    pub imports: i64,
    /// The number of exports.
    pub exports: i64,
    /// Whether exports may have wildcards, if their number is limited.
    pub wildcards: bool,
    /// Whether bearer tokens are refused.
    pub disallow_bearer: bool,
    /// The JetStream limits of an account without tiers.
    #[serde(flatten)]
    pub jetstream: StreamLimits,
    /// JetStream limits by replica count: `R1`, `R3`.
    pub tiered_limits: BTreeMap<String, StreamLimits>,
}

/// JetStream limits. Only for storage does zero allow nothing; elsewhere it is no limit.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct StreamLimits {
    /// Bytes in memory.
    pub mem_storage: i64,
    /// Bytes on disk.
    pub disk_storage: i64,
    /// The number of streams.
    pub streams: i64,
    /// Consumers of one stream.
    pub consumer: i64,
    /// The largest `max_ack_pending`.
    pub max_ack_pending: i64,
    /// The largest `max_bytes` of a memory stream.
    pub mem_max_stream_bytes: i64,
    /// The largest `max_bytes` of a file stream.
    pub disk_max_stream_bytes: i64,
    /// Whether streams must set `max_bytes`.
    pub max_bytes_required: bool,
}

/// An entry of `signing_keys`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
#[serde(untagged)]
pub enum SigningKey {
    /// Its users carry their own permissions.
    Plain(String),
    /// Its users get theirs from the template.
    Scoped {
        /// The public key.
        key: String,
        /// The permissions and limits of its users.
        #[serde(default)]
        template: Box<Restrictions>,
    },
}

impl SigningKey {
    /// The public key.
    #[must_use]
    pub fn key(&self) -> &str {
        let (Self::Plain(key) | Self::Scoped { key, .. }) = self;
        key
    }
}

/// Times of revocation by public key, where `*` stands for all keys.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
pub struct Revocations(BTreeMap<String, i64>);

impl Revocations {
    /// Whether the token was issued at or before the revocation of its subject.
    #[must_use]
    pub fn covers<T>(&self, token: &Token<T>) -> bool {
        [token.subject.as_str(), "*"]
            .iter()
            .filter_map(|key| self.0.get(*key))
            .any(|at| token.issued_at <= *at)
    }

    /// The latest time and the number of entries. Each further revocation raises it.
    pub fn extent(&self) -> (Option<i64>, usize) {
        (self.0.values().max().copied(), self.0.len())
    }
}

/// An export.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct ExportClaim {
    /// The exported subjects.
    pub subject: String,
    /// `stream` or `service`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Whether importers need an activation.
    pub token_req: bool,
    /// Revoked importers.
    pub revocations: Revocations,
    /// `Singleton`, `Stream` or `Chunked`.
    pub response_type: String,
    /// How long a service may stay silent, in nanoseconds.
    pub response_threshold: u64,
    /// Latency sampling.
    pub service_latency: Option<LatencyClaim>,
    /// The position of the token that must be the importer's key, from 1; 0 if there is none.
    pub account_token_position: usize,
}

/// The latency sampling of a service.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct LatencyClaim {
    /// A percentage, or `headers`.
    pub sampling: Value,
    /// The subject of the measurements.
    pub results: String,
}

/// An import.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct ImportClaim {
    /// The key of the exporting account.
    pub account: String,
    /// The exporter's subject, unless a service has `to`.
    pub subject: String,
    /// `stream` or `service`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The importer's subject.
    pub local_subject: String,
    /// The older form: the prefix of a stream, or the exporter's subject of a service.
    pub to: String,
    /// The activation.
    pub token: String,
    /// Whether the exporter sees details of requesting clients.
    pub share: bool,
}

/// A destination of a subject mapping.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct MappingClaim {
    /// The new subject.
    pub subject: String,
    /// Its percentage; 0 stands for 100.
    pub weight: u8,
    /// The cluster in which it applies; all if empty.
    pub cluster: String,
}

/// An account's auth callout, which is on if there are `auth_users`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct ExternalAuthorization {
    /// The users that bypass it: those of the service.
    pub auth_users: Vec<String>,
    /// Other accounts in which the service may place clients, or `*`.
    pub allowed_accounts: Vec<String>,
    /// The key to which requests are encrypted.
    pub xkey: String,
}

/// An exporter's permission for the account in `sub` to import.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct ActivationClaims {
    /// The subjects that may be imported.
    pub subject: String,
    /// `stream` or `service`.
    pub kind: String,
    /// The exporting account, if a signing key issued it.
    pub issuer_account: String,
}

impl Claims for ActivationClaims {
    const TYPE: &'static str = "activation";
    const ISSUER: KeyKind = KeyKind::Account;
    const SUBJECT: KeyKind = KeyKind::Account;
}
