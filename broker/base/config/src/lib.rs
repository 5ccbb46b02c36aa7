//! [`Config`]: a node's configuration, with nats-server's defaults, file grammar and flags.
//!
//! ```text
//!   file ── grammar ──▶ Block ── options ──▶ ┐
//!                                            ├─▶ Config ── validate ──▶ the node
//!   flags ───────────────────────────────────┘   (flags win)
//! ```
//!
//! Loading is pure except for [`Disk`], which opens files and reads the environment. nats-server options that
//! Levee does not support are rejected with an error, never skipped: a broker that ignores `tls` or
//! `accounts` is worse than one that does not start. The few that are accepted without effect are listed in
//! `options.rs` and logged at startup.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod account;
pub mod account_hash;
mod accounts;
mod callout;
mod cgroup;
pub mod connection_limits;
mod digest;
mod draft;
mod duration;
mod encryption;
mod flags;
pub mod frontends;
pub mod grammar;
pub mod jwt;
mod leafnodes;
pub mod levee;
mod log_format;
pub mod memory;
mod open_ports;
pub mod operator;
pub mod options;
mod permission_subjects;
pub mod permissions;
mod plain_passwords;
mod reload;
mod resources;
mod routes;
mod shared_settings;
pub mod sharing;
mod spelling;
mod store_marker;
pub mod stream_limits;
pub mod super_cluster;
pub mod tls;
mod url;
mod websocket;

use std::path::PathBuf;
use std::time::Duration;

use levee_protocol::api::{ServerLimits, Strictness};
pub use levee_protocol::encryption::Encryption;
use levee_protocol::ids::AccountName;

pub use self::accounts::{Account, ConnectionTypes, Login};
pub use self::callout::AuthCallout;
use self::draft::{Draft, DraftCluster};
pub use self::duration::format_duration;
pub(crate) use self::duration::parse_duration;
pub use self::flags::{Flags, Signal, SignalTarget};
use self::frontends::{BlockReader, FrontendBlocks};
pub use self::grammar::{Problem, Source};
pub use self::leafnodes::{LeafNodes, LeafRemote, LeafUrl, Version};
use self::levee::Levee;
pub use self::log_format::LogFormat;
pub use self::open_ports::is_loopback;
pub use self::reload::ActiveConfig;
pub use self::resources::{disk_free, memory_total};
pub use self::routes::Route;
use self::tls::{ClusterTls, Tls};
pub use self::websocket::{Origin, WebSocket};
use crate::stream_limits::BatchLimits;

/// The version reported to clients, which gate features on it: the nats-server version that Levee emulates.
pub const NATS_VERSION: &str = "2.15.1";
/// The version of this product.
pub const LEVEE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The largest `max_payload`. Such a message, with whatever is stored along with it, must fit into one
/// replication message of 160 MiB (`raft/src/transport/wire.rs`). A larger log entry would never leave the
/// leader and would block all later commits.
const PAYLOAD_BYTES_MAX: u32 = 128 << 20;
/// A hint for cluster configurations that cannot run JetStream.
const WITHOUT_STREAMS: &str = "; to run without streams, write `jetstream: disabled`";

