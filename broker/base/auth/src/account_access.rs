//! Lets a user of the system account act in another account, if `levee.account_access` grants that.
//!
//! The user gets an ordinary identity in that account, under its own name, so nothing after the login needs a special case.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use levee_config::Config;
use levee_protocol::ids::AccountName;

use crate::Identity;

/// Precedes the account in the last word of a connection's name. Every client library can set the name, with any kind of
/// credentials, and sends it again when it reconnects.
pub const NAME_MARKER: &str = "levee.account=";
/// The error of a connection without a grant. It is the same for an account that does not exist, and so reveals no names.
pub const ACCESS_DENIED: &str = "Account Access Denied";

/// The grants of one configuration.
#[derive(Debug, Default)]
pub struct AccountAccess {
    system: Option<AccountName>,
    by_user: BTreeMap<String, BTreeSet<AccountName>>,
}

impl AccountAccess {
    /// Resolves the grants to the configuration's accounts.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let mut by_user = BTreeMap::<String, BTreeSet<AccountName>>::new();
        for grant in &config.levee.account_access {
            by_user.entry(grant.user.clone()).or_default().extend(grant.accounts(config));
        }
        Self { system: Some(config.system_account()), by_user }
    }

    /// The other accounts in which a user may act. A user that an auth callout has given the same name has none.
    #[must_use]
    pub fn accounts(&self, own: &Identity) -> Option<&BTreeSet<AccountName>> {
        self.by_user
            .get(&own.user)
            .filter(|_| own.issued.is_none() && self.system.as_ref() == Some(&own.account))
    }

    /// The identity of a user in another account. `None` without a grant.
    #[must_use]
    pub fn enter(&self, own: &Identity, account: &str) -> Option<Identity> {
        let account = AccountName::parse(account).ok()?;
        self.accounts(own)?.contains(&account).then(|| Identity::unrestricted(account, own.user.as_str()))
    }
}

/// The account that a connection's name asks for.
#[must_use]
pub fn requested_account(name: &str) -> Option<&str> {
    name.rsplit(' ').next()?.strip_prefix(NAME_MARKER)
}

/// Logs a change that a user requests in another account. `change` must have no payload and no control characters.
pub fn log_change(connection: &dyn Display, user: &str, account: &AccountName, change: &dyn Display) {
    tracing::info!("{connection} - operator {user:?} in account {account}: {change}");
}
