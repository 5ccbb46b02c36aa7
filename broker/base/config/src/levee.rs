//! The `levee` block: options that nats-server does not have.

mod account_access;
mod console;
mod fsync;
mod links;
mod metrics;
mod opentelemetry;
mod rate_limits;
mod scrub;
mod tiering;

use std::time::Duration;

pub use levee_tier::Settings as Tiering;

pub use self::account_access::AccountGrant;
pub use self::console::ConsoleMode;
pub use self::fsync::FsyncPolicy;
pub use self::links::{Links, Remote};
pub use self::metrics::Metrics;
pub use self::opentelemetry::OpenTelemetry;
pub use self::rate_limits::{Rate, RateLimit};
pub use self::scrub::Scrub;
use super::account::Accounts;
use super::frontends::BlockReader;
use super::grammar::{Entry, Problem};
use super::memory::Memory;
use super::options::{
    self, all_or_problems, block_of, boolean, duration, each, is_unknown, other, storage_size, text,
};
use super::{Config, Source};

const AUTO_FINALIZE_DEFAULT: Duration = Duration::from_secs(24 * 3600);

/// Options that nats-server does not have.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Levee {
    /// How long all servers and linked sites run a new version before the upgrade is finalized. `None` if only the command does
    /// it. Default: 24 hours.
    pub auto_finalize: Option<Duration>,
    /// Whether stream leaders spread evenly over the servers by themselves. Default: yes.
    pub balance_leaders: bool,
    /// How long a server may be silent before this one votes to replace it as a leader. Raise it for a cluster that spans
    /// distant sites. Default: 400 ms.
    pub failure_timeout: Duration,
    /// The bytes of the store's caches and memtables. Default: a share of the server's memory.
    pub cache_bytes: usize,
    /// The bytes of removed messages and other entries that this server's logs keep for replicas that are behind. Beyond it,
    /// those replicas get snapshots. Default: 1 GiB.
    pub catch_up_log_bytes: u64,
    /// How long the logs are kept for a replica that is away. Set it above the time of a reboot. Default: 30 minutes.
    pub catch_up_log_age: Duration,
    /// The bytes per second of the snapshots that this server sends, and of those that it receives. Set it on a shared network.
    /// Default: 0, which sets no limit, so that snapshots take what the disks and the link can spare.
    pub catch_up_snapshot_rate: u64,
    /// Links to other sites. Default: none.
    pub links: Option<Links>,
    /// The background verification of stored data.
    pub scrub: Scrub,
    /// Caps on the series in `/metrics`.
    pub metrics: Metrics,
    /// The age at which the last complete backup becomes a problem. Set it a little above the time between backups. Default:
    /// 26 hours.
    pub backup_max_age: Duration,
    /// The web console. Default: read only.
    pub console: ConsoleMode,
    /// Whether the file names `console`. Only then does a local browser get the rights of a client without credentials.
    pub names_console: bool,
    /// The export of spans. Default: none.
    pub opentelemetry: Option<OpenTelemetry>,
    /// Limits on the publishes of accounts and users. Default: none.
    pub rate_limits: Vec<RateLimit>,
    /// The object store of tiered streams. Default: none.
    pub tiering: Option<Tiering>,
    /// How long an object stays in that store after the last reference to it is gone. Default: one hour.
    pub tier_grace_period: Duration,
    /// The users of the system account that may act in other accounts. Default: none.
    pub account_access: Vec<AccountGrant>,
    /// `default_fsync` and `require_fsync`. Default: a stream syncs before each ack unless it has the option, and any stream may
    /// have it. Set them equally on all nodes, because the meta leader decides.
    pub fsync: FsyncPolicy,
    /// Whether leaders refuse new subjects while the streams' state is near the limit of the server's memory. Default: no.
    pub low_memory_refuses_subjects: bool,
    /// The accounts whose streams may stay behind until they are purged. None of them may have JetStream. Default: none.
    pub removed_accounts: Vec<String>,
    /// Whether the server refuses to start without a marker in `store_dir`. Set it if the store has its own volume. Default: no.
    pub require_store_marker: bool,
    /// How long servers may differ in a shared setting before that is a problem. Set it above one step of a rolling change.
    /// Default: none, five minutes.
    pub settings_grace_period: Option<Duration>,
    /// The keys of the ports that lack TLS on purpose, as behind a proxy. `cluster` and `gateway` may then lack a password too.
    /// Default: none.
    pub unencrypted_ports: Vec<String>,
}