/// The configuration of a node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Config {
    /// Name of this node, unique in its cluster. Default: none, and the node takes its id. Required in a
    /// cluster with JetStream, because placement and peers are shown by name.
    pub server_name: Option<String>,
    /// Labels for placement, lowercase. Default: none.
    pub server_tags: Vec<String>,
    /// Free text shown in monitoring. Default: none.
    pub server_metadata: Vec<(String, String)>,
    /// Address for clients. Default: `0.0.0.0:4222`, all addresses of the machine, those of IPv6 too. Port 0
    /// asks the system for a free one.
    pub listen: Listen,
    /// What other nodes gossip to clients as this node's address, `host` or `host:port`. Default: none, the
    /// addresses it listens on.
    pub client_advertise: Option<String>,
    /// Address for monitoring over HTTP. Default: none, no monitoring.
    pub http: Option<Listen>,
    /// Address for monitoring over HTTPS; excludes `http`. Default: none.
    pub https: Option<Listen>,
    /// Prefix of all monitoring paths, for proxies. Default: empty.
    pub http_base_path: String,
    /// TLS for clients. Default: none.
    pub tls: Option<Tls>,
    /// Whether plaintext clients are accepted although `tls` is set, for migrating them. Default: no.
    pub allow_non_tls: bool,
    /// The WebSocket listener. Default: none.
    pub websocket: Option<WebSocket>,
    /// Client authentication. Default: none.
    pub authorization: Authorization,
    /// Whether there is an `authorization` block, even one without users. Default: no.
    pub has_authorization: bool,
    /// Accounts besides the global one, `$G`. Default: none, all clients share the global one.
    pub accounts: Vec<Account>,
    /// Subject mappings of the global account. Default: none.
    pub mappings: Vec<sharing::Mapping>,
    /// Operator mode. A running node puts the accounts of its resolver into `accounts`. Default: none.
    pub operator: Option<operator::Operator>,
    /// The service that decides on logins, without an operator. Default: none.
    pub auth_callout: Option<AuthCallout>,
    /// The system account, for cluster operators. Default: none, `$SYS`.
    pub system_account: Option<AccountName>,
    /// The user for clients without credentials. Default: none, they are rejected if there are users.
    pub no_auth_user: Option<String>,
    /// Time allowed for CONNECT when authentication is required. Default: 2 s; with `tls`, its `timeout` plus
    /// one second.
    pub auth_timeout: Duration,
    /// Largest payload with headers, bytes. Default: 1 MiB; 128 MiB at most. Larger ones cost memory on every
    /// node.
    pub max_payload: u32,
    /// Longest protocol line, bytes. Default: 4096.
    pub max_control_line: u32,
    /// Bytes that may wait for one client before it is closed as a slow consumer. Default: 64 MiB.
    pub max_pending: u64,
    /// Client connections at once. Default: 65536; `None` for no limit.
    pub max_connections: Option<u64>,
    /// Subscriptions of one connection. Default: `None`, no limit.
    pub max_subscriptions: Option<u64>,
    /// Tokens in the subject of a subscription. Default: no limit. Set it if clients are untrusted.
    pub max_subscription_tokens: Option<u64>,
    /// Time between PINGs to an idle client. Default: 2 min.
    pub ping_interval: Duration,
    /// Unanswered PINGs before a connection is stale. Default: 2.
    pub ping_max: u32,
    /// How long a write to a client's socket may take before it is closed as a slow consumer. Default: 10 s.
    pub write_deadline: Duration,
    /// Whether a client that misses its write deadline stays connected until `max_pending` bytes are pending.
    /// Default: no.
    pub keeps_slow_clients: bool,
    /// The period over which lame duck mode disconnects clients. Default: 2 min, at least 30 s.
    pub lame_duck_duration: Duration,
    /// Delay before lame duck mode disconnects the first client. Default: 10 s.
    pub lame_duck_grace_period: Duration,
    /// The cluster this node is part of. Default: none.
    pub cluster: Option<Cluster>,
    /// The cluster gateway, which joins this cluster to a super-cluster. Default: none.
    pub cluster_gateway: Option<Box<super_cluster::ClusterGatewayConfig>>,
    /// Leaf links, as a hub and as a leaf. Default: none.
    pub leafnodes: LeafNodes,
    /// JetStream. Default: off, except for `levee serve` without a file.
    pub jetstream: Option<JetStream>,
    /// The settings, of which only `store_dir` counts, of a JetStream that is off only because the file of `levee serve` does not
    /// mention it. Releases up to 0.7.0 ran it, so it may have a store. Loading sets it.
    pub unmentioned_jetstream: Option<Box<JetStream>>,
    /// `jetstream { strict }`: whether API requests with unknown fields are refused. Default: they are. Set it equally on all
    /// nodes, because the leader that handles a request decides.
    pub strictness: Strictness,
    /// Options that nats-server does not have.
    pub levee: Levee,
    /// The blocks of frontends; see [`Self::frontend`]. Default: none.
    pub frontends: FrontendBlocks,
    /// Logging options.
    pub log: Log,
    /// File for the process id. Default: none.
    pub pid_file: Option<PathBuf>,
    /// Directory for the ports file. Default: none.
    pub ports_file_dir: Option<PathBuf>,
    /// The file this came from. Default: none.
    pub file: Option<ConfigFile>,
    /// Findings that nats-server treats as errors when it only checks a file, and logs otherwise.
    pub warnings: Vec<String>,
    /// Options in the file that have no effect, each with its reason. Logged at startup, and printed by `-t`.
    pub notes: Vec<String>,
}

