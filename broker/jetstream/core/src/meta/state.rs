//! The meta group's replicated state, its queries and its stored format.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::ProtectRule;
use levee_protocol::command::Undecodable;
use levee_protocol::command::meta::{NodeRegistration, StreamAssignment};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, GroupId, NodeId, StreamName};
use levee_protocol::subject::Trie;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::audit::AuditLog;
use super::document_rows;
use super::partitions::Records;
use super::placement::Load;
use super::protected::ProtectedNames;
use super::resources::Resources;
use super::site_records::SiteRecords;
use super::usage::Totals;
use crate::rows::{RowKind, StateRow, level_of_row, level_row};

mod invariants;
#[cfg(test)]
mod stored_rows;

/// First byte of every row's value. Persisted: a new layout gets a new number, and old ones stay readable.
const VERSION: u8 = 1;

pub(super) type StreamKey = (AccountName, StreamName);

/// The cluster's streams and nodes, as replicated.
#[derive(Debug)]
pub struct MetaMachine {
    pub(super) level: FeatureLevel,
    pub(super) clock: Timestamp,
    pub(super) next_group: GroupId,
    pub(super) nodes: BTreeMap<NodeId, NodeRegistration>,
    /// Removed nodes. Removal is permanent.
    pub(super) removed: BTreeSet<NodeId>,
    /// Nodes that get no new replicas. Feature level 8.
    pub(super) drained: BTreeSet<NodeId>,
    pub(super) protect_rules: Vec<(AccountName, ProtectRule)>,
    /// Including those of removed nodes.
    pub(super) node_numbers: BTreeMap<NodeId, u32>,
    pub(super) resources: Resources,
    pub(super) site_records: SiteRecords,
    pub(super) protected: ProtectedNames,
    pub(super) partitioned: Records,
    pub(super) audit: AuditLog,
    streams: BTreeMap<AccountName, BTreeMap<StreamName, StreamAssignment>>,
    /// The stream that captures each subject. Derived from `streams`.
    pub(super) captures: BTreeMap<AccountName, Trie<StreamName>>,
    /// Derived from `streams`.
    groups: BTreeMap<GroupId, StreamKey>,
    /// For each name of an origin, an account's mirrors of it, wherever that origin is. Derived from `streams`.
    mirrors: BTreeMap<StreamKey, BTreeSet<StreamName>>,
    /// Derived from `streams`.
    pub(super) load: Load,
    /// Derived from `streams`.
    pub(super) usage: Totals,
    /// For each account, its streams that have sources. Derived from `streams`.
    pub(super) sourcing: BTreeMap<AccountName, BTreeSet<StreamName>>,
    /// Streams that have fewer replicas than configured, or one on a removed node. Derived from `streams` and
    /// `removed`.
    pub(super) under_replicated: BTreeSet<GroupId>,
    touched: Touched,
    pub(super) dirty_counters: bool,
    dirty_nodes: BTreeSet<NodeId>,
    dirty_streams: BTreeSet<StreamKey>,
}

/// Streams that changed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Touched {
    /// Any stream may have changed, including deleted ones.
    All,
    /// The streams of these groups were created, changed or deleted.
    Groups(BTreeSet<GroupId>),
}

/// State that belongs to no single stream or node.
#[derive(Serialize, Deserialize)]
struct Counters {
    clock: i64,
    next_group: GroupId,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    removed: BTreeSet<NodeId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    protect_rules: Vec<(AccountName, ProtectRule)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    node_numbers: Vec<(NodeId, u32)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    drained: BTreeSet<NodeId>,
}

