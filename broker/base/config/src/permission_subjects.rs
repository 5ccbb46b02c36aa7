//! Subjects in users' permissions that do not apply as they are written.

use levee_protocol::ids::AccountName;
use levee_protocol::subject::Filter;

use crate::account_hash::AccountHashes;
use crate::{Authorization, Config, ConfigError, Login};

impl Config {
    /// This server's JetStream domain, if the configuration names one.
    #[must_use]
    pub fn jetstream_domain(&self) -> Option<&str> {
        self.jetstream.as_ref()?.domain.as_deref()
    }

    /// Replaces `{{account-hash()}}` in users' deny lists, and makes entries with this server's domain hold. In an allow list, either
    /// would grant what a release has refused.
    pub(crate) fn expand_denied(&mut self) {
        let (global, domain) = (AccountName::global(), self.jetstream_domain().map(str::to_owned));
        let domain = domain.as_deref();
        match &mut self.authorization {
            Authorization::User(login) => expand_denied(std::slice::from_mut(login), &global, domain),
            Authorization::Users(logins) => expand_denied(logins, &global, domain),
            Authorization::Open | Authorization::Token(_) => {}
        }
        for account in &mut self.accounts {
            expand_denied(&mut account.users, &account.name, domain);
        }
    }

    /// Refuses a subject in users' permissions that would have no effect: one that still has a function, which only JWT templates
    /// expand.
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

fn expand_denied(logins: &mut [Login], account: &AccountName, domain: Option<&str>) {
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
        if let Some(domain) = domain {
            grant.publish.deny_without_domain(domain);
        }
    }
}

fn has_function(subject: &str) -> bool {
    subject.split_once("{{").is_some_and(|(_, rest)| rest.contains(")}}"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use crate::tests::Memory;
    use crate::{Config, Flags};

    #[test]
    fn permissions_without_an_effect_are_refused() {
        let user = |rules: &str| {
            format!("users [{{ user: u, password: p, permissions {{ publish {{ {rules} }} }} }}]")
        };
        for (authorization, cause) in [
            (
                "user: u, password: p, permissions { publish { deny: a } }".to_owned(),
                Some("list the user there"),
            ),
            ("token: t, default_permissions { publish: a }".to_owned(), Some("list the user there")),
            (user("deny: 'a.{{name()}}'"), Some("would have no effect")),
            (user("deny: '$JS.hub.API.STREAM.DELETE.>'"), None),
        ] {
            let text = format!("jetstream {{ domain: hub }}\nauthorization {{ {authorization} }}");
            let flags = Flags::parse(vec!["-c".to_owned(), "c".to_owned()]).unwrap();
            let loaded = Config::load(Config::default(), &flags, &Memory(HashMap::from([("c", text)])));

            match (loaded.err().map(|error| error.to_string()), cause) {
                (Some(error), Some(cause)) => assert!(error.contains(cause), "{error}"),
                (error, cause) => assert_eq!(error.as_deref(), cause, "{authorization}"),
            }
        }
    }
}
