//! All streams of this server or of the cluster, from `/jsz`'s data. All viewers share an inventory for a moment, so the cost
//! does not grow with their number.

pub(super) mod partitioned;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::{MonitoringSource as _, ReplicaFacts, StreamDetail};
use levee_protocol::api::{ClusterInfo, ConsumerInfo, StreamConfig, StreamSourceInfo, StreamState};
use levee_protocol::feed::gap;
use levee_protocol::ids::AccountName;
use levee_reports::jsz;
use levee_reports::problemz::condition::Condition;
use levee_reports::problemz::missing_account::MissingAccounts;
use levee_reports::problemz::{self, Affected, inferred, kinds};
use levee_runtime::clock;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::extras::Extras;
use super::problems::{self, Lists};
use super::{Query, Reach, ask_peers};
use crate::console::{Console, blocking};

/// An inventory is reused for this multiple of the time that it took, within these bounds.
const REUSE_FACTOR: u32 = 5;
const REUSE_MIN: Duration = Duration::from_millis(500);
const REUSE_MAX: Duration = Duration::from_secs(5);
/// A rate is taken over at least a second, and not across a time without viewers.
const RATE_SPAN: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(30);
/// The table of partitions has the others.
const PARTITION_PROBLEMS_MAX: usize = 10;

/// The streams by account and name. A partitioned stream has an entry, and so has each of its partitions.
pub(super) type Inventory = BTreeMap<(String, String), Stream>;

/// The inventories by reach and detail.
#[derive(Default)]
pub(crate) struct Inventories {
    cached: [[Mutex<Option<Cached>>; 2]; 2],
    /// Counts the changes made through this console.
    generation: AtomicU64,
}

struct Cached {
    inventory: Arc<Inventory>,
    generation: u64,
    expires: Instant,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Detail {
    Streams,
    Consumers,
}

/// Which of its replicas a server reports.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Selection {
    detail: Detail,
    /// Omits followers that are healthy and have a leader, because the leader reports the stream.
    is_for_peer: bool,
}

/// A stream as one replica sees it.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Stream {
    pub(super) account: String,
    pub(super) name: String,
    created: String,
    #[serde(deserialize_with = "jsz::known_config")]
    pub(super) config: Option<StreamConfig>,
    /// `None` if no replica has reported.
    pub(super) state: Option<StreamState>,
    pub(super) cluster: ClusterInfo,
    mirror: Option<StreamSourceInfo>,
    sources: Vec<StreamSourceInfo>,
    pub(super) extras: Extras,
    pub(super) is_leader: bool,
    pub(super) consumers: Vec<ConsumerInfo>,
    /// The failures of its replicas' health checks, which is all that earlier releases report and read.
    failures: Vec<String>,
    #[serde(skip)]
    pub(super) problems: Vec<problemz::Problem>,
    /// The names of its partitions, which have entries of their own. Empty unless it is partitioned.
    #[serde(skip)]
    pub(super) partitions: Vec<String>,
    /// Messages a second.
    #[serde(skip)]
    pub(super) rate: Option<f64>,
    /// The last sequence at the time from which the next rate is taken.
    #[serde(skip)]
    sample: Option<(u64, Instant)>,
}

/// A stream as the API shows it.
#[derive(Serialize)]
pub(crate) struct StreamDocument {
    account: String,
    name: String,
    created: String,
    config: Option<StreamConfig>,
    state: Option<StreamState>,
    cluster: ClusterInfo,
    mirror: Option<StreamSourceInfo>,
    sources: Vec<StreamSourceInfo>,
    #[serde(flatten)]
    extras: Extras,
    rate: Option<f64>,
    condition: Condition,
    problems: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_count: Option<u32>,
    /// Only in the document of one stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<partitioned::PartitionDocument>,
}

impl Inventories {
    /// Makes the next request see a change that has just been made.
    pub(crate) fn invalidate(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }
}

