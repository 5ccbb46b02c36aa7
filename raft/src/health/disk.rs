//! Measures the delay of this node's disk, and compares it with that of its peers.
//!
//! The delay is the age of the oldest unfinished write. It includes the wait in the queue, so it covers slow syncs, a
//! throttled volume and a hung disk alike. Pure: the elapsed time and the writer's progress come in as arguments.
//! A second monitor measures reads in the same way, without probes.

use std::collections::VecDeque;
use std::time::Duration;

use levee_storage::WriteProgress;

/// The age at which a write is late.
const LATE: Duration = Duration::from_millis(500);
/// How many times its peers' delay makes a disk an outlier. Among equal disks under a flood, the one that the quorum does
/// not wait for fills its queue, which holds up to five times what one stream has in flight on the others.
const OUTLIER_FACTOR: u32 = 8;
/// How long writes must be late before the disk counts as slow.
const CONFIRMED_AFTER: Duration = Duration::from_millis(1500);
/// How long it then must work before it is trusted again.
const TRUSTED_AFTER: Duration = Duration::from_secs(15);
/// The reported delay is the longest in the current period of this length and in the one before.
const PERIOD: Duration = Duration::from_secs(3);
/// How long a disk is idle before it is probed, and the same while any node has late writes.
const PROBE_AFTER: Duration = Duration::from_secs(5);
const PROBE_SOON_AFTER: Duration = Duration::from_millis(500);

/// The recent history of one disk.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    now: Duration,
    /// The writes of the store, and the probes.
    backlogs: [Backlog; 2],
    /// The age of the oldest unfinished write at the last observation.
    age: Duration,
    idle_for: Duration,
    /// The longest delays of the previous period and of the current one.
    peaks: [Duration; 2],
    period_began: Duration,
    slow: Sustained,
    outlier: Sustained,
    /// The delay when a write was last late.
    late_delay: Duration,
}

impl DiskMonitor {
    /// Takes the progress of the writes and the probes, `step` after the last observation, and the delays that the peers
    /// report in ascending order. Returns whether the disk needs a probe.
    pub(super) fn observe(
        &mut self,
        step: Duration,
        progress: [WriteProgress; 2],
        peers: &[Duration],
    ) -> bool {
        self.now += step;
        let mut has_finished = false;
        for (backlog, progress) in self.backlogs.iter_mut().zip(progress) {
            has_finished |= backlog.advance(progress, self.now);
        }
        let finished_in_time = has_finished && self.age < LATE;
        let oldest = self.backlogs.iter().filter_map(|backlog| Some(backlog.waiting.front()?.1)).min();
        self.age = oldest.map_or(Duration::ZERO, |since| self.now - since);
        if self.now - self.period_began >= PERIOD {
            (self.peaks, self.period_began) = ([self.peaks[1], Duration::ZERO], self.now);
        }
        self.peaks[1] = self.peaks[1].max(self.age);

        let is_late = self.age >= LATE;
        if is_late {
            self.late_delay = self.delay();
        }
        // An idle disk is evidence of nothing, and neither is a write that has just begun.
        if is_late || finished_in_time {
            let stands_out =
                peers.get(peers.len() / 2).is_some_and(|median| self.age / OUTLIER_FACTOR >= *median);
            self.slow.observe(is_late, step, self.now);
            self.outlier.observe(is_late && stands_out, step, self.now);
        }

        let is_idle = !has_finished && oldest.is_none();
        self.idle_for = if is_idle { self.idle_for + step } else { Duration::ZERO };
        // Without the earlier probe, an idle peer would look faster than a busy one with the same disk.
        let is_any_late = self.delay() >= LATE || peers.last().is_some_and(|longest| *longest >= LATE);
        let needs_probe = self.idle_for >= if is_any_late { PROBE_SOON_AFTER } else { PROBE_AFTER };
        if needs_probe {
            self.idle_for = Duration::ZERO;
        }
        needs_probe
    }

    /// The longest delay of the last few seconds.
    pub(super) fn delay(&self) -> Duration {
        self.peaks[0].max(self.peaks[1])
    }

    /// The delay of the late writes, while the disk counts as slow.
    pub(super) fn slowness(&self) -> Option<Duration> {
        (self.now < self.slow.until).then_some(self.late_delay)
    }

    /// Whether the disk is slow while those of most peers are not.
    pub(super) fn is_outlier(&self) -> bool {
        self.now < self.outlier.until
    }

