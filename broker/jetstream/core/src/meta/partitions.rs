//! Partitioned streams. The commands for a stream act on all its partitions at once if they have its name. Feature level 3.

mod record;
mod roles;
mod sources;
#[cfg(test)]
mod tests;

use levee_protocol::api::{AccountLimits, ApiError, StreamConfig, StreamSource};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{self, KeyRule};

pub use self::record::PartitionedStream;
pub(super) use self::record::Records;
use super::streams::parse_name;
use super::{MetaMachine, MetaReply};
use crate::old_rules::{Rules, partition_of};

impl MetaMachine {
    /// Whether a create or an update with this configuration concerns all partitions of a stream.
    #[must_use]
    pub fn is_for_partitions(&self, account: &AccountName, config: &StreamConfig) -> bool {
        let count = |config: &StreamConfig| config.partition_count();
        self.level.has_partitions()
            && match parse_name(config).ok().and_then(|name| self.stream(account, &name)) {
                // An earlier release stored the count as ordinary metadata.
                Some(plain) => config.is_partitioned() && count(&plain.config) != count(config),
                None => config.is_partitioned() || self.partitioned(account, &config.name).is_some(),
            }
    }

    /// Whether another stream may capture the same subjects, because both are partitions of one.
    pub(super) fn is_sibling(
        &self,
        account: &AccountName,
        config: &StreamConfig,
        other: &StreamName,
    ) -> bool {
        let others = || partition_of(self.stream(account, other)?);
        config.partition().is_some_and(|own| others().is_some_and(|other| other.stream == own.stream))
    }

    /// The partitioned stream that an update through the name of one of its partitions changes. Standbys and changes of role
    /// are not included, because each partition follows its own origin.
    #[must_use]
    pub fn updated_through(
        &self,
        account: &AccountName,
        config: &StreamConfig,
    ) -> Option<&PartitionedStream> {
        let partition = self.visible_stream(account, &parse_name(config).ok()?).ok()?;
        let stays_origin = partition.config.mirror.is_none() && config.mirror.is_none();
        self.partitioned_of(partition).filter(|_| stays_origin && self.level.partitions_share_config())
    }

    /// Creates a plain stream, or one partition by its own name.
    pub(super) fn create_single(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        limits: &AccountLimits,
        restoring: bool,
    ) -> Result<MetaReply, ApiError> {
        self.check_partition(account, config)?;
        // An archive and another site have the configuration of their time, and a difference is then reported.
        let is_new_origin = self.level.partitions_share_config() && !restoring && config.mirror.is_none();
        let whole = config
            .partition()
            .filter(|_| is_new_origin)
            .and_then(|own| self.partitioned(account, own.stream));
        let Some(whole) = whole else {
            return self.create_stream(now, account, config, alive, limits, restoring);
        };
        let config = self.as_stored(account, config);
        if config.whole() != whole.config && self.stream(account, &parse_name(&config)?).is_none() {
            return Err(ApiError::stream_invalid_config(format_args!(
                "all partitions have the same configuration; update the stream {} to create its missing ones",
                whole.name()
            )));
        }
        self.create_partition(account, &config, alive, limits)
    }

    /// Updates a plain stream, or a partitioned one through the name of a partition.
    pub(super) fn update_single(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        leader: Option<NodeId>,
        limits: &AccountLimits,
    ) -> Result<MetaReply, ApiError> {
        self.check_partition(account, config)?;
        let Some(whole) = self.updated_through(account, config) else {
            return self.update_stream(now, account, config, alive, leader, limits);
        };
        let config = self.as_stored(account, config);
        if self.whole_config(account, &config.name) == Some(&config) {
            return self.update_stream(now, account, &config, alive, leader, limits);
        }
        if !whole.differing.is_empty() {
            // The request is based on one partition, and might shorten the retention of the others.
            return Err(ApiError::stream_invalid_config(format_args!(
                "the partitions differ in their configurations; update the stream {} instead",
                whole.name()
            )));
        }
        self.change_partitions(account, &config.whole(), |meta, name, partition| {
            match meta.visible_stream(account, name).is_ok() {
                true => meta.update_stream(now, account, partition, alive, None, limits).map(drop),
                false => Ok(()),
            }
        })
    }

    /// A requested configuration of a partitioned stream or a partition, with the metadata that the server maintains.
    fn as_stored(&self, account: &AccountName, config: &StreamConfig) -> StreamConfig {
        let mut stored = config.clone();
        stored.store_metadata();
        if self.level.stores_partitioned_streams() {
            let whole = self.partitioned(account, config.whole_name());
            stored.set_topic_born(whole.and_then(|whole| whole.config.topic_born()));
        }
        stored
    }

