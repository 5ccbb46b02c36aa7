//! `/jsz`: streams and what they use.

use std::collections::{BTreeSet, HashMap};

use levee_config::SyncInterval;
use levee_config::account::Accounts;
use levee_config::stream_limits::BatchLimits;
use levee_protocol::api::envelope::Strictness;
use levee_protocol::api::stream_check::consumers_max;
use levee_protocol::api::{AccountLimits, ApiStats, StorageType};
use levee_protocol::ids::AccountName;
use levee_replica::stream::usage::AccountUsage;
use levee_reports::jsz::{
    Account, Config, ConsumerGroup, Jsz, Limits, Meta, MetaSnapshot, OfflineStream, Stats, Stream,
};

use super::{
    JetStreamFacts, MetaFacts, MonitoringSource, Parameters, ReportError, ServerFacts, StreamDetail,
    StreamFacts, nanos, signed,
};

/// Accounts in one page unless the request says otherwise.
const LIMIT_DEFAULT: usize = 1024;

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Result<Jsz, ReportError> {
    let server = source.server();
    let detail = Detail {
        streams: parameters.boolean("streams")?,
        consumers: parameters.boolean("consumers")?,
        config: parameters.boolean("config")?,
        groups: parameters.boolean("raft")?,
        leader_only: parameters.boolean("stream-leader-only")?,
    };
    let only_meta_leader = parameters.boolean("leader-only")?;
    let one_account = parameters.get("acc");
    let lists_streams = detail.streams || detail.consumers;
    let lists_accounts = parameters.boolean("accounts")? || one_account.is_some() || lists_streams;
    let offset = parameters.count("offset", 0)?;
    let limit = match parameters.integer("limit")? {
        0 => LIMIT_DEFAULT,
        // Only on this endpoint, a negative limit means unlimited.
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let facts = source.jetstream(match detail {
        Detail { consumers: true, .. } => StreamDetail::Consumers,
        Detail { streams: true, .. } => StreamDetail::Stream,
        _ => StreamDetail::Sums,
    });
    if only_meta_leader && !facts.as_ref().is_some_and(|facts| leads(&server, facts)) {
        return Err(ReportError::NotLeader);
    }
    let Some(mut totals) = facts else {
        let stats = stats(&server, &JetStreamFacts::default());
        return Ok(Jsz { stats, server_id: server.id, now: server.now, disabled: true, ..Jsz::default() });
    };

    let mut known = accounts_with_streams(&server);
    if parameters.boolean("missing-accounts")? {
        add_missing_accounts(&totals, &mut known);
    }
    let account_details = lists_accounts.then(|| {
        let mut streams = take_by_account(&mut totals.streams, detail);
        let usage = source.account_usage();
        let wanted = known.iter().filter(|(name, _)| one_account.is_none_or(|one| one == name.as_str()));
        let page = wanted.skip(offset).take(limit).map(|(name, limits)| {
            let streams = lists_streams.then(|| streams.remove(name.as_str()).unwrap_or_default());
            let usage = usage.as_ref().map(|usage| usage.get(name).copied().unwrap_or_default());
            account(name, limits, usage, &totals, streams)
        });
        page.collect()
    });
    let led = || totals.streams.iter().filter(|stream| stream.leading);
    Ok(Jsz {
        stats: stats(&server, &totals),
        server_id: server.id.clone(),
        now: server.now,
        disabled: false,
        config: config(&server, &totals),
        limits: Some(limits(&server)),
        streams: totals.streams.len(),
        consumers: totals.streams.iter().map(|stream| stream.consumer_count).sum(),
        messages: totals.streams.iter().map(|stream| stream.messages).sum(),
        bytes: totals.streams.iter().map(|stream| stream.bytes).sum(),
        meta_cluster: totals.meta.clone().map(meta),
        streams_leader: totals.meta.is_some().then(|| led().count()),
        consumers_leader: totals.meta.is_some().then(|| led().map(|stream| stream.consumer_count).sum()),
        account_details,
        total: known.len(),
        protocols: if parameters.boolean("protocols")? {
            source.protocol_reports()
        } else {
            serde_json::Map::new()
        },
    })
}

/// Whether the node leads the meta group. A standalone node does.
fn leads(server: &ServerFacts, facts: &JetStreamFacts) -> bool {
    facts.meta.as_ref().is_none_or(|meta| meta.leader.as_ref() == Some(&server.name))
}

#[derive(Clone, Copy)]
struct Detail {
    streams: bool,
    consumers: bool,
    config: bool,
    groups: bool,
    leader_only: bool,
}

/// The accounts with JetStream enabled, and their limits.
fn accounts_with_streams(server: &ServerFacts) -> Vec<(AccountName, AccountLimits)> {
    let has_streams = server.config.jetstream.is_some();
    Accounts::of(&server.config).with_streams().filter(|_| has_streams).collect()
}

/// Adds the accounts that have streams, and that the server lacks or gives no JetStream.
fn add_missing_accounts(facts: &JetStreamFacts, known: &mut Vec<(AccountName, AccountLimits)>) {
    let offline = facts.offline_streams.iter().map(|stream| stream.account.as_str());
    let mut missing: BTreeSet<&str> =
        facts.streams.iter().map(|stream| stream.account.as_str()).chain(offline).collect();
    for (name, _) in known.iter() {
        missing.remove(name.as_str());
    }
    let names = missing.into_iter().filter_map(|name| AccountName::parse(name).ok());
    known.extend(names.map(|name| (name, AccountLimits::default())));
}

/// The counters that `/jsz` and `/varz` share.
pub(super) fn stats(server: &ServerFacts, facts: &JetStreamFacts) -> Stats {
    Stats {
        memory: facts.memory,
        storage: facts.storage,
        reserved_memory: facts.reserved_memory,
        reserved_storage: facts.reserved_storage,
        accounts: accounts_with_streams(server).len(),
        ha_assets: facts.ha_assets,
        api: ApiStats {
            level: facts.api_level,
            total: facts.api_total,
            errors: facts.api_errors,
            inflight: 0,
        },
    }
}

pub(super) fn config(server: &ServerFacts, facts: &JetStreamFacts) -> Config {
    let jetstream = server.config.jetstream.as_ref();
    let (sync_interval, sync_always) = match jetstream.map(|jetstream| jetstream.sync_interval) {
        Some(SyncInterval::Every(every)) => (Some(nanos(every)), false),
        Some(SyncInterval::Always) => (None, true),
        None => (None, false),
    };
    Config {
        max_memory: signed(facts.max_memory),
        max_storage: signed(facts.max_storage),
        store_dir: jetstream.map(|jetstream| jetstream.data_dir().to_string_lossy().into_owned()),
        sync_interval,
        sync_always,
        domain: jetstream.and_then(|jetstream| jetstream.domain.clone()),
        unique_tag: jetstream.and_then(|jetstream| jetstream.unique_tag.clone()),
        strict: server.config.strictness == Strictness::Strict,
    }
}

pub(super) fn limits(server: &ServerFacts) -> Limits {
    fn changed<T: PartialEq>(value: T, default: T) -> Option<T> {
        (value != default).then_some(value)
    }
    let Some(jetstream) = &server.config.jetstream else { return Limits::default() };
    let (limits, batches, default) = (&jetstream.limits, &jetstream.batches, BatchLimits::DEFAULT);
    Limits {
        max_request_batch: Some(limits.max_request_batch).filter(|max| *max > 0),
        max_ack_pending: Some(limits.max_ack_pending).filter(|max| *max > 0),
        max_duplicate_window: Some(limits.duplicate_window_max).filter(|max| max.0 > 0),
        max_batch_inflight_per_stream: changed(batches.atomic_per_stream_max, default.atomic_per_stream_max),
        max_batch_inflight_total: changed(batches.atomic_on_node_max, default.atomic_on_node_max),
        max_batch_size: changed(batches.messages_max, default.messages_max),
        max_batch_timeout: changed(batches.idle_max, default.idle_max).map(nanos),
        default_max_consumers: Some(consumers_max(limits.default_max_consumers)),
    }
}

pub(super) fn meta(meta: MetaFacts) -> Meta {
    Meta {
        name: meta.cluster,
        leader: meta.leader,
        peer: meta.leader_id,
        replicas: meta.replicas,
        cluster_size: meta.size,
        quorum_needed: meta.voters.len() / 2 + 1,
        voters: meta.voters,
        drained: meta.drained,
        pending: meta.pending,
        snapshot: MetaSnapshot { pending_entries: meta.since_checkpoint },
    }
}

/// `listed` is `None` unless streams were requested.
fn account(
    name: &AccountName,
    limits: &AccountLimits,
    usage: Option<AccountUsage>,
    facts: &JetStreamFacts,
    listed: Option<Vec<Stream>>,
) -> Account {
    let streams = || facts.streams.iter().filter(|stream| stream.account == name.as_str());
    let used =
        |storage| streams().filter(|stream| stream.storage == storage).map(|stream| stream.bytes).sum();
    let AccountUsage { memory, storage } = usage.unwrap_or_else(|| AccountUsage {
        memory: used(StorageType::Memory),
        storage: used(StorageType::File),
    });
    let limit = |max: i64| u64::try_from(max).unwrap_or(u64::MAX);
    let calls = facts.api_of_accounts.get(name).copied().unwrap_or_default();
    let offline =
        facts.offline_streams.iter().filter(|stream| listed.is_some() && stream.account == name.as_str());
    Account {
        name: name.to_string(),
        id: name.to_string(),
        stats: Stats {
            memory,
            storage,
            reserved_memory: limit(limits.max_memory),
            reserved_storage: limit(limits.max_storage),
            accounts: 0,
            ha_assets: streams().filter(|stream| stream.num_replicas > 1).count(),
            api: ApiStats { level: facts.api_level, total: calls.total, errors: calls.errors, inflight: 0 },
        },
        offline_streams: offline
            .map(|stream| OfflineStream { name: stream.name.clone(), servers: stream.servers.clone() })
            .collect(),
        stream_detail: listed,
    }
}

fn take_by_account(replicas: &mut [StreamFacts], detail: Detail) -> HashMap<String, Vec<Stream>> {
    let mut streams = HashMap::<String, Vec<Stream>>::new();
    for replica in replicas.iter_mut().filter(|replica| replica.leading || !detail.leader_only) {
        let stream = replica.detail.take().map(|stream| with_detail(stream, detail));
        streams.entry(replica.account.clone()).or_default().extend(stream);
    }
    streams
}

/// Keeps the parts of a stream that the request asks for.
fn with_detail(mut stream: Stream, detail: Detail) -> Stream {
    stream.consumer_detail.take_if(|_| !detail.consumers);
    if !detail.config {
        stream.config = None;
        stream.consumer_detail.iter_mut().flatten().for_each(|consumer| consumer.info.config = None);
    }
    let group = stream.cluster.as_ref().map(|cluster| &cluster.raft_group);
    if let Some(group) = group.filter(|group| detail.groups && !group.is_empty()) {
        stream.stream_raft_group = Some(group.clone());
        stream.consumer_raft_groups = stream.consumer_detail.as_ref().map(|consumers| {
            let names = consumers.iter().map(|consumer| consumer.info.name.clone());
            names.map(|name| ConsumerGroup { name, raft_group: group.clone() }).collect()
        });
    }
    stream
}
