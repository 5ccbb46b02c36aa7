//! The view of this server or of the cluster, from `/jsz`'s data. All viewers share an inventory for a moment, so the cost does
//! not grow with their number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_monitor::http::{MonitoringSource as _, StreamDetail};
use levee_protocol::ids::AccountName;
use levee_reports::view::{Key, Reports, Stream, View};
use levee_runtime::clock;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::rate::Sample;
use super::{Query, Reach, ask_all, ask_peers, extras, problems};
use crate::console::{Console, blocking};

/// An inventory is reused for this multiple of the time that it took, within these bounds.
const REUSE_FACTOR: u32 = 5;
const REUSE_MIN: Duration = Duration::from_millis(500);
const REUSE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Inventory {
    pub(super) view: View,
    /// Of the last sequences.
    samples: BTreeMap<Key, Sample>,
}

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
    /// Omits followers that have a leader, because the leader reports the stream.
    is_for_peer: bool,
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
        ask_all(console, reach, Query::Problems),
    );
    let (lists, mut streams) = (lists?, own?);
    streams.extend(of_peers.into_iter().flatten());
    if reach == Reach::Cluster {
        streams.append(&mut assigned_streams(&console.monitor));
    }
    let peers = console.monitor.peers.peers().into_iter().map(|peer| peer.name);
    let reached: BTreeSet<String> = peers.chain([console.monitor.name.clone()]).collect();
    let mut view = View::of(Reports {
        streams,
        substitutes: Vec::from_iter((reach == Reach::Cluster).then(|| problems::of_silent(&reached, &lists))),
        lists,
        members: members(&console.monitor),
        reached,
        is_of_one_server: reach == Reach::Server,
    });
    // An account that has lost JetStream keeps its streams on disk, and `/jsz` does not show them.
    let policy = console.policy();
    view.streams.retain(|(account, _), _| {
        AccountName::parse(account).is_ok_and(|account| policy.accounts.may_have_streams(&account))
    });

    let samples = view.groups().filter_map(|stream| {
        let (key, last_seq) = (stream.key(), stream.state.as_ref()?.last_seq.0);
        let before = cached.as_ref().and_then(|cached| cached.inventory.samples.get(&key));
        Some((key, Sample::after(before.copied(), last_seq, began)))
    });
    let samples = samples.collect();

    let (inventory, now) = (Arc::new(Inventory { view, samples }), clock::monotonic());
    let expires = now + ((now - began) * REUSE_FACTOR).clamp(REUSE_MIN, REUSE_MAX);
    *cached = Some(Cached { inventory: Arc::clone(&inventory), generation, expires });
    Ok(inventory)
}

/// This server's part. May block on the disk.
pub(super) fn local_streams(monitor: &Monitor, Selection { detail, is_for_peer }: Selection) -> Vec<Stream> {
    let facts = monitor.jetstream(match detail {
        Detail::Streams => StreamDetail::Stream,
        Detail::Consumers => StreamDetail::Consumers,
    });
    let facts = facts.unwrap_or_default();
    let mut extras = extras::of_replicas(monitor);
    let replicas = facts.streams.into_iter().filter_map(|replica| {
        let report = Stream::reported(&replica.account, &monitor.name, replica.detail?);
        Some(Stream { extras: extras.remove(&report.key()).unwrap_or_default(), ..report })
    });
    let offline = facts.offline_streams.into_iter();
    let offline = offline.map(|stream| Stream::unreported(&stream.account, &stream.name, stream.servers));
    let is_needed = |stream: &Stream| !is_for_peer || stream.is_leader || stream.leader().is_none();
    replicas.chain(offline).filter(is_needed).collect()
}

/// The streams of the meta state, so that those whose replicas do not report are shown too.
fn assigned_streams(monitor: &Monitor) -> Vec<Stream> {
    let Some(jetstream) = &monitor.jetstream else { return Vec::new() };
    jetstream.nodes.meta().read(|meta| {
        let streams = meta.all_streams().map(|assignment| {
            let servers = assignment.replicas.iter().filter_map(|node| Some(meta.node(*node)?.name.clone()));
            Stream {
                config: Some(assignment.config.clone()),
                created: assignment.created.to_string(),
                ..Stream::unreported(assignment.account.as_str(), &assignment.config.name, servers)
            }
        });
        streams.collect()
    })
}

fn members(monitor: &Monitor) -> BTreeSet<String> {
    let Some(jetstream) = &monitor.jetstream else { return BTreeSet::new() };
    jetstream.nodes.meta().read(|meta| meta.nodes().map(|node| node.name.clone()).collect())
}

impl Inventory {
    /// Messages a second.
    pub(super) fn rate(&self, stream: &Stream) -> Option<f64> {
        let groups = self.view.partitions(stream).map(|(_, partition)| partition).chain([stream]);
        groups.filter_map(|group| self.samples.get(&group.key())?.rate).reduce(|sum, rate| sum + rate)
    }
}
