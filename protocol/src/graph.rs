//! Which streams of an account feed which. See broker/design/failover.md.
//!
//! Streams have no common commit, so whatever acts on several of them needs these edges: a failover, a backup, a restore, the
//! drain before a fence. A publish that reaches a stream through an import or a subject mapping is not an edge, because no
//! stream's configuration shows it.

mod triggers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use self::triggers::{Sink, Trigger, attempts_stream, bus_name, dead_letter_stream};
use crate::api::consumer_policy::DEFAULT_DEAD_LETTER;
use crate::api::site::resources::MQTT_PREFIX;
use crate::api::{RetentionPolicy, StreamConfig, StreamSource};
use crate::subject::{Transform, Trie};
use crate::topic::{self, GROUPS_STREAM};

/// The edges between the streams of one account in one cluster, and those that come from elsewhere.
#[derive(Clone, Debug, Default)]
pub struct Graph {
    edges: BTreeSet<Edge>,
    outside: Vec<OutsideEdge>,
}

/// What the graph needs to know of a stream.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Its configuration. For a standby, that of its origin.
    pub config: &'a StreamConfig,
    /// The dead-letter subjects of its consumers.
    pub dead_letters: &'a [String],
}

/// The stream `to` depends on the stream `from`. Partitions are streams of their own.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Edge {
    /// The stream that has the messages first.
    pub from: String,
    /// The stream that gets them, or refers to them.
    pub to: String,
    /// How.
    pub kind: EdgeKind,
}

/// How one stream depends on another.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum EdgeKind {
    /// It captures what the other republishes. This is the only kind that has no position to resume from.
    Republish,
    /// It captures the dead letters of the other's consumers or triggers.
    DeadLetter,
    /// It is the sink of a trigger on the other.
    Trigger,
    /// It mirrors or sources the other.
    Reader(Reading),
    /// MQTT's sessions refer to its messages.
    Mqtt,
    /// It holds the offsets of the Kafka groups that may consume the other.
    Offsets,
    /// It holds the decisions on the other's Kafka transactions.
    Transactions,
    /// The other is the first partition of the same stream.
    Partition,
}

/// How a mirror or source reads its origin.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Reading {
    /// It is a mirror.
    pub mirrors: bool,
    /// The origin keeps messages only until its consumers and readers have them.
    pub is_tracked: bool,
    /// The reader names the cluster's domain, so it keeps reading from this site wherever the two streams move.
    pub names_site: bool,
}

/// A mirror or source whose origin is in another account, site or leaf.
#[derive(Clone, Debug)]
pub struct OutsideEdge {
    /// The origin, as the reader names it.
    pub from: StreamSource,
    /// The reader.
    pub to: String,
}

impl StreamConfig {
    /// The streams that it mirrors or sources, wherever they are.
    pub fn origins(&self) -> impl Iterator<Item = &StreamSource> {
        self.mirror.iter().chain(&self.sources)
    }

    /// The names of those in its own account and cluster. `domain` is the cluster's, or empty.
    pub fn near_origins<'a>(&'a self, domain: &'a str) -> impl Iterator<Item = &'a str> {
        self.origins().filter(move |origin| origin.is_near(domain)).map(|origin| origin.name.as_str())
    }
}