/// A host and a port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Listen {
    /// Name or address, without brackets.
    pub host: String,
    /// Port; 0 asks the system for a free one.
    pub port: u16,
}

impl std::fmt::Display for Listen {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(out, "[{}]:{}", self.host, self.port)
        } else {
            write!(out, "{}:{}", self.host, self.port)
        }
    }
}

/// The bound addresses of a running node: the configured hosts with the actual ports.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Addresses {
    /// For clients.
    pub client: Listen,
    /// For monitoring.
    pub http: Option<Listen>,
    /// For monitoring over TLS.
    pub https: Option<Listen>,
    /// For WebSocket clients.
    pub ws: Option<Listen>,
    /// For WebSocket clients over TLS; excludes `ws`.
    pub wss: Option<Listen>,
    /// For other nodes.
    pub cluster: Option<Listen>,
    /// For leaf nodes.
    pub leafnodes: Option<Listen>,
}

/// Authentication for the global account.
#[derive(Clone, Default, Eq, PartialEq)]
pub enum Authorization {
    /// No credentials are required, unless accounts have users: then no client may connect to it.
    #[default]
    Open,
    /// A single user with a password.
    User(Login),
    /// A list of users.
    Users(Vec<Login>),
    /// A token.
    Token(String),
}

/// Without the secrets, because configurations end up in logs.
impl std::fmt::Debug for Authorization {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Open => out.write_str("Open"),
            Self::User(login) => out.debug_tuple("User").field(login).finish(),
            Self::Users(logins) => out.debug_tuple("Users").field(logins).finish(),
            Self::Token(_) => out.write_str("Token"),
        }
    }
}

/// A node's cluster settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Cluster {
    /// Name of the cluster, the same on all nodes. Default: none; required with JetStream.
    pub name: Option<String>,
    /// Address for other nodes. Default host: `0.0.0.0`. Port 0 asks the system for a free one.
    pub listen: Listen,
    /// Addresses of other nodes, possibly including this one. One reachable node is enough to discover all.
    pub routes: Vec<Route>,
    /// Credentials required from other nodes, and sent on routes that have none of their own. Default: none,
    /// any connection to the port is accepted as a node. Must be equal on all nodes.
    pub authorization: Option<Login>,
    /// Time allowed for an inbound connection to send its first request. Default: 2 s.
    pub auth_timeout: Duration,
    /// The address advertised to other nodes, `host` or `host:port`. Default: none, the listen address.
    pub advertise: Option<String>,
    /// Whether to omit this node's client addresses from those advertised to clients. Default: no.
    pub no_advertise: bool,
    /// Mutual TLS between the servers. Default: none. All servers have it, or none.
    pub tls: Option<Box<ClusterTls>>,
}

