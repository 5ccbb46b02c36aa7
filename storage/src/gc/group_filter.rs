//! A set of groups in one word, with which a wipe skips the bytes of the groups that have erased nothing.

use std::ops::BitOr;

use levee_protocol::ids::GroupId;

use crate::engine::keys;

/// Has false positives: groups whose ids differ by a multiple of 64 share a bit. That only makes a wipe overwrite more.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct GroupFilter(u64);

impl GroupFilter {
    pub(crate) const ALL: Self = Self(u64::MAX);

    pub(crate) const fn of(group: GroupId) -> Self {
        Self(1 << (group.0 % u64::BITS as u64))
    }

    /// The group of a row. A key that names none could belong to any.
    pub(crate) fn of_key(key: &[u8]) -> Self {
        keys::leading_number(key).map_or(Self::ALL, |group| Self::of(GroupId(group)))
    }

    pub(crate) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for GroupFilter {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
