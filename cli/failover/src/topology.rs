//! What the edges between streams mean for a failover.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::{Conflict, ConflictKind, DIVERGED_FROM_KEY, Replication, Role};
use levee_protocol::api::{RetentionPolicy, StreamConfig};
use levee_protocol::graph::{self, Edge, EdgeKind, Graph, Node, OutsideEdge, Reading, Trigger};
use levee_protocol::topic::GROUPS_STREAM;

use crate::SiteView;

/// The streams of one account whose origins are in one site, and how they feed each other there.
#[derive(Debug, Default)]
pub struct Topology {
    /// Each with its origin's configuration and its consumers.
    pub streams: BTreeMap<String, Replication>,
    /// The streams that did not report, and why. Their edges are missing.
    pub unknown: BTreeMap<String, String>,
    /// The edges.
    pub graph: Graph,
    site: String,
}

/// An edge between a stream that moves and one that stays.
#[derive(Debug)]
pub struct Cut<'a> {
    /// The end that moves.
    pub moving: &'a str,
    /// The other end.
    pub staying: &'a str,
    /// The edge.
    pub edge: &'a Edge,
}

/// A stream's place in the order of promotions.
pub type Rank = (Reverse<usize>, bool);

impl Topology {
    /// `states` has each stream's `INFO` with its configuration and survey, or why there is none. A standby stands for its origin,
    /// which is in `site`.
    pub fn new(
        site: &str,
        states: impl IntoIterator<Item = (String, Result<Replication, String>)>,
        triggers: &[Trigger],
    ) -> Self {
        let (mut streams, mut unknown) = (BTreeMap::new(), BTreeMap::new());
        for (name, state) in states {
            match state {
                Ok(state) => drop(streams.insert(name, state)),
                Err(error) => drop(unknown.insert(name, error)),
            }
        }
        // A standby may have another name than its origin, and a promotion keeps that name.
        let configs: Vec<(StreamConfig, &Replication)> = (streams.iter())
            .filter_map(|(name, state)| {
                Some((StreamConfig { name: name.clone(), ..state.origin_config.as_deref()?.clone() }, state))
            })
            .collect();
        let nodes = configs.iter().map(|(config, state)| Node {
            config,
            dead_letters: state.survey.as_ref().map_or(&[], |survey| &survey.dead_letters),
        });
        let mut graph = Graph::new(site, nodes, triggers);
        for (config, state) in configs.iter().filter(|_| streams.contains_key(GROUPS_STREAM)) {
            // A former standby or origin keeps the record of its transactions, but takes part in no more.
            let is_retired = config.mirror.is_some() || config.metadata.contains_key(DIVERGED_FROM_KEY);
            if state.transactions.is_some() && !is_retired {
                graph.add_transactions(&config.name);
            }
        }
        Self { streams, unknown, graph, site: site.to_owned() }
    }