/// JetStream settings.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct JetStream {
    /// Where data goes, in a directory `jetstream` below. Default: none, `levee` in the user's state directory.
    pub store_dir: Option<PathBuf>,
    /// Bytes that streams in memory may use on this node. Default: none, 75 % of the machine's memory.
    pub max_memory: Option<u64>,
    /// Bytes that streams on disk may use on this node. Default: none, the disk up to its reserve; monitoring
    /// shows 75 % of what was free at the start.
    pub max_storage: Option<u64>,
    /// Name of this JetStream among several. Default: none.
    pub domain: Option<String>,
    /// A tag prefix, like `az:`, in which all replicas of a stream must differ. Must be equal on all nodes.
    /// Default: none.
    pub unique_tag: Option<String>,
    /// nats-server's fsync interval. Only shown in monitoring: Levee always fsyncs before it acks.
    pub sync_interval: SyncInterval,
    /// Limits for publish batches, `limits { batch {} }`. Default: nats-server's.
    pub batches: BatchLimits,
    /// Limits for streams and consumers created through this node: `max_request_batch`, `max_ack_pending`,
    /// `duplicate_window`, and `default_max_consumers` for streams without their own limit (1000 unless set,
    /// unlimited if -1). Default: none. Set them equally on all nodes, or results depend on which node
    /// handles the request.
    pub limits: ServerLimits,
    /// Encryption of this node's store: `key`, `prev_key` and `cipher`. Default: none.
    pub encryption: Option<Encryption>,
}

/// See [`JetStream::sync_interval`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SyncInterval {
    /// `always`
    Always,
    /// A time between syncs.
    Every(Duration),
}

impl Default for SyncInterval {
    fn default() -> Self {
        Self::Every(Duration::from_secs(120))
    }
}

impl JetStream {
    /// The directory that data goes to.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.store_dir.clone().unwrap_or_else(default_store_dir).join("jetstream")
    }

    /// The memory limit for streams in bytes, with the default applied.
    #[must_use]
    pub fn max_memory_bytes(&self) -> u64 {
        self.max_memory.unwrap_or_else(|| memory_total() / 4 * 3)
    }

    /// The disk limit for streams in bytes, with the default applied. Call it once, at startup: the default
    /// is a share of the free space, which shrinks as streams grow.
    #[must_use]
    pub fn max_storage_bytes(&self) -> u64 {
        self.max_storage.unwrap_or_else(|| disk_free(&self.data_dir()) / 4 * 3)
    }
}

/// Outlasts a reboot, and depends on neither the working directory nor the program's name.
fn default_store_dir() -> PathBuf {
    let absolute = |dir: Option<PathBuf>| dir.filter(|dir| dir.is_absolute());
    let state = absolute(std::env::var_os("XDG_STATE_HOME").map(PathBuf::from))
        .or_else(|| absolute(std::env::home_dir()).map(|home| home.join(".local/state")));
    state.unwrap_or_else(|| PathBuf::from("/var/lib")).join("levee")
}

/// Logging options.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Log {
    /// Lines of level DBG. Default: no.
    pub debug: bool,
    /// Lines of level TRC, the protocol trace. Default: no. Expensive.
    pub trace: bool,
    /// The part of each message that trace lines show. Default: all of it.
    pub traced: Traced,
    /// The format of lines. Default: nats-server's text.
    pub format: LogFormat,
    /// Whether lines carry their time. Default: yes.
    pub time: bool,
    /// Whether times are UTC. Default: no, local time.
    pub utc: bool,
    /// The file lines go to. Default: none, standard error.
    pub file: Option<PathBuf>,
    /// Size in bytes at which the file is rotated. Default: none, no rotation.
    pub file_bytes_max: Option<u64>,
    /// Number of log files to keep, including the current one. Default: all.
    pub files_max: Option<usize>,
}

impl Default for Log {
    /// nats-server's defaults.
    fn default() -> Self {
        Self {
            debug: false,
            trace: false,
            traced: Traced::default(),
            format: LogFormat::Text,
            time: true,
            utc: false,
            file: None,
            file_bytes_max: None,
            files_max: None,
        }
    }
}

