//! Meta decisions about other sites: a stream's change of role, and which sites' new streams get standbys.

use levee_protocol::api::site::records::UnreadableRecord;
use levee_protocol::api::site::{IMPORT_SITE, ProtectRule};
use levee_protocol::api::{AccountLimits, ApiError, StreamConfig};
use levee_protocol::command::meta::{RoleChange, Seed, StreamAssignment};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::time::Timestamp;

use super::moves::check_not_moving;
use super::streams::parse_name;
use super::usage::reserved_bytes;
use super::{MetaMachine, MetaReply};

impl MetaMachine {
    /// Every account's rules.
    pub fn protect_rules(&self) -> impl Iterator<Item = &(AccountName, ProtectRule)> {
        self.protect_rules.iter()
    }

    /// Whether the rule for `site` leaves a stream out.
    pub fn is_excluded(
        &self,
        account: &AccountName,
        site: &str,
        stream: &str,
    ) -> Result<bool, UnreadableRecord> {
        Ok(super::protection::exclusions(self, account, site)?.contains(stream))
    }

    pub(super) fn set_protect_rule(&mut self, account: &AccountName, rule: &ProtectRule) -> MetaReply {
        self.protect_rules.retain(|(owner, known)| owner != account || known.from != rule.from);
        if rule.remove {
            self.forget_peer(account, &rule.from);
        } else {
            self.protect_rules.push((account.clone(), rule.clone()));
        }
        self.dirty_counters = true;
        MetaReply::RuleSet
    }

    /// A machine that has only the streams of this account. Commands can be tried on it, one after the other.
    #[must_use]
    pub fn copy_of_account(&self, account: &AccountName) -> Self {
        self.copy_into(Self::new(), account)
    }

    fn copy_into(&self, mut copy: Self, account: &AccountName) -> Self {
        (copy.level, copy.clock, copy.next_group) = (self.level, self.clock, self.next_group);
        for (name, stream) in self.streams_of(account) {
            copy.put_stream(stream.clone(), name);
        }
        for stream in self.all_partitioned().filter(|stream| stream.account == *account) {
            copy.partitioned.insert(stream.clone());
        }
        copy.refresh_partitioned();
        copy
    }

    /// Such a copy on which streams can also be placed.
    #[must_use]
    pub fn copy_with_nodes(&self, account: &AccountName) -> Self {
        let mut copy = Self::new();
        copy.removed.clone_from(&self.removed);
        copy.drained.clone_from(&self.drained);
        copy.nodes.clone_from(&self.nodes);
        copy.node_numbers.clone_from(&self.node_numbers);
        self.copy_into(copy, account)
    }

    /// Adds a stream without replicas to such a copy.
    pub fn add_unplaced(
        &mut self,
        account: &AccountName,
        name: &StreamName,
        config: StreamConfig,
    ) -> StreamAssignment {
        let founded =
            StreamAssignment::founded(account.clone(), self.allocate_group(), config, self.clock, Vec::new());
        // The level decides whether a stream counts as a partition.
        let stream = StreamAssignment { level: self.level, ..founded };
        self.put_stream(stream.clone(), name);
        self.refresh_partitioned();
        stream
    }

    /// Another stream of the account that captures one of the subjects of `config`.
    #[must_use]
    pub fn overlapping_stream(&self, account: &AccountName, config: &StreamConfig) -> Option<StreamName> {
        let (subjects, mut found) = (config.subjects.iter().map(String::as_bytes), None);
        let is_other = |other: &StreamName| {
            found = Some(other.clone());
            other.as_str() != config.name && !self.is_sibling(account, config, other)
        };
        let overlaps = self.captures.get(account)?.has_collision_with(subjects, is_other);
        found.filter(|_| overlaps)
    }

    /// Why a change of role would be refused.
    pub fn check_role_change(
        &self,
        account: &AccountName,
        limits: &AccountLimits,
        config: &StreamConfig,
        revision: u64,
        change: &RoleChange,
    ) -> Result<(), ApiError> {
        let name = parse_name(config)?;
        let existing = self.visible_stream(account, &name)?;
        if existing.revision != revision {
            // The configuration was derived from an older one. The request is retried.
            return Err(ApiError::not_available());
        }
        if existing.config.standby_of() == Some(IMPORT_SITE) {
            self.check_shared_role(account, config)?;
        }
        self.check_cycle(account, config, "")?;
        self.check_overlap(account, &name, config)?;
        if reserved_bytes(config) > reserved_bytes(&existing.config) {
            self.check_reserved(account, config, limits)?;
        }
        let RoleChange::Rebuild { diverged, .. } = change else { return Ok(()) };
        check_not_moving(existing)?;
        self.check_diverged_name(account, &parse_name(diverged)?)?;
        limits.check_count(self.streams_of(account).count())
    }

    pub(super) fn check_diverged_name(
        &self,
        account: &AccountName,
        name: &StreamName,
    ) -> Result<(), ApiError> {
        if self.stream(account, name).is_some() {
            return Err(ApiError::replication_refused(format_args!(
                "the stream {name} of an earlier rejoin still exists; save what you need of that stream, and delete it first"
            )));
        }
        Ok(())
    }

    /// Gives a stream a configuration that an ordinary update could not.
    pub(super) fn change_role(
        &mut self,
        now: Timestamp,
        account: &AccountName,
        limits: &AccountLimits,
        config: &StreamConfig,
        revision: u64,
        change: &RoleChange,
    ) -> Result<MetaReply, ApiError> {
        self.check_role_change(account, limits, config, revision, change)?;
        let name = parse_name(config)?;
        let existing = self.visible_stream(account, &name)?.clone();
        let (diverged, common_seq) = match change {
            RoleChange::InPlace { keeps_seed } => {
                let seed = existing.seed.filter(|_| *keeps_seed);
                let changed = StreamAssignment { config: config.clone(), seed, ..existing };
                return Ok(self.changed(changed.replicas.clone(), changed));
            }
            RoleChange::Rebuild { diverged, common_seq } => (diverged, *common_seq),
        };
        let diverged_name = parse_name(diverged)?;
        let (group, created) = (self.allocate_group(), self.stamp(now));
        let replicas = existing.replicas.clone();
        let founded = StreamAssignment::founded(account.clone(), group, config.clone(), created, replicas);
        let seed = Some(Seed { group: existing.group, through: common_seq });
        let has_default_replicas = existing.has_default_replicas;
        let standby = StreamAssignment { level: self.level, seed, has_default_replicas, ..founded };
        // Replaces the old stream under its name.
        self.put_stream(standby.clone(), &name);
        let set_aside =
            StreamAssignment { config: (**diverged).clone(), revision: revision + 1, seed: None, ..existing };
        self.put_stream(set_aside, &diverged_name);
        Ok(MetaReply::Created(Box::new(standby)))
    }
}