    /// The edges that break if only the streams `moving` change sites. `has_standby` is about the site that they move to.
    pub fn cuts(&self, moving: &BTreeSet<&str>, has_standby: impl Fn(&str) -> bool) -> Vec<Cut<'_>> {
        let mut cuts = Vec::new();
        for edge in self.graph.edges() {
            let (from, to) = edge.ends();
            let reads_standby = match edge.kind {
                // Those are in `misdirected_readers`.
                EdgeKind::Reader(Reading { names_site: true, .. }) => continue,
                EdgeKind::Reader(reading) => !reading.is_tracked,
                _ => false,
            };
            match (moving.contains(from), moving.contains(to)) {
                (true, false) if !reads_standby => cuts.push(Cut { moving: from, staying: to, edge }),
                (false, true) if !(reads_standby && has_standby(from)) => {
                    cuts.push(Cut { moving: to, staying: from, edge })
                }
                _ => {}
            }
        }
        cuts
    }

    /// The mirrors and sources that name a place, and may not find their origins there after the streams `moving` have moved to
    /// the site `here`.
    #[must_use]
    pub fn misdirected_readers(&self, moving: &BTreeSet<&str>, here: &SiteView) -> Vec<Conflict> {
        let (site, mut conflicts) = (&self.site, Vec::new());
        for edge in self.graph.edges().filter(|edge| moving.contains(edge.from.as_str())) {
            let EdgeKind::Reader(Reading { names_site: true, is_tracked, .. }) = edge.kind else { continue };
            let conflict = |effect: String| {
                let reason = format!(
                    "{edge} through the domain {site}, so {effect}; name the origin without that domain"
                );
                Conflict::new(&edge.from, ConflictKind::Split, reason)
            };
            if is_tracked {
                let queue = &edge.from;
                conflicts.push(conflict(format!(
                    "it would read the standby in {site}, and {queue} would never release its messages"
                )));
            } else if moving.contains(edge.to.as_str()) {
                conflicts.push(conflict(format!("it gets messages only while {site} is up")).warning());
            }
        }
        let is_linked =
            |name: &str| name == here.name() || here.status.links.iter().any(|link| link.site == name);
        for OutsideEdge { from, to } in self.graph.outside_edges() {
            if let Some(external) = &from.external
                && moving.contains(to.as_str())
                && !from.site().is_some_and(is_linked)
            {
                let reason = format!(
                    "it copies {} through {}, which must be reachable from {}",
                    from.name,
                    external.api,
                    here.name()
                );
                conflicts.push(Conflict::new(to, ConflictKind::Configuration, reason).warning());
            }
        }
        conflicts.extend(self.readers_across_link(moving, here));
        conflicts
    }

    /// The streams of `here` that would go on reading the old site's copy of a stream that has moved to them.
    fn readers_across_link(&self, moving: &BTreeSet<&str>, here: &SiteView) -> Vec<Conflict> {
        let (site, mut conflicts) = (&self.site, Vec::new());
        for reader in here.streams.values() {
            let remedy = match reader.role {
                Role::Standby | Role::Fenced => continue,
                Role::Mirror => "create that mirror again without `external`",
                Role::Origin => "remove `external` from that source, which keeps its position",
            };
            for origin in reader
                .origins
                .iter()
                .filter(|origin| origin.site == *site && moving.contains(origin.stream.as_str()))
            {
                let config =
                    self.streams.get(&origin.stream).and_then(|stream| stream.origin_config.as_deref());
                let then = match config.map(|config| config.retention) {
                    Some(RetentionPolicy::WorkQueue) => {
                        "; then delete its former consumer, and purge what it has copied"
                    }
                    Some(RetentionPolicy::Interest) => "; then delete its former consumer",
                    Some(RetentionPolicy::Limits) | None => "",
                };
                let reason = format!(
                    "{} copies it from {site}, and gets messages only while {site} is up; after the failover, {remedy}{then}",
                    reader.stream
                );
                conflicts.push(Conflict::new(&origin.stream, ConflictKind::Split, reason).warning());
            }
        }
        conflicts
    }

    /// Warnings about what zero-loss mode does not cover between the streams `promoted`.
    #[must_use]
    pub fn zero_loss_conflicts(&self, promoted: &BTreeSet<&str>) -> Vec<Conflict> {
        let warning = |edge: &Edge, reason: &str| {
            Conflict::new(&edge.to, ConflictKind::Split, format!("{edge}, {reason}")).warning()
        };
        let is_zero_loss = |name: &str| {
            let config = self.streams.get(name).and_then(|stream| stream.origin_config.as_deref());
            config.is_some_and(|config| config.sync_site().is_some())
        };
        let mixed = self.graph.edges().filter(|edge| {
            edge.kind != EdgeKind::Offsets
                && promoted.contains(edge.from.as_str())
                && promoted.contains(edge.to.as_str())
                && is_zero_loss(&edge.from) != is_zero_loss(&edge.to)
        });
        let mixed = mixed.map(|edge| warning(edge, "and only one of them is in zero-loss mode"));
        let unawaited = self
            .unawaited_copies()
            .filter(|edge| promoted.contains(edge.to.as_str()) && is_zero_loss(&edge.to));
        let reason = "but zero-loss mode does not cover copies of messages that no client published there; use a source instead";
        mixed.chain(unawaited.map(|edge| warning(edge, reason))).collect()
    }

    /// The edges that republish messages for which no publisher waits: copies, dead letters, and sourced or scheduled
    /// messages. Zero-loss mode does not cover these copies.
    pub(crate) fn unawaited_copies(&self) -> impl Iterator<Item = &Edge> {
        let carrying = self.graph.edges().filter(|edge| edge.carries_messages());
        let fed: BTreeSet<&str> = carrying.map(|edge| edge.to.as_str()).collect();
        let stores_by_itself = |name: &str| {
            let config = self.streams.get(name).and_then(|stream| stream.origin_config.as_deref());
            config.is_some_and(|config| config.allow_msg_schedules || config.origins().next().is_some())
        };
        self.graph.edges().filter(move |edge| {
            edge.kind == EdgeKind::Republish
                && (fed.contains(edge.from.as_str()) || stores_by_itself(&edge.from))
        })
    }

    /// The [depth](graph::depths) of each of these streams. Only republishing needs an order: sources, triggers and dead
    /// letters wait for their other end.
    #[must_use]
    pub(crate) fn depths<'a>(&self, streams: &BTreeSet<&'a str>) -> BTreeMap<&'a str, usize> {
        let among =
            self.graph.republishing().filter(|(from, to)| streams.contains(from) && streams.contains(to));
        let depths = graph::depths(among);
        streams.iter().map(|&name| (name, depths.get(name).copied().unwrap_or(0))).collect()
    }
}

impl Cut<'_> {
    /// Whether it can lose messages. A Kafka group that is separated from its topic only stops, with an error.
    #[must_use]
    pub(crate) fn is_lossy(&self) -> bool {
        self.edge.kind != EdgeKind::Offsets
    }
}

/// Downstream first, so that what a stream republishes finds its destination. The first partition of a stream promotes the others.
pub(crate) fn promotion_rank(here: &SiteView, name: &str, depth: usize) -> Rank {
    (Reverse(depth), here.is_later_partition(name))
}

#[cfg(test)]
pub(crate) mod tests;