impl Graph {
    /// The graph of these streams in a cluster whose domain is `domain`. It has no edges to streams that are left out.
    pub fn new<'a>(domain: &str, nodes: impl IntoIterator<Item = Node<'a>>, triggers: &[Trigger]) -> Self {
        let nodes: Vec<Node<'a>> = nodes.into_iter().collect();
        let (streams, mut graph) = (Streams::new(&nodes), Self::default());
        for &Node { config, dead_letters } in &nodes {
            for filter in republished(config) {
                graph.add(&[config], &streams.capturing(&filter), EdgeKind::Republish);
            }
            for subject in dead_letters.iter().chain(config.metadata.get(DEFAULT_DEAD_LETTER)) {
                graph.add(&[config], &streams.capturing(subject), EdgeKind::DeadLetter);
            }
            graph.add_origins(domain, config, &streams);
            graph.add_companions(config, &streams);
        }
        for Trigger { stream, sink } in triggers {
            let from = streams.named(stream);
            match sink {
                Sink::Subject(filter) => graph.add(from, &streams.capturing(filter), EdgeKind::Trigger),
                Sink::Bus(stream) => graph.add(from, streams.named(stream), EdgeKind::Trigger),
                Sink::DeadLetters(stream) => graph.add(from, streams.named(stream), EdgeKind::DeadLetter),
            }
        }
        // A chain, so that any split of them cuts an edge.
        let mqtt = streams.by_name.iter().filter(|(name, _)| name.starts_with(MQTT_PREFIX));
        for ((_, one), (_, other)) in mqtt.clone().zip(mqtt.skip(1)) {
            graph.add(one, other, EdgeKind::Mqtt);
        }
        graph
    }

    /// Records that a stream has taken part in transactions, which its configuration does not show. The graph must have the
    /// stream of the Kafka groups.
    pub fn add_transactions(&mut self, stream: &str) {
        let edge = |kind| Edge { from: stream.to_owned(), to: GROUPS_STREAM.to_owned(), kind };
        self.edges.remove(&edge(EdgeKind::Offsets));
        self.edges.insert(edge(EdgeKind::Transactions));
    }

    /// All edges within the account and cluster.
    pub fn edges(&self) -> impl Iterator<Item = &Edge> {
        self.edges.iter()
    }

    /// The edges that come from elsewhere.
    #[must_use]
    pub fn outside_edges(&self) -> &[OutsideEdge] {
        &self.outside
    }

    /// Pairs of a stream and one that it republishes into.
    pub fn republishing(&self) -> impl Iterator<Item = (&str, &str)> {
        self.edges().filter(|edge| edge.kind == EdgeKind::Republish).map(Edge::ends)
    }

    /// The streams whose republished copies can reach this one. It is among them if it is part of a cycle.
    #[must_use]
    pub fn republishers_into(&self, stream: &str) -> BTreeSet<&str> {
        let feeders = feeders(self.republishing());
        let mut ahead = feeders.get(stream).cloned().unwrap_or_default();
        let mut found = BTreeSet::new();
        while let Some(name) = ahead.pop() {
            if found.insert(name) {
                ahead.extend(feeders.get(name).into_iter().flatten());
            }
        }
        found
    }

    fn add_origins(&mut self, domain: &str, reader: &StreamConfig, streams: &Streams<'_>) {
        for source in reader.origins() {
            if !source.is_near(domain) {
                self.outside.push(OutsideEdge { from: source.clone(), to: reader.name.clone() });
                continue;
            }
            for &origin in streams.named(&source.name) {
                let reading = Reading {
                    mirrors: reader.mirror.is_some(),
                    is_tracked: origin.retention != RetentionPolicy::Limits,
                    names_site: source.site().is_some(),
                };
                self.add(&[origin], &[reader], EdgeKind::Reader(reading));
            }
        }
    }

    /// The edges that follow from what a stream is.
    fn add_companions(&mut self, config: &StreamConfig, streams: &Streams<'_>) {
        if let Some(partition) = config.partition().filter(|partition| partition.index > 0) {
            for first in streams.named(&topic::partition_name(partition.stream, 0)) {
                let (from, to) = (first.name.clone(), config.name.clone());
                self.edges.insert(Edge { from, to, kind: EdgeKind::Partition });
            }
        }
        if config.metadata.keys().any(|key| topic::is_key(key)) {
            self.add(&[config], streams.named(GROUPS_STREAM), EdgeKind::Offsets);
        }
        // Also without triggers, because a status may leave them out.
        if let Some(bus) = config.whole_name().strip_prefix("BUS_") {
            self.add(&[config], streams.named(&dead_letter_stream(bus)), EdgeKind::DeadLetter);
        }
    }

    fn add(&mut self, from: &[&StreamConfig], to: &[&StreamConfig], kind: EdgeKind) {
        for from in from {
            for to in to.iter().filter(|to| to.whole_name() != from.whole_name()) {
                self.edges.insert(Edge { from: from.name.clone(), to: to.name.clone(), kind });
            }
        }
    }
}

impl Edge {
    /// The names `from` and `to`.
    #[must_use]
    pub fn ends(&self) -> (&str, &str) {
        (&self.from, &self.to)
    }

    /// Whether messages pass along it.
    #[must_use]
    pub const fn carries_messages(&self) -> bool {
        match self.kind {
            EdgeKind::Republish | EdgeKind::DeadLetter | EdgeKind::Trigger | EdgeKind::Reader(_) => true,
            EdgeKind::Mqtt | EdgeKind::Offsets | EdgeKind::Transactions | EdgeKind::Partition => false,
        }
    }
}

