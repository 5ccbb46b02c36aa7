//! The settings that the servers of a cluster must share, as fingerprints that they can exchange.
//!
//! Values are hashed in their `Debug` form, so only servers of one version can compare them.

use std::collections::BTreeMap;
use std::fmt::Debug;

use sha2::{Digest as _, Sha256};

use crate::{Authorization, Config, Login};

#[derive(Default)]
struct Fingerprints(BTreeMap<String, u16>);

impl Config {
    /// A fingerprint of each such setting, by its name. The settings of a part that this server does not run are absent.
    ///
    /// Sixteen bits show a mistake, and are too few to identify a password: one of 65,536 wrong guesses matches too.
    #[must_use]
    pub fn shared_settings(&self) -> BTreeMap<String, u16> {
        let mut all = Fingerprints::default();
        all.add("max_payload", [self.max_payload]);
        all.add("system_account", [self.system_account()]);
        all.add("mappings", &self.mappings);
        all.add("levee.account_access", &self.levee.account_access);
        all.add(
            "operator",
            self.operator.iter().map(|operator| (&operator.trust, &operator.pinned_accounts)),
        );
        let of_routes = self.cluster.iter().filter_map(|cluster| cluster.authorization.as_ref());
        all.add("cluster.authorization", of_routes.map(credentials));
        // In operator mode, the servers exchange the accounts themselves.
        if self.operator.is_none() {
            all.add_users(self);
            all.add_accounts(self);
        }
        all.add_jetstream(self);
        all.add_ports(self);
        all.0
    }
}

impl Fingerprints {
    fn add(&mut self, name: &str, values: impl IntoIterator<Item = impl Debug>) {
        let digest = Sha256::digest(sorted(values).join("\n"));
        self.0.insert(name.to_owned(), u16::from_be_bytes([digest[0], digest[1]]));
    }

    fn add_users(&mut self, config: &Config) {
        let logins = || config.logins().map(|(login, _)| login);
        self.add(
            "users",
            config.logins().map(|(login, account)| (&login.user, account, login.connection_types)),
        );
        self.add("passwords", logins().map(credentials).chain(secrets(&config.authorization)));
        let grants = logins().filter_map(|login| {
            let mut grant = login.permissions.clone()?;
            let (publish, subscribe) = (&mut grant.publish, &mut grant.subscribe);
            let lists = [
                sorted(publish.allow.drain(..)),
                sorted(publish.deny.drain(..)),
                sorted(subscribe.allow.drain(..)),
                sorted(subscribe.deny.drain(..)),
            ];
            Some((&login.user, lists, grant))
        });
        self.add("permissions", grants);
        self.add("no_auth_user", config.no_auth_user.as_ref());
        self.add("auth_callout", config.auth_callout.as_ref());
    }

    fn add_accounts(&mut self, config: &Config) {
        let accounts = || config.accounts.iter();
        self.add("accounts", accounts().map(|account| (&account.name, account.limits)));
        let sharing = accounts().map(|account| {
            let own = &account.sharing;
            (&account.name, sorted(&own.exports), sorted(&own.imports), sorted(&own.mappings))
        });
        self.add("accounts' exports, imports or mappings", sharing);
        if config.jetstream.is_some() {
            self.add(
                "accounts' JetStream limits",
                accounts().map(|account| (&account.name, &account.jetstream)),
            );
        }
    }

    fn add_jetstream(&mut self, config: &Config) {
        let Some(jetstream) = &config.jetstream else { return };
        self.add("jetstream.domain", jetstream.domain.as_ref());
        self.add("jetstream.unique_tag", jetstream.unique_tag.as_ref());
        self.add("jetstream.limits", [jetstream.limits]);
        self.add("jetstream.strict", [&config.strictness]);
        self.add("levee.default_fsync or levee.require_fsync", [&config.levee.fsync]);
        // Each leader sends its own streams, so every server needs the links. Their addresses may differ.
        let links = config
            .levee
            .links
            .iter()
            .map(|links| sorted(links.remotes.iter().map(|remote| (&remote.site, &remote.accounts))));
        self.add("levee.links.remotes", links);
    }

    fn add_ports(&mut self, config: &Config) {
        if let Some(port) = &config.websocket {
            self.add("websocket.authorization", secrets(&port.authorization));
        }
        if config.leafnodes.listen.is_some() {
            let users = config.leafnodes.users.iter();
            self.add("leafnodes.authorization", users.map(|(login, account)| (credentials(login), account)));
        }
        if let Some(port) = &config.cluster_gateway {
            self.add("gateway.authorization", port.authorization.iter().map(credentials));
        }
        for (name, list) in config.shared_frontend_lists() {
            self.add(&name, list);
        }
        for port in config.frontend_ports() {
            if let Some(own) = port.login.authorization {
                self.add(&format!("{}.authorization", port.path()), secrets(own));
            }
        }
        for (name, value) in config.shared_frontend_settings() {
            self.add(&name, [value]);
        }
    }
}

/// Makes the order in the file irrelevant.
fn sorted(values: impl IntoIterator<Item = impl Debug>) -> Vec<String> {
    let mut texts: Vec<String> = values.into_iter().map(|value| format!("{value:?}")).collect();
    texts.sort();
    texts
}

fn credentials(login: &Login) -> (&str, &str) {
    (&login.user, &login.password)
}

fn secrets(authorization: &Authorization) -> Vec<(&str, &str)> {
    match authorization {
        Authorization::Open => Vec::new(),
        Authorization::User(login) => vec![credentials(login)],
        Authorization::Users(logins) => logins.iter().map(credentials).collect(),
        Authorization::Token(token) => vec![("", token.as_str())],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::Flags;
    use crate::tests::Memory;

    const USERS: &str =
        "{ user: a, password: one, permissions { publish: [x, y] } }, { user: b, password: two }";

    fn differing(old: &str, new: &str) -> Vec<String> {
        let text = format!("port: 1\njetstream {{ domain: east }}\naccounts {{ A {{ users [{USERS}] }} }}");
        let [changed, original] = [text.replace(old, new), text].map(|text| {
            let flags = Flags::parse(["--config=c.conf".to_owned()]).unwrap();
            let source = Memory(HashMap::from([("c.conf", text)]));
            Config::load(Config::default(), &flags, &source).unwrap().shared_settings()
        });
        let differing = changed.into_iter().filter(|(name, value)| original[name] != *value);
        differing.map(|(name, _)| name).collect()
    }

    #[test]
    fn a_change_shows_in_its_own_setting() {
        assert_eq!(differing("two", "three"), ["passwords"]);
        assert_eq!(differing("[x, y]", "[x]"), ["permissions"]);
        assert_eq!(differing("east", "west"), ["jetstream.domain"]);
    }

    #[test]
    fn the_order_and_a_servers_own_settings_and_parts_make_no_difference() {
        let reversed =
            "{ user: b, password: two }, { user: a, password: one, permissions { publish: [y, x] } }";

        assert!(differing(USERS, reversed).is_empty());
        assert!(differing("port: 1", "port: 2").is_empty());
        assert!(differing("jetstream { domain: east }", "").is_empty());
    }
}