impl Default for Levee {
    fn default() -> Self {
        Self {
            auto_finalize: Some(AUTO_FINALIZE_DEFAULT),
            balance_leaders: true,
            cache_bytes: Memory::of_process().caches(),
            // A test in `levee-node` keeps these equal to the defaults of Raft.
            failure_timeout: Duration::from_millis(400),
            catch_up_log_bytes: 1 << 30,
            catch_up_log_age: Duration::from_secs(30 * 60),
            catch_up_snapshot_rate: 0,
            links: None,
            scrub: Scrub::default(),
            metrics: Metrics::default(),
            backup_max_age: Duration::from_secs(26 * 3600),
            console: ConsoleMode::default(),
            names_console: false,
            opentelemetry: None,
            rate_limits: Vec::new(),
            tiering: None,
            tier_grace_period: Duration::from_secs(3600),
            account_access: Vec::new(),
            fsync: FsyncPolicy::default(),
            low_memory_refuses_subjects: false,
            removed_accounts: Vec::new(),
            require_store_marker: false,
            settings_grace_period: None,
            unencrypted_ports: Vec::new(),
        }
    }
}

impl Levee {
    /// Checks what depends on other blocks of the configuration.
    pub(super) fn validate(&self, config: &Config) -> Result<(), String> {
        if self.tiering.is_some() && config.jetstream.is_none() {
            return Err("levee.tiering needs JetStream on this server: add `jetstream {}`".to_owned());
        }
        if self.auto_finalize != Some(AUTO_FINALIZE_DEFAULT) && config.jetstream.is_none() {
            return Err(
                "levee.auto_finalize has no effect without JetStream: set it on a server that has it"
                    .to_owned(),
            );
        }
        let accounts = Accounts::of(config);
        let has_streams =
            |name: &&String| accounts.with_streams().any(|(known, _)| known.as_str() == name.as_str());
        if let Some(name) = self.removed_accounts.iter().find(has_streams) {
            return Err(format!(
                "account {name} has JetStream, but is in levee.removed_accounts. Take it off that list, and it gets the streams \
                 of that name that were not purged"
            ));
        }
        self.links.iter().try_for_each(|links| links.validate(config))?;
        self.account_access.iter().try_for_each(|grant| grant.validate(config))?;
        self.fsync.validate(config)?;
        self.rate_limits.iter().try_for_each(|limit| limit.validate(config))
    }

    /// Checks that the certificate files can be read and used.
    pub(super) fn check_files(&self, source: &dyn Source) -> Result<(), String> {
        self.links.iter().try_for_each(|links| links.check_files(source))
    }
}

pub(super) fn read(config: &mut Config, entry: &Entry, readers: &[BlockReader]) -> Result<(), Vec<Problem>> {
    let mut levee = Levee::default();
    // This block replaces an earlier one, with the blocks of frontends in it.
    for reader in readers.iter().filter(|reader| reader.key.starts_with("levee.")) {
        config.frontends.remove(reader.key);
    }
    all_or_problems(each(block_of(entry, "levee")?, |entry, key| {
        read_key(config, &mut levee, entry, key, readers).map_err(|problems| {
            if is_unknown(entry, key, &problems) && options::is_top_key(entry, key, readers) {
                return vec![
                    entry.problem(format!("{key} belongs at the top level: move it out of the levee block")),
                ];
            }
            problems
        })
    }))?;
    config.levee = levee;
    Ok(())
}

/// Whether the block has this key.
pub(super) fn has_key(entry: &Entry, key: &str, readers: &[BlockReader]) -> bool {
    let read = read_key(&mut Config::default(), &mut Levee::default(), entry, key, readers);
    !read.is_err_and(|problems| is_unknown(entry, key, &problems))
}

