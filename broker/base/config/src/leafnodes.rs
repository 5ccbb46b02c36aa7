//! Parses `leafnodes {}`: the listener for leaves, and the remotes to which this server connects as a leaf.

mod remote;
mod url;

use std::collections::BTreeMap;
use std::time::Duration;

use levee_protocol::api::call;
use levee_protocol::ids::AccountName;

pub use self::remote::LeafRemote;
pub use self::url::LeafUrl;
use super::grammar::{Block, Entry, Problem, Source, Value};
use super::options::{
    self, Read, all_or_problems, block_of, boolean, credential, duration_or, each, mismatch, optional, other,
    text,
};
use super::sharing::{Destination, Mapping};
use super::tls::{self, Tls};
use super::{Config, Listen, Login, accounts};

/// The settings of leaf links.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeafNodes {
    /// The address for leaves. Default: none, this server is no hub.
    pub listen: Option<Listen>,
    /// The address advertised to leaves, `host` or `host:port`. Default: none, the listen addresses.
    pub advertise: Option<String>,
    /// Whether leaves are not told this node's address. Default: no.
    pub no_advertise: bool,
    /// TLS for the listener. Default: none.
    pub tls: Option<Tls>,
    /// The users of the listener, each with its account. Default: none, leaves authenticate as clients do.
    pub users: Vec<(Login, AccountName)>,
    /// The account of leaves if the server has no authentication. Default: `$G`.
    pub account: AccountName,
    /// Time allowed for CONNECT. Default: 2 s; with `tls`, its `timeout` plus one second.
    pub auth_timeout: Option<Duration>,
    /// The oldest version that a leaf may report. Default: none.
    pub min_version: Option<Version>,
    /// Whether no link learns of the interest of other links. Default: no.
    pub is_isolated: bool,
    /// How long a write to a link may take. Default: as for clients.
    pub write_deadline: Option<Duration>,
    /// Whether a link that misses its write deadline stays open until `max_pending` bytes are pending. Default: yes.
    pub keeps_slow_links: bool,
    /// The pause before a remote is dialed again. Default: 1 s.
    pub reconnect: Duration,
    /// Time allowed for the TCP connection to a remote. Default: 5 s.
    pub dial_timeout: Duration,
    /// The hubs of this server. Default: none.
    pub remotes: Vec<LeafRemote>,
    /// `default_js_domain`: the domain that serves `$JS.API.>` and `$KV.>` for accounts without JetStream here. With an empty one,
    /// the account's requests cross links as they are. Default: none.
    pub default_domains: BTreeMap<AccountName, String>,
}

impl Default for LeafNodes {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            no_advertise: false,
            tls: None,
            users: Vec::new(),
            account: AccountName::global(),
            auth_timeout: None,
            min_version: None,
            is_isolated: false,
            write_deadline: None,
            keeps_slow_links: true,
            reconnect: Duration::from_secs(1),
            dial_timeout: Duration::from_secs(5),
            remotes: Vec::new(),
            default_domains: BTreeMap::new(),
        }
    }
}

/// A server's version: major, minor and patch.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Version([u32; 3]);

impl Version {
    /// Parses `2.10.4`, `v2.10.4` or `2.11.0-dev`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let numbers = text.strip_prefix('v').unwrap_or(text).split(['-', '+']).next()?.split('.');
        let numbers: Vec<u32> = numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?;
        numbers.try_into().ok().map(Self)
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self([major, minor, patch]) = self;
        write!(out, "{major}.{minor}.{patch}")
    }
}

const NOT_COMPRESSED: &str = "leaf links are not compressed";

