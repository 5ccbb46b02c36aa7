//! Interprets the keys of a configuration file.
//!
//! In each block, every nats-server key is in one of four places: a `match` arm that applies it, an arm that
//! accepts its only harmless value, `NO_EFFECT` (accepted, with a note at startup), or `UNSUPPORTED`
//! (rejected, unless its value leaves the feature off). Any other key is unknown, which is an error unless a
//! variable refers to it.
//!
//! The crates of frontends read their blocks with the public functions.

mod values;

use std::time::Duration;

use levee_protocol::api::ServerLimits;
use levee_protocol::api::envelope::Strictness;
use levee_protocol::time::Nanos;

use self::values::{at_least_one, limit, name, small};
pub use self::values::{
    boolean, duration, duration_or, host, integer, listen, mismatch, optional, port, positive, text, texts,
};
pub(super) use self::values::{
    credential, host_name, host_port, port_number, seconds, storage_size, unless_empty,
};
use super::encryption::EncryptionDraft;
use super::frontends::BlockReader;
use super::grammar::{Block, Entry, Problem, Value};
use super::{
    Authorization, Config, Draft, JetStream, Listen, Login, SyncInterval, accounts, format_duration,
    leafnodes, levee, permissions, routes, tls, websocket,
};
use crate::stream_limits::BatchLimits;

/// Accepted at the top level without effect, each with the reason.
const NO_EFFECT: &[(&str, &str)] = &[
    ("disable_sublist_cache", "matching here has no cache to turn off"),
    ("no_sublist_cache", "matching here has no cache to turn off"),
    ("connect_error_reports", "failed dials are logged with a growing pause between them"),
    ("reconnect_error_reports", "failed dials are logged with a growing pause between them"),
    ("no_fast_producer_stall", "fast producers are slowed down by their own socket"),
    ("max_closed_clients", "monitoring shows the last 10,000 closed connections"),
    ("prof_block_rate", "there is no profiling port"),
    ("feature_flags", "they switch parts of the reference server"),
];

/// Known to nats-server at the top level, refused here.
const UNSUPPORTED: &[&str] = &["ocsp", "ocsp_cache", "proxies", "proxy_protocol"];

/// Why `syslog` and `remote_syslog` have no effect.
pub(super) const NO_SYSLOG: &str = "the log goes to standard error or to `logfile`, not to syslog";

/// Accepted inside `cluster` without effect.
const CLUSTER_NO_EFFECT: &[(&str, &str)] = &[
    ("pool_size", "servers keep one link for messages and one for replication"),
    ("compression", "links between servers are not compressed"),
    ("connect_retries", "servers are dialed until they answer"),
    ("connect_backoff", "servers are dialed with a growing pause"),
    ("ping_interval", "links between servers check themselves"),
    ("ping_max", "links between servers check themselves"),
    ("write_deadline", "links between servers check themselves"),
    ("write_timeout", "links between servers check themselves"),
];

const CLUSTER_UNSUPPORTED: &[&str] = &["accounts", "permissions"];

/// Accepted inside `jetstream` without effect.
const JETSTREAM_NO_EFFECT: &[(&str, &str)] = &[
    ("extension_hint", "JetStream is not extended over leaf links; each side has a domain of its own"),
    ("max_outstanding_catchup", "replicas catch up with flow control of their own"),
    ("max_buffered_size", "writes are buffered by bytes per server"),
    ("max_buffered_msgs", "writes are buffered by bytes per server"),
    ("request_queue_limit", "requests wait in their connection"),
    ("info_queue_limit", "requests wait in their connection"),
    ("meta_compact", "checkpoints are scheduled by what changed"),
    ("meta_compact_size", "checkpoints are scheduled by what changed"),
    ("meta_compact_sync", "checkpoints are scheduled by what changed"),
    ("max_concurrent_io", "there is one writer per server"),
];

const JETSTREAM_UNSUPPORTED: &[&str] = &["tpm"];

const AUTHORIZATION_UNSUPPORTED: &[&str] = &["proxy_required"];

/// nats-server's floor; shorter ones would move all clients at once.
const LAME_DUCK_MIN: Duration = Duration::from_secs(30);

