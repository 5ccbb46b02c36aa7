//! Meta's one record of each partitioned stream (broker/design/partitions.md).
//!
//! Partitions are created, deleted and given roles singly too, so the record is brought up to date after every command that
//! changed one. This is the only place in meta that finds partitions by their names.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StreamConfig;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{PartitionName, whole_config};
use serde::{Deserialize, Serialize};

use crate::meta::MetaMachine;
use crate::meta::state::to_value;
use crate::old_rules::{Rules, partition_of};
use crate::rows::{RowKind, StateRow};

/// A stream whose messages are spread over several Raft groups. It exists as long as one of them does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartitionedStream {
    /// The owning account.
    pub account: AccountName,
    /// Its name, its count of partitions, its role between sites, and what all partitions have in common.
    pub config: StreamConfig,
    /// When its oldest partition was created.
    pub created: Timestamp,
    /// Its partitions by index. One is missing if it was deleted by its own name, or is not copied or restored yet.
    pub groups: Vec<Option<GroupId>>,
    /// The partitions whose configuration or role is not the stream's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub differing: Vec<u32>,
    /// The highest group that it began with. Later partitions were added to a stream that may have had consumers.
    #[serde(default)]
    pub last_original: Option<GroupId>,
}

impl PartitionedStream {
    fn new(account: AccountName, created: Timestamp, last_original: Option<GroupId>) -> Self {
        Self {
            account,
            config: StreamConfig::default(),
            created,
            groups: Vec::new(),
            differing: Vec::new(),
            last_original,
        }
    }

    /// The name without a partition's suffix.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// How many partitions it has, including missing ones.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.groups.len() as u32
    }

    /// The indexes of the missing partitions.
    pub fn missing(&self) -> impl Iterator<Item = u32> {
        (0..).zip(&self.groups).filter(|(_, group)| group.is_none()).map(|(index, _)| index)
    }
}

type Key = (AccountName, String);

/// All records. Below feature level 4 they are not stored, and so hold nothing but what the partitions imply.
#[derive(Debug, Default)]
pub(in crate::meta) struct Records {
    streams: BTreeMap<AccountName, BTreeMap<String, PartitionedStream>>,
    /// Those whose partitions the current command has changed.
    stale: BTreeSet<Key>,
    dirty: BTreeSet<Key>,
}

impl Records {
    /// Notes that a stream was added or removed, in case it is a partition.
    pub(in crate::meta) fn touch(&mut self, stream: &StreamAssignment) {
        self.stale.extend(partition_of(stream).map(|own| (stream.account.clone(), own.stream.to_owned())));
    }

    pub(in crate::meta) fn insert(&mut self, stream: PartitionedStream) {
        self.streams.entry(stream.account.clone()).or_default().insert(stream.name().to_owned(), stream);
    }

    fn get(&self, account: &AccountName, name: &str) -> Option<&PartitionedStream> {
        self.streams.get(account)?.get(name)
    }

    fn all(&self) -> impl Iterator<Item = &PartitionedStream> {
        self.streams.values().flat_map(BTreeMap::values)
    }

    pub(in crate::meta) fn mark_clean(&mut self) {
        self.dirty.clear();
    }

    pub(in crate::meta) fn dirty_rows(&mut self) -> Vec<StateRow> {
        let row_of = |(account, name): Key| match self.get(&account, &name) {
            Some(stream) => row(stream),
            None => StateRow::delete(RowKind::MetaPartitioned, &row_key(&account, &name)),
        };
        let rows = self.dirty.iter().cloned().map(row_of).collect();
        self.mark_clean();
        rows
    }

    pub(in crate::meta) fn all_rows(&self, level: FeatureLevel) -> impl Iterator<Item = StateRow> {
        self.all().filter(move |_| level.stores_partitioned_streams()).map(row)
    }
}

fn row(stream: &PartitionedStream) -> StateRow {
    StateRow::put(RowKind::MetaPartitioned, &row_key(&stream.account, stream.name()), to_value(stream))
}

