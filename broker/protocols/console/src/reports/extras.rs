//! What the console shows of a stream beyond `/jsz`: its role between sites, and its tier.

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
}

impl Extras {
    /// Those of this server's replicas that are fenced or tiered, by account and name. May block on the disk.
    pub(super) fn of_replicas(monitor: &Monitor) -> Vec<((String, String), Self)> {
        let Some(jetstream) = &monitor.jetstream else { return Vec::new() };
        let found = jetstream.host.replicas().all().into_iter().filter_map(|replica| {
            let now = replica.now(jetstream.server.clock());
            let (site, mut tier) = replica
                .read(|machine, view| (machine.fenced_by().map(str::to_owned), machine.tier_info(now, view)));
            if let Some(leader) = tier.as_ref().and_then(|_| replica.leader()) {
                // Only the leader knows why its uploads fail.
                let mut info = StreamInfo { tier, ..StreamInfo::default() };
                leader.describe_origins(&jetstream.server, &mut info);
                tier = info.tier;
            }
            let role = if site.is_some() { Role::Fenced } else { Role::Origin };
            let (extras, assignment) = (Self { role, site, tier }, replica.assignment());
            let key = || (assignment.account.to_string(), assignment.config.name.clone());
            (extras != Self::default()).then(|| (key(), extras))
        });
        found.collect()
    }

    /// Adds the roles that follow from the configuration, which is known even if no replica has reported.
    pub(super) fn completed_by(self, config: Option<&StreamConfig>) -> Self {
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
