//! How hard the value log is cleaned, depending on the free disk space (broker/design/value-log.md). No clock and no
//! I/O.

use std::time::Duration;

use crate::gc::reclaim::{CLEANING_SHARE, INTERVAL};

/// Under pressure, the shortest pause after a pass that freed nothing, and its ratio to the length of that pass.
const FRUITLESS_PAUSE_MIN: Duration = Duration::from_millis(500);
const FRUITLESS_PAUSE_FACTOR: u32 = 4;

/// The state of a disk, as far as it concerns cleaning.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pressure {
    /// The bytes that may be written until messages are refused.
    pub(crate) headroom: u64,
    /// The bytes that copies may take, including part of the reserve.
    pub(crate) room: u64,
    /// The garbage that is worth copying for, as of the last count.
    pub(crate) garbage: u64,
    pub(crate) reserve: u64,
}

impl Pressure {
    /// A disk without a limit.
    pub(crate) const NONE: Self = Self { headroom: u64::MAX, room: u64::MAX, garbage: 0, reserve: 0 };

    /// The garbage beyond a third of the headroom that there would be without it.
    pub(crate) fn excess(self) -> u64 {
        self.garbage.saturating_sub(self.garbage.saturating_add(self.headroom) / 3)
    }

    /// Whether messages are refused, or soon will be.
    pub(crate) fn is_urgent(self) -> bool {
        self.headroom < self.garbage.max(self.reserve)
    }

    /// The pause after a pass that took this long and removed this many segments.
    pub(crate) fn pause(self, worked: Duration, removed_segments: usize) -> Duration {
        if self.excess() == 0 && !self.is_urgent() {
            INTERVAL.max(worked * CLEANING_SHARE)
        } else if self.excess() == 0 || removed_segments == 0 {
            FRUITLESS_PAUSE_MIN.max(worked * FRUITLESS_PAUSE_FACTOR)
        } else if self.is_urgent() {
            Duration::ZERO
        } else {
            worked
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaning_tolerates_less_and_pauses_less_as_the_disk_fills() {
        let second = Duration::from_secs(1);
        let at = |headroom| Pressure { headroom, garbage: 300, reserve: 100, ..Pressure::NONE };
        let filling = [u64::MAX, 600, 450, 150, 0].map(at);

        assert_eq!(filling.map(Pressure::excess), [0, 0, 50, 150, 200]);
        assert_eq!(filling.map(|disk| disk.pause(second, 1).as_secs()), [20, 20, 1, 0, 0]);
        assert_eq!(at(0).pause(second, 0), 4 * second, "a pass that cannot help does not spin");
    }
}