impl Default for MetaMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl MetaMachine {
    /// A cluster without nodes and streams.
    #[must_use]
    pub fn new() -> Self {
        Self {
            level: FeatureLevel::default(),
            clock: Timestamp::ZERO,
            next_group: GroupId::FIRST_STREAM,
            nodes: BTreeMap::new(),
            removed: BTreeSet::new(),
            drained: BTreeSet::new(),
            protect_rules: Vec::new(),
            node_numbers: BTreeMap::new(),
            resources: Resources::default(),
            site_records: SiteRecords::default(),
            protected: ProtectedNames::default(),
            partitioned: Records::default(),
            audit: AuditLog::default(),
            streams: BTreeMap::new(),
            captures: BTreeMap::new(),
            groups: BTreeMap::new(),
            mirrors: BTreeMap::new(),
            load: Load::default(),
            usage: Totals::default(),
            sourcing: BTreeMap::new(),
            under_replicated: BTreeSet::new(),
            touched: Touched::All,
            dirty_counters: false,
            dirty_nodes: BTreeSet::new(),
            dirty_streams: BTreeSet::new(),
        }
    }

    /// The streams of an account in name order, without those that are being restored, which clients do not
    /// see yet.
    pub fn streams(&self, account: &AccountName) -> impl Iterator<Item = &StreamAssignment> {
        let streams = self.streams.get(account).into_iter().flat_map(BTreeMap::values);
        streams.filter(|stream| !stream.restoring)
    }

    /// The streams of an account by name, including those that are being restored.
    pub(super) fn streams_of(
        &self,
        account: &AccountName,
    ) -> impl Iterator<Item = (&StreamName, &StreamAssignment)> {
        self.streams.get(account).into_iter().flatten()
    }

