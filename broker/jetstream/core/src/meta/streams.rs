//! Creates, updates and deletes streams. No two streams of an account may capture the same subject, and no
//! stream may source its own messages through a cycle.

use std::collections::BTreeSet;

use levee_protocol::api::{AccountLimits, ApiError, Placement, StreamConfig};
use levee_protocol::command::meta::{LAST_RESORT_TAG, NodeRegistration, StreamAssignment};
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_protocol::subject::Trie;
use levee_protocol::time::Timestamp;

use super::moves::{check_not_moving, has_live_quorum, requested_move};
use super::placement::{self, Candidates, Load};
use super::usage::reserved_bytes;
use super::{MetaMachine, MetaReply};
use crate::old_rules::Rules;
use crate::stream::check_update;

/// A node with this tag keeps its replicas and gets no new ones, as on nats-server.
const EXCLUDED: &str = "!jetstream";
/// Maximum subject comparisons per request. This many take a few tenths of a second.
const COMPARISONS_MAX: usize = 1 << 26;

impl MetaMachine {
    pub(super) fn create_stream(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        limits: &AccountLimits,
        restoring: bool,
    ) -> Result<MetaReply, ApiError> {
        let name = parse_name(config)?;
        let mut config = config.clone();
        config.store_metadata();
        if let Some(existing) = self.stream(account, &name) {
            // An identical request succeeds, in case the first response was lost.
            return if existing.config == config && existing.restoring == restoring {
                Ok(MetaReply::Exists(Box::new(existing.clone())))
            } else if restoring {
                Err(ApiError::restore_name_exists())
            } else {
                Err(ApiError::stream_name_exists())
            };
        }
        self.check_cycle(account, &config, "")?;
        self.check_overlap(account, &name, &config)?;
        limits.check_count(self.usage_besides(account, &config, |_| true).streams)?;
        limits.check_consumers(&config)?;
        self.check_reserved(account, &config, limits)?;
        let count = config.replica_count();
        let candidates = self.candidates(config.placement.as_ref(), alive);
        let replicas = placement::choose(count, &candidates, &self.placement_load());
        let replicas = replicas.ok_or_else(|| no_suitable_peers(&candidates))?;
        let (group, created) = (self.allocate_group(), self.stamp(now));
        let founded = StreamAssignment::founded(account.clone(), group, config, created, replicas);
        let assignment = StreamAssignment { restoring, level: self.level, ..founded };
        self.put_stream(assignment.clone(), &name);
        Ok(MetaReply::Created(Box::new(assignment)))
    }

    pub(super) fn update_stream(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        leader: Option<NodeId>,
        limits: &AccountLimits,
    ) -> Result<MetaReply, ApiError> {
        let name = parse_name(config)?;
        let existing = self.visible_stream(account, &name)?;
        let mut config = config.clone();
        if existing.has_default_replicas {
            // The client that moves it may not know that it has more than one replica.
            let old = StreamConfig { num_replicas: config.num_replicas, ..existing.config.clone() };
            check_update(&old, &mut config)?;
        } else {
            check_update(&existing.config, &mut config)?;
        }
        config.store_metadata();
        self.check_cycle(account, &config, "")?;
        self.check_overlap(account, &name, &config)?;
        limits.check_consumers(&config)?;
        if reserved_bytes(&config) > reserved_bytes(&existing.config) {
            self.check_reserved(account, &config, limits)?;
        }
        let replicas_before = existing.replicas.clone();
        let mut assignment = existing.clone();
        let scaled = assignment.config.num_replicas != config.num_replicas;
        // A stream whose placement constraint is removed may stay where it is.
        let moved = config.placement.is_some() && assignment.config.placement != config.placement;
        if scaled || moved {
            let count = config.replica_count();
            let candidates = self.candidates(config.placement.as_ref(), alive);
            // Nodes that no longer match the tags are dropped, whether or not they are alive.
            let tags = config.placement.as_ref().map_or(&[][..], |placement| &placement.tags);
            let fits = |id: &NodeId| !self.nodes.contains_key(id) || self.has_tags(*id, tags);
            let stay: Vec<NodeId> = replicas_before.iter().copied().filter(fits).collect();
            let resized = placement::resize(&stay, leader, count, &candidates, &self.placement_load());
            assignment.replicas = resized.ok_or_else(|| no_suitable_peers(&candidates))?;
            check_not_moving(existing)?;
        }
        if assignment.replicas != replicas_before {
            if !has_live_quorum(existing, alive) {
                return Err(ApiError::stream_offline());
            }
            assignment.moving = Some(requested_move(now, existing));
        }
        if assignment.config == config && assignment.replicas == replicas_before {
            let assignment = Box::new(assignment);
            return Ok(MetaReply::Updated { assignment, replicas_before });
        }
        assignment.seed = assignment.seed.filter(|_| config.standby_of().is_some());
        assignment.config = config;
        Ok(self.changed(replicas_before, assignment))
    }