/// Applies a file to a draft. Returns everything that is wrong with it, in order.
pub(super) fn apply(draft: &mut Draft, block: &Block) -> Vec<Problem> {
    each(block, |entry, key| {
        top(draft, entry, key).map_err(|problems| {
            if is_unknown(entry, key, &problems) && levee::has_key(entry, key, &draft.readers) {
                return vec![
                    entry.problem(format!("{key} belongs in the levee block: write levee {{ {key} ... }}")),
                ];
            }
            problems
        })
    })
}

/// Whether the top level has this key.
pub(super) fn is_top_key(entry: &Entry, key: &str, readers: &[BlockReader]) -> bool {
    !top(&mut Draft { readers: readers.to_vec(), ..Draft::new(Config::default()) }, entry, key)
        .is_err_and(|problems| is_unknown(entry, key, &problems))
}

/// Whether `problems` only say that the entry's own key is unknown. [`each`] also tries other keys with the entry.
pub(super) fn is_unknown(entry: &Entry, key: &str, problems: &[Problem]) -> bool {
    entry.key.eq_ignore_ascii_case(key) && problems == [unknown(entry)]
}

/// A value, or what is wrong with it.
pub type Read<T> = Result<T, Problem>;

/// Applies each entry of a block with its key in lowercase, and returns all problems. A mistyped key gets a suggestion.
pub fn each(block: &Block, mut apply: impl FnMut(&Entry, &str) -> Result<(), Vec<Problem>>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for entry in block.entries() {
        let key = entry.key.to_ascii_lowercase();
        let Err(mut found) = apply(entry, &key) else { continue };
        if found == [unknown(entry)] {
            // The arms of `apply` are the only list of a block's keys, so it is asked about similar ones. The file is refused
            // anyway, so it does not matter that the first known key is applied.
            let mut near = super::spelling::near(&key).into_iter();
            if let Some(meant) = near.find(|key| apply(entry, key).err().as_ref() != Some(&found)) {
                found = vec![entry.problem(format!("{}; did you mean {meant:?}?", unknown(entry).message))];
            }
        }
        problems.append(&mut found);
    }
    problems
}

fn unknown(entry: &Entry) -> Problem {
    entry.problem(format!("unknown field \"{}\"", entry.key))
}

fn top(draft: &mut Draft, entry: &Entry, key: &str) -> Result<(), Vec<Problem>> {
    match key {
        "cluster" => return cluster(draft, entry),
        "jetstream" => return jetstream(draft, entry),
        "authorization" => return authorization(draft, entry),
        "accounts" => return accounts::read(&mut draft.config, entry),
        "gateway" => return super::super_cluster::read(&mut draft.config, entry),
        "leafnodes" | "leaf" => return leafnodes::read(&mut draft.config, entry),
        "mappings" | "maps" => {
            let account = levee_protocol::ids::AccountName::global();
            return super::sharing::parse::mappings(account.as_str(), entry)
                .map(|mappings| draft.config.mappings = mappings);
        }
        "default_js_domain" => return leafnodes::read_default_domains(&mut draft.config, entry),
        "levee" => return levee::read(&mut draft.config, entry, &draft.readers),
        "websocket" | "ws" => return websocket::read(draft, entry),
        "tls" => {
            draft.config.tls = Some(tls::read_of_client_port(&mut draft.config, entry)?);
            draft.tls_at = Some(entry.at.clone());
            return Ok(());
        }
        _ if super::operator::parse::KEYS.contains(&key) => {
            return draft.operator.read(&mut draft.config, entry, key);
        }
        _ => {}
    }
    match draft.readers.iter().find(|reader| reader.key == key && !key.starts_with("levee.")) {
        Some(&reader) => frontend(draft, reader, entry),
        None => top_value(draft, entry, key).map_err(|problem| vec![problem]),
    }
}