/// The part of published messages that trace lines show, and so expose to readers of the log.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Traced {
    /// Whether they show headers and no bodies. Default: no.
    pub headers_only: bool,
    /// Bytes after which a message is truncated. Default: none.
    pub bytes_max: Option<usize>,
}

impl Traced {
    /// Returns the part of a message to show and whether it was truncated, or `None` if there is nothing to
    /// show. `headers` is the length of the message's header section.
    #[must_use]
    pub fn part(self, message: &[u8], headers: usize) -> Option<(&[u8], bool)> {
        let shown = if self.headers_only {
            let headers = message.get(..headers).unwrap_or_default();
            headers.strip_suffix(b"\r\n\r\n").unwrap_or(headers)
        } else {
            message
        };
        match self.bytes_max {
            Some(max) if shown.len() > max => Some((&shown[..max], true)),
            _ => (!shown.is_empty()).then_some((shown, false)),
        }
    }
}

/// The file a configuration came from.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConfigFile {
    /// The path as given.
    pub path: String,
    /// `sha256:` and the digest of the parsed values, ignoring comments, layout and key order.
    pub digest: String,
}

impl Default for Config {
    /// nats-server's defaults.
    fn default() -> Self {
        Self {
            server_name: None,
            server_tags: Vec::new(),
            server_metadata: Vec::new(),
            listen: Listen { host: "0.0.0.0".to_owned(), port: 4222 },
            client_advertise: None,
            http: None,
            https: None,
            http_base_path: String::new(),
            tls: None,
            allow_non_tls: false,
            websocket: None,
            authorization: Authorization::Open,
            has_authorization: false,
            accounts: Vec::new(),
            mappings: Vec::new(),
            operator: None,
            auth_callout: None,
            system_account: None,
            no_auth_user: None,
            auth_timeout: Duration::from_secs(2),
            max_payload: 1024 * 1024,
            max_control_line: 4096,
            max_pending: 64 * 1024 * 1024,
            max_connections: Some(65536),
            max_subscriptions: None,
            max_subscription_tokens: None,
            ping_interval: Duration::from_secs(120),
            ping_max: 2,
            write_deadline: Duration::from_secs(10),
            keeps_slow_clients: false,
            lame_duck_duration: Duration::from_secs(120),
            lame_duck_grace_period: Duration::from_secs(10),
            cluster: None,
            cluster_gateway: None,
            leafnodes: LeafNodes::default(),
            jetstream: None,
            unmentioned_jetstream: None,
            strictness: Strictness::default(),
            levee: Levee::default(),
            frontends: FrontendBlocks::default(),
            log: Log::default(),
            pid_file: None,
            ports_file_dir: None,
            file: None,
            warnings: Vec::new(),
            notes: Vec::new(),
        }
    }
}

/// An error in loading the configuration. Each problem is one line.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ConfigError {
    /// Problems in the file.
    #[error("{}", lines(.0))]
    File(Vec<Problem>),
    /// A flag is unknown or its value is wrong.
    #[error("{0}")]
    Flag(String),
    /// Options that are valid individually conflict.
    #[error("{0}")]
    Invalid(String),
}

fn lines(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// Files and environment of this process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disk;

impl Source for Disk {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        std::fs::read(path).map_err(|error| format!("open {path}: {error}"))
    }

    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }
}

impl Config {
    /// Loads the configuration: `base` (the defaults for the program's name), overridden by the file that the
    /// flags name, overridden by the flags.
    pub fn load(base: Self, flags: &Flags, source: &dyn Source) -> Result<Self, ConfigError> {
        Self::load_with(base, flags, source, Vec::new())
    }

