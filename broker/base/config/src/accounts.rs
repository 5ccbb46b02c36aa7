//! Parses `accounts {}` and the users in it and in `authorization {}`. Accounts isolate subjects and streams.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::AccountLimits;
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Grant;

use super::grammar::{Block, Element, Entry, Problem, Value};
use super::options::{self, all_or_problems, boolean, credential, each, integer, storage_size, texts};
use super::sharing::{self, Sharing};
use super::{Authorization, Config, ConfigError, permissions};
use crate::connection_limits::ConnectionLimits;

/// A user of the configuration.
#[derive(Clone, Eq, PartialEq)]
pub struct Login {
    /// The name in CONNECT, or the public key of an NKey user.
    pub user: String,
    /// Whether the user authenticates with a signature instead of a password. Default: no.
    pub is_nkey: bool,
    /// The password, or its bcrypt hash. Default: empty.
    pub password: String,
    /// Publish and subscribe permissions. Default: unrestricted.
    pub permissions: Option<Grant>,
    /// Allowed connection types. Default: all.
    pub connection_types: ConnectionTypes,
}

/// The ways in which a user may connect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ConnectionTypes {
    /// `STANDARD`: the client port.
    pub standard: bool,
    /// `WEBSOCKET`
    pub websocket: bool,
    /// `LEAFNODE`
    pub leafnode: bool,
    /// `LEAFNODE_WS`
    pub leafnode_ws: bool,
    /// `MQTT`
    pub mqtt: bool,
    /// `MQTT_WS`
    pub mqtt_ws: bool,
    /// `KAFKA`
    pub kafka: bool,
}

impl ConnectionTypes {
    /// Whether any of them uses the WebSocket port.
    #[must_use]
    pub fn has_websocket(self) -> bool {
        self.websocket || self.leafnode_ws || self.mqtt_ws
    }
}

impl Default for ConnectionTypes {
    fn default() -> Self {
        Self {
            standard: true,
            websocket: true,
            leafnode: true,
            leafnode_ws: true,
            mqtt: true,
            mqtt_ws: true,
            kafka: true,
        }
    }
}

impl Login {
    /// Creates a user without restrictions.
    #[must_use]
    pub fn unrestricted(user: String, password: String) -> Self {
        Self {
            user,
            is_nkey: false,
            password,
            permissions: None,
            connection_types: ConnectionTypes::default(),
        }
    }
}

/// Without the password, because configurations end up in logs.
impl std::fmt::Debug for Login {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Login")
            .field("user", &self.user)
            .field("permissions", &self.permissions)
            .field("connection_types", &self.connection_types)
            .finish_non_exhaustive()
    }
}

/// An entry of `accounts {}`, with its own subjects, streams and consumers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Account {
    /// Its name.
    pub name: AccountName,
    /// The account's users.
    pub users: Vec<Login>,
    /// Cluster-wide JetStream limits. Default: none, JetStream is disabled for the account.
    pub jetstream: Option<AccountLimits>,
    /// JetStream limits by replica count, which replace those in `jetstream`. Only an account JWT has them.
    pub tiers: BTreeMap<usize, AccountLimits>,
    /// The JWT that it was made from, in operator mode.
    pub jwt: Option<std::sync::Arc<super::operator::AccountToken>>,
    /// Limits for its clients. Default: only the server's limits apply.
    pub limits: ConnectionLimits,
    /// Exports, imports and subject mappings. Default: none.
    pub sharing: Sharing,
}

impl Account {
    /// Creates an account without users, JetStream or limits.
    #[must_use]
    pub fn named(name: AccountName) -> Self {
        Self {
            name,
            users: Vec::new(),
            jetstream: None,
            tiers: BTreeMap::new(),
            jwt: None,
            limits: ConnectionLimits::default(),
            sharing: Sharing::default(),
        }
    }
}

const ACCOUNT_NO_EFFECT: &[(&str, &str)] = &[("nkey", "a configured account is known by its name")];

