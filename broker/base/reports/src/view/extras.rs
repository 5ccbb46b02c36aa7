//! What the console reports of a stream beyond `/jsz`: its role between sites, its tier, and what its consumers have lost.

use std::collections::BTreeMap;

use levee_protocol::api::site::Role;
use levee_protocol::api::tiering::TierInfo;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Extras {
    pub role: Role,
    /// The site that a standby follows, or that a fenced stream has yielded to.
    pub site: Option<String>,
    pub tier: Option<TierInfo>,
    /// In a partition, the consumers that belong to the whole stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spanning_consumers: Option<u64>,
    /// By consumer, for those that have any.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub losses: BTreeMap<String, Losses>,
    /// By consumer, the messages that have exhausted their deliveries and stay in a work queue or an interest stream.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exhausted: BTreeMap<String, u64>,
}

/// The messages that a consumer did not process, since the reporting server started.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Losses {
    /// Removed by a limit before they were delivered.
    pub unread: u64,
    pub dead_letters: u64,
    /// Whether they are still listed as a problem.
    pub is_recent: bool,
}

impl Extras {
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
            for (consumer, count) in &partition.exhausted {
                *whole.exhausted.entry(consumer.clone()).or_default() += count;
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
}