    /// Like [`Self::load`], with the blocks of these frontends.
    pub fn load_with(
        base: Self,
        flags: &Flags,
        source: &dyn Source,
        readers: Vec<BlockReader>,
    ) -> Result<Self, ConfigError> {
        let mut draft = Draft { readers, ..Draft::new(base) };
        if let Some(path) = &flags.config {
            let block =
                grammar::parse_file(path, source).map_err(|problem| ConfigError::File(vec![problem]))?;
            if block.is_empty() {
                draft.config.warnings.push(format!("{path}: config has no values or is empty"));
            }
            draft.config.notes.extend(grammar::repeats::check(&block).map_err(ConfigError::File)?);
            let problems = options::apply(&mut draft, &block);
            if !problems.is_empty() {
                return Err(ConfigError::File(problems));
            }
            draft.config.file = Some(ConfigFile { path: path.clone(), digest: digest::digest(&block) });
        }
        flags::apply(&mut draft, flags)?;
        std::mem::take(&mut draft.operator).finish(&mut draft.config, source)?;
        let places = [draft.tls_at.take(), draft.websocket_tls_at.take(), draft.cluster.tls_at.take()];
        let frontend_places = std::mem::take(&mut draft.frontend_tls_at);
        let config = draft.finish()?;
        let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        let of_cluster = config.cluster.as_ref().and_then(|cluster| Some(&cluster.tls.as_ref()?.common));
        for (tls, at) in [config.tls.as_ref(), of_websocket, of_cluster].into_iter().zip(places) {
            let Some(tls) = tls else { continue };
            // Reports unusable certificates before anything starts, and with `-t`.
            tls.read(source).and_then(|files| tls.keys(&files)).map_err(|message| match at {
                Some(at) => ConfigError::File(vec![Problem { at, message }]),
                None => ConfigError::Invalid(message),
            })?;
        }
        config.check_frontend_files(&frontend_places, source)?;
        config.leafnodes.check_files(source).map_err(ConfigError::Invalid)?;
        config
            .cluster_gateway
            .iter()
            .try_for_each(|gateway| gateway.check_files(source))
            .map_err(ConfigError::Invalid)?;
        config.levee.check_files(source).map_err(ConfigError::Invalid)?;
        config.check_ports()?;
        Ok(config)
    }

    /// `levee serve`'s defaults where they differ from nats-server's: JetStream is on, unless a file is loaded that does not mention it.
    #[must_use]
    pub fn levee_defaults() -> Self {
        Self { jetstream: Some(JetStream::default()), ..Self::default() }
    }

    /// All users, each with its account.
    pub fn logins(&self) -> impl Iterator<Item = (&Login, AccountName)> {
        let global = match &self.authorization {
            Authorization::User(login) => std::slice::from_ref(login),
            Authorization::Users(logins) => logins,
            Authorization::Open | Authorization::Token(_) => &[],
        };
        let global = global.iter().map(|login| (login, AccountName::global()));
        let others = self.accounts.iter();
        global
            .chain(others.flat_map(|account| account.users.iter().map(|login| (login, account.name.clone()))))
    }