    /// The streams of an account whose names start with `prefix`.
    pub(super) fn streams_with_prefix(
        &self,
        account: &AccountName,
        prefix: String,
    ) -> impl Iterator<Item = &StreamAssignment> + use<'_> {
        let start = self.streams.get(account).zip(StreamName::parse(&prefix).ok());
        let later = start.into_iter().flat_map(|(streams, first)| streams.range(first..));
        later.take_while(move |(name, _)| name.as_str().starts_with(&prefix)).map(|(_, stream)| stream)
    }

    /// The streams of all accounts, including those that are being restored.
    pub fn all_streams(&self) -> impl Iterator<Item = &StreamAssignment> {
        self.streams.values().flat_map(BTreeMap::values)
    }

    /// One stream.
    #[must_use]
    pub fn stream(&self, account: &AccountName, name: &StreamName) -> Option<&StreamAssignment> {
        self.streams.get(account)?.get(name)
    }

    /// The streams of the account that mirror this one.
    pub fn mirrors_of(
        &self,
        account: &AccountName,
        origin: &StreamName,
    ) -> impl Iterator<Item = &StreamAssignment> {
        self.mirrors_by_name(account, origin).filter(|mirror| !has_external_origin(mirror))
    }

    /// An account's mirrors of streams with this name in other accounts, domains or sites.
    pub fn external_mirrors_of(
        &self,
        account: &AccountName,
        origin: &StreamName,
    ) -> impl Iterator<Item = &StreamAssignment> {
        self.mirrors_by_name(account, origin).filter(|mirror| has_external_origin(mirror))
    }

    fn mirrors_by_name(
        &self,
        account: &AccountName,
        origin: &StreamName,
    ) -> impl Iterator<Item = &StreamAssignment> {
        // Avoids building the key if there are no mirrors.
        let key = (!self.mirrors.is_empty()).then(|| (account.clone(), origin.clone()));
        let names = key.and_then(|key| self.mirrors.get(&key)).into_iter().flatten();
        names.filter_map(|name| self.stream(account, name))
    }

    /// The stream that a group holds.
    #[must_use]
    pub fn stream_of_group(&self, group: GroupId) -> Option<&StreamAssignment> {
        self.groups.get(&group).and_then(|(account, name)| self.stream(account, name))
    }

    /// The stream of this account that captures messages of this subject.
    #[must_use]
    pub fn stream_for_subject(&self, account: &AccountName, subject: &[u8]) -> Option<&StreamAssignment> {
        let mut name = None;
        self.captures.get(account)?.for_each_match(subject, |stream| name = Some(stream));
        self.stream(account, name?)
    }

    /// Every node that was ever registered and not removed, in order of their ids.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRegistration> {
        self.nodes.values()
    }

    /// One node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeRegistration> {
        self.nodes.get(&id)
    }

    /// Whether the node was removed from the cluster.
    #[must_use]
    pub fn was_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// Whether the node gets no new replicas because it was drained.
    #[must_use]
    pub fn is_drained(&self, id: NodeId) -> bool {
        self.drained.contains(&id)
    }

    pub(super) fn set_drained(&mut self, id: NodeId, is_drained: bool) {
        self.dirty_counters |= if is_drained { self.drained.insert(id) } else { self.drained.remove(&id) };
    }

    /// Whether this group id was ever allocated. If it has no stream now, that stream was deleted.
    #[must_use]
    pub fn was_allocated(&self, group: GroupId) -> bool {
        group < self.next_group
    }

    /// The group of the stream that is created next.
    #[must_use]
    pub fn next_group(&self) -> GroupId {
        self.next_group
    }

    /// How many streams were ever deleted.
    #[must_use]
    pub fn deleted_streams(&self) -> u64 {
        (self.next_group.0 - GroupId::FIRST_STREAM.0).saturating_sub(self.groups.len() as u64)
    }

    /// Streams that changed since this was last called.
    pub fn take_touched(&mut self) -> Touched {
        std::mem::replace(&mut self.touched, Touched::Groups(BTreeSet::new()))
    }

    fn touch(&mut self, group: GroupId) {
        if let Touched::Groups(groups) = &mut self.touched {
            groups.insert(group);
        }
    }

    /// Adds or replaces a stream.
    pub(super) fn put_stream(&mut self, assignment: StreamAssignment, name: &StreamName) {
        let key = (assignment.account.clone(), name.clone());
        self.take_stream(&key);
        debug_assert!(self.was_allocated(assignment.group), "a stream's group is never allocated again");
        debug_assert!(!self.groups.contains_key(&assignment.group), "no two streams share a group");
        self.index(&key, &assignment);
        self.touch(assignment.group);
        self.streams.entry(key.0.clone()).or_default().insert(key.1.clone(), assignment);
        self.dirty_streams.insert(key);
    }

    /// Replaces the assignment of an existing stream.
    pub(super) fn replace_stream(&mut self, assignment: StreamAssignment) {
        if let Some((_, name)) = self.groups.get(&assignment.group).cloned() {
            self.put_stream(assignment, &name);
        }
    }

    pub(super) fn take_stream(&mut self, key: &StreamKey) -> Option<StreamAssignment> {
        let assignment = self.streams.get_mut(&key.0)?.remove(&key.1)?;
        self.groups.remove(&assignment.group);
        self.partitioned.touch(&assignment);
        self.under_replicated.remove(&assignment.group);
        if let Some(origin) = mirrored(&assignment) {
            let origin = (key.0.clone(), origin);
            if let Some(names) = self.mirrors.get_mut(&origin) {
                names.remove(&key.1);
                if names.is_empty() {
                    self.mirrors.remove(&origin);
                }
            }
        }
        self.load.remove(&assignment.replicas);
        self.usage.remove(&assignment);
        if let Some(names) = self.sourcing.get_mut(&key.0) {
            names.remove(&key.1);
        }
        self.touch(assignment.group);
        if let Some(captures) = self.captures.get_mut(&key.0) {
            for subject in &assignment.config.subjects {
                captures.remove(subject.as_bytes(), |name| *name == key.1);
            }
        }
        self.dirty_streams.insert(key.clone());
        Some(assignment)
    }

    pub(super) fn put_node(&mut self, node: NodeRegistration) {
        self.dirty_nodes.insert(node.id);
        self.nodes.insert(node.id, node);
    }

    /// Removes a node permanently. Returns false if it is not known.
    pub(super) fn take_node(&mut self, id: NodeId) -> bool {
        let known = self.nodes.remove(&id).is_some();
        if known {
            self.dirty_nodes.insert(id);
            self.removed.insert(id);
            self.drained.remove(&id);
            self.dirty_counters = true;
        }
        known
    }

    /// Allocates the group id of a new stream. Ids are never reused.
    pub(super) fn allocate_group(&mut self) -> GroupId {
        let group = self.next_group;
        self.next_group = GroupId(group.0 + 1);
        self.dirty_counters = true;
        group
    }

    /// The rows that changed since this was last called.
    pub fn dirty_rows(&mut self) -> Vec<StateRow> {
        let mut rows = self.resources.dirty_rows();
        rows.extend(self.site_records.dirty_rows());
        rows.extend(self.protected.dirty_rows());
        rows.extend(self.partitioned.dirty_rows());
        rows.extend(self.audit.dirty_rows());
        let streams = std::mem::take(&mut self.dirty_streams);
        let nodes = std::mem::take(&mut self.dirty_nodes);
        if std::mem::take(&mut self.dirty_counters) || !streams.is_empty() || !nodes.is_empty() {
            rows.push(self.counters_row());
            rows.extend(level_row(self.level));
        }
        rows.extend(streams.iter().map(|key| match self.stream(&key.0, &key.1) {
            Some(assignment) => stream_row(key, assignment),
            None => StateRow::delete(RowKind::MetaStream, &stream_row_key(key)),
        }));
        rows.extend(nodes.iter().map(|id| match self.nodes.get(id) {
            Some(node) => node_row(node),
            None => StateRow::delete(RowKind::MetaNode, &id.0.to_be_bytes()),
        }));
        rows
    }

    /// All rows.
    #[must_use]
    pub fn all_rows(&self) -> Vec<StateRow> {
        let mut rows = vec![self.counters_row()];
        rows.extend(level_row(self.level));
        for (account, streams) in &self.streams {
            rows.extend(
                streams.iter().map(|(name, stream)| stream_row(&(account.clone(), name.clone()), stream)),
            );
        }
        rows.extend(self.nodes.values().map(node_row));
        rows.extend(self.resources.all_rows());
        rows.extend(self.site_records.all_rows());
        rows.extend(self.protected.all_rows());
        rows.extend(self.partitioned.all_rows(self.level));
        rows.extend(self.audit.all_rows());
        rows
    }

    /// Rebuilds the machine from its rows.
    pub fn load(rows: impl Iterator<Item = StateRow>) -> Result<Self, Undecodable> {
        let mut machine = Self::new();
        for row in rows {
            let Some(value) = row.value else { continue };
            match row.kind {
                RowKind::Meta => {
                    let counters: Counters = from_value(row.kind, &value)?;
                    machine.clock = Timestamp(counters.clock);
                    machine.next_group = counters.next_group;
                    machine.removed = counters.removed;
                    machine.drained = counters.drained;
                    machine.protect_rules = counters.protect_rules;
                    machine.node_numbers = counters.node_numbers.into_iter().collect();
                }
                RowKind::Level => machine.level = level_of_row(&value)?,
                RowKind::MetaStream => {
                    let assignment: StreamAssignment = from_value(row.kind, &value)?;
                    let name = StreamName::parse(&assignment.config.name)
                        .map_err(|error| Undecodable(format!("stream assignment: {error}")))?;
                    let key = (assignment.account.clone(), name);
                    machine.index(&key, &assignment);
                    machine.streams.entry(key.0).or_default().insert(key.1, assignment);
                }
                RowKind::MetaNode => {
                    let node: NodeRegistration = from_value(row.kind, &value)?;
                    machine.nodes.insert(node.id, node);
                }
                RowKind::MetaResource => document_rows::load(&mut machine, &value)?,
                RowKind::MetaPartitioned => machine.partitioned.insert(from_value(row.kind, &value)?),
                RowKind::MetaAudit => drop(machine.audit.records.insert(from_value(row.kind, &value)?)),
                RowKind::State
                | RowKind::Subject
                | RowKind::Consumer
                | RowKind::ConsumerProgress
                | RowKind::Dedup
                | RowKind::Deleted
                | RowKind::Expiry
                | RowKind::Exempt
                | RowKind::Overdue
                | RowKind::Marker
                | RowKind::Schedule
                | RowKind::Source
                | RowKind::Site
                | RowKind::ParkedConsumer
                | RowKind::DeferredRemoval
                | RowKind::LateArrival
                | RowKind::Tier
                | RowKind::TierObject
                | RowKind::Producer
                | RowKind::TimeSpan
                | RowKind::Transaction
                | RowKind::TransactionEnd
                | RowKind::SubjectPage => {
                    return Err(Undecodable(format!("{:?} row in the meta group", row.kind)));
                }
            }
        }
        machine.refresh_partitioned();
        machine.partitioned.mark_clean();
        let lacking = machine.all_streams().filter(|stream| machine.lacks_replicas(stream));
        machine.under_replicated = lacking.map(|stream| stream.group).collect();
        let highest = machine.groups.last_key_value().map_or(GroupId(0), |(group, _)| *group);
        if highest >= machine.next_group {
            return Err(Undecodable(format!("group {highest} is in use and would be given out again")));
        }
        Ok(machine)
    }

    fn index(&mut self, key: &StreamKey, assignment: &StreamAssignment) {
        self.groups.insert(assignment.group, key.clone());
        self.partitioned.touch(assignment);
        if let Some(origin) = mirrored(assignment) {
            self.mirrors.entry((key.0.clone(), origin)).or_default().insert(key.1.clone());
        }
        self.load.add(&assignment.replicas);
        self.usage.add(assignment);
        if !assignment.config.sources.is_empty() {
            self.sourcing.entry(key.0.clone()).or_default().insert(key.1.clone());
        }
        if self.lacks_replicas(assignment) {
            self.under_replicated.insert(assignment.group);
        }
        let captures = self.captures.entry(key.0.clone()).or_default();
        for subject in &assignment.config.subjects {
            captures.insert(subject.as_bytes(), key.1.clone());
        }
    }

    fn counters_row(&self) -> StateRow {
        let counters = Counters {
            clock: self.clock.0,
            next_group: self.next_group,
            removed: self.removed.clone(),
            drained: self.drained.clone(),
            protect_rules: self.protect_rules.clone(),
            node_numbers: self.node_numbers.clone().into_iter().collect(),
        };
        StateRow::put(RowKind::Meta, &[], to_value(&counters))
    }
}

