//! Parses `authorization { auth_callout {} }`: a service decides on the logins of clients.

use levee_protocol::ids::AccountName;

use super::grammar::{Entry, Problem};
use super::operator::parse::one_or_list;
use super::options::{self, Read, all_or_problems, block_of, each, text};
use super::{Config, ConfigError};
use crate::jwt::KeyKind;

/// The auth callout of a configuration without an operator.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AuthCallout {
    /// The account key that signs the service's responses.
    pub issuer: String,
    /// The account in which the service listens. Default: the global one.
    pub account: AccountName,
    /// The configured users that bypass the service, such as its own.
    pub auth_users: Vec<String>,
    /// The key to which requests are encrypted. Default: none.
    pub xkey: Option<String>,
    /// If not empty, configured users of other accounts bypass the service too. Default: empty.
    pub allowed_accounts: Vec<String>,
}

impl AuthCallout {
    /// Whether a configured user of this account is authenticated without the service.
    #[must_use]
    pub fn exempts(&self, user: &str, account: &AccountName) -> bool {
        let is_delegated = self.allowed_accounts.is_empty()
            || *account == AccountName::global()
            || self.allowed_accounts.iter().any(|allowed| allowed == account.as_str());
        !is_delegated || self.auth_users.iter().any(|exempt| exempt == user)
    }

    /// Checks that the accounts that it names exist.
    pub(super) fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        let exists = |name: &&str| {
            *name == AccountName::global().as_str()
                || config.accounts.iter().any(|known| known.name.as_str() == *name)
        };
        let accounts = self.allowed_accounts.iter().map(String::as_str);
        match accounts.chain([self.account.as_str()]).find(|name| !exists(name)) {
            Some(name) => Err(ConfigError::Invalid(format!(
                "auth_callout account {name:?} not found in configured accounts"
            ))),
            None => Ok(()),
        }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<AuthCallout, Vec<Problem>> {
    let mut callout = AuthCallout {
        issuer: String::new(),
        account: AccountName::global(),
        auth_users: Vec::new(),
        xkey: None,
        allowed_accounts: Vec::new(),
    };
    all_or_problems(each(block_of(entry, "auth_callout")?, |entry, key| {
        let done = match key {
            "issuer" => public_key(entry, KeyKind::Account).map(|key| callout.issuer = key),
            "account" | "acc" => text(entry)
                .and_then(|name| AccountName::parse(&name).map_err(|error| entry.problem(error.to_string())))
                .map(|account| callout.account = account),
            "auth_users" | "users" => one_or_list(entry).map(|users| callout.auth_users = users),
            "xkey" | "key" => public_key(entry, KeyKind::Curve).map(|key| callout.xkey = Some(key)),
            "allowed_accounts" => one_or_list(entry).map(|accounts| callout.allowed_accounts = accounts),
            _ => options::other(config, entry, key, &[], &[], "auth_callout."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    if callout.issuer.is_empty() || callout.auth_users.is_empty() {
        return Err(vec![entry.problem("auth_callout needs an `issuer` and `auth_users`")]);
    }
    Ok(callout)
}

/// The error does not repeat the value, which may be a seed.
fn public_key(entry: &Entry, kind: KeyKind) -> Read<String> {
    let key = Some(text(entry)?).filter(|key| kind.is_key(key));
    key.ok_or_else(|| entry.problem(format!("{} must be a public key of kind {kind:?}", entry.key)))
}