const ACCOUNT_UNSUPPORTED: &[&str] = &["msg_trace", "trace_dest"];

const ACCOUNT_JETSTREAM_NO_EFFECT: &[(&str, &str)] =
    &[("cluster_traffic", "replication has links of its own, which belong to no account")];

const USER_UNSUPPORTED: &[&str] =
    &["allowed_connection_types", "clients", "connection_types", "proxy_required", "account"];

/// nats-server's connection types. Levee supports all but the last.
const CONNECTION_TYPES: &[&str] =
    &["STANDARD", "WEBSOCKET", "LEAFNODE", "LEAFNODE_WS", "MQTT", "MQTT_WS", "KAFKA", "IN_PROCESS"];

/// `accounts {}`, or the short form: a list of names.
pub(super) fn read(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let problem = |message: String| vec![entry.problem(message)];
    match &entry.value {
        Value::List(_) => {
            for (element, name) in texts(entry).map_err(|problem| vec![problem])? {
                let name = account_name(name).map_err(|message| vec![element.problem(message)])?;
                add(config, Account::named(name)).map_err(problem)?;
            }
            Ok(())
        }
        Value::Block(block) => all_or_problems(each(block, |entry, _| {
            // As in nats-server, a key that is used as a variable is not an account.
            if entry.is_variable() {
                return Ok(());
            }
            let account = account(config, entry)?;
            add(config, account).map_err(|message| vec![entry.problem(message)])
        })),
        other => {
            Err(problem(format!("Expected accounts to be a list or a block, but it is {}", other.kind())))
        }
    }
}

fn add(config: &mut Config, account: Account) -> Result<(), String> {
    if config.accounts.iter().any(|known| known.name == account.name) {
        return Err(format!("Duplicate Account Entry: {}", account.name));
    }
    config.accounts.push(account);
    Ok(())
}

/// The name of an account that a configuration may define.
pub(super) fn account_name(name: &str) -> Result<AccountName, String> {
    let name = AccountName::parse(name).map_err(|error| format!("account name {name:?}: {error}"))?;
    if name == AccountName::global() {
        return Err(format!("\"{name}\" is a Reserved Account"));
    }
    Ok(name)
}

fn account(config: &mut Config, entry: &Entry) -> Result<Account, Vec<Problem>> {
    let name = account_name(&entry.key).map_err(|message| vec![entry.problem(message)])?;
    let Value::Block(block) = &entry.value else {
        return Err(vec![entry.problem("Expected map entries for accounts")]);
    };
    let mut account = Account::named(name);
    let mut default_permissions = None;
    all_or_problems(each(block, |entry, key| match key {
        "users" => {
            account.users = users(config, entry)?;
            Ok(())
        }
        "exports" => sharing::parse::exports(config, account.name.as_str(), entry)
            .map(|all| account.sharing.exports = all),
        "imports" => sharing::parse::imports(config, account.name.as_str(), entry)
            .map(|all| account.sharing.imports = all),
        "mappings" | "maps" => {
            sharing::parse::mappings(account.name.as_str(), entry).map(|all| account.sharing.mappings = all)
        }
        "default_permissions" => {
            default_permissions = Some(permissions::read(config, entry)?);
            Ok(())
        }
        "limits" => {
            account.limits = connection_limits(config, entry)?;
            Ok(())
        }
        "jetstream" => {
            account.jetstream = account_limits(config, entry)?;
            Ok(())
        }
        _ => options::other(config, entry, key, ACCOUNT_NO_EFFECT, ACCOUNT_UNSUPPORTED, "accounts.")
            .map_err(|problem| vec![problem]),
    }))?;
    permissions::apply_default(&mut account.users, default_permissions.as_ref());
    Ok(account)
}