/// The block of a frontend that nats-server has too. As there, unusable certificates are reported with their position.
fn frontend(draft: &mut Draft, reader: BlockReader, entry: &Entry) -> Result<(), Vec<Problem>> {
    (reader.read)(&mut draft.config, entry)?;
    let tls = block_of(entry, reader.key)?.entries().filter(|entry| entry.key.eq_ignore_ascii_case("tls"));
    draft.frontend_tls_at.extend(tls.map(|entry| (reader.key, entry.at.clone())));
    Ok(())
}

fn top_value(draft: &mut Draft, entry: &Entry, key: &str) -> Read<()> {
    let config = &mut draft.config;
    match key {
        "listen" => {
            let (host, port) = listen(entry, "0.0.0.0")?;
            config.listen = Listen { host, port: port.unwrap_or(4222) };
        }
        "host" | "net" => config.listen.host = host(entry)?,
        "port" => config.listen.port = port(entry)?.unwrap_or(4222),
        "client_advertise" => config.client_advertise = optional(entry)?,
        "server_name" => config.server_name = name(entry, "server name")?,
        "server_tags" => config.server_tags = tags(entry)?,
        "server_metadata" => config.server_metadata = metadata(entry)?,
        "debug" => config.log.debug = boolean(entry)?,
        "trace" => config.log.trace = boolean(entry)?,
        "trace_verbose" => {
            if boolean(entry)? {
                config.log.trace = true;
                config.notes.push(format!(
                    "{}: {key} turns on trace and adds nothing to it: that shows clients of the system account, too",
                    entry.at
                ));
            }
        }
        "trace_headers" => {
            config.log.traced.headers_only = boolean(entry)?;
            config.log.trace |= config.log.traced.headers_only;
        }
        "max_traced_msg_len" => {
            config.log.traced.bytes_max = limit(entry)?.and_then(|max| usize::try_from(max).ok());
        }
        "logtime" => config.log.time = boolean(entry)?,
        "logtime_utc" => config.log.utc = boolean(entry)?,
        "logfile_size_limit" | "log_size_limit" => config.log.file_bytes_max = limit(entry)?,
        "logfile_max_num" | "log_max_num" => {
            config.log.files_max = limit(entry)?.and_then(|max| usize::try_from(max).ok());
        }
        "logfile" | "log_file" => config.log.file = optional(entry)?,
        "pidfile" | "pid_file" => config.pid_file = optional(entry)?,
        "ports_file_dir" => config.ports_file_dir = optional(entry)?,
        "http" | "https" => {
            let (host, port) = listen(entry, "")?;
            draft.http_host_follows = host.is_empty();
            let monitoring = if key == "http" { &mut config.http } else { &mut config.https };
            *monitoring = port.map(|port| Listen { host, port });
        }
        "http_port" | "monitor_port" | "https_port" => {
            let port = port(entry)?;
            let monitoring = if key == "https_port" { &mut config.https } else { &mut config.http };
            *monitoring = port.map(|port| Listen { host: config.listen.host.clone(), port });
            draft.http_host_follows = true;
        }
        "allow_non_tls" => config.allow_non_tls = boolean(entry)?,
        "http_base_path" => config.http_base_path = text(entry)?.trim_end_matches('/').to_owned(),
        "max_connections" | "max_conn" => {
            config.max_connections = limit(entry)?;
            if config.max_connections.is_none() {
                config.notes.push(format!(
                    "{}: {key} below 1 sets no limit here; nats-server would accept no clients",
                    entry.at
                ));
            }
        }
        "max_subscriptions" | "max_subs" => config.max_subscriptions = limit(entry)?,
        "max_sub_tokens" | "max_subscription_tokens" => config.max_subscription_tokens = limit(entry)?,
        "max_control_line" | "max_payload" | "max_pending" | "ping_max" if is_zero(entry) => {
            let default = Config::default();
            match key {
                "max_control_line" => config.max_control_line = default.max_control_line,
                "max_payload" => config.max_payload = default.max_payload,
                "max_pending" => config.max_pending = default.max_pending,
                _ => config.ping_max = default.ping_max,
            }
        }
        "max_control_line" => config.max_control_line = small(entry)?,
        "max_payload" => config.max_payload = small(entry)?,
        "max_pending" => config.max_pending = at_least_one(entry)?,
        "ping_interval" => {
            let default = Config::default().ping_interval;
            config.ping_interval = duration_or(default, &mut config.warnings, entry, key)?;
        }
        "ping_max" => config.ping_max = small(entry)?,
        "write_deadline" => {
            let default = Config::default().write_deadline;
            config.write_deadline = duration_or(default, &mut config.warnings, entry, key)?;
        }
        "write_timeout" => config.keeps_slow_clients = keeps_slow_clients(entry)?,
        "lame_duck_duration" => {
            let duration = duration(&mut config.warnings, entry, key)?;
            if duration < LAME_DUCK_MIN {
                let duration = format_duration(duration);
                return Err(
                    entry.problem(format!("invalid lame_duck_duration of {duration}, minimum is 30 seconds"))
                );
            }
            config.lame_duck_duration = duration;
        }
        "lame_duck_grace_period" => {
            config.lame_duck_grace_period = duration(&mut config.warnings, entry, key)?
        }
        "system_account" | "system" => {
            let name: Option<String> = optional(entry)?;
            let name = name.map(|name| accounts::account_name(&name)).transpose();
            config.system_account = name.map_err(|message| entry.problem(message))?;
        }
        // nats-server only omits its implicit `$SYS` for this, and not with JetStream or a configured system
        // account.
        "no_system_account" | "no_system" | "no_sys_acc" => {
            if !is_disabled(key, &entry.value) && boolean(entry)? {
                note_no_effect(
                    config,
                    entry,
                    key,
                    "the system account exists, and only its own users reach it",
                );
            }
        }
        "prof_port" => {
            if !is_disabled(key, &entry.value) && port(entry)?.is_some() {
                note_no_effect(config, entry, key, "there is no profiling port");
            }
        }
        "no_auth_user" => config.no_auth_user = optional(entry)?,
        "store_dir" | "storedir" => draft.store_in(&text(entry)?),
        "no_header_support" => {
            if boolean(entry)? {
                note_no_effect(config, entry, key, "clients may always use headers");
            }
        }
        "syslog" | "remote_syslog" => {
            if !is_disabled(key, &entry.value) {
                note_no_effect(config, entry, key, NO_SYSLOG);
            }
        }
        _ => return other(&mut draft.config, entry, key, NO_EFFECT, UNSUPPORTED, ""),
    }
    Ok(())
}

