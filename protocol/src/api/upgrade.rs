//! Responses of `$JS.API.LEVEE.UPGRADE.*`, which `levee upgrade` uses.

use serde::{Deserialize, Serialize};

use crate::feature_level::{FeatureLevel, LevelRange};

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
    /// Why this server keeps the cluster from rising to `level`. An offline member does too: it may come back with an older
    /// build.
    #[must_use]
    pub fn blocks(&self, level: FeatureLevel) -> Option<String> {
        match (&self.version, self.levels) {
            (Some(version), Some(levels)) if self.online => {
                (levels.max < level).then(|| format!("server {} still runs version {version}", self.name))
            }
            _ => Some(format!("server {} is offline; start it, or remove it from the cluster", self.name)),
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