    pub(super) fn delete_stream(
        &mut self,
        account: &AccountName,
        name: &StreamName,
    ) -> Result<MetaReply, ApiError> {
        let deleted = self.take_stream(&(account.clone(), name.clone()));
        deleted
            .map(|assignment| MetaReply::Deleted(Box::new(assignment)))
            .ok_or_else(ApiError::stream_not_found)
    }

    /// Ends a restore: the stream becomes visible if it is complete, and is deleted otherwise.
    pub(super) fn end_restore(&mut self, group: GroupId, complete: bool) -> Result<MetaReply, ApiError> {
        let assignment = self.stream_of_group(group).filter(|assignment| assignment.restoring);
        let mut assignment = assignment.ok_or_else(ApiError::stream_not_found)?.clone();
        let name = parse_name(&assignment.config)?;
        if !complete {
            self.take_stream(&(assignment.account.clone(), name));
            return Ok(MetaReply::Deleted(Box::new(assignment)));
        }
        assignment.restoring = false;
        Ok(self.changed(assignment.replicas.clone(), assignment))
    }

    /// Rejects origins that lead back to the stream, if a stream on the cycle takes from its origin subjects
    /// that it captures itself: those messages would loop forever. Each stream is visited at most twice.
    ///
    /// Origins may be addressed by the cluster's `domain`. The domain is not available when a command is
    /// applied, which must be deterministic, so call this with it before proposing.
    pub fn check_cycle(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        domain: &str,
    ) -> Result<(), ApiError> {
        let mut ahead = vec![(config, false)];
        let mut visited = BTreeSet::new();
        while let Some((stream, goes_round)) = ahead.pop() {
            for (origin, takes_own) in origins(stream, domain) {
                // A stream that sources itself gets all its messages again.
                let goes_round = goes_round || takes_own || origin == stream.name;
                if origin == config.name {
                    if goes_round {
                        return Err(ApiError::stream_invalid_config("detected cycle"));
                    }
                } else if visited.insert((origin, goes_round)) {
                    let known = StreamName::parse(origin).ok().and_then(|name| self.stream(account, &name));
                    ahead.extend(known.map(|known| (&known.config, goes_round)));
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_overlap(
        &self,
        account: &AccountName,
        name: &StreamName,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let Some(captures) = self.captures.get(account) else { return Ok(()) };
        let is_taken = captures.has_collision_with(added(captures, name, config), |other| {
            other != name && !self.is_sibling(account, config, other)
        });
        if is_taken { Err(ApiError::stream_subject_overlap()) } else { Ok(()) }
    }

    /// Rejects subjects that would take too long to compare with those that the account's streams capture and
    /// source, because too many on either side have wildcards. Every node runs those comparisons when it
    /// applies the command, so call this before proposing.
    pub fn check_wildcards(&self, account: &AccountName, config: &StreamConfig) -> Result<(), ApiError> {
        let name = parse_name(config)?;
        let captures = self.captures.get(account);
        let of_captures =
            captures.map_or(0, |captures| captures.comparisons_with(added(captures, &name, config)));
        if of_captures.saturating_add(self.cycle_check_comparisons(account, config)) <= COMPARISONS_MAX {
            return Ok(());
        }
        let why = "too many subjects have wildcards, here or in what the account's streams capture and read";
        Err(ApiError::stream_invalid_config(why))
    }

    /// The number of comparisons that wildcards add to the cycle check, which compares each visited stream's
    /// subjects with its source filters.
    fn cycle_check_comparisons(&self, account: &AccountName, config: &StreamConfig) -> usize {
        let (mut ahead, mut steps) = (vec![config], 0_usize);
        let mut visited = BTreeSet::from([config.name.as_str()]);
        while let Some(stream) = ahead.pop() {
            let subjects = stream.subjects.iter().map(String::as_bytes);
            steps = steps.saturating_add(source_filters(stream).comparisons_with(subjects));
            // An external origin counts as the local stream of the same name. That is rare and can only
            // overestimate.
            let origins = stream.origins();
            for origin in origins.filter(|origin| visited.insert(origin.name.as_str())) {
                let known = StreamName::parse(&origin.name).ok().and_then(|name| self.stream(account, &name));
                ahead.extend(known.map(|known| &known.config));
            }
        }
        steps
    }

    /// Checks that the bytes reserved by the account's streams of this storage type are within its limits.
    pub(super) fn check_reserved(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        limits: &AccountLimits,
    ) -> Result<(), ApiError> {
        limits.check_reserved(
            config.storage,
            self.usage_besides(account, config, |_| true).reserved_with(config),
        )
    }

    /// Whether the node matches these placement tags.
    #[must_use]
    pub fn has_tags(&self, node: NodeId, tags: &[String]) -> bool {
        tags.is_empty() || self.node(node).is_some_and(|node| unmatched(node, tags).is_none())
    }

    /// Whether the cluster has enough nodes, online or not, for a stream's replicas and tags.
    #[must_use]
    pub fn can_place(&self, config: &StreamConfig) -> bool {
        self.can_place_on(config, &self.nodes().map(|node| node.id).collect::<Vec<_>>())
    }

    /// Whether these nodes are enough for a stream's replicas and tags.
    #[must_use]
    pub fn can_place_on(&self, config: &StreamConfig, nodes: &[NodeId]) -> bool {
        let candidates = self.candidates(config.placement.as_ref(), nodes);
        placement::choose(config.replica_count(), &candidates, &self.placement_load()).is_some()
    }

    /// Whether a node gets a replica only if no other node can take it.
    fn is_last_resort(&self, node: &NodeRegistration) -> bool {
        self.level.spares_last_resorts() && node.tags.iter().any(|tag| tag == LAST_RESORT_TAG)
    }

    /// What ranks the candidates for a replica.
    pub(super) fn placement_load(&self) -> Load {
        self.load.sparing(self.nodes().filter(|node| self.is_last_resort(node)).map(|node| node.id).collect())
    }

    /// Nodes that a stream may be placed on.
    pub(crate) fn candidates(&self, placement: Option<&Placement>, alive: &[NodeId]) -> Candidates {
        let tags = placement.map_or(&[][..], |placement| &placement.tags);
        let mut candidates = Candidates::default();
        for node in alive.iter().filter_map(|id| self.nodes.get(id)) {
            if !is_alone(node) && node.tags.iter().any(|tag| tag == EXCLUDED) {
                candidates.excluded = true;
                continue;
            }
            if !is_alone(node) && self.is_drained(node.id) {
                candidates.drained = true;
                continue;
            }
            match unmatched(node, tags) {
                None => drop(candidates.nodes.insert(node.id)),
                Some(tag) => drop(candidates.unmatched.insert(tag.to_owned())),
            }
        }
        // All nodes have the same `unique_tag`. A stream that requests one of its values may have several
        // replicas in that zone.
        let prefixes = self.nodes.values().map(|node| node.unique_tag.as_str());
        let prefix = prefixes.into_iter().find(|prefix| !prefix.is_empty());
        let is_named = |prefix: &&str| tags.iter().any(|tag| tag.to_lowercase().starts_with(prefix));
        if let Some(prefix) = prefix.filter(|prefix| !is_named(prefix)) {
            for node in self.nodes.values().filter(|node| !is_alone(node)) {
                match node.tags.iter().find(|tag| tag.starts_with(prefix)) {
                    Some(zone) => drop(candidates.zones.insert(node.id, zone.clone())),
                    None => drop(candidates.nodes.remove(&node.id)),
                }
            }
        }
        candidates
    }
}

fn is_alone(node: &NodeRegistration) -> bool {
    node.cluster_address.is_empty()
}

/// The first requested tag that the node lacks, or has although it is negated. A standalone node matches all
/// tags.
fn unmatched<'a>(node: &NodeRegistration, tags: &'a [String]) -> Option<&'a str> {
    let has = |tag: &str| node.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    let is_unmatched = |tag: &&str| match tag.strip_prefix('!') {
        Some(unwanted) => has(unwanted),
        None => !has(tag),
    };
    tags.iter().map(String::as_str).find(is_unmatched).filter(|_| !is_alone(node))
}

/// The configured subjects that the stream does not capture yet. The others cannot collide with another
/// stream.
fn added<'a>(
    captures: &'a Trie<StreamName>,
    name: &'a StreamName,
    config: &'a StreamConfig,
) -> impl Iterator<Item = &'a [u8]> {
    let subjects = config.subjects.iter().map(String::as_bytes);
    subjects.filter(move |subject| !captures.get(subject).contains(name))
}