fn cluster(draft: &mut Draft, entry: &Entry) -> Result<(), Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        return Err(vec![
            entry.problem(format!("expected a block to define cluster, but it is {}", entry.value.kind())),
        ]);
    };
    draft.cluster = super::DraftCluster::default();
    all_or_problems(each(block, |entry, key| {
        let cluster = &mut draft.cluster;
        let done = match key {
            "authorization" => {
                let read = routes::authorization(&mut draft.config, entry, "Cluster");
                return read.map(|read| (cluster.authorization, cluster.auth_timeout) = read);
            }
            "tls" => {
                cluster.tls = Some(Box::new(tls::cluster::read(&mut draft.config, entry, "cluster")?));
                cluster.tls_at = Some(entry.at.clone());
                Ok(())
            }
            "name" => name(entry, "cluster name").map(|name| cluster.name = name),
            "listen" => listen(entry, "0.0.0.0").map(|listen| cluster.listen(listen)),
            "host" | "net" => host(entry).map(|host| cluster.host = Some(host)),
            "port" => port(entry).map(|port| cluster.port = port),
            "routes" => routes::read(entry).map(|routes| cluster.routes = routes),
            "cluster_advertise" | "advertise" => optional(entry).map(|to| cluster.advertise = to),
            "no_advertise" => boolean(entry).map(|no| cluster.no_advertise = no),
            _ => other(&mut draft.config, entry, key, CLUSTER_NO_EFFECT, CLUSTER_UNSUPPORTED, "cluster."),
        };
        done.map_err(|problem| vec![problem])
    }))
}