impl fmt::Display for Edge {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, kind } = self;
        match kind {
            EdgeKind::Republish => write!(out, "{from} republishes into {to}"),
            EdgeKind::DeadLetter => write!(out, "{from} sends dead letters to {to}"),
            EdgeKind::Trigger => write!(out, "a trigger of {from} delivers to {to}"),
            EdgeKind::Reader(_) => write!(out, "{to} copies from {from}"),
            EdgeKind::Mqtt => write!(out, "MQTT needs both {from} and {to}"),
            EdgeKind::Offsets => write!(out, "Kafka groups that consume {from} keep their offsets in {to}"),
            EdgeKind::Transactions => write!(out, "the Kafka transactions of {from} are decided in {to}"),
            EdgeKind::Partition => write!(out, "{from} and {to} are partitions of one stream"),
        }
    }
}

/// How far downstream each stream is, given pairs of a stream and one that must come after it. A stream that comes after none
/// is at depth 0, and may be absent. One pair of each cycle is not honored, and the two ends of a pair never share a depth.
pub fn depths<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<&'a str, usize> {
    let (feeders, mut depths, mut entered) = (feeders(pairs), BTreeMap::new(), BTreeSet::new());
    let feeders_of = |name: &str| feeders.get(name).map_or(&[][..], Vec::as_slice).iter().copied();
    for &start in feeders.keys() {
        // A depth-first search upstream, without recursion, because a chain can be as long as the account has streams.
        let mut path = Vec::from_iter(entered.insert(start).then(|| (start, feeders_of(start))));
        while let Some((name, unvisited)) = path.last_mut() {
            let name = *name;
            if let Some(feeder) = unvisited.find(|feeder| entered.insert(*feeder)) {
                path.push((feeder, feeders_of(feeder)));
                continue;
            }
            // A feeder without a depth is on the path, and so closes a cycle.
            let deepest: Option<usize> =
                feeders_of(name).filter_map(|feeder| depths.get(feeder)).max().copied();
            depths.insert(name, deepest.map_or(0, |depth| depth + 1));
            path.pop();
        }
    }
    depths
}

/// Groups items by their rank, lowest first.
pub fn waves<T, R: Ord>(items: impl IntoIterator<Item = T>, rank: impl Fn(&T) -> R) -> Vec<Vec<T>> {
    let mut waves: BTreeMap<R, Vec<T>> = BTreeMap::new();
    for item in items {
        waves.entry(rank(&item)).or_default().push(item);
    }
    waves.into_values().collect()
}

fn feeders<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut feeders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (from, to) in pairs {
        feeders.entry(to).or_default().push(from);
    }
    feeders
}

/// The streams of a graph, by what refers to them.
struct Streams<'a> {
    /// A partitioned stream's name has all its partitions.
    by_name: BTreeMap<&'a str, Vec<&'a StreamConfig>>,
    by_subject: Trie<&'a StreamConfig>,
}

impl<'a> Streams<'a> {
    fn new(nodes: &[Node<'a>]) -> Self {
        let mut streams = Self { by_name: BTreeMap::new(), by_subject: Trie::new() };
        for &Node { config, .. } in nodes {
            let whole = config.partition().map(|partition| partition.stream);
            for name in whole.into_iter().chain([config.name.as_str()]) {
                streams.by_name.entry(name).or_default().push(config);
            }
            config.subjects.iter().for_each(|subject| streams.by_subject.insert(subject.as_bytes(), config));
        }
        streams
    }

    fn named(&self, name: &str) -> &[&'a StreamConfig] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    fn capturing(&self, filter: &str) -> Vec<&'a StreamConfig> {
        let mut found = Vec::new();
        // Always returning false visits every collision.
        let _ = self.by_subject.has_collision(filter.as_bytes(), |config| {
            found.push(*config);
            false
        });
        found
    }
}

/// Filters that cover the subjects to which a stream republishes.
fn republished(config: &StreamConfig) -> Vec<String> {
    let republish = config.republish.as_ref().filter(|republish| !republish.dest.is_empty());
    let Some(transform) = republish.and_then(|to| Transform::parse(&to.src, &to.dest).ok()) else {
        return Vec::new();
    };
    if config.origins().next().is_some() || config.subject_transform.is_some() {
        return transform.image(">").into_iter().collect();
    }
    config.subjects.iter().filter_map(|subject| transform.image(subject)).collect()
}

#[cfg(test)]
mod tests;