    /// Whether there are users or a token.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        matches!(self.authorization, Authorization::Token(_)) || self.logins().next().is_some()
    }

    /// The configured name of the cluster. A single server with a cluster gateway is a cluster of that name.
    #[must_use]
    pub fn cluster_name(&self) -> Option<&str> {
        let named = self.cluster.as_ref().and_then(|cluster| cluster.name.as_deref());
        named.or_else(|| self.cluster_gateway.as_ref().map(|gateway| gateway.name.as_str()))
    }

    /// The system account, with the default applied.
    #[must_use]
    pub fn system_account(&self) -> AccountName {
        self.system_account.clone().unwrap_or_else(AccountName::system)
    }

    /// Whether there are no accounts besides the global and system accounts.
    #[must_use]
    pub(crate) fn has_global_account_only(&self) -> bool {
        let system = self.system_account();
        self.operator.is_none() && self.accounts.iter().all(|account| account.name == system)
    }

    /// Whether clients without credentials join the global account although there are users. Configuring only
    /// a system account does not lock them out, unless there is an `authorization` block.
    #[must_use]
    pub fn lets_strangers_in(&self) -> bool {
        self.authorization == Authorization::Open && !self.has_authorization && self.has_global_account_only()
    }

    /// Checks that the options are consistent.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |message: String| Err(ConfigError::Invalid(message));
        match &self.operator {
            Some(operator) => operator::parse::validate(self, operator)?,
            None => accounts::validate(self)?,
        }
        self.auth_callout.iter().try_for_each(|callout| callout.validate(self))?;
        self.leafnodes.validate(self).map_err(ConfigError::Invalid)?;
        self.cluster_gateway
            .iter()
            .try_for_each(|gateway| gateway.validate(self))
            .map_err(ConfigError::Invalid)?;
        self.validate_frontends()?;
        self.levee.validate(self).map_err(ConfigError::Invalid)?;
        if self.lame_duck_grace_period >= self.lame_duck_duration {
            return refuse(format!(
                "lame duck grace period ({}) should be strictly lower than lame duck duration ({})",
                format_duration(self.lame_duck_grace_period),
                format_duration(self.lame_duck_duration)
            ));
        }
        if self.max_payload > PAYLOAD_BYTES_MAX {
            return refuse(format!(
                "max_payload ({}) cannot be higher than {PAYLOAD_BYTES_MAX}, the most that servers exchange",
                self.max_payload
            ));
        }
        if u64::from(self.max_payload) > self.max_pending {
            return refuse(format!(
                "max_payload ({}) cannot be higher than max_pending ({})",
                self.max_payload, self.max_pending
            ));
        }
        if self.max_payload == 0 {
            return refuse("max_payload must be at least 1".to_owned());
        }
        if let Some(name) = &self.server_name
            && name.contains(char::is_whitespace)
        {
            return refuse("server name cannot contain spaces".to_owned());
        }
        if let (Some(http), Some(https)) = (&self.http, &self.https) {
            return refuse(format!(
                "can't specify both HTTP ({}) and HTTPs ({}) ports",
                http.port, https.port
            ));
        }
        if self.https.is_some() && self.tls.is_none() {
            return refuse("TLS cert and key required for HTTPS: name them in `tls`".to_owned());
        }
        if let Some(http) = self.http.as_ref().or(self.https.as_ref())
            && http.port != 0
            && http.port == self.listen.port
            && http.host == self.listen.host
        {
            return refuse(format!("clients and monitoring can not both listen on {http}"));
        }
        if let Some(domain) = self.jetstream.as_ref().and_then(|jetstream| jetstream.domain.as_ref())
            && (domain.is_empty() || domain.contains(['.', '*', '>']) || domain.contains(char::is_whitespace))
        {
            return refuse("invalid domain name: may not contain ., * or >".to_owned());
        }
        if let Some(websocket) = &self.websocket
            && websocket.listen.port != 0
            && websocket.listen == self.listen
        {
            return refuse(format!("clients and WebSocket can not both listen on {}", self.listen));
        }
        let Some(cluster) = &self.cluster else { return Ok(()) };
        if let Some(name) = &cluster.name
            && name.contains(char::is_whitespace)
        {
            return refuse("cluster name cannot contain spaces".to_owned());
        }
        if cluster.listen.port != 0 && cluster.listen == self.listen {
            return refuse(format!("clients and the cluster can not both listen on {}", cluster.listen));
        }
        if self.jetstream.is_some() {
            if self.server_name.is_none() {
                return refuse(format!(
                    "jetstream cluster requires `server_name` to be set{WITHOUT_STREAMS}"
                ));
            }
            if cluster.name.is_none() {
                return refuse(format!(
                    "jetstream cluster requires `cluster.name` to be set{WITHOUT_STREAMS}"
                ));
            }
            if cluster.routes.is_empty() {
                return refuse(format!(
                    "JetStream cluster requires configured routes: name the other servers in \
                     `cluster.routes`{WITHOUT_STREAMS}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
