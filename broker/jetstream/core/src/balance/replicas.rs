//! Replica moves that even out how many replicas each server holds.
//!
//! Each move goes to a server with at least two replicas fewer, so a plan ends, and a balanced cluster gets an empty one. Of
//! the streams that may make a move, the plan takes the one whose size also brings the two servers' bytes together.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StorageType;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};

use crate::meta::MetaMachine;
use crate::meta::placement::Candidates;

/// A move leaves one part in this many of the target's capacity free, because streams keep growing.
const HEADROOM_PARTS: u64 = 10;

/// The state of the cluster that meta does not hold.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// The servers that are online.
    pub capacities: BTreeMap<NodeId, Capacity>,
    /// The bytes of each stream.
    pub sizes: BTreeMap<GroupId, u64>,
    /// The leader of each stream that has one.
    pub leaders: BTreeMap<GroupId, NodeId>,
}

/// How much one server can hold.
#[derive(Clone, Copy, Debug, Default)]
pub struct Capacity {
    /// For streams in files.
    pub file: Limit,
    /// For streams in memory.
    pub memory: Limit,
}

/// One kind of a server's capacity.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limit {
    /// The most bytes that its streams can hold in all.
    pub stored_max: u64,
    /// The most that their `max_bytes` may add up to.
    pub reserved_max: u64,
}

/// One planned move.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Move {
    /// The stream's group.
    pub group: GroupId,
    /// The server that gives up its replica.
    pub from: NodeId,
    /// The server that gets one.
    pub to: NodeId,
}

/// Why a replica may not make a move.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Obstacle {
    /// The stream is not at rest.
    #[error("the stream is being moved, scaled or restored")]
    Busy,
    /// The move would lower the stream's redundancy further, or could not finish.
    #[error("the target or one of the stream's servers is offline")]
    Offline,
    /// The move does not describe the stream as it is.
    #[error("the source holds no replica of the stream, or the target holds one")]
    Replicas,
    /// The stream may not be placed there.
    #[error("the stream's placement tags, unique_tag or a !jetstream tag forbid it")]
    Placement,
    /// The stream would lose its last replica on a server with one of its leader tags.
    #[error("levee.leader_tags prefers the source")]
    LeaderTags,
    /// The stream does not fit.
    #[error("the target lacks the capacity")]
    Capacity,
}

/// Where the replicas are, after the moves that were planned so far.
#[derive(Debug)]
pub struct Layout<'a> {
    servers: BTreeMap<NodeId, Server<'a>>,
    streams: BTreeMap<GroupId, Stream<'a>>,
    /// One for each distinct list of placement tags.
    candidates: BTreeMap<&'a [String], Candidates>,
}

#[derive(Debug)]
struct Server<'a> {
    tags: &'a [String],
    /// `None` while it is offline.
    capacity: Option<Capacity>,
    /// It has the tag `!jetstream`, and keeps the replicas that it has.
    is_excluded: bool,
    groups: BTreeSet<GroupId>,
    file: Usage,
    memory: Usage,
}

/// Wide, because clients choose `max_bytes`.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    stored: i128,
    reserved: i128,
}

#[derive(Debug)]
struct Stream<'a> {
    assignment: &'a StreamAssignment,
    replicas: Vec<NodeId>,
    leader: Option<NodeId>,
    leader_tags: LeaderTags,
    usage: Usage,
}

impl<'a> Layout<'a> {
    /// The cluster as it is. A replica that is moving already counts at its destination.
    #[must_use]
    pub fn new(meta: &'a MetaMachine, measured: &Measurements) -> Self {
        let servers = meta.nodes().map(|node| {
            let server = Server {
                tags: &node.tags,
                capacity: measured.capacities.get(&node.id).copied(),
                is_excluded: meta.is_drained(node.id) || meta.candidates(None, &[node.id]).excluded,
                groups: BTreeSet::new(),
                file: Usage::default(),
                memory: Usage::default(),
            };
            (node.id, server)
        });
        let mut layout =
            Self { servers: servers.collect(), streams: BTreeMap::new(), candidates: BTreeMap::new() };
        let online: Vec<NodeId> = measured.capacities.keys().copied().collect();
        for assignment in meta.all_streams() {
            let StreamAssignment { group, config, replicas, .. } = assignment;
            let candidates = || meta.candidates(config.placement.as_ref(), &online);
            layout.candidates.entry(placement_tags(assignment)).or_insert_with(candidates);
            let stored = measured.sizes.get(group).copied().unwrap_or(0).into();
            let stream = Stream {
                assignment,
                replicas: Vec::new(),
                leader: measured.leaders.get(group).copied(),
                leader_tags: LeaderTags::of(config),
                usage: Usage { stored, reserved: config.reserved_local_bytes().into() },
            };
            layout.streams.insert(*group, stream);
            replicas.iter().for_each(|node| layout.add_replica(*group, *node));
        }
        layout
    }

