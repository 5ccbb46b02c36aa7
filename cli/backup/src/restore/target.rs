//! What the cluster has in the account that a restore goes into.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use levee_client::BelowFloor;
use levee_protocol::api::site::{InfoRequest, Replication};
use levee_protocol::api::{AccountInfo, NamesRequest, StreamConfig, call, code};
use levee_protocol::feed::{Home, Lineage};
use serde_json::Value;

use super::keep;
use super::saved::{REST_INFIX, Saved};
use crate::Error;
use crate::cluster::Api;
use crate::format::family_name;
use crate::repository::CONCURRENT_REQUESTS;

/// An account in the cluster.
#[derive(Default)]
pub(super) struct Target {
    /// The cluster's JetStream domain, or empty.
    pub(super) domain: String,
    /// Why nothing can be restored into it.
    pub(super) refusal: Option<String>,
    /// Its limits and usage, unless the user may not read them.
    pub(super) info: Option<AccountInfo>,
    /// What the servers have left, unless the user may not read that.
    pub(super) capacity: Option<Capacity>,
    /// All its streams and partitions, by name.
    pub(super) streams: BTreeMap<String, Existing>,
}

/// What the cluster has left below its servers' `max_file` and `max_mem`, as estimated from one server.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    /// Bytes for file storage, and for memory.
    pub(super) free: [u64; 2],
}

impl Capacity {
    /// From a server's `JSZ` report. `None` if that has no JetStream.
    pub(super) fn of(report: &Value) -> Option<Self> {
        let servers = report["meta_cluster"]["cluster_size"].as_u64().unwrap_or(1).max(1);
        let free = |max: &str, used: &str| {
            let (max, used) = (report["config"][max].as_u64()?, report[used].as_u64()?);
            Some(max.saturating_sub(used).saturating_mul(servers))
        };
        let free = [free("max_storage", "storage")?, free("max_memory", "memory")?];
        (report["disabled"] != true).then_some(Self { free })
    }
}

/// A stream or partition in the cluster.
pub(super) struct Existing {
    pub(super) config: StreamConfig,
    pub(super) bytes: u64,
    /// In nanoseconds since the epoch.
    pub(super) created: i64,
    /// What its leader reports, or why it does not. It is only requested if the plan may depend on it.
    pub(super) state: Result<Replication, String>,
}

impl Target {
    pub(super) async fn read(api: &Api, saved: &[Saved], capacity: Option<Capacity>) -> Result<Self, Error> {
        let mut target = Self { domain: api.domain.clone(), capacity, ..Self::default() };
        target.refusal = match target.load(api, saved).await {
            Err(error) if error.ends_command() || matches!(error, Error::Refused(_)) => return Err(error),
            Err(error) if error.has_code(&[code::NOT_ENABLED_FOR_ACCOUNT]) => {
                Some("its account is missing in this cluster, or has no JetStream".to_owned())
            }
            loaded => loaded.err().map(|error| format!("the account's streams cannot be listed: {error}")),
        };
        Ok(target)
    }

    async fn load(&mut self, api: &Api, saved: &[Saved]) -> Result<(), Error> {
        let contents = api.call(call::backup_contents()).await?;
        // This response has no feature level, but every cluster from the floor on can leave a gap.
        if !contents.can_leave_gap {
            return Err(Error::Refused(format!(
                "{}; or restore with the `levee` of its own release",
                BelowFloor { site: contents.domain, level: None }
            )));
        }
        self.info = keep("", api.call(call::account_info()).await)?.1.ok();
        let offline = self.list(api).await?;
        let families = saved.iter().filter(|one| one.is_selected).map(|one| family_name(&one.config.name));
        let selected: BTreeSet<&str> = families.collect();
        let origins: BTreeSet<&str> =
            saved.iter().flat_map(|one| one.config.near_origins(&api.domain)).collect();
        let is_needed = |config: &StreamConfig| {
            let is_selected = |name: &str| selected.contains(family_name(name));
            let is_related = origins.contains(config.name.as_str())
                || config.restoring_from().is_some()
                || config.name.rsplit_once(REST_INFIX).is_some_and(|(mirror, _)| is_selected(mirror))
                || config.near_origins(&api.domain).any(is_selected);
            // Only a namesake is worth the wait for a leader.
            is_selected(&config.name) || (is_related && !offline.contains(&config.name))
        };
        let needed = self.streams.values_mut().filter(|stream| is_needed(&stream.config));
        let reads = futures::stream::iter(needed).map(async |stream| {
            let state = api.call(call::site_info(&stream.config.name, &InfoRequest::default())).await;
            stream.state = keep("", state)?.1.map_err(|error| error.to_string());
            Ok::<_, Error>(())
        });
        reads.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }

    /// Returns the names of the streams that did not respond.
    async fn list(&mut self, api: &Api) -> Result<BTreeSet<String>, Error> {
        let (mut offline, mut offset) = (BTreeSet::new(), 0);
        loop {
            let request = NamesRequest { offset: offset as i64, ..NamesRequest::default() };
            let page = api.call(call::stream_list(&request)).await?;
            offline.extend(page.missing);
            for info in page.streams {
                let (name, state) = (info.config.name.clone(), Err("it is offline".to_owned()));
                let (bytes, created) = (info.state.bytes, info.created.0);
                self.streams.insert(name, Existing { config: info.config, bytes, created, state });
            }
            offset += page.limit.max(1);
            if offset >= page.total {
                return Ok(offline);
            }
        }
    }

    /// The stream or partition of this name, or the partitions of that stream.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Existing> {
        let later =
            self.streams.range(name.to_owned()..).take_while(move |(other, _)| other.starts_with(name));
        later.map(|(_, stream)| stream).filter(move |stream| stream.config.is_named(name))
    }

    pub(super) fn state(&self, name: &str) -> Option<&Replication> {
        self.streams.get(name)?.state.as_ref().ok()
    }

    /// The home of a stream, for one with this lineage that takes its place and its consumers. An origin would refuse a reader of
    /// an earlier epoch.
    pub(super) fn home_for(&self, name: &str, successor: &Lineage) -> Option<Home> {
        let (created, state) = (self.streams.get(name)?.created, self.state(name)?);
        let home = state.home.clone().unwrap_or_else(|| Home { site: self.domain.clone(), created });
        (state.lineage.as_ref()?.promoted_epoch() <= successor.promoted_epoch()).then_some(home)
    }

    pub(super) fn lineage(&self, name: &str) -> Option<&Lineage> {
        self.state(name)?.lineage.as_ref()
    }
}