fn row_key(account: &AccountName, name: &str) -> Vec<u8> {
    [account.as_str().as_bytes(), b"\0", name.as_bytes()].concat()
}

impl MetaMachine {
    /// One partitioned stream.
    #[must_use]
    pub fn partitioned(&self, account: &AccountName, name: &str) -> Option<&PartitionedStream> {
        self.partitioned.get(account, name)
    }

    /// The stream of which this one is a partition.
    #[must_use]
    pub fn partitioned_of(&self, stream: &StreamAssignment) -> Option<&PartitionedStream> {
        self.partitioned(&stream.account, partition_of(stream)?.stream)
    }

    /// The partitioned streams of all accounts.
    pub fn all_partitioned(&self) -> impl Iterator<Item = &PartitionedStream> {
        self.partitioned.all()
    }

    /// The existing partitions of a stream by index. None if it is not partitioned.
    pub fn partitions<'a>(
        &'a self,
        account: &AccountName,
        name: &str,
    ) -> impl Iterator<Item = &'a StreamAssignment> + use<'a> {
        let groups = self.partitioned(account, name).into_iter().flat_map(|stream| &stream.groups);
        groups.filter_map(|group| self.stream_of_group((*group)?))
    }

    /// The configuration of the stream, partition or partitioned stream with this name.
    #[must_use]
    pub fn whole_config(&self, account: &AccountName, name: &str) -> Option<&StreamConfig> {
        let single = StreamName::parse(name).ok().and_then(|name| self.stream(account, &name));
        single.map(|stream| &stream.config).or_else(|| Some(&self.partitioned(account, name)?.config))
    }

    /// A record for a command to change. `None` below feature level 4, where a change would not be stored.
    pub(in crate::meta) fn partitioned_mut(
        &mut self,
        account: &AccountName,
        name: &str,
    ) -> Option<&mut PartitionedStream> {
        let Records { streams, dirty, .. } = &mut self.partitioned;
        let stream =
            streams.get_mut(account)?.get_mut(name).filter(|_| self.level.stores_partitioned_streams())?;
        dirty.insert((account.clone(), name.to_owned()));
        Some(stream)
    }

    /// Brings the records of changed partitions up to date. Raising the feature level changes all of them, and so stores the
    /// records of an earlier release's partitions.
    pub(in crate::meta) fn refresh_partitioned(&mut self) {
        for (account, name) in std::mem::take(&mut self.partitioned.stale) {
            let old = self.partitioned.streams.get_mut(&account).and_then(|streams| streams.remove(&name));
            let is_stored = self.level.stores_partitioned_streams();
            if let Some(stream) = self.refreshed(&account, &name, old.filter(|_| is_stored)) {
                self.partitioned.insert(stream);
            }
            self.partitioned.dirty.extend(is_stored.then_some((account, name)));
        }
    }

    fn refreshed(
        &self,
        account: &AccountName,
        name: &str,
        old: Option<PartitionedStream>,
    ) -> Option<PartitionedStream> {
        let partitions: BTreeMap<u32, &StreamAssignment> = self
            .streams_with_prefix(account, PartitionName::prefix(name))
            .filter_map(|one| Some((partition_of(one).filter(|own| own.stream == name)?.index, one)))
            .collect();
        let config = whole_config(partitions.values().map(|one| &one.config))?;
        let created = partitions.values().map(|one| one.created).min()?;
        let differs = |one: &StreamAssignment| {
            let mut own = one.config.whole();
            // A partition that was restored singly may be from before the id was pinned.
            own.set_topic_born(config.topic_born());
            own != config
        };
        let last = partitions.values().map(|one| one.group).max();
        let mut stream = old.unwrap_or_else(|| PartitionedStream::new(account.clone(), created, last));
        stream.groups =
            (0..config.partition_count()).map(|index| Some(partitions.get(&index)?.group)).collect();
        stream.differing =
            partitions.iter().filter(|(_, one)| differs(one)).map(|(index, _)| *index).collect();
        stream.config = config;
        Some(stream)
    }
}