    /// How many replicas a server holds, and their bytes.
    #[must_use]
    pub fn load(&self, node: NodeId) -> (u64, u64) {
        self.servers.get(&node).map_or((0, 0), |server| {
            (server.groups.len() as u64, u64::try_from(server.stored()).unwrap_or(u64::MAX))
        })
    }

    /// Plans one more move. `None` when no move is left that improves the balance.
    pub fn next_move(&mut self) -> Option<Move> {
        let mut nodes: Vec<NodeId> = self.servers.keys().copied().collect();
        nodes.sort_by_key(|node| self.load(*node));
        let pairs = nodes.iter().rev().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        let mut uneven = pairs.filter(|(from, to)| self.load(*from).0 > self.load(*to).0 + 1);
        let next = uneven.find_map(|(from, to)| self.best_move(from, to))?;
        self.remove_replica(next.group, next.from);
        self.add_replica(next.group, next.to);
        Some(next)
    }

    /// Whether a move is allowed, whatever it does to the balance.
    pub fn check(&self, Move { group, from, to }: Move) -> Result<(), Obstacle> {
        let stream = self.streams.get(&group).ok_or(Obstacle::Replicas)?;
        let require = |holds: bool, obstacle| if holds { Ok(()) } else { Err(obstacle) };
        require(stream.replicas.contains(&from) && !stream.replicas.contains(&to), Obstacle::Replicas)?;
        require(stream.assignment.moving.is_none() && !stream.assignment.restoring, Obstacle::Busy)?;
        let capacity = |node: &NodeId| self.servers.get(node).and_then(|server| server.capacity);
        require(stream.replicas.iter().all(|node| capacity(node).is_some()), Obstacle::Offline)?;
        let capacity = capacity(&to).ok_or(Obstacle::Offline)?;

        let staying = || stream.replicas.iter().filter(|node| **node != from);
        let Candidates { nodes, zones, .. } = &self.candidates[placement_tags(stream.assignment)];
        let shares_zone =
            zones.get(&to).is_some_and(|zone| staying().any(|node| zones.get(node) == Some(zone)));
        require(
            nodes.contains(&to) && !shares_zone && !self.servers[&from].is_excluded,
            Obstacle::Placement,
        )?;

        // The later tags are the fallback, so the stream keeps a replica for each tag that has one.
        let rank = |node: &NodeId| stream.leader_tags.rank(self.servers[node].tags);
        let is_preferred = rank(&from) < stream.leader_tags.rank(&[]);
        let keeps_rank = staying().chain([&to]).any(|node| rank(node) == rank(&from));
        require(keeps_rank || !is_preferred, Obstacle::LeaderTags)?;

        let (limit, used) = match stream.assignment.config.storage {
            StorageType::File => (capacity.file, self.servers[&to].file),
            StorageType::Memory => (capacity.memory, self.servers[&to].memory),
        };
        let stored_max = limit.stored_max - limit.stored_max / HEADROOM_PARTS;
        let is_reservable = used.reserved + stream.usage.reserved <= limit.reserved_max.into();
        require(used.stored + stream.usage.stored < stored_max.into() && is_reservable, Obstacle::Capacity)
    }

    /// Followers come first, because moving a leader's replica also changes the leader.
    fn best_move(&self, from: NodeId, to: NodeId) -> Option<Move> {
        let (source, target) = (&self.servers[&from], &self.servers[&to]);
        let ideal_bytes =
            (source.stored() - target.stored()) / (source.groups.len() - target.groups.len()) as i128;
        let moves = source.groups.iter().map(|group| Move { group: *group, from, to });
        moves.filter(|next| self.check(*next).is_ok()).min_by_key(|next| {
            let stream = &self.streams[&next.group];
            (stream.leader == Some(from), stream.usage.stored.abs_diff(ideal_bytes))
        })
    }

    fn add_replica(&mut self, group: GroupId, node: NodeId) {
        let Some(stream) = self.streams.get_mut(&group) else { return };
        stream.replicas.push(node);
        // A server that was removed from the cluster may still be assigned a replica.
        if let Some(server) = self.servers.get_mut(&node) {
            server.groups.insert(group);
            server.count(stream, 1);
        }
    }

    fn remove_replica(&mut self, group: GroupId, node: NodeId) {
        if let (Some(stream), Some(server)) = (self.streams.get_mut(&group), self.servers.get_mut(&node)) {
            stream.replicas.retain(|other| *other != node);
            server.groups.remove(&group);
            server.count(stream, -1);
        }
    }
}

impl Server<'_> {
    fn stored(&self) -> i128 {
        self.file.stored + self.memory.stored
    }

    fn count(&mut self, stream: &Stream<'_>, sign: i128) {
        let usage = match stream.assignment.config.storage {
            StorageType::File => &mut self.file,
            StorageType::Memory => &mut self.memory,
        };
        usage.stored += sign * stream.usage.stored;
        usage.reserved += sign * stream.usage.reserved;
    }
}

fn placement_tags(stream: &StreamAssignment) -> &[String] {
    stream.config.placement.as_ref().map_or(&[], |placement| &placement.tags)
}

#[cfg(test)]
mod tests;