fn jetstream(draft: &mut Draft, entry: &Entry) -> Result<(), Vec<Problem>> {
    let one = |problem: Problem| vec![problem];
    draft.has_default_jetstream = false;
    let Value::Block(block) = &entry.value else {
        draft.config.jetstream = jetstream_switch(entry).map_err(one)?.then(JetStream::default);
        return Ok(());
    };
    let mut jetstream = JetStream::default();
    let mut enabled = true;
    let mut encryption = EncryptionDraft::default();
    let problems = each(block, |entry, key| {
        let done = match key {
            _ if EncryptionDraft::takes(key) => encryption.read(entry, key),
            "enabled" | "enable" => boolean(entry).map(|on| enabled = on),
            "store_dir" | "storedir" | "store" => text(entry).map(|dir| draft.store_in(&dir)),
            "max_memory_store" | "max_mem_store" | "max_mem" => {
                storage_size(entry).map(|size| jetstream.max_memory = size)
            }
            "max_file_store" | "max_file" => storage_size(entry).map(|size| jetstream.max_storage = size),
            "domain" => optional(entry).map(|domain| jetstream.domain = domain),
            "unique_tag" => {
                text(entry).map(|tag| jetstream.unique_tag = unless_empty(tag.trim().to_lowercase()))
            }
            "sync_interval" | "sync" => match &entry.value {
                Value::Text(text) if text.eq_ignore_ascii_case("always") => {
                    jetstream.sync_interval = SyncInterval::Always;
                    Ok(())
                }
                _ => duration(&mut draft.config.warnings, entry, key).map(|every| {
                    jetstream.sync_interval = SyncInterval::Every(every);
                    draft.has_sync_interval = true;
                }),
            },
            "limits" => match limits(draft, &mut jetstream.limits, entry) {
                Ok(batches) => {
                    jetstream.batches = batches;
                    Ok(())
                }
                Err(problems) => return Err(problems),
            },
            "strict" => boolean(entry).map(|strict| {
                draft.config.strictness = if strict { Strictness::Strict } else { Strictness::Lenient };
            }),
            _ => {
                other(&mut draft.config, entry, key, JETSTREAM_NO_EFFECT, JETSTREAM_UNSUPPORTED, "jetstream.")
            }
        };
        done.map_err(one)
    });
    let encrypted = encryption.finish().map(|encryption| jetstream.encryption = encryption);
    draft.config.jetstream = enabled.then_some(jetstream);
    all_or_problems(problems)?;
    encrypted.map_err(one)
}

/// `jetstream { limits {} }`
fn limits(draft: &mut Draft, limits: &mut ServerLimits, entry: &Entry) -> Result<BatchLimits, Vec<Problem>> {
    let mut batches = BatchLimits::DEFAULT;
    let problems = each(block_of(entry, "jetstream.limits")?, |entry, key| match key {
        "batch" => all_or_problems(each(block_of(entry, "jetstream.limits.batch")?, |entry, key| {
            let done = match key {
                "max_inflight_per_stream" => bound(entry).map(|max| {
                    if let Some(max) = max {
                        (batches.atomic_per_stream_max, batches.fast_per_stream_max) = (max, max);
                    }
                }),
                "max_inflight_total" => bound(entry).map(|max| {
                    if let Some(max) = max {
                        (batches.atomic_on_node_max, batches.fast_on_node_max) = (max, max);
                    }
                }),
                "max_msgs" => bound(entry)
                    .map(|max| batches.messages_max = max.map_or(batches.messages_max, |max| max as u64)),
                "timeout" => {
                    duration(&mut draft.config.warnings, entry, key).map(|idle| batches.idle_max = idle)
                }
                _ => other(&mut draft.config, entry, key, &[], &[], "jetstream.limits.batch."),
            };
            done.map_err(|problem| vec![problem])
        })),
        _ => {
            let done = match key {
                "max_request_batch" => integer(entry).map(|max| limits.max_request_batch = max),
                "max_ack_pending" => integer(entry).map(|max| limits.max_ack_pending = max),
                "default_max_consumers" => integer(entry).map(|max| limits.default_max_consumers = max),
                "duplicate_window" => duration(&mut draft.config.warnings, entry, key).map(|window| {
                    limits.duplicate_window_max = Nanos(i64::try_from(window.as_nanos()).unwrap_or(i64::MAX));
                }),
                "max_ha_assets" if is_disabled(key, &entry.value) => Ok(()),
                "max_ha_assets" => integer(entry).map(|_| {
                    let reason =
                        "replicated streams are not limited per server; set `max_streams` for each account";
                    note_no_effect(&mut draft.config, entry, "jetstream.limits.max_ha_assets", reason);
                }),
                _ => other(&mut draft.config, entry, key, &[], &[], "jetstream.limits."),
            };
            done.map_err(|problem| vec![problem])
        }
    });
    all_or_problems(problems).map(|()| batches)
}

