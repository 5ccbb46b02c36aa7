//! What a dry run reads about the whole account, for the rules that span streams. A real run leaves those rules to the server,
//! because its user may lack the permissions to read all this.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use levee_client::{Client, Error, require_floor};
use levee_protocol::api::site::StatusRequest;
use levee_protocol::api::{AccountInfo, AccountLimits, ApiError, StreamConfig, call};
use levee_protocol::subject::Trie;
use levee_protocol::topic::partition_name;

/// A part is `None` if it was not read, and its rules then pass.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) servers: Option<usize>,
    account: Option<AccountInfo>,
    streams: Option<Streams>,
}

#[derive(Default)]
struct Streams {
    configs: BTreeMap<String, StreamConfig>,
    /// The name of the stream that captures each subject.
    captures: Trie<String>,
}

/// Reports a request that failed as a gap in the dry run.
pub(super) fn or_warn<T>(response: Result<T, Error>, unchecked: &str) -> Option<T> {
    response.map_err(|error| eprintln!("warning: the dry run can not check {unchecked}: {error}")).ok()
}

/// The streams that a configuration stands for: its partitions, or else itself.
fn stream_names(config: &StreamConfig) -> BTreeSet<String> {
    if !config.is_partitioned() {
        return [config.name.clone()].into();
    }
    (0..config.partition_count()).map(|index| partition_name(&config.name, index)).collect()
}

impl Survey {
    pub(super) async fn take(client: &Client) -> anyhow::Result<Self> {
        let (status, account, listed) = tokio::join!(
            client.call(call::site_status(&StatusRequest::default())),
            client.call(call::account_info()),
            client.streams(),
        );
        if let Ok(status) = &status {
            require_floor(status)?;
        }
        let mut survey = Self {
            servers: or_warn(status, "the number of replicas").map(|status| status.servers),
            account: or_warn(account, "the account's limits"),
            streams: listed.is_ok().then(Streams::default),
        };
        for info in or_warn(listed, "conflicts with other streams").into_iter().flatten() {
            survey.record(&info.config);
        }
        Ok(survey)
    }

    /// Takes note of a new or changed stream.
    pub(super) fn record(&mut self, config: &StreamConfig) {
        if config.is_partitioned() {
            // A plain stream becomes the first partition.
            self.record_one(&StreamConfig { subjects: Vec::new(), ..config.clone() });
            self.streams.iter_mut().for_each(|streams| drop(streams.configs.remove(&config.name)));
        }
        for name in stream_names(config) {
            self.record_one(&StreamConfig { name, ..config.clone() });
        }
    }

    fn record_one(&mut self, config: &StreamConfig) {
        let Some(Streams { configs, captures }) = &mut self.streams else { return };
        for subject in
            configs.insert(config.name.clone(), config.clone()).iter().flat_map(|old| &old.subjects)
        {
            captures.remove(subject.as_bytes(), |owner| *owner == config.name);
        }
        for subject in &config.subjects {
            captures.insert(subject.as_bytes(), config.name.clone());
        }
    }

    /// The account's limits for a stream with this configuration.
    pub(super) fn limits(&self, config: &StreamConfig) -> Result<AccountLimits, ApiError> {
        match &self.account {
            None => Ok(AccountLimits::default()),
            Some(account) if account.tiers.is_empty() => Ok(account.limits),
            Some(account) => {
                let tier = account.tiers.get(&format!("R{}", config.replica_count()));
                tier.map(|tier| tier.limits).ok_or_else(ApiError::no_limits)
            }
        }
    }

    /// Checks a stream against the servers, the account's limits and the other streams.
    pub(super) fn check(&self, old: Option<&StreamConfig>, new: &StreamConfig) -> anyhow::Result<()> {
        let replicas = new.replica_count();
        if let Some(servers) = self.servers.filter(|_| old.is_none_or(|old| old.replica_count() < replicas)) {
            ensure!(
                replicas <= servers.max(1),
                "{replicas} replicas need as many servers, and the cluster has {servers}"
            );
        }
        let limits = self.limits(new)?;
        limits.check_stream(new)?;
        limits.check_consumers(new)?;
        let Some(Streams { configs, captures }) = &self.streams else { return Ok(()) };
        for subject in
            new.subjects.iter().filter(|subject| old.is_none_or(|old| !old.subjects.contains(subject)))
        {
            let mut other = String::new();
            let is_other = |owner: &String| {
                other.clone_from(owner);
                configs.get(owner).is_none_or(|owner| owner.whole_name() != new.whole_name())
            };
            if captures.has_collision(subject.as_bytes(), is_other) {
                bail!("its subject {subject:?} overlaps with stream {other}");
            }
        }
        let has_tiers = self.account.as_ref().is_some_and(|account| !account.tiers.is_empty());
        let names = stream_names(new);
        let others = || {
            configs.values().filter(|other| {
                other.name != new.name
                    && !names.contains(&other.name)
                    && (!has_tiers || other.replica_count() == replicas)
            })
        };
        let grows = old.is_none_or(|old| old.partition_count() < new.partition_count());
        if grows && limits.max_streams > 0 {
            limits.check_count(others().count() + names.len() - 1)?;
        }
        let reserved =
            |config: &StreamConfig| config.max_bytes.max(0).saturating_mul(config.num_replicas.max(1).into());
        if limits.max_storage.max(limits.max_memory) >= 0
            && (grows || old.is_some_and(|old| reserved(old) < reserved(new)))
        {
            let others = others().filter(|other| other.storage == new.storage).map(reserved);
            limits.check_reserved(
                new.storage,
                others.fold(reserved(new).saturating_mul(names.len() as i64).max(1), i64::saturating_add),
            )?;
        }
        Ok(())
    }

    /// Whether it is certain that no stream captures a subject.
    pub(super) fn is_uncaptured(&self, subject: &[u8]) -> bool {
        self.streams.as_ref().is_some_and(|streams| !streams.captures.has_match(subject))
    }
}
