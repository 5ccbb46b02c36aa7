//! Subjects in users' permissions that do not apply as they are written.

use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{Filter, collides, is_subset};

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

    /// Refuses a subject in users' permissions that would have no effect: one that still has a function, which only JWT templates
    /// expand, or a denied one with this server's own domain.
    pub(crate) fn check_permissions(&self) -> Result<(), ConfigError> {
        let domain = self.jetstream.as_ref().and_then(|jetstream| jetstream.domain.as_deref());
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
            if let Some((filter, plain)) = domain.and_then(|domain| idle_denial(login, domain)) {
                return Err(ConfigError::Invalid(format!(
                    "denying {filter:?} in account {account} would have no effect on clients, because this server checks \
                     requests for its own domain without the domain: also deny {plain:?}, or remove the entry"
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

/// A denied subject with the server's own domain, and its form without the domain, if the user may publish on that.
fn idle_denial<'a>(login: &'a Login, domain: &str) -> Option<(&'a str, String)> {
    // A leaf link's messages are checked with the domain.
    let is_client = login.connection_types.standard || login.connection_types.websocket;
    let rules = &login.permissions.as_ref().filter(|_| is_client)?.publish;
    rules.deny.iter().map(Filter::as_str).find_map(|filter| {
        let plain = without_domain(filter, domain)?;
        let is_allowed = rules.allow.is_empty()
            || rules.allow.iter().any(|rule| collides(plain.as_bytes(), rule.as_bytes()));
        let is_denied = rules.deny.iter().any(|rule| is_subset(plain.as_bytes(), rule.as_bytes()));
        (is_allowed && !is_denied).then_some((filter, plain))
    })
}

fn without_domain(filter: &str, domain: &str) -> Option<String> {
    let rest = filter.strip_prefix("$JS.")?.strip_prefix(domain)?;
    let call = if rest == ".>" { ">" } else { rest.strip_prefix(".API.")? };
    let is_write = call.starts_with("$KV.") || call.starts_with("$OBJ.");
    Some(if is_write { call.to_owned() } else { format!("{SUBJECT_START}{call}") })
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
            (user("deny: '$JS.hub.API.STREAM.DELETE.>'"), Some("also deny \"$JS.API.STREAM.DELETE.>\"")),
            (user("deny: '$JS.hub.API.$KV.B.>'"), Some("also deny \"$KV.B.>\"")),
            (user("deny: '$JS.hub.>'"), Some("also deny \"$JS.API.>\"")),
            (user("deny: ['$JS.hub.API.STREAM.DELETE.>', '$JS.API.STREAM.>']"), None),
            (user("allow: orders, deny: '$JS.hub.API.>'"), None),
            (user("deny: ['$JS.*.API.>', '$JS.hub2.API.>']"), None),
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
