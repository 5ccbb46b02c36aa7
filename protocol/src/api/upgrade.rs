//! Responses of `$JS.API.LEVEE.UPGRADE.*`, which `levee upgrade` uses.

use serde::{Deserialize, Serialize};

use crate::feature_level::{FeatureLevel, LevelRange};
use crate::time::Timestamp;

/// Where a rolling upgrade stands.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct UpgradeStatus {
    /// The cluster's feature level.
    pub level: FeatureLevel,
    /// The level that finalizing raises it to: the newest that the responding server supports.
    pub latest_level: FeatureLevel,
    /// Members of the cluster and connected servers, by name.
    pub servers: Vec<ServerBuild>,
    /// Whether any one server can be stopped without costing a replicated group its quorum or a current
    /// replica.
    pub may_restart: bool,
    /// Why not. The list is cut short when there are many reasons.
    pub restart_blockers: Vec<String>,
    /// Why the upgrade can not be finalized now. Empty if it can, or if it is.
    pub finalize_blockers: Vec<String>,
    /// When it is finalized without a command. Empty while it can not be finalized, and once it is.
    #[serde(flatten)]
    pub automatic: AutoFinalize,
}

/// What the meta leader is going to do about an upgrade.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct AutoFinalize {
    /// The earliest time at which it finalizes the upgrade. Absent while the time does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finalizes_at: Option<Timestamp>,
    /// What else has to change first.
    #[serde(rename = "auto_finalize_blockers", skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<String>,
}

/// Whether servers run the new version. The least of several is that of all together.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Rollout {
    /// One runs an older version.
    Outdated,
    /// One is offline, and may come back with an older version.
    Unknown,
    /// All run it.
    Complete,
}

/// What a site whose upgrade is not finalized tells the linked ones.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SiteUpgrade {
    /// That of its servers.
    pub rollout: Rollout,
    /// Whether any account has a standby there.
    pub has_standbys: bool,
}

/// One server of an [`UpgradeStatus`].
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ServerBuild {
    /// Its server name.
    pub name: String,
    /// Whether it is connected to the responding server.
    pub online: bool,
    /// The version that it runs or ran last. Absent if it has not connected since the responding server
    /// started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The feature levels of that version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub levels: Option<LevelRange>,
    /// Streams that are unavailable while it is down, because they have fewer than three replicas.
    pub unreplicated_streams: usize,
}

impl ServerBuild {
    /// Whether this server supports `level`.
    #[must_use]
    pub fn rollout(&self, level: FeatureLevel) -> Rollout {
        match self.levels.filter(|_| self.online) {
            Some(levels) if levels.max < level => Rollout::Outdated,
            Some(_) => Rollout::Complete,
            None => Rollout::Unknown,
        }
    }

    /// Why this server keeps the cluster from rising to `level`.
    #[must_use]
    pub fn blocks(&self, level: FeatureLevel) -> Option<String> {
        let (name, version) = (&self.name, self.version.as_deref().unwrap_or_default());
        match self.rollout(level) {
            Rollout::Outdated => Some(format!("server {name} still runs version {version}")),
            Rollout::Unknown => {
                Some(format!("server {name} is offline; start it, or remove it from the cluster"))
            }
            Rollout::Complete => None,
        }
    }
}

/// The result of finalizing an upgrade.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct UpgradeFinalized {
    /// The cluster's feature level before the request.
    pub previous_level: FeatureLevel,
    /// Its level now.
    pub level: FeatureLevel,
}