pub(super) async fn get(console: &Console, reach: Reach, detail: Detail) -> Result<Arc<Inventory>, Problem> {
    let inventories = &console.inventories;
    let mut cached = inventories.cached[reach as usize][detail as usize].lock().await;
    let (generation, began) = (inventories.generation.load(Ordering::Relaxed), clock::monotonic());
    if let Some(cached) =
        cached.as_ref().filter(|cached| cached.generation == generation && began < cached.expires)
    {
        return Ok(Arc::clone(&cached.inventory));
    }

    let monitor = Arc::clone(&console.monitor);
    let (own, of_peers, lists) = tokio::join!(
        blocking(move || local_streams(&monitor, Selection { detail, is_for_peer: false })),
        ask_peers::<Vec<Stream>>(console, reach, Query::Streams(Selection { detail, is_for_peer: true })),
        problems::collect(console, reach),
    );
    let mut inventory = merge(own?.into_iter().chain(of_peers.into_iter().flatten()));
    if reach == Reach::Cluster {
        add_unreported(&console.monitor, &mut inventory);
    }
    for (key, stream) in &mut inventory {
        stream.measure_rate(cached.as_ref().and_then(|cached| cached.inventory.get(key)), began);
    }
    partitioned::add_wholes(&mut inventory);
    add_problems(lists?, &mut inventory);
    // An account that has lost JetStream keeps its streams on disk, and `/jsz` does not show them.
    let policy = console.policy();
    inventory.retain(|(account, _), _| {
        AccountName::parse(account).is_ok_and(|account| policy.accounts.may_have_streams(&account))
    });

    let (inventory, now) = (Arc::new(inventory), clock::monotonic());
    let expires = now + ((now - began) * REUSE_FACTOR).clamp(REUSE_MIN, REUSE_MAX);
    *cached = Some(Cached { inventory: Arc::clone(&inventory), generation, expires });
    Ok(inventory)
}

/// This server's part. May block on the disk.
pub(super) fn local_streams(monitor: &Monitor, Selection { detail, is_for_peer }: Selection) -> Vec<Stream> {
    let facts = monitor.streams(match detail {
        Detail::Streams => StreamDetail::Stream,
        Detail::Consumers => StreamDetail::Consumers,
    });
    let facts = facts.unwrap_or_default();
    let offline = facts.totals.offline_streams.into_iter();
    let offline =
        offline.map(|stream| Stream { account: stream.account, name: stream.name, ..Stream::default() });
    let mut streams = merge(facts.replicas.into_iter().map(Stream::of).chain(offline));
    for (key, extras) in Extras::of_replicas(monitor) {
        streams.entry(key).and_modify(|stream| stream.extras = extras);
    }
    for problem in monitor.problems() {
        let Some((account, name)) = problem.stream() else { continue };
        if let Some(stream) = streams.get_mut(&(account.to_owned(), name.to_owned())) {
            stream.failures.push(format!("{} {}", monitor.name, problem.reason()));
        }
    }
    let is_needed = |stream: &Stream| {
        !is_for_peer || stream.is_leader || stream.cluster.leader.is_empty() || !stream.failures.is_empty()
    };
    streams.into_values().filter(is_needed).collect()
}

/// Keeps the best report of each stream, which is its leader's, with the failures of all.
fn merge(reports: impl Iterator<Item = Stream>) -> Inventory {
    let mut inventory = Inventory::new();
    for mut report in reports {
        let key = (report.account.clone(), report.name.clone());
        if let Some(mut known) = inventory.remove(&key) {
            let rank =
                |stream: &Stream| (stream.is_leader, stream.state.as_ref().map(|state| state.last_seq));
            if rank(&known) >= rank(&report) {
                std::mem::swap(&mut known, &mut report);
            }
            report.failures.append(&mut known.failures);
        }
        inventory.insert(key, report);
    }
    inventory
}

/// Completes the streams of the meta state that no replica has reported.
fn add_unreported(monitor: &Monitor, inventory: &mut Inventory) {
    let Some(jetstream) = &monitor.jetstream else { return };
    jetstream.nodes.meta().read(|meta| {
        for assignment in meta.all_streams() {
            let (account, name) = (assignment.account.to_string(), assignment.config.name.clone());
            let stream = inventory.entry((account.clone(), name.clone())).or_default();
            if stream.state.is_none() {
                let (config, created) = (Some(assignment.config.clone()), assignment.created.to_string());
                *stream = Stream { account, name, config, created, ..Stream::default() };
            }
        }
    });
}