/// The stream of the same account that this one mirrors.
fn mirrored(assignment: &StreamAssignment) -> Option<StreamName> {
    StreamName::parse(&assignment.config.mirror.as_ref()?.name).ok()
}

fn has_external_origin(assignment: &StreamAssignment) -> bool {
    assignment.config.mirror.as_ref().is_some_and(|origin| origin.external.is_some())
}

fn stream_row(key: &StreamKey, assignment: &StreamAssignment) -> StateRow {
    StateRow::put(RowKind::MetaStream, &stream_row_key(key), to_value(assignment))
}

/// Names contain no control characters, so a zero byte separates the account from the stream name.
fn stream_row_key((account, name): &StreamKey) -> Vec<u8> {
    [account.as_str().as_bytes(), b"\0", name.as_str().as_bytes()].concat()
}

fn node_row(node: &NodeRegistration) -> StateRow {
    StateRow::put(RowKind::MetaNode, &node.id.0.to_be_bytes(), to_value(node))
}

pub(super) fn to_value(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, value).expect("these structures have only string keys");
    bytes
}

pub(super) fn from_value<'a, T: Deserialize<'a>>(kind: RowKind, bytes: &'a [u8]) -> Result<T, Undecodable> {
    match bytes.split_first() {
        Some((&VERSION, json)) => {
            serde_json::from_slice(json).map_err(|error| Undecodable(format!("{kind:?} row: {error}")))
        }
        Some((version, _)) => Err(Undecodable(format!(
            "{kind:?} row has unknown version {version}; it may come from a newer release"
        ))),
        None => Err(Undecodable(format!("{kind:?} row is empty"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The row is one of the first release and must not change.
    #[test]
    fn stored_names_are_pinned() {
        let row = [&[VERSION], &br#"{"clock":1,"next_group":17,"removed":[2]}"#[..]].concat();

        assert_eq!(to_value(&from_value::<Counters>(RowKind::Meta, &row).unwrap()), row);
    }
}
