//! The partitions of a stream have one role between sites, which one command changes for all
//! (broker/design/partitions.md). Feature level 4.

use levee_protocol::api::site::{IMPORT_SITE, diverged_config, diverged_name, localized};
use levee_protocol::api::{AccountLimits, ApiError, StreamConfig};
use levee_protocol::command::meta::{PartitionStep, RoleChange, SeenPartition, StreamAssignment};
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::topic::PartitionName;

use crate::meta::streams::parse_name;
use crate::meta::{MetaMachine, MetaReply};
use crate::old_rules::{Rules, partition_of};

impl MetaMachine {
    /// Refuses to add a partition to a fenced stream.
    pub(super) fn check_not_fenced(&self, account: &AccountName, stream: &str) -> Result<(), ApiError> {
        match self.partitions(account, stream).find_map(|one| one.fenced_by.as_deref()) {
            Some(site) => Err(ApiError::replication_refused(format_args!(
                "the stream {stream} is fenced, and gets no further partitions: its origin is now in site {site}"
            ))),
            None => Ok(()),
        }
    }

    /// Refuses to give a single partition another role than the others have. A restore may fill one beside them, because its
    /// promotion is checked here too.
    pub(in crate::meta) fn check_shared_role(
        &self,
        account: &AccountName,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let existing = self.stream(account, &parse_name(config)?).map(|one| &one.config);
        let own = existing.unwrap_or(config).partition().filter(|_| self.level.partitions_share_role());
        let Some(stream) = own.map(|own| own.stream) else { return Ok(()) };
        let is_import = |config: &StreamConfig| config.standby_of() == Some(IMPORT_SITE);
        if existing.map_or_else(|| is_import(config), |existing| role(existing) == role(config)) {
            return Ok(());
        }
        self.check_not_fenced(account, stream)?;
        let others = self.partitions(account, stream).map(|one| &one.config);
        let mut others = others.filter(|other| other.name != config.name && !is_import(other));
        let Some(other) = others.find(|other| role(other) != role(config)) else { return Ok(()) };
        let what = other
            .standby_of()
            .map_or_else(|| "no standby".to_owned(), |site| format!("a standby of site {site}"));
        Err(ApiError::replication_refused(format_args!(
            "{} is {what}, and all partitions of {stream} have the same role; `levee site` changes it for all",
            other.name
        )))
    }

    pub(in crate::meta) fn fence_partitions(
        &mut self,
        seen: SeenPartition,
        site: &str,
    ) -> Result<MetaReply, ApiError> {
        let fenced =
            self.stream_of_group(seen.group).filter(|one| one.seen() == seen || one.fenced_by.is_some());
        let whole = fenced.and_then(|one| self.partitioned_of(one)).ok_or_else(ApiError::not_available)?;
        let is_open = |one: &&StreamAssignment| one.config.standby_of().is_none() && one.fenced_by.is_none();
        let mut open: Vec<_> =
            self.partitions(&whole.account, whole.name()).filter(is_open).cloned().collect();
        for partition in &mut open {
            partition.fenced_by = Some(site.to_owned());
            partition.revision += 1;
            self.replace_stream(partition.clone());
        }
        Ok(MetaReply::Partitions(open))
    }

    /// Why these steps would be refused. The creation of missing partitions is not checked.
    pub fn check_partition_steps(
        &self,
        account: &AccountName,
        limits: &AccountLimits,
        config: &StreamConfig,
        steps: &[(SeenPartition, PartitionStep)],
    ) -> Result<(), ApiError> {
        self.copy_of_account(account).take_steps(account, limits, config, steps)
    }