/// A list of users with passwords.
pub(super) fn users(config: &mut Config, entry: &Entry) -> Result<Vec<Login>, Vec<Problem>> {
    let Value::List(list) = &entry.value else {
        return Err(vec![
            entry.problem(format!("Expected users field to be an array, got {}", entry.value.kind())),
        ]);
    };
    let mut users = Vec::new();
    let mut problems = Vec::new();
    for element in list {
        match &element.value {
            Value::Block(block) => match user(config, element, block) {
                Ok(user) => users.push(user),
                Err(found) => problems.extend(found),
            },
            other => problems.push(
                element.problem(format!("Expected user entry to be a map/struct, got {}", other.kind())),
            ),
        }
    }
    all_or_problems(problems).map(|()| users)
}

fn user(config: &mut Config, element: &Element, block: &Block) -> Result<Login, Vec<Problem>> {
    let mut login = Login::unrestricted(String::new(), String::new());
    let mut nkey = None;
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "user" | "username" => credential(entry).map(|user| login.user = user),
            "nkey" => user_nkey(entry).map(|key| nkey = Some(key)),
            "permission" | "permissions" | "authorization" => {
                login.permissions = Some(permissions::read(config, entry)?);
                Ok(())
            }
            "pass" | "password" => credential(entry).map(|password| login.password = password),
            "allowed_connection_types" | "connection_types" | "clients" => {
                match connection_types(&entry.value) {
                    Some(types) => {
                        login.connection_types = types;
                        Ok(())
                    }
                    None => options::other(config, entry, key, &[], USER_UNSUPPORTED, "users."),
                }
            }
            _ => options::other(config, entry, key, &[], USER_UNSUPPORTED, "users."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    if let Some(key) = nkey {
        if !login.user.is_empty() || !login.password.is_empty() {
            return Err(vec![element.problem("Nkey users do not take usernames or passwords")]);
        }
        (login.user, login.is_nkey) = (key, true);
    }
    if login.user.is_empty() {
        return Err(vec![element.problem("User entry requires a user")]);
    }
    Ok(login)
}

/// The public key of a user. The error does not repeat the value, which may be a seed.
pub(super) fn user_nkey(entry: &Entry) -> Result<String, Problem> {
    let key = credential(entry)?;
    let is_valid = key.starts_with('U') && nkeys::KeyPair::from_public_key(&key).is_ok();
    if is_valid { Ok(key) } else { Err(entry.problem("Not a valid public nkey for a user")) }
}

/// `None` if the list has no supported type, or has an unknown one.
fn connection_types(value: &Value) -> Option<ConnectionTypes> {
    let types: Vec<String> = match value {
        Value::Text(text) => vec![text.to_uppercase()],
        Value::List(list) => list
            .iter()
            .map(|element| match &element.value {
                Value::Text(text) => text.to_uppercase(),
                _ => String::new(),
            })
            .collect(),
        _ => Vec::new(),
    };
    let has = |wanted: &str| types.iter().any(|name| name == wanted);
    let allowed = std::array::from_fn(|at| has(CONNECTION_TYPES[at]));
    let [standard, websocket, leafnode, leafnode_ws, mqtt, mqtt_ws, kafka] = allowed;
    let found = ConnectionTypes { standard, websocket, leafnode, leafnode_ws, mqtt, mqtt_ws, kafka };
    let are_known = types.iter().all(|name| CONNECTION_TYPES.contains(&name.as_str()));
    (are_known && allowed.contains(&true)).then_some(found)
}

/// Parses an account's `jetstream: enabled` or limits block. Omitted limits are unlimited.
fn account_limits(config: &mut Config, entry: &Entry) -> Result<Option<AccountLimits>, Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        let enabled = options::jetstream_switch(entry).map_err(|problem| vec![problem])?;
        return Ok(enabled.then(AccountLimits::default));
    };
    let mut limits = AccountLimits::default();
    let size = |entry: &Entry| {
        let size = storage_size(entry)?;
        Ok(size.map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)))
    };
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "max_memory" | "max_mem" | "memory" | "mem" => size(entry).map(|max| limits.max_memory = max),
            "max_store" | "max_file" | "max_disk" | "store" | "disk" => {
                size(entry).map(|max| limits.max_storage = max)
            }
            "max_streams" | "streams" => integer(entry).map(|max| limits.max_streams = max),
            "max_consumers" | "consumers" => integer(entry).map(|max| limits.max_consumers = max),
            "max_ack_pending" => integer(entry).map(|max| limits.max_ack_pending = max),
            "max_bytes_required" | "max_stream_bytes" | "max_bytes" => {
                boolean(entry).map(|required| limits.max_bytes_required = required)
            }
            "mem_max_stream_bytes" | "memory_max_stream_bytes" => {
                size(entry).map(|max| limits.memory_max_stream_bytes = max)
            }
            "disk_max_stream_bytes" | "store_max_stream_bytes" => {
                size(entry).map(|max| limits.storage_max_stream_bytes = max)
            }
            _ => options::other(config, entry, key, ACCOUNT_JETSTREAM_NO_EFFECT, &[], "accounts.jetstream."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(Some(limits))
}