/// `leafnodes {}`
pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        // `false`, `0` and `[]` leave the feature off.
        let unused = other(config, entry, "leafnodes", &[], &["leafnodes"], "");
        return unused.map_err(|_| vec![mismatch(entry, "a block")]);
    };
    let default_domains = std::mem::take(&mut config.leafnodes.default_domains);
    let mut leaf = LeafNodes { default_domains, ..LeafNodes::default() };
    let (mut host, mut port) = ("0.0.0.0".to_owned(), None);
    all_or_problems(each(block, |entry, key| {
        let warnings = &mut config.warnings;
        let done = match key {
            "authorization" | "authentication" => return authorization(config, &mut leaf, entry),
            "remotes" => return remote::read_all(config, entry).map(|remotes| leaf.remotes = remotes),
            "tls" => return tls::read(config, entry).map(|tls| leaf.tls = Some(tls)),
            "listen" => options::listen(entry, "0.0.0.0").map(|listen| (host, port) = listen),
            "host" | "net" => options::host(entry).map(|name| host = name),
            "port" => options::port(entry).map(|number| port = number),
            "advertise" | "leafnode_advertise" => optional(entry).map(|to| leaf.advertise = to),
            "no_advertise" => boolean(entry).map(|no| leaf.no_advertise = no),
            "min_version" | "minimum_version" => min_version(entry).map(|min| leaf.min_version = Some(min)),
            "isolate" | "isolate_leafnode_interest" => boolean(entry).map(|is| leaf.is_isolated = is),
            "reconnect" | "reconnect_delay" | "reconnect_interval" => {
                duration_or(leaf.reconnect, warnings, entry, key).map(|pause| leaf.reconnect = pause)
            }
            "dial_timeout" => duration_or(leaf.dial_timeout, warnings, entry, key)
                .map(|timeout| leaf.dial_timeout = timeout),
            "write_deadline" => options::duration(warnings, entry, key)
                .map(|deadline| leaf.write_deadline = Some(deadline).filter(|deadline| !deadline.is_zero())),
            "write_timeout" => options::keeps_slow_links(entry).map(|keeps| leaf.keeps_slow_links = keeps),
            "compression" if is_off(entry) => Ok(()),
            _ => other(config, entry, key, &[("compression", NOT_COMPRESSED)], &[], "leafnodes."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    leaf.listen = port.map(|port| Listen { host, port });
    leaf.tls = leaf.tls.filter(|_| port.is_some());
    config.leafnodes = leaf;
    Ok(())
}

fn is_off(entry: &Entry) -> bool {
    matches!(&entry.value, Value::Bool(false)) || matches!(&entry.value, Value::Text(mode) if mode == "off")
}

fn min_version(entry: &Entry) -> Read<Version> {
    match Version::parse(&text(entry)?) {
        Some(version) if version >= Version([2, 8, 0]) => Ok(version),
        // Older servers do not report their version.
        Some(_) => Err(entry.problem("the minimum version should be at least 2.8.0")),
        None => Err(entry.problem("invalid leafnode's minimum version: write it like 2.10.0")),
    }
}

/// Any account, the global one included, which is also what an empty name means.
fn account(entry: &Entry) -> Read<AccountName> {
    match text(entry)?.as_str() {
        "" => Ok(AccountName::global()),
        name => {
            AccountName::parse(name).map_err(|error| entry.problem(format!("account name {name:?}: {error}")))
        }
    }
}

/// The keys that `authorization {}` and each of its `users` have in common.
struct UserKeys {
    login: Login,
    account: AccountName,
}

impl UserKeys {
    fn new() -> Self {
        Self { login: Login::unrestricted(String::new(), String::new()), account: AccountName::global() }
    }

    fn read(&mut self, config: &mut Config, entry: &Entry, key: &str) -> Result<(), Vec<Problem>> {
        let done = match key {
            "user" | "username" => credential(entry).map(|user| self.login.user = user),
            "pass" | "password" => credential(entry).map(|password| self.login.password = password),
            "account" => account(entry).map(|account| self.account = account),
            _ => other(config, entry, key, &[], &["proxy_required"], "leafnodes.authorization."),
        };
        done.map_err(|problem| vec![problem])
    }
}

fn authorization(config: &mut Config, leaf: &mut LeafNodes, entry: &Entry) -> Result<(), Vec<Problem>> {
    let (mut single, mut users, mut nkey) = (UserKeys::new(), Vec::new(), None);
    all_or_problems(each(block_of(entry, "leafnodes.authorization")?, |entry, key| {
        let done = match key {
            "users" => return read_users(config, entry).map(|read| users = read),
            "timeout" => {
                options::seconds(&mut config.warnings, entry).map(|timeout| leaf.auth_timeout = timeout)
            }
            "nkey" => accounts::user_nkey(entry).map(|key| nkey = Some(key)),
            _ => return single.read(config, entry, key),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let refuse = |message: &str| Err(vec![entry.problem(message)]);
    if !single.login.user.is_empty() && !users.is_empty() {
        return refuse("can not have a single user/pass and a users array");
    }
    if single.login.user.is_empty() && users.is_empty() && !single.login.password.is_empty() {
        return refuse("a password needs a user");
    }
    let nkey = nkey.map(|key| Login { is_nkey: true, ..Login::unrestricted(key, String::new()) });
    let own = nkey.into_iter().chain(Some(single.login).filter(|login| !login.user.is_empty()));
    users.extend(own.map(|login| (login, single.account.clone())));
    (leaf.users, leaf.account) = (users, single.account);
    Ok(())
}

fn read_users(config: &mut Config, entry: &Entry) -> Result<Vec<(Login, AccountName)>, Vec<Problem>> {
    let mut users: Vec<(Login, AccountName)> = Vec::new();
    for block in blocks(entry)? {
        let mut keys = UserKeys::new();
        all_or_problems(each(block, |entry, key| keys.read(config, entry, key)))?;
        let name = &keys.login.user;
        if name.is_empty() {
            return Err(vec![entry.problem("User entry requires a user")]);
        }
        if users.iter().any(|(known, _)| known.user == *name) {
            return Err(vec![
                entry.problem(format!("duplicate user {name:?} detected in leafnode authorization")),
            ]);
        }
        users.push((keys.login, keys.account));
    }
    Ok(users)
}

/// The elements of a list of blocks.
pub(super) fn blocks(entry: &Entry) -> Result<Vec<&Block>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    let blocks = list.iter().map(|element| match &element.value {
        Value::Block(block) => Ok(block),
        other => {
            Err(vec![element.problem(format!("{} are blocks, but this is {}", entry.key, other.kind()))])
        }
    });
    blocks.collect()
}

/// `default_js_domain {}`
pub(super) fn read_default_domains(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    all_or_problems(each(block_of(entry, "default_js_domain")?, |entry, _| {
        let problem = |message: String| vec![entry.problem(message)];
        let name = &entry.key;
        let account =
            AccountName::parse(name).map_err(|error| problem(format!("account name {name:?}: {error}")))?;
        let domain = text(entry).map_err(|problem| vec![problem])?;
        if domain.contains(['.', '*', '>']) || domain.contains(char::is_whitespace) {
            return Err(problem(format!(
                "default_js_domain contains account {name:?} with invalid domain name {domain:?}"
            )));
        }
        config.leafnodes.default_domains.insert(account, domain);
        Ok(())
    }))
}

impl LeafNodes {
    /// The time allowed for CONNECT, with the default applied.
    #[must_use]
    pub fn auth_timeout(&self) -> Duration {
        let with_tls = self.tls.as_ref().map(|tls| tls.timeout + Duration::from_secs(1));
        self.auth_timeout.or(with_tls).unwrap_or(Duration::from_secs(2))
    }

    /// The mappings that send the JetStream requests of accounts, and their writes to buckets, to their default domains.
    pub fn default_domain_mappings(&self) -> impl Iterator<Item = (&AccountName, Mapping)> {
        let named = self.default_domains.iter().filter(|(_, domain)| !domain.is_empty());
        named.flat_map(|(account, domain)| {
            // Each source, and what follows the domain's prefix. Links carry none of these sources.
            let subjects = [(call::ALL_SUBJECTS, ">"), ("$KV.>", "$KV.>"), ("$OBJ.>", "$OBJ.>")];
            subjects.into_iter().filter_map(move |(source, rest)| {
                let subject = format!("{}.{rest}", call::domain_prefix(domain));
                let destination = Destination { subject, weight: 100, cluster: None };
                Some((account, Mapping::new(source, vec![destination]).ok()?))
            })
        })
    }

    /// Checks the settings against the rest of the configuration.
    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        if let Some(listen) =
            self.listen.as_ref().filter(|listen| listen.port != 0 && **listen == config.listen)
        {
            return Err(format!("clients and leaf nodes can not both listen on {listen}"));
        }
        if config.operator.is_some() {
            return self.validate_with_operator();
        }
        let exists = |name: &AccountName| {
            [AccountName::global(), config.system_account()].contains(name)
                || config.accounts.iter().any(|account| account.name == *name)
        };
        if let Some(remote) = self.remotes.iter().find(|remote| !exists(&remote.account)) {
            return Err(format!("no local account \"{}\" for remote leafnode", remote.account));
        }
        let mut of_listener = self.users.iter().map(|(_, account)| account).chain([&self.account]);
        if let Some(name) = of_listener.find(|name| self.listen.is_some() && !exists(name)) {
            return Err(format!("cannot find account \"{name}\" specified in leafnode authorization"));
        }
        for (name, domain) in &self.default_domains {
            if !exists(name) {
                return Err(format!(
                    "in non operator mode, `default_js_domain` references non existing account \"{name}\""
                ));
            }
            let has_streams =
                config.accounts.iter().any(|known| known.name == *name && known.jetstream.is_some())
                    || (*name == AccountName::global() && config.has_global_account_only());
            if has_streams && config.jetstream.is_some() && !domain.is_empty() {
                return Err(format!(
                    "default_js_domain contains account name \"{name}\" with enabled JetStream"
                ));
            }
        }
        Ok(())
    }

    /// The resolver may get an account later, so only the form of its name is checked.
    fn validate_with_operator(&self) -> Result<(), String> {
        if !self.users.is_empty() {
            return Err("operator mode does not allow specifying users in leafnode config".to_owned());
        }
        let is_key = |name: &str| name.starts_with('A') && nkeys::KeyPair::from_public_key(name).is_ok();
        if self.remotes.iter().any(|remote| !is_key(remote.account.as_str())) {
            return Err("operator mode requires account nkeys in remotes: give each an `account`".to_owned());
        }
        Ok(())
    }

    /// Reports unusable certificates before anything starts. Credentials are read at each dial, and may come later.
    pub(super) fn check_files(&self, source: &dyn Source) -> Result<(), String> {
        if let Some(tls) = &self.tls {
            tls.read(source)
                .and_then(|files| tls.keys(&files))
                .map_err(|error| format!("leafnodes.tls: {error}"))?;
        }
        for tls in self.remotes.iter().filter_map(|remote| remote.tls.as_ref()) {
            tls.keys(source).map_err(|error| format!("leafnodes.remotes.tls: {error}"))?;
        }
        Ok(())
    }
}
