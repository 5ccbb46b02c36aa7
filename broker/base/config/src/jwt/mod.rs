//! NATS JWTs: decoding with signature verification, and the claims of each type. No I/O and no clock.
//!
//! A decoded [`Token`] was signed by its `iss`, and its keys are of the kinds that its type requires. Whether that
//! issuer is trusted, and whether the token is valid now, is for the caller to decide.

mod account;
pub mod template;
#[cfg(test)]
mod tests;
mod user;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_protocol::time::Timestamp;
use nkeys::KeyPair;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::account::{
    AccountClaims, ActivationClaims, ExportClaim, ExternalAuthorization, ImportClaim, LatencyClaim, Limits,
    MappingClaim, Revocations, SigningKey, StreamLimits,
};
pub use self::user::{PermissionClaims, ResponseRule, Restrictions, Rules, TimeRange, UserClaims};

/// The size limit of an encoded token, as in nats-server.
pub const TOKEN_BYTES_MAX: usize = 1 << 20;
const ALGORITHM: &str = "ed25519-nkey";
/// The algorithm of version 1, whose signature does not cover the header.
const ALGORITHM_V1: &str = "ed25519";

/// A token whose signature was verified. Times are Unix seconds, and 0 if absent.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Token<T> {
    /// The public key that signed it.
    #[serde(rename = "iss")]
    pub issuer: String,
    /// The public key that it describes.
    #[serde(rename = "sub")]
    pub subject: String,
    /// When it was issued.
    #[serde(rename = "iat")]
    pub issued_at: i64,
    /// When it expires.
    #[serde(rename = "exp")]
    pub expires_at: i64,
    /// When it becomes valid.
    #[serde(rename = "nbf")]
    pub not_before: i64,
    /// A name for people.
    pub name: String,
    /// Its intended recipient.
    #[serde(rename = "aud")]
    pub audience: String,
    /// The claims of its type.
    #[serde(rename = "nats")]
    pub claims: T,
}

/// The `nats` object of one type of token.
pub trait Claims: DeserializeOwned + Default {
    /// The value of `type`.
    const TYPE: &'static str;
    /// The kind of key that issues it.
    const ISSUER: KeyKind;
    /// The kind of key that it describes.
    const SUBJECT: KeyKind;
}

/// The kinds of public keys that tokens name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyKind {
    /// An operator or one of its signing keys.
    Operator,
    /// An account or one of its signing keys.
    Account,
    /// A user.
    User,
    /// An encryption key.
    Curve,
}

impl KeyKind {
    /// Whether `text` is a public key of this kind, with a correct checksum.
    #[must_use]
    pub fn is_key(self, text: &str) -> bool {
        let letter = match self {
            Self::Operator => b'O',
            Self::Account => b'A',
            Self::User => b'U',
            Self::Curve => b'X',
        };
        nkeys::from_public_key(text).is_ok_and(|(prefix, _)| prefix == (letter - b'A') << 3)
    }
}

/// Why a token is refused. No variant repeats the token, which may be a secret.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Invalid {
    /// It is over [`TOKEN_BYTES_MAX`].
    #[error("the JWT is larger than {TOKEN_BYTES_MAX} bytes")]
    TooLarge,
    /// It does not have the structure of a NATS JWT.
    #[error("the JWT is malformed: {0}")]
    Malformed(String),
    /// It is of another type.
    #[error("the JWT is not of type {0}")]
    Type(&'static str),
    /// It was not signed by its issuer, or was changed since.
    #[error("the signature of the JWT is not its issuer's")]
    Signature,
}

impl<T: Claims> Token<T> {
    /// Decodes a token of version 1 or 2, and verifies its signature.
    pub fn decode(text: &str) -> Result<Self, Invalid> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(Invalid::TooLarge);
        }
        let [header, body, signature] = parts(text).ok_or_else(|| malformed("it must have three parts"))?;
        let version = version_of(header)?;
        let mut document = json_part(body, "claims")?;
        let issuer = document["iss"].as_str().unwrap_or_default();
        let key = KeyPair::from_public_key(issuer).map_err(|_| malformed("iss is not a public key"))?;
        let signed = if version == 1 { body } else { &text[..header.len() + 1 + body.len()] };
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| Invalid::Signature)?;
        key.verify(signed.as_bytes(), &signature).map_err(|_| Invalid::Signature)?;

        remove_nulls(&mut document);
        if version == 1 {
            upgrade(&mut document)?;
        }
        if document["nats"]["type"].as_str().unwrap_or(DeletionClaims::TYPE) != T::TYPE {
            return Err(Invalid::Type(T::TYPE));
        }
        if document["nats"]["version"].as_i64().is_some_and(|version| version > 2) {
            return Err(malformed("its version is newer than 2"));
        }
        let token = Self::deserialize(document).map_err(|error| Invalid::Malformed(error.to_string()))?;
        for (field, kind, key) in [("iss", T::ISSUER, &token.issuer), ("sub", T::SUBJECT, &token.subject)] {
            if !kind.is_key(key) {
                return Err(Invalid::Malformed(format!("{field} must be a key of kind {kind:?}")));
            }
        }
        Ok(token)
    }
}

