//! `levee { account_access: [...] }`: the accounts in which a user of the system account may act.

use std::collections::BTreeSet;

use levee_protocol::ids::AccountName;

use crate::Config;
use crate::account::Accounts;
use crate::grammar::{Element, Entry, Problem, Value};
use crate::options::{all_or_problems, credential, each, mismatch, other, texts};

const ALL: &str = "*";

/// One entry of the list.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AccountGrant {
    /// The user's name or NKey.
    pub user: String,
    accounts: BTreeSet<String>,
}

impl AccountGrant {
    /// The accounts that it opens. The account of an auth callout is never among them, because it carries the passwords of
    /// all clients.
    #[must_use]
    pub fn accounts(&self, config: &Config) -> BTreeSet<AccountName> {
        let known = Accounts::of(config);
        let is_granted = |name: &&AccountName| {
            (self.accounts.contains(ALL) || self.accounts.contains(name.as_str()))
                && *name != known.system()
                && config.auth_callout.as_ref().is_none_or(|callout| callout.account != **name)
        };
        known.names().filter(is_granted).cloned().collect()
    }

    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        let (user, system) = (&self.user, config.system_account());
        let refuse = |cause: String| Err(format!("levee.account_access: {cause}"));
        let found = config.logins().find(|(login, account)| login.user == *user && *account == system);
        let Some((login, _)) = found else {
            return refuse(format!("the system account has no user {user:?} in this configuration"));
        };
        if login.permissions.is_some() {
            return refuse(format!(
                "the user {user:?} has permissions, which would not apply in other accounts"
            ));
        }
        if config.no_auth_user.as_ref() == Some(user) {
            return refuse(format!("the user {user:?} is the no_auth_user, which needs no credentials"));
        }
        let granted = self.accounts(config);
        let is_granted = |name: &str| AccountName::parse(name).is_ok_and(|name| granted.contains(&name));
        match self.accounts.iter().find(|name| *name != ALL && !is_granted(name)) {
            Some(name) => refuse(format!(
                "the account {name:?} is not in `accounts`, or is the system account or that of the auth callout"
            )),
            None => Ok(()),
        }
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<Vec<AccountGrant>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    list.iter().map(|element| read_grant(config, element)).collect()
}

fn read_grant(config: &mut Config, element: &Element) -> Result<AccountGrant, Vec<Problem>> {
    let malformed = || {
        vec![element.problem("an entry of account_access is a block such as { user: ops, accounts: [APP] }")]
    };
    let Value::Block(block) = &element.value else { return Err(malformed()) };
    let (mut user, mut accounts) = (None, None::<BTreeSet<String>>);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "user" => credential(entry).map(|name| user = Some(name)),
            "accounts" => texts(entry)
                .map(|names| accounts = Some(names.into_iter().map(|(_, name)| name.to_owned()).collect())),
            _ => other(config, entry, key, &[], &[], "levee.account_access."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    user.zip(accounts).map(|(user, accounts)| AccountGrant { user, accounts }).ok_or_else(malformed)
}
