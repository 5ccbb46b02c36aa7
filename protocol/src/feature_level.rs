//! Feature levels, which let servers of different releases run in one cluster.
//!
//! A level names a set of apply rules, replicated commands and row encodings. Each Raft group records its
//! level in its log, so all replicas apply an entry by the same rules, whichever release they run. Each build
//! serves at a [`LevelRange`] and sends it in its handshakes. Older levels are only replayed, by the core's old rules.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What to do with a cluster whose servers are too old to work with this build.
pub const UPGRADE_STEP: &str = "upgrade that cluster to 0.8.0 and finalize it, or stop all its servers and start them on the new version";

/// A set of apply rules, replicated commands and row encodings.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The previous release's level, and the oldest at which a server serves. Older ones are only replayed.
    pub const FLOOR: Self = Self(8);
    /// The level at which this build starts a new cluster.
    pub const LATEST: Self = Self(9);

    /// Whether this is the first level, which stored data leaves unrecorded.
    #[must_use]
    pub fn is_v1(&self) -> bool {
        *self == Self::default()
    }

    /// The format that a store needs for data of this level.
    #[must_use]
    pub const fn store_format(self) -> u32 {
        self.0 + 1
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self(1)
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The levels at which a build can run, both ends included.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct LevelRange {
    /// The oldest.
    pub min: FeatureLevel,
    /// The newest.
    pub max: FeatureLevel,
}

impl LevelRange {
    /// The range of this build.
    pub const SUPPORTED: Self = Self { min: FeatureLevel::FLOOR, max: FeatureLevel::LATEST };

    /// The range in a handshake. The first release sends none, which reads as zeros.
    #[must_use]
    pub fn from_handshake(min: u32, max: u32) -> Self {
        let level = |number| FeatureLevel(number).max(FeatureLevel::default());
        Self { min: level(min), max: level(max) }
    }

    /// The newest level in both ranges, if they overlap.
    #[must_use]
    pub fn newest_shared(self, other: Self) -> Option<FeatureLevel> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl fmt::Display for LevelRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { self.min.fmt(f) } else { write!(f, "{}-{}", self.min, self.max) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_without_a_range_is_of_the_first_release() {
        let range = LevelRange::from_handshake(0, 0);

        assert_eq!(range.newest_shared(LevelRange::SUPPORTED), None);
        assert_eq!(range.to_string(), "1");
    }

    #[test]
    fn ranges_share_the_newest_level_that_both_contain() {
        let range = LevelRange::from_handshake;

        assert_eq!(range(1, 2).newest_shared(range(2, 4)), Some(FeatureLevel(2)));
        assert_eq!(range(1, 3).newest_shared(range(0, 0)), Some(FeatureLevel(1)));
        assert_eq!(range(1, 2).newest_shared(range(3, 4)), None);
    }
}
