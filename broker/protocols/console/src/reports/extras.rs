//! What the console shows of a stream beyond `/jsz`: its role between sites, its tier, and what its consumers have lost.

use std::collections::BTreeMap;

use levee_monitor::Monitor;
use levee_protocol::api::site::Role;
use levee_protocol::api::tiering::TierInfo;
use levee_protocol::api::{StreamConfig, StreamInfo};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct Extras {
    role: Role,
    /// The site that a standby follows, or that a fenced stream has yielded to.
    site: Option<String>,
    pub(super) tier: Option<TierInfo>,
    /// In a partition, the consumers that belong to the whole stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) spanning_consumers: Option<u64>,
    /// By consumer, for those that have any.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) losses: BTreeMap<String, Losses>,
}

/// The messages that a consumer did not process, since the reporting server started.
#[derive(Clone, Copy, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct Losses {
    /// Removed by a limit before they were delivered.
    unread: u64,
    dead_letters: u64,
    /// Whether they are still listed as a problem.
    is_recent: bool,
}

impl Extras {
    /// Those of this server's replicas that have any, by account and name. May block on the disk.
    pub(super) fn of_replicas(monitor: &Monitor) -> Vec<((String, String), Self)> {
        let Some(jetstream) = &monitor.jetstream else { return Vec::new() };
        let found = jetstream.host.replicas().all().into_iter().filter_map(|replica| {
            let now = replica.now(jetstream.server.clock());
            let (site, mut tier) = replica.read_messages(|machine, view| {
                (machine.site().fenced_by().map(str::to_owned), machine.tier_info(now, view))
            });
            if let Some(leader) = tier.as_ref().and_then(|_| replica.leader()) {
                // Only the leader knows why its uploads fail.
                let mut info = StreamInfo { tier, ..StreamInfo::default() };
                leader.describe_origins(&jetstream.server, &mut info);
                tier = info.tier;
            }
            let role = if site.is_some() { Role::Fenced } else { Role::Origin };
            let assignment = replica.assignment();
            let spanning_consumers = assignment.config.partition().map(|_| {
                replica.read(|machine, _| {
                    machine.consumers().filter(|(_, ledger)| ledger.config().span().is_some()).count() as u64
                })
            });
            let of_readers = replica.read(|machine, _| machine.losses(now));
            let losses = of_readers.into_iter().filter(|loss| loss.is_consumer).map(|loss| {
                let is_recent = loss.unread.is_recent(now) || loss.dead_letters.is_recent(now);
                (
                    loss.reader,
                    Losses { unread: loss.unread.count, dead_letters: loss.dead_letters.count, is_recent },
                )
            });
            let extras = Self { role, site, tier, spanning_consumers, losses: losses.collect() };
            let key = || (assignment.account.to_string(), assignment.config.name.clone());
            (extras != Self::default()).then(|| (key(), extras))
        });
        found.collect()
    }

    /// Those of a stream with these partitions.
    pub(super) fn of_partitions<'a>(partitions: impl Iterator<Item = &'a Self>) -> Self {
        let mut whole = Self::default();
        for partition in partitions {
            if partition.role == Role::Fenced {
                (whole.role, whole.site) = (Role::Fenced, partition.site.clone());
            }
            for (consumer, losses) in &partition.losses {
                let sum = whole.losses.entry(consumer.clone()).or_default();
                sum.unread += losses.unread;
                sum.dead_letters += losses.dead_letters;
                sum.is_recent |= losses.is_recent;
            }
            let Some(tier) = &partition.tier else { continue };
            let sum = whole.tier.get_or_insert_default();
            sum.local_bytes += tier.local_bytes;
            sum.remote_bytes += tier.remote_bytes;
            sum.objects += tier.objects;
            sum.object_bytes += tier.object_bytes;
            sum.upload_lag_bytes += tier.upload_lag_bytes;
            sum.pending_rewrites += tier.pending_rewrites;
            if sum.error.is_empty() {
                sum.error.clone_from(&tier.error);
            }
        }
        whole
    }

    /// Adds the roles that follow from the configuration, which is known even if no replica has reported.
    pub(super) fn completed_by(mut self, config: Option<&StreamConfig>) -> Self {
        // The result is shown to users that may see the stream, but perhaps not its consumers.
        self.losses.clear();
        let Some(config) = config.filter(|config| self.role != Role::Fenced && config.mirror.is_some())
        else {
            return self;
        };
        match config.standby_of() {
            Some(site) => Self { role: Role::Standby, site: Some(site.to_owned()), ..self },
            None => Self { role: Role::Mirror, ..self },
        }
    }
}
