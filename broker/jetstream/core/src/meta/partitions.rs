//! Partitioned streams. The commands for a stream act on all its partitions at once if they have its name. Feature level 3.

use levee_protocol::api::{AccountLimits, ApiError, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{KeyRule, PARTITIONS_KEY, partition_name};

use super::streams::parse_name;
use super::{MetaMachine, MetaReply};

impl MetaMachine {
    /// The existing partitions of a stream, in the order of their names. None if it is not partitioned.
    pub fn partitions<'a>(
        &'a self,
        account: &AccountName,
        stream: &'a str,
    ) -> impl Iterator<Item = &'a StreamAssignment> + use<'a> {
        let candidates = self.streams_with_prefix(account, format!("{stream}~"));
        candidates.filter(move |one| one.partition().is_some_and(|partition| partition.stream == stream))
    }

    /// Whether a create or an update with this configuration concerns all partitions of a stream.
    #[must_use]
    pub fn is_for_partitions(&self, account: &AccountName, config: &StreamConfig) -> bool {
        let count = |config: &StreamConfig| config.partition_count();
        self.level >= FeatureLevel::V3
            && match parse_name(config).ok().and_then(|name| self.stream(account, &name)) {
                // An earlier release stored the count as ordinary metadata.
                Some(plain) => config.is_partitioned() && count(&plain.config) != count(config),
                None => config.is_partitioned() || self.partitions(account, &config.name).next().is_some(),
            }
    }

    /// Whether another stream may capture the same subjects, because both are partitions of one.
    pub(super) fn is_sibling(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        other: &StreamName,
    ) -> bool {
        let others = || self.stream(account, other)?.partition();
        config.partition().is_some_and(|own| others().is_some_and(|other| other.stream == own.stream))
    }

    /// Refuses a single partition that would route differently from the others, or hide behind a stream of their name.
    pub(super) fn check_partition(
        &self,
        account: &AccountName,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let existing = self.stream(account, &parse_name(config)?).and_then(StreamAssignment::partition);
        let Some(own) = existing.or_else(|| config.partition()).filter(|_| self.level >= FeatureLevel::V3)
        else {
            return Ok(());
        };
        if StreamName::parse(own.stream).is_ok_and(|name| self.stream(account, &name).is_some()) {
            return Err(ApiError::stream_name_exists());
        }
        let routing =
            |config: &StreamConfig| (config.subjects.clone(), config.partition_count(), KeyRule::of(config));
        let origin = self.partitions(account, own.stream).find(|one| one.config.mirror.is_none());
        if config.mirror.is_none() && origin.is_some_and(|origin| routing(&origin.config) != routing(config))
        {
            return Err(ApiError::stream_invalid_config(format_args!(
                "all partitions have the same subjects, count and key; update the stream {} instead",
                own.stream
            )));
        }
        Ok(())
    }

    pub(super) fn create_partitions(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        placing: (&[NodeId], &AccountLimits),
    ) -> Result<MetaReply, ApiError> {
        if !config.is_partitioned() || self.stream(account, &parse_name(config)?).is_some() {
            return Err(ApiError::stream_name_exists());
        }
        self.change_partitions(account, config, |meta, _, partition| {
            meta.create_stream(meta.clock, account, partition, placing, false)
        })
    }

    /// Updates the partitions that exist, and creates the others. A plain stream becomes the first.
    pub(super) fn update_partitions(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        (alive, limits): (&[NodeId], &AccountLimits),
    ) -> Result<MetaReply, ApiError> {
        let name = parse_name(config)?;
        self.check_growth(account, &name, config)?;
        self.change_partitions(account, config, |meta, partition_name, partition| {
            if let Some(mut plain) = meta.take_stream(&(account.clone(), name.clone())) {
                plain.config.name.clone_from(&partition.name);
                meta.put_stream(plain, partition_name);
            }
            match meta.stream(account, partition_name) {
                Some(_) => meta.update_stream(now, account, partition, (alive, None, limits)),
                None => meta.create_stream(meta.clock, account, partition, (alive, limits), false),
            }
        })
    }

    fn check_growth(
        &self,
        account: &AccountName,
        name: &StreamName,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let refuse = |why: String| Err(ApiError::stream_invalid_config(why));
        let plain = self.stream(account, name);
        let existing =
            || plain.into_iter().chain(self.partitions(account, &config.name)).map(|one| &one.config);
        let count =
            existing().map(StreamConfig::partition_count).max().ok_or_else(ApiError::stream_not_found)?;
        if let Some(site) = existing().find_map(StreamConfig::standby_of) {
            return Err(ApiError::stream_is_standby(site));
        }
        if config.partition_count() < count {
            return refuse(format!("the stream has {count} partitions, and {PARTITIONS_KEY} can only grow"));
        }
        let reads_it = |other: &&StreamAssignment| {
            let mut origins = other.config.mirror.iter().chain(&other.config.sources);
            origins.any(|origin| origin.name == config.name && origin.external.is_none())
        };
        match plain.and_then(|_| self.streams(account).find(reads_it)) {
            Some(reader) => {
                refuse(format!("partitioning renames the stream, and {} reads it", reader.config.name))
            }
            None => Ok(()),
        }
    }

    /// Calls `change` with the name and configuration of each partition, and undoes everything if one call fails.
    fn change_partitions(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        mut change: impl FnMut(&mut Self, &StreamName, &StreamConfig) -> Result<MetaReply, ApiError>,
    ) -> Result<MetaReply, ApiError> {
        let names = (0..config.partition_count())
            .map(|index| StreamName::parse(&partition_name(&config.name, index)));
        let names: Vec<StreamName> =
            names.collect::<Result<_, _>>().map_err(ApiError::stream_invalid_config)?;
        let current = |meta: &Self| {
            names.iter().filter_map(|name| meta.stream(account, name).cloned()).collect::<Vec<_>>()
        };
        let (plain, before) = (self.stream(account, &parse_name(config)?).cloned(), current(self));
        if before.iter().any(|one| plain.is_some() || one.partition().is_none()) {
            return Err(ApiError::stream_name_exists());
        }
        let changed = names.iter().try_for_each(|name| {
            change(self, name, &StreamConfig { name: name.as_str().to_owned(), ..config.clone() }).map(drop)
        });
        if changed.is_err() {
            names.iter().for_each(|name| drop(self.take_stream(&(account.clone(), name.clone()))));
            for stream in before.into_iter().chain(plain) {
                let name = parse_name(&stream.config)?;
                self.put_stream(stream, &name);
            }
        }
        changed.map(|()| MetaReply::Partitions(current(self)))
    }

    pub(super) fn delete_partitions(
        &mut self,
        account: &AccountName,
        name: &StreamName,
    ) -> Result<MetaReply, ApiError> {
        let deleted: Vec<StreamAssignment> = self.partitions(account, name.as_str()).cloned().collect();
        for partition in &deleted {
            self.take_stream(&(account.clone(), parse_name(&partition.config)?));
        }
        if deleted.is_empty() {
            Err(ApiError::stream_not_found())
        } else {
            Ok(MetaReply::Partitions(deleted))
        }
    }
}