    /// Refuses a single partition that would route differently from the others, or hide behind a stream of their name.
    fn check_partition(&self, account: &AccountName, config: &StreamConfig) -> Result<(), ApiError> {
        let existing = self.stream(account, &parse_name(config)?).and_then(partition_of);
        let Some(own) = existing.or_else(|| config.partition()).filter(|_| self.level.has_partitions())
        else {
            return Ok(());
        };
        if StreamName::parse(own.stream).is_ok_and(|name| self.stream(account, &name).is_some()) {
            return Err(ApiError::stream_name_exists());
        }
        self.check_shared_role(account, config)?;
        let routing =
            |config: &StreamConfig| (config.subjects.clone(), config.partition_count(), KeyRule::of(config));
        // Below feature level 4 partitions can differ, and every release must pick the same one.
        let origins = self.partitions(account, own.stream).filter(|one| one.config.mirror.is_none());
        let origin = origins.min_by(|one, other| one.config.name.cmp(&other.config.name));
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
        alive: &[NodeId],
        limits: &AccountLimits,
    ) -> Result<MetaReply, ApiError> {
        if !config.is_partitioned() || self.stream(account, &parse_name(config)?).is_some() {
            return Err(ApiError::stream_name_exists());
        }
        let mut config = self.as_stored(account, config);
        if self.level.stamps_new_topics() && self.partitioned(account, &config.name).is_none() {
            // The first partition is about to be created at this time.
            config.set_topic_born(Some(self.clock.0));
        }
        self.change_partitions(account, &config, |meta, _, partition| {
            meta.create_partition(account, partition, alive, limits).map(drop)
        })
    }

    /// Creates a partition that takes publishes, unless it exists.
    fn create_partition(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        limits: &AccountLimits,
    ) -> Result<MetaReply, ApiError> {
        self.create_stream(self.clock, account, config, alive, limits, false)
    }

    /// Updates the partitions that exist, and creates the others. A plain stream becomes the first.
    pub(super) fn update_partitions(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        config: &StreamConfig,
        alive: &[NodeId],
        limits: &AccountLimits,
    ) -> Result<MetaReply, ApiError> {
        let name = parse_name(config)?;
        self.check_growth(account, &name, config)?;
        self.change_partitions(
            account,
            &self.as_stored(account, config),
            |meta, partition_name, partition| {
                if let Some(mut plain) = meta.take_stream(&(account.clone(), name.clone())) {
                    plain.config.name.clone_from(&partition.name);
                    meta.put_stream(plain, partition_name);
                }
                match meta.stream(account, partition_name) {
                    Some(_) => meta.update_stream(now, account, partition, alive, None, limits).map(drop),
                    None => meta.create_partition(account, partition, alive, limits).map(drop),
                }
            },
        )
    }

    fn check_growth(
        &self,
        account: &AccountName,
        name: &StreamName,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let plain = self.stream(account, name);
        let existing =
            || plain.into_iter().chain(self.partitions(account, &config.name)).map(|one| &one.config);
        let count =
            existing().map(StreamConfig::partition_count).max().ok_or_else(ApiError::stream_not_found)?;
        if let Some(site) = existing().find_map(StreamConfig::standby_of) {
            return Err(ApiError::stream_is_standby(site));
        }
        topic::check_count(count, config)?;
        if self.partitions(account, &config.name).count() < config.partition_count() as usize {
            self.check_not_fenced(account, &config.name)?;
        }
        // Apply does not know the cluster's domain, so the request was checked for the origins that name it.
        plain.map_or(Ok(()), |_| self.check_unread(account, &config.name, |origin| origin.external.is_none()))
    }

    /// Fails if a stream of the account reads the one that partitioning would rename. `counts` selects among the origins.
    pub fn check_unread(
        &self,
        account: &AccountName,
        name: &str,
        counts: impl Fn(&StreamSource) -> bool,
    ) -> Result<(), ApiError> {
        let reads_it = |other: &&StreamAssignment| {
            other.config.origins().any(|origin| origin.name == name && counts(origin))
        };
        match self.streams(account).find(reads_it) {
            Some(reader) => Err(ApiError::stream_invalid_config(format_args!(
                "partitioning renames the stream, and {} reads it",
                reader.config.name
            ))),
            None => Ok(()),
        }
    }

    /// Calls `change` with the name and configuration of each partition, and undoes everything if one call fails.
    fn change_partitions(
        &mut self,
        account: &AccountName,
        config: &StreamConfig,
        mut change: impl FnMut(&mut Self, &StreamName, &StreamConfig) -> Result<(), ApiError>,
    ) -> Result<MetaReply, ApiError> {
        let names = (0..config.partition_count())
            .map(|index| StreamName::parse(&topic::partition_name(&config.name, index)));
        let names: Vec<StreamName> =
            names.collect::<Result<_, _>>().map_err(ApiError::stream_invalid_config)?;
        let current = |meta: &Self| {
            names.iter().filter_map(|name| meta.stream(account, name).cloned()).collect::<Vec<_>>()
        };
        let (plain, before) = (self.stream(account, &parse_name(config)?).cloned(), current(self));
        if before.iter().any(|one| plain.is_some() || partition_of(one).is_none()) {
            return Err(ApiError::stream_name_exists());
        }
        let changed = names.iter().try_for_each(|name| {
            change(self, name, &StreamConfig { name: name.as_str().to_owned(), ..config.clone() })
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

    pub(super) fn pin_topic_id(
        &mut self,
        account: &AccountName,
        name: &StreamName,
        born: i64,
    ) -> Result<MetaReply, ApiError> {
        let whole = self.partitioned_mut(account, name.as_str()).ok_or_else(ApiError::stream_not_found)?;
        let born = whole.config.topic_born().unwrap_or(born);
        let mut partitions: Vec<StreamAssignment> =
            self.partitions(account, name.as_str()).cloned().collect();
        for partition in
            partitions.iter_mut().filter(|one| one.config.topic_born().is_none() && !one.restoring)
        {
            partition.config.set_topic_born(Some(born));
            partition.revision += 1;
            self.replace_stream(partition.clone());
        }
        Ok(MetaReply::Partitions(partitions))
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
