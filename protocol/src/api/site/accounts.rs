//! How a user of the system account runs the site commands for other accounts.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Accounts in one [`AccountList`].
pub const ACCOUNTS_PAGE: usize = 1024;

/// A page of the accounts that have JetStream, in the order of their names.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountList {
    /// How many there are.
    pub total: usize,
    /// Up to [`ACCOUNTS_PAGE`] of them.
    pub accounts: Vec<AccountLinks>,
    /// On the first page: the accounts without JetStream that a link lists. They have only clients to move. Feature level 7.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_jetstream: Vec<AccountLinks>,
}

/// What an account has to do with other sites.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountLinks {
    /// Its name.
    pub account: String,
    /// The remote sites whose links list it.
    pub linked: Vec<String>,
    /// The sites of which it has standbys or protects new streams. A lost site may no longer have a link.
    pub follows: Vec<String>,
}

/// A request of a site command, to be made in the account that the subject names.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct AccountRequest {
    /// The linked site that is to answer it. Empty for this one.
    pub site: String,
    /// Its subject after `$JS.API.`.
    pub request: String,
    /// Its body.
    pub body: Value,
}