/// The value as a block. `what` names it in the error.
pub fn block_of<'a>(entry: &'a Entry, what: &str) -> Result<&'a Block, Vec<Problem>> {
    match &entry.value {
        Value::Block(block) => Ok(block),
        other => {
            let found = other.kind();
            Err(vec![entry.problem(format!("expected a block to define {what}, but it is {found}"))])
        }
    }
}

/// Parses a limit; zero and negative values select the default.
fn bound(entry: &Entry) -> Read<Option<usize>> {
    Ok(usize::try_from(integer(entry)?).ok().filter(|max| *max > 0))
}

pub(super) fn jetstream_switch(entry: &Entry) -> Read<bool> {
    match &entry.value {
        Value::Bool(on) => Ok(*on),
        Value::Text(text) if matches!(text.to_ascii_lowercase().as_str(), "enabled" | "enable") => Ok(true),
        Value::Text(text) if matches!(text.to_ascii_lowercase().as_str(), "disabled" | "disable") => {
            Ok(false)
        }
        Value::Text(text) => {
            Err(entry.problem(format!("Expected 'enabled' or 'disabled' for string value, got '{text}'")))
        }
        other => {
            Err(entry
                .problem(format!("expected a block, 'enabled' or 'disabled', but it is {}", other.kind())))
        }
    }
}

fn authorization(draft: &mut Draft, entry: &Entry) -> Result<(), Vec<Problem>> {
    let Value::Block(block) = &entry.value else {
        return Err(vec![entry.problem(format!(
            "expected a block to define authorization, but it is {}",
            entry.value.kind()
        ))]);
    };
    draft.config.has_authorization = true;
    let (mut user, mut password, mut token, mut users) = (None, None, None, None);
    let mut default_permissions = None;
    let problems = each(block, |entry, key| {
        let done = match key {
            "users" => {
                users = Some(accounts::users(&mut draft.config, entry)?);
                return Ok(());
            }
            "auth_callout" | "auth_hook" => {
                draft.config.auth_callout = Some(super::callout::read(&mut draft.config, entry)?);
                return Ok(());
            }
            "default_permissions" | "default_permission" | "permissions" => {
                default_permissions = Some(permissions::read(&mut draft.config, entry)?);
                return Ok(());
            }
            "user" | "username" => credential(entry).map(|text| user = Some(text)),
            "pass" | "password" => credential(entry).map(|text| password = Some(text)),
            "token" => credential(entry).map(|text| token = Some(text)),
            "timeout" => {
                seconds(&mut draft.config.warnings, entry).map(|timeout| draft.auth_timeout = timeout)
            }
            _ => other(&mut draft.config, entry, key, &[], AUTHORIZATION_UNSUPPORTED, "authorization."),
        };
        done.map_err(|problem| vec![problem])
    });
    all_or_problems(problems)?;
    let refuse = |message: &str| Err(vec![entry.problem(message)]);
    draft.config.authorization = match (user, password, token, users) {
        (None, None, None, None) => Authorization::Open,
        (None, None, None, Some(users)) => Authorization::Users(users),
        (None, None, Some(token), None) => Authorization::Token(token),
        (Some(user), password, None, None) => {
            Authorization::User(Login::unrestricted(user, password.unwrap_or_default()))
        }
        (None, Some(_), None, None) => return refuse("a password needs a user"),
        // It may be a variable for the password of a user.
        (None, Some(_), None, Some(users)) => Authorization::Users(users),
        (None, None, Some(_), Some(_)) => return refuse("Can not have a token and a users array"),
        (_, _, None, Some(_)) => return refuse("Can not have a single user/pass and a users array"),
        (_, _, Some(_), _) => return refuse("Cannot have a user/pass and token"),
    };
    match (&mut draft.config.authorization, default_permissions) {
        (Authorization::Users(users), default) => {
            permissions::apply_default(users, default.as_ref());
        }
        (Authorization::Open | Authorization::User(_) | Authorization::Token(_), Some(_)) => {
            return refuse(
                "the permissions in `authorization` would have no effect, because they are only for the entries of its `users`: \
                 list the user there, or remove them",
            );
        }
        (Authorization::Open | Authorization::User(_) | Authorization::Token(_), None) => {}
    }
    Ok(())
}

