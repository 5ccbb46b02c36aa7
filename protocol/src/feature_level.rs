//! Feature levels, which let servers of different releases run in one cluster.
//!
//! A level names a set of apply rules, replicated commands and row encodings. Each Raft group records its
//! level in its log, so all replicas apply an entry by the same rules, whichever release they run. Each build
//! supports a [`LevelRange`] and sends it in its handshakes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of apply rules, replicated commands and row encodings.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The first release (store format 2, peer format 7). A log that records no level is at this one.
    pub const V1: Self = Self(1);
    /// The second release (store format 3).
    pub const V2: Self = Self(2);
    /// The third release (store format 4).
    pub const V3: Self = Self(3);
    /// The fourth release (store format 5).
    pub const V4: Self = Self(4);
    /// The fifth release, 0.5.0 (store format 6).
    pub const V5: Self = Self(5);
    /// The sixth release, 0.6.0 (store format 7).
    pub const V6: Self = Self(6);
    /// The seventh release, 0.7.0 (store format 8).
    pub const V7: Self = Self(7);
    /// 0.8.0, which is not yet released (store format 9).
    pub const V8: Self = Self(8);
    /// The level at which this build starts a new cluster.
    pub const LATEST: Self = Self::V8;

    /// Whether this is the level that stored data leaves unrecorded, so that the first release can read it.
    #[must_use]
    pub fn is_v1(&self) -> bool {
        *self == Self::V1
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::V1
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
    pub const SUPPORTED: Self = Self { min: FeatureLevel::V1, max: FeatureLevel::LATEST };

    /// The range in a handshake. The first release sends none, which reads as zeros.
    #[must_use]
    pub fn from_handshake(min: u32, max: u32) -> Self {
        let level = |number| FeatureLevel(number).max(FeatureLevel::V1);
        Self { min: level(min), max: level(max) }
    }

    /// Whether a build with this range can run at `level`.
    #[must_use]
    pub fn contains(self, level: FeatureLevel) -> bool {
        (self.min..=self.max).contains(&level)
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

        assert!(range.contains(FeatureLevel::V1) && !range.contains(FeatureLevel::V2));
        assert_eq!(range.to_string(), "1");
    }

    #[test]
    fn ranges_share_the_newest_level_that_both_contain() {
        let range = LevelRange::from_handshake;

        assert_eq!(range(1, 2).newest_shared(range(2, 4)), Some(FeatureLevel(2)));
        assert_eq!(range(1, 3).newest_shared(range(0, 0)), Some(FeatureLevel::V1));
        assert_eq!(range(1, 2).newest_shared(range(3, 4)), None);
    }
}