impl<T> Token<T> {
    /// When it expires, if ever.
    #[must_use]
    pub fn expiry(&self) -> Option<Timestamp> {
        (self.expires_at > 0).then(|| timestamp(self.expires_at))
    }

    /// Whether it has expired.
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expiry().is_some_and(|expiry| expiry <= now)
    }

    /// Whether its `nbf` is still ahead.
    #[must_use]
    pub fn is_premature(&self, now: Timestamp) -> bool {
        timestamp(self.not_before) > now
    }
}

/// The claims of an operator.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub(crate) struct OperatorClaims {
    /// Further keys that may issue accounts.
    pub(crate) signing_keys: Vec<String>,
    /// The key of the system account.
    pub(crate) system_account: String,
    /// Whether only signing keys may issue accounts and users.
    pub(crate) strict_signing_key_usage: bool,
    /// The oldest nats-server version that may use this operator.
    pub(crate) assert_server_version: String,
}

impl Claims for OperatorClaims {
    const TYPE: &'static str = "operator";
    const ISSUER: KeyKind = KeyKind::Operator;
    const SUBJECT: KeyKind = KeyKind::Operator;
}

/// An operator's request to delete accounts. Tools send it without a type.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct DeletionClaims {
    /// The keys of the accounts.
    pub accounts: Vec<String>,
}

impl Claims for DeletionClaims {
    const TYPE: &'static str = "generic";
    const ISSUER: KeyKind = KeyKind::Operator;
    const SUBJECT: KeyKind = KeyKind::Operator;
}

/// The response of an auth callout service.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ResponseClaims {
    /// The user JWT, if the client is accepted.
    pub jwt: String,
    /// The reason, if it is rejected.
    pub error: String,
    /// The account of the signing key that issued the response.
    pub issuer_account: String,
}

impl Claims for ResponseClaims {
    const TYPE: &'static str = "authorization_response";
    const ISSUER: KeyKind = KeyKind::Account;
    const SUBJECT: KeyKind = KeyKind::User;
}

/// Signs claims as a token of version 2. Fails if `key` has no seed.
pub fn encode(claims: &Value, key: &KeyPair) -> Result<String, nkeys::error::Error> {
    let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"typ":"JWT","alg":"{ALGORITHM}"}}"#));
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
    let signature = URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes())?);
    Ok(format!("{signed}.{signature}"))
}

/// Whether `text` has the header of a NATS JWT, as opposed to a password or another system's JWT.
#[must_use]
pub fn has_nats_header(text: &str) -> bool {
    parts(text).is_some_and(|[header, ..]| version_of(header).is_ok())
}

/// The token in a file, which may surround it with `-----BEGIN` and `END` lines as a credentials file does.
#[must_use]
pub(crate) fn undecorated(file: &str) -> &str {
    file.lines().map(str::trim).find(|line| line.starts_with("eyJ")).unwrap_or_else(|| file.trim())
}

/// Converts Unix seconds.
#[must_use]
pub fn timestamp(seconds: i64) -> Timestamp {
    Timestamp(seconds.saturating_mul(1_000_000_000))
}

fn parts(text: &str) -> Option<[&str; 3]> {
    let (header, rest) = text.split_once('.')?;
    let (body, signature) = rest.split_once('.')?;
    Some([header, body, signature])
}

fn version_of(header: &str) -> Result<u8, Invalid> {
    let header = json_part(header, "header")?;
    let is = |field: &str, value: &str| {
        header[field].as_str().is_some_and(|text| text.eq_ignore_ascii_case(value))
    };
    match (is("typ", "JWT"), is("alg", ALGORITHM), is("alg", ALGORITHM_V1)) {
        (true, true, _) => Ok(2),
        (true, _, true) => Ok(1),
        _ => Err(malformed("its header must have typ JWT and alg ed25519-nkey")),
    }
}

fn json_part(part: &str, name: &str) -> Result<Value, Invalid> {
    let json = URL_SAFE_NO_PAD.decode(part).ok().and_then(|json| serde_json::from_slice(&json).ok());
    json.filter(Value::is_object)
        .ok_or_else(|| Invalid::Malformed(format!("{name}: not a JSON object in Base64")))
}

/// Go writes an empty list or map as `null`. The parser has bounded the depth.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Moves the claims of version 1 to where version 2 has them.
fn upgrade(document: &mut Value) -> Result<(), Invalid> {
    let mut nats = match document.get("nats") {
        None => serde_json::Map::new(),
        Some(nats) => nats.as_object().cloned().ok_or_else(|| malformed("nats must be an object"))?,
    };
    if let Some(kind) = nats.remove("type") {
        nats.insert("kind".to_owned(), kind);
    }
    for moved in ["type", "tags", "issuer_account"] {
        nats.extend(document.get(moved).map(|value| (moved.to_owned(), value.clone())));
    }
    if document["type"] == UserClaims::TYPE {
        for limit in ["subs", "payload"] {
            nats.entry(limit).or_insert_with(|| Value::from(-1));
        }
    }
    document["nats"] = nats.into();
    Ok(())
}

fn malformed(reason: &str) -> Invalid {
    Invalid::Malformed(reason.to_owned())
}
