//! Settings that releases have accepted, although they cannot do what their author expects. A server still starts with them.

use std::collections::BTreeSet;

use levee_protocol::ids::AccountName;
use levee_protocol::subject::Filter;

use crate::account_hash::AccountHashes;
use crate::{Authorization, Config, ConfigError, Login};

impl Config {
    /// Replaces `{{account-hash()}}` in users' deny lists. In an allow list, that would grant what a release has refused.
    pub(crate) fn expand_denied(&mut self) {
        let global = AccountName::global();
        match &mut self.authorization {
            Authorization::User(login) => expand_denied(std::slice::from_mut(login), &global),
            Authorization::Users(logins) => expand_denied(logins, &global),
            Authorization::Open | Authorization::Token(_) => {}
        }
        for account in &mut self.accounts {
            expand_denied(&mut account.users, &account.name);
        }
    }

    /// A warning for each subject in users' permissions that still has a function. Only JWT templates expand those.
    #[must_use]
    pub fn unexpanded_permissions(&self) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for (login, account) in self.logins() {
            let Some(grant) = &login.permissions else { continue };
            let subscribed = grant.subscribe.allow.iter().chain(&grant.subscribe.deny);
            let subscribed = subscribed.flat_map(|one| std::iter::once(&one.filter).chain(&one.queue));
            let filters = grant.publish.allow.iter().chain(&grant.publish.deny).chain(subscribed);
            found.extend(filters.map(Filter::as_str).filter(|filter| has_function(filter)).map(|filter| {
                format!(
                    "the permission {filter:?} in account {account} has no effect: only account-hash() is expanded, and only \
                     in a deny list; write the value, or a wildcard"
                )
            }));
        }
        found
    }

    /// Refuses a reload that adds such a permission.
    pub(crate) fn check_added_permissions(&self, new: &Self) -> Result<(), ConfigError> {
        let known = self.unexpanded_permissions();
        let added = new.unexpanded_permissions().into_iter().find(|warning| !known.contains(warning));
        added.map_or(Ok(()), |warning| Err(ConfigError::Invalid(warning)))
    }
}

fn expand_denied(logins: &mut [Login], account: &AccountName) {
    let hashes = AccountHashes::of(account.as_str());
    for grant in logins.iter_mut().filter_map(|login| login.permissions.as_mut()) {
        let subscribed = grant.subscribe.deny.iter_mut().map(|one| &mut one.filter);
        for filter in grant.publish.deny.iter_mut().chain(subscribed) {
            if let Ok(text) = hashes.expand(filter.as_str())
                && let Ok(expanded) = Filter::parse(&text)
            {
                *filter = expanded;
            }
        }
    }
}

fn has_function(subject: &str) -> bool {
    subject.split_once("{{").is_some_and(|(_, rest)| rest.contains(")}}"))
}