/// Parses an account's `limits {}`. Negative values mean unlimited.
fn connection_limits(config: &mut Config, entry: &Entry) -> Result<ConnectionLimits, Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        let found = entry.value.kind();
        return Err(vec![
            entry.problem(format!("expected a block to define accounts.limits, but it is {found}")),
        ]);
    };
    let mut limits = ConnectionLimits::default();
    let limit = |entry: &Entry| integer(entry).map(|max| u64::try_from(max).ok());
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "max_connections" | "max_conn" => limit(entry).map(|max| limits.max_connections = max),
            "max_subscriptions" | "max_subs" => limit(entry).map(|max| limits.max_subscriptions = max),
            "max_payload" | "max_pay" => limit(entry).map(|max| limits.max_payload = max),
            "max_leafnodes" | "max_leafs" => limit(entry).map(|max| limits.max_leafnodes = max),
            _ => options::other(config, entry, key, &[], &[], "accounts.limits."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    Ok(limits)
}

/// Checks that accounts and users are consistent.
pub(super) fn validate(config: &Config) -> Result<(), ConfigError> {
    let refuse = |message: String| Err(ConfigError::Invalid(message));
    if !config.accounts.is_empty() {
        match config.authorization {
            Authorization::User(_) => {
                return refuse("Can not have a single user/pass and accounts".to_owned());
            }
            Authorization::Token(_) => return refuse("Can not have a token and accounts".to_owned()),
            Authorization::Open | Authorization::Users(_) => {}
        }
    }
    sharing::parse::validate(config)?;
    let mut names = BTreeSet::new();
    for (login, _) in config.logins() {
        if !names.insert(&login.user) {
            return refuse(format!("Duplicate user \"{}\" detected", login.user));
        }
    }
    let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.no_auth_user.as_ref());
    for guest in config.no_auth_user.iter().chain(of_websocket) {
        if !names.contains(guest) {
            return refuse(format!(
                "no_auth_user: \"{guest}\" not present as user or nkey in authorization block or account configuration"
            ));
        }
    }
    if let Some(websocket) = &config.websocket
        && websocket.authorization != Authorization::Open
        && !names.is_empty()
        && !matches!(config.authorization, Authorization::User(_))
    {
        return refuse(
            "websocket authentication user or token not compatible with presence of users".to_owned(),
        );
    }
    let system = config.system_account();
    let configured = config.accounts.iter().find(|account| account.name == system);
    if configured.is_none() && config.system_account.is_some() {
        return refuse(format!("system_account \"{system}\" is not one of the accounts"));
    }
    if configured.is_some_and(|account| account.jetstream.is_some()) {
        return refuse(format!(
            "system account \"{system}\" can not have JetStream: give it to another account"
        ));
    }
    Ok(())
}