/// The streams of the same account that a stream mirrors or sources, each with whether it takes from them
/// subjects that it captures itself. Subject transforms are not followed.
fn origins<'a>(config: &'a StreamConfig, domain: &str) -> Vec<(&'a str, bool)> {
    let mut own = BTreeSet::from(["", ">"]);
    // Always returning false visits every collision.
    let _ =
        source_filters(config).has_collision_with(config.subjects.iter().map(String::as_bytes), |filter| {
            own.insert(*filter);
            false
        });
    let mirrored = config.mirror.iter().map(|origin| (origin, true));
    let sourced = config.sources.iter().map(|origin| (origin, own.contains(origin.filter_subject.as_str())));
    let near = mirrored.chain(sourced).filter(|(origin, _)| origin.is_near(domain));
    near.map(|(origin, takes_own)| (origin.name.as_str(), takes_own)).collect()
}

/// The filters of a stream's sources, each once.
fn source_filters(config: &StreamConfig) -> Trie<&str> {
    let filters: BTreeSet<&str> =
        config.sources.iter().map(|origin| origin.filter_subject.as_str()).collect();
    let mut sought = Trie::new();
    filters.into_iter().for_each(|filter| sought.insert(filter.as_bytes(), filter));
    sought
}

pub(super) fn parse_name(config: &StreamConfig) -> Result<StreamName, ApiError> {
    StreamName::parse(&config.name).map_err(ApiError::stream_invalid_config)
}

pub(super) fn no_suitable_peers(candidates: &Candidates) -> ApiError {
    let mut error = "no suitable peers for placement".to_owned();
    if candidates.excluded {
        error.push_str(", exclude tag set");
    }
    if candidates.drained {
        error.push_str(", a server is drained (see `levee server drain --undo`)");
    }
    let (unwanted, lacking): (Vec<&str>, Vec<&str>) =
        candidates.unmatched.iter().map(String::as_str).partition(|tag| tag.starts_with('!'));
    for (tags, are) in [(lacking, "not matched"), (unwanted, "excluded")] {
        if !tags.is_empty() {
            let quoted: Vec<_> =
                tags.iter().map(|tag| format!("'{}'", tag.trim_start_matches('!'))).collect();
            error = format!("{error}, tags {are} [{}]", quoted.join(", "));
        }
    }
    ApiError::no_suitable_peers(error)
}