    /// Changes nothing unless all of it succeeds.
    pub(in crate::meta) fn change_partition_roles(
        &mut self,
        account: &AccountName,
        limits: &AccountLimits,
        config: &StreamConfig,
        steps: &[(SeenPartition, PartitionStep)],
        alive: &[NodeId],
    ) -> Result<MetaReply, ApiError> {
        // The names of partitions that are set aside have the prefix too.
        let concerned = |meta: &Self| -> Vec<StreamAssignment> {
            meta.streams_with_prefix(account, PartitionName::prefix(&config.name)).cloned().collect()
        };
        let before = concerned(self);
        let changed = self
            .take_steps(account, limits, config, steps)
            .and_then(|()| self.create_missing(account, config, alive, limits));
        if changed.is_err() {
            for stream in concerned(self) {
                self.take_stream(&(account.clone(), parse_name(&stream.config)?));
            }
            for stream in before {
                let name = parse_name(&stream.config)?;
                self.put_stream(stream, &name);
            }
        }
        self.refresh_partitioned();
        changed.map(|()| MetaReply::Partitions(self.partitions(account, &config.name).cloned().collect()))
    }

    fn take_steps(
        &mut self,
        account: &AccountName,
        limits: &AccountLimits,
        config: &StreamConfig,
        steps: &[(SeenPartition, PartitionStep)],
    ) -> Result<(), ApiError> {
        let partitions: Vec<StreamAssignment> = self.partitions(account, &config.name).cloned().collect();
        if !partitions.iter().map(StreamAssignment::seen).eq(steps.iter().map(|(seen, _)| *seen)) {
            // The steps were derived from an older state. The request is retried.
            return Err(ApiError::not_available());
        }
        partitions
            .into_iter()
            .zip(steps)
            .try_for_each(|(partition, (_, step))| self.take_step(limits, config, partition, *step))
    }

    fn take_step(
        &mut self,
        limits: &AccountLimits,
        whole: &StreamConfig,
        mut partition: StreamAssignment,
        step: PartitionStep,
    ) -> Result<(), ApiError> {
        let (account, name) = (partition.account.clone(), parse_name(&partition.config)?);
        let index = partition_of(&partition).map_or(0, |own| own.index);
        let diverged =
            |former: &StreamConfig, epoch| diverged_config(former, &diverged_name(&former.name, epoch));
        partition.fenced_by = None;
        let change = match step {
            PartitionStep::Keep => return Ok(()),
            PartitionStep::Reclaim => {
                partition.config.set_partition_count(whole.partition_count());
                partition.revision += 1;
                partition.reclaimed = Some(partition.revision);
                self.put_stream(partition, &name);
                return Ok(());
            }
            PartitionStep::Delete => return self.delete_stream(&account, &name).map(drop),
            PartitionStep::SetAside { epoch } => {
                let config = diverged(&partition.config, epoch);
                let new_name = parse_name(&config)?;
                self.check_diverged_name(&account, &new_name)?;
                self.take_stream(&(account, name));
                let revision = partition.revision + 1;
                self.put_stream(StreamAssignment { config, revision, seed: None, ..partition }, &new_name);
                return Ok(());
            }
            PartitionStep::InPlace => RoleChange::InPlace { keeps_seed: false },
            PartitionStep::Rebuild { epoch, common_seq } => {
                RoleChange::Rebuild { diverged: Box::new(diverged(&partition.config, epoch)), common_seq }
            }
        };
        let (config, revision) =
            (localized(whole.of_partition(index), &partition.config), partition.revision);
        self.put_stream(partition, &name);
        self.change_role(self.clock, &account, limits, &config, revision, &change).map(drop)
    }

    fn create_missing(
        &mut self,
        account: &AccountName,
        whole: &StreamConfig,
        alive: &[NodeId],
        limits: &AccountLimits,
    ) -> Result<(), ApiError> {
        for index in 0..whole.partition_count() {
            let config = whole.of_partition(index);
            match self.stream(account, &parse_name(&config)?).map(|existing| partition_of(existing).is_some())
            {
                Some(true) => {}
                Some(false) => return Err(ApiError::stream_name_exists()),
                None if config.standby_of().is_some() => {
                    self.create_stream(self.clock, account, &config, alive, limits, false)?;
                }
                None => drop(self.create_partition(account, &config, alive, limits)?),
            }
        }
        Ok(())
    }
}

/// Whether a stream is a mirror, and the site of its origin if it is a standby.
fn role(config: &StreamConfig) -> (bool, Option<&str>) {
    (config.mirror.is_some(), config.standby_of())
}
