//! Feature levels of peers: which messages a peer understands, and which builds may join the cluster.

use levee_protocol::feature_level::{FeatureLevel, LevelRange};
use levee_protocol::ids::NodeId;

use super::Peers;
use super::proto::Identity;
use crate::refusal::PeerRefusal;

impl Identity {
    pub(super) fn levels(&self) -> LevelRange {
        LevelRange::from_handshake(self.min_level, self.max_level)
    }
}

impl Peers {
    /// The levels of the build that `node` runs, or ran last. `None` if it has never connected.
    #[must_use]
    pub fn levels(&self, node: NodeId) -> Option<LevelRange> {
        if node == self.node {
            return Some(LevelRange::SUPPORTED);
        }
        self.state.lock().peers.get(&node).map(|peer| peer.identity.levels())
    }

    /// Whether that build understands the peer messages of `level`.
    #[must_use]
    pub fn supports(&self, node: NodeId, level: FeatureLevel) -> bool {
        self.levels(node).is_some_and(|levels| levels.max >= level)
    }

    /// Refuses handshakes of builds that do not support `level`, from now on.
    pub fn require_level(&self, level: FeatureLevel) {
        self.state.lock().level = level;
    }
}

/// Refuses a peer whose build has no level in common with this one, or is too old for the cluster's `level`.
pub(super) fn check(other: &Identity, level: FeatureLevel) -> Result<(), PeerRefusal> {
    let (levels, Identity { server_name, version, .. }) = (other.levels(), other);
    if levels.max < FeatureLevel::FLOOR {
        return Err(PeerRefusal::TooOld { server: server_name.clone(), version: version.clone(), levels });
    }
    if levels.newest_shared(LevelRange::SUPPORTED).is_none() {
        return Err(PeerRefusal::NoSharedLevel {
            server: server_name.clone(),
            version: version.clone(),
            levels,
        });
    }
    if levels.max < level {
        return Err(PeerRefusal::LevelTooLow {
            server: server_name.clone(),
            version: version.clone(),
            max: levels.max,
            level,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(min_level: u32, max_level: u32) -> Identity {
        Identity { server_name: "n2".into(), min_level, max_level, ..Identity::default() }
    }

    #[test]
    fn a_build_before_the_previous_release_is_refused_with_the_upgrade_step() {
        for old in [build(0, 0), build(1, FeatureLevel::FLOOR.0 - 1)] {
            let refusal = check(&old, FeatureLevel::default()).unwrap_err().to_string();
            assert!(refusal.contains("upgrade that cluster to 0.8.0"), "{refusal}");
        }
    }

    #[test]
    fn the_previous_release_is_accepted_until_the_level_is_raised() {
        let previous = build(1, FeatureLevel::FLOOR.0);

        assert_eq!(check(&previous, FeatureLevel::FLOOR), Ok(()));
        assert!(
            check(&previous, FeatureLevel::LATEST).unwrap_err().to_string().contains("upgrade that server")
        );
    }

    #[test]
    fn a_newer_build_is_accepted_while_it_shares_a_level() {
        let latest = FeatureLevel::LATEST;

        assert_eq!(check(&build(latest.0, latest.0 + 1), latest), Ok(()));
        assert!(
            check(&build(latest.0 + 1, latest.0 + 2), latest)
                .unwrap_err()
                .to_string()
                .contains("one release at a time")
        );
    }
}
