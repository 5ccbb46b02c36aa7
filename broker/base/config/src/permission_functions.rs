//! Functions in users' permissions.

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

    /// Refuses a subject in users' permissions that still has a function. Only JWT templates expand those, so it would deny or
    /// allow nothing.
    pub(crate) fn check_permissions(&self) -> Result<(), ConfigError> {
        for (login, account) in self.logins() {
            let Some(grant) = &login.permissions else { continue };
            let subscribed = grant.subscribe.allow.iter().chain(&grant.subscribe.deny);
            let subscribed = subscribed.flat_map(|one| std::iter::once(&one.filter).chain(&one.queue));
            let filters = grant.publish.allow.iter().chain(&grant.publish.deny).chain(subscribed);
            if let Some(filter) = filters.map(Filter::as_str).find(|filter| has_function(filter)) {
                return Err(ConfigError::Invalid(format!(
                    "the permission {filter:?} in account {account} would have no effect: only account-hash() is expanded, and \
                     only in a deny list; write the value, or a wildcard"
                )));
            }
        }
        Ok(())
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