    /// Whether it is an outlier, and was still late in the last few seconds.
    pub(super) fn is_late_outlier(&self) -> bool {
        self.is_outlier() && self.delay() >= LATE
    }
}

/// The unfinished writes of one series.
#[derive(Debug, Default)]
struct Backlog {
    seen: WriteProgress,
    /// Counts of queued writes that have not all finished, and when each was first seen.
    waiting: VecDeque<(u64, Duration)>,
}

impl Backlog {
    /// Returns whether any write has finished.
    fn advance(&mut self, progress: WriteProgress, now: Duration) -> bool {
        let before = std::mem::replace(&mut self.seen, progress);
        if progress.queued > before.queued {
            self.waiting.push_back((progress.queued, now));
        }
        self.waiting.retain(|(queued, _)| *queued > progress.finished);
        progress.finished > before.finished
    }
}

/// A condition that begins only after lasting evidence, and ends well after the last.
#[derive(Debug, Default)]
struct Sustained {
    evidence: Duration,
    until: Duration,
}

impl Sustained {
    fn observe(&mut self, holds: bool, step: Duration, now: Duration) {
        self.evidence = if holds {
            (self.evidence + step).min(CONFIRMED_AFTER)
        } else {
            self.evidence.saturating_sub(step)
        };
        if holds && self.evidence == CONFIRMED_AFTER {
            self.until = now + TRUSTED_AFTER;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 50;
    const FAST: [u64; 2] = [0, 0];

    /// A disk that writes all that is queued with one sync.
    #[derive(Default)]
    struct Disk {
        monitor: DiskMonitor,
        progress: WriteProgress,
        is_loaded: bool,
        /// The last write that the running sync covers, and its milliseconds so far.
        syncing: Option<(u64, u64)>,
    }

    impl Disk {
        fn loaded() -> Self {
            Self { is_loaded: true, ..Self::default() }
        }

        /// Returns whether it is slow at the end, and whether it is an outlier.
        fn run(&mut self, for_ms: u64, sync_ms: u64, peers_ms: [u64; 2]) -> (bool, bool) {
            let (step, peers) = (Duration::from_millis(STEP_MS), peers_ms.map(Duration::from_millis));
            for _ in 0..for_ms / STEP_MS {
                let mut progress = [WriteProgress::default(); 2];
                progress[usize::from(!self.is_loaded)] = self.progress;
                let needs_probe = self.monitor.observe(step, progress, &peers);
                self.progress.queued += u64::from(self.is_loaded || needs_probe);
                let (last, took) = self.syncing.take().unwrap_or((self.progress.queued, 0));
                if took >= sync_ms || last == self.progress.finished {
                    self.progress.finished = last;
                } else {
                    self.syncing = Some((last, took + STEP_MS));
                }
            }
            (self.monitor.slowness().is_some(), self.monitor.is_outlier())
        }
    }

    #[test]
    fn a_hung_disk_is_an_outlier_after_two_seconds_and_is_not_trusted_at_once() {
        let mut disk = Disk::loaded();

        assert_eq!(disk.run(1900, u64::MAX, FAST), (false, false));
        assert_eq!(disk.run(200, u64::MAX, FAST), (true, true));
        assert_eq!(disk.run(14_000, 0, FAST), (true, true));
        assert_eq!(disk.run(2000, 0, FAST), (false, false));
        assert_eq!(disk.monitor.delay(), Duration::ZERO);
    }

    #[test]
    fn single_stalls_do_not_add_up() {
        let mut disk = Disk::loaded();
        for _ in 0..100 {
            assert_eq!(disk.run(1500, u64::MAX, FAST), (false, false));
            disk.run(3000, 0, FAST);
        }
    }

    #[test]
    fn a_slow_disk_is_no_outlier_unless_most_peers_are_much_faster() {
        assert_eq!(Disk::loaded().run(60_000, 1000, [1000, 1000]), (true, false));
        assert_eq!(Disk::loaded().run(60_000, 1000, [0, 500]), (true, false));
        assert_eq!(Disk::loaded().run(60_000, 1000, [0, 50]), (true, true));
    }

    #[test]
    fn probes_find_a_slow_disk_that_is_idle_and_keep_it_distrusted() {
        let mut disk = Disk::default();

        assert_eq!(disk.run(60_000, 0, FAST), (false, false));
        assert!(disk.progress.queued <= 12, "{:?}", disk.progress);
        for _ in 0..10 {
            assert_eq!(disk.run(12_000, 1000, FAST), (true, true));
        }
    }
}