/// Fails if there is a problem.
pub fn all_or_problems(problems: Vec<Problem>) -> Result<(), Vec<Problem>> {
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Handles a key that no arm applies. `block` is the prefix of its name in messages, such as `cluster.`.
pub fn other(
    config: &mut Config,
    entry: &Entry,
    key: &str,
    no_effect: &[(&str, &str)],
    unsupported: &[&str],
    block: &str,
) -> Read<()> {
    if let Some((_, reason)) = no_effect.iter().find(|(known, _)| *known == key) {
        note_no_effect(config, entry, &format!("{block}{key}"), reason);
        return Ok(());
    }
    if unsupported.contains(&key) && is_disabled(key, &entry.value) {
        return Ok(());
    }
    if unsupported.contains(&key) {
        return Err(not_supported(&format!("{block}{key}"), entry));
    }
    if entry.is_variable() {
        return Ok(());
    }
    Err(unknown(entry))
}

fn note_no_effect(config: &mut Config, entry: &Entry, option: &str, reason: &str) {
    config.notes.push(format!("{}: {option} changes nothing here: {reason}", entry.at));
}

/// Whether the value leaves the feature off.
fn is_disabled(key: &str, value: &Value) -> bool {
    match value {
        Value::Bool(on) => !on,
        Value::Integer(number) => *number == 0,
        Value::List(list) => list.is_empty(),
        // An empty key or secret comes from an unset variable and is a mistake.
        Value::Text(text) => key == "remote_syslog" && text.is_empty(),
        Value::Block(_) | Value::Float(_) | Value::Date(_) => false,
    }
}

fn is_zero(entry: &Entry) -> bool {
    matches!(entry.value, Value::Integer(0))
}

fn not_supported(what: &str, entry: &Entry) -> Problem {
    entry.problem(format!("\"{what}\" is not supported yet"))
}

/// One tag, or a list. As in nats-server, a comma or a space does not end one.
fn tags(entry: &Entry) -> Read<Vec<String>> {
    let mut tags: Vec<String> = Vec::new();
    let mut add = |text: &str| {
        let tag = text.trim().to_lowercase();
        if !tag.is_empty() && !tags.contains(&tag) {
            tags.push(tag);
        }
    };
    match &entry.value {
        Value::Text(text) => add(text),
        Value::List(_) => texts(entry)?.into_iter().for_each(|(_, text)| add(text)),
        _ => return Err(mismatch(entry, "a string or a list")),
    }
    Ok(tags)
}

fn metadata(entry: &Entry) -> Read<Vec<(String, String)>> {
    let Value::Block(block) = &entry.value else { return Err(mismatch(entry, "a block")) };
    let value = |entry: &Entry| entry.literal().map_or_else(|| text(entry), Ok);
    block.entries().map(|entry| Ok((entry.key.clone(), value(entry)?))).collect()
}

pub(super) fn keeps_slow_clients(entry: &Entry) -> Read<bool> {
    match text(entry)?.to_ascii_lowercase().as_str() {
        "default" | "close" => Ok(false),
        "retry" => Ok(true),
        _ => Err(entry.problem("write_timeout must be default, close or retry")),
    }
}

/// `write_timeout` of a link between servers, whose default is to retry.
pub(super) fn keeps_slow_links(entry: &Entry) -> Read<bool> {
    keeps_slow_clients(entry).and_then(|_| text(entry)).map(|policy| !policy.eq_ignore_ascii_case("close"))
}