fn read_key(
    config: &mut Config,
    levee: &mut Levee,
    entry: &Entry,
    key: &str,
    readers: &[BlockReader],
) -> Result<(), Vec<Problem>> {
    let done = match key {
        "account_access" => {
            return account_access::read(config, entry).map(|grants| levee.account_access = grants);
        }
        "auto_finalize" => auto_finalize(config, entry).map(|delay| levee.auto_finalize = delay),
        "backup_max_age" => max_age(config, entry, key).map(|age| levee.backup_max_age = age),
        "balance_leaders" => boolean(entry).map(|on| levee.balance_leaders = on),
        "cache_size" => cache_bytes(entry).map(|bytes| levee.cache_bytes = bytes),
        "catch_up_log_age" => max_age(config, entry, key).map(|age| levee.catch_up_log_age = age),
        "catch_up_log_size" => catch_up_log_bytes(entry).map(|bytes| levee.catch_up_log_bytes = bytes),
        "catch_up_snapshot_rate" => snapshot_rate(entry).map(|rate| levee.catch_up_snapshot_rate = rate),
        "console" => console::read(entry).map(|mode| (levee.console, levee.names_console) = (mode, true)),
        "default_fsync" => levee.fsync.read_default(entry),
        "failure_timeout" => failure_timeout(config, entry).map(|timeout| levee.failure_timeout = timeout),
        "log_format" => text(entry)
            .and_then(|name| name.parse().map_err(|error: String| entry.problem(error)))
            .map(|format| config.log.format = format),
        "low_memory_refuses_subjects" => boolean(entry).map(|on| levee.low_memory_refuses_subjects = on),
        "links" => return links::read(config, entry).map(|links| levee.links = Some(links)),
        "settings_grace_period" => {
            max_age(config, entry, key).map(|time| levee.settings_grace_period = Some(time))
        }
        "unencrypted_ports" => options::texts(entry).map(|keys| {
            levee.unencrypted_ports = keys.into_iter().map(|(_, key)| key.to_owned()).collect();
        }),
        "scrub" => return scrub::read(config, entry).map(|scrub| levee.scrub = scrub),
        "metrics" => return metrics::read(config, entry).map(|metrics| levee.metrics = metrics),
        "opentelemetry" => {
            return opentelemetry::read(config, entry).map(|read| levee.opentelemetry = Some(read));
        }
        "rate_limits" => return rate_limits::read(config, entry).map(|read| levee.rate_limits = read),
        "removed_accounts" => options::texts(entry).map(|names| {
            levee.removed_accounts = names.into_iter().map(|(_, name)| name.to_owned()).collect();
        }),
        "require_fsync" => levee.fsync.read_required(entry),
        "require_store_marker" => boolean(entry).map(|on| levee.require_store_marker = on),
        "tiering" => return tiering::read(config, entry, levee),
        _ => match readers.iter().find(|reader| reader.key.strip_prefix("levee.") == Some(key)) {
            Some(reader) => return (reader.read)(config, entry),
            None => other(config, entry, key, &[], &[], "levee."),
        },
    };
    done.map_err(|problem| vec![problem])
}

fn auto_finalize(config: &mut Config, entry: &Entry) -> Result<Option<Duration>, Problem> {
    if boolean(entry).is_ok_and(|on| !on) || text(entry).is_ok_and(|word| word == "off") {
        return Ok(None);
    }
    let refusal =
        |_| entry.problem("levee.auto_finalize must be a time of at least 1s, such as \"24h\", or off");
    max_age(config, entry, "auto_finalize").map(Some).map_err(refusal)
}

fn max_age(config: &mut Config, entry: &Entry, key: &str) -> Result<Duration, Problem> {
    let age = duration(&mut config.warnings, entry, key)?;
    if age < Duration::from_secs(1) {
        return Err(entry.problem(format!("levee.{key} must be at least 1s")));
    }
    Ok(age)
}

fn cache_bytes(entry: &Entry) -> Result<usize, Problem> {
    let bytes = storage_size(entry)?.filter(|bytes| (16 << 20..=1 << 40).contains(bytes));
    let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok());
    bytes.ok_or_else(|| entry.problem("levee.cache_size must be between 16MB and 1TB"))
}

/// Below the minimum, followers that lag only slightly would get snapshots.
fn catch_up_log_bytes(entry: &Entry) -> Result<u64, Problem> {
    let bytes = storage_size(entry)?.filter(|bytes| *bytes >= 16 << 20);
    bytes.ok_or_else(|| entry.problem("levee.catch_up_log_size must be at least 16MB"))
}

/// Below the minimum, the chunks of concurrent snapshots would wait for longer than their timeout.
fn snapshot_rate(entry: &Entry) -> Result<u64, Problem> {
    let rate = storage_size(entry)?.filter(|rate| *rate >= 1 << 20);
    rate.ok_or_else(|| {
        entry.problem("levee.catch_up_snapshot_rate is in bytes per second and must be at least 1MB")
    })
}

/// Below the minimum, a timeout would span fewer than four rounds of the election loop.
fn failure_timeout(config: &mut Config, entry: &Entry) -> Result<Duration, Problem> {
    let timeout = duration(&mut config.warnings, entry, "failure_timeout")?;
    if !(Duration::from_millis(200)..=Duration::from_secs(10)).contains(&timeout) {
        return Err(entry.problem("levee.failure_timeout must be between 200ms and 10s".to_owned()));
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests;