/// Gives each stream its problems. Those that no list covers are inferred from its report.
fn add_problems(Lists { problems, servers }: Lists, inventory: &mut Inventory) {
    let cut_off = problemz::behind_broken_links(&problems);
    let missing = MissingAccounts::among(&problems);
    for stream in inventory.values_mut().filter(|stream| stream.partitions.is_empty()) {
        stream.problems = missing.effects(&stream.account, &stream.name, Some(&stream.cluster.leader));
    }
    for problem in problems {
        if let Some(stream) = problem.affected.stream_key().and_then(|key| inventory.get_mut(&key)) {
            stream.problems.push(problem);
        }
    }
    for stream in inventory.values_mut().filter(|stream| stream.partitions.is_empty()) {
        // Servers that this one is cut off from only seem to be down.
        let is_cut_off = |problem: &problemz::Problem| {
            problem.is(kinds::SERVERS_PARTITIONED) || problem.is(kinds::CLUSTER_BLOCK_MISSING)
        };
        if stream.problems.iter().any(is_cut_off) {
            continue;
        }
        let mut found = stream.unlisted_problems(&servers);
        found.retain(|problem| problem.affected.server.as_ref().is_none_or(|name| !cut_off.contains(name)));
        stream.problems.append(&mut found);
    }
    inventory.values_mut().for_each(|stream| problemz::normalize(&mut stream.problems));
}

impl Stream {
    fn of(ReplicaFacts { account, is_leader, stream }: ReplicaFacts) -> Self {
        Self {
            account,
            name: stream.name,
            created: stream.created.to_string(),
            config: stream.config,
            state: Some(stream.state),
            cluster: stream.cluster.unwrap_or_default(),
            mirror: stream.mirror,
            sources: stream.sources,
            is_leader,
            consumers: stream.consumer_detail.into_iter().flatten().map(|consumer| consumer.info).collect(),
            ..Self::default()
        }
    }

    fn measure_rate(&mut self, before: Option<&Self>, now: Instant) {
        let Some(last_seq) = self.state.as_ref().map(|state| state.last_seq.0) else { return };
        self.sample = Some((last_seq, now));
        let Some((before, (seq, at))) = before.and_then(|before| Some((before, before.sample?))) else {
            return;
        };
        if now - at < RATE_SPAN.start {
            (self.rate, self.sample) = (before.rate, before.sample);
        } else if now - at < RATE_SPAN.end && last_seq.saturating_sub(seq) < gap::WIDTH_MIN {
            self.rate = Some(last_seq.saturating_sub(seq) as f64 / (now - at).as_secs_f64());
        }
    }

    /// Its problems on other servers than those that gave their lists: earlier releases, and those out of reach.
    fn unlisted_problems(&self, listed: &BTreeSet<String>) -> Vec<problemz::Problem> {
        let stream = || Affected::stream(&self.account, &self.name);
        let mut found = if self.state.is_none() {
            vec![kinds::STREAM_UNAVAILABLE.of(stream(), "no replica responds")]
        } else if listed.contains(&self.cluster.leader) {
            Vec::new()
        } else {
            let (config, origins) = (self.config.as_ref(), self.sources.iter().chain(&self.mirror).collect());
            let (is_leader, cluster) = (self.is_leader, &self.cluster);
            inferred::Replica { stream: stream(), is_leader, config, cluster, origins }.problems()
        };
        for failure in &self.failures {
            // A server's name has no spaces.
            let server = failure.split(' ').next().unwrap_or_default();
            if !listed.contains(server) {
                found.push(kinds::SERVER_UNHEALTHY.of(stream().on(server), failure));
            }
        }
        found
    }

    /// The worst of its own condition and its partitions'.
    pub(super) fn condition(&self, inventory: &Inventory) -> Condition {
        Condition::of(self.parts(inventory).flat_map(|(_, part)| &part.problems).chain(&self.problems))
    }

    pub(super) fn document(&self, inventory: &Inventory) -> StreamDocument {
        let of_partitions = self.parts(inventory).flat_map(|(index, part)| {
            part.problems.iter().map(move |problem| format!("partition {index}: {}", problem.cause))
        });
        let problems = self.problems.iter().map(|problem| problem.cause.clone());
        StreamDocument {
            account: self.account.clone(),
            name: self.name.clone(),
            created: self.created.clone(),
            config: self.config.clone(),
            state: self.state.clone(),
            cluster: self.cluster.clone(),
            mirror: self.mirror.clone(),
            sources: self.sources.clone(),
            extras: self.extras.clone().completed_by(self.config.as_ref()),
            rate: self.rate,
            condition: self.condition(inventory),
            problems: problems.chain(of_partitions.take(PARTITION_PROBLEMS_MAX)).collect(),
            partition_count: self
                .config
                .as_ref()
                .filter(|_| !self.partitions.is_empty())
                .map(StreamConfig::partition_count),
            partitions: Vec::new(),
        }
    }
}
