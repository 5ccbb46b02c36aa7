//! Decides whether a sync leaves the writer, so that the next write and its sync can overlap with it
//! (broker/design/storage.md).
//!
//! That gains only on a slow disk, only while appends arrive during syncs, and only if the disk serves several syncs at once.
//! All three are measured. A wrong decision costs time, and never durability.

use std::time::Duration;

/// The number of syncs for which one append that met a sync keeps them overlapping.
const DEMAND_SYNCS: u32 = 64;
/// Overlapping pauses once the overlapped syncs that were late outnumber the others by this many.
const LATE_SYNCS_MAX: u32 = 16;
/// The length of that pause, in syncs.
const PAUSE_SYNCS: u32 = 2048;
/// A larger write takes longer than a sync alone would.
const SMALL_WRITE_BYTES_MAX: usize = 16 << 10;

pub(super) struct Overlap {
    /// See [`Options::quick_write`](crate::Options::quick_write).
    quick_write: Duration,
    /// Approaches the median time of a small sync that has the disk to itself. A mean would follow every stall.
    typical: Option<Duration>,
    /// The syncs that have left the writer and not returned.
    running: usize,
    demand: u32,
    late: u32,
    pause: u32,
}

/// A sync that has returned.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) took: Duration,
    pub(super) bytes: usize,
    /// Whether another sync was running when it began.
    pub(super) is_overlapped: bool,
}

impl Overlap {
    pub(super) fn new(quick_write: Duration) -> Self {
        Self { quick_write, typical: None, running: 0, demand: 0, late: 0, pause: 0 }
    }

    pub(super) fn is_disk_slow(&self) -> bool {
        self.typical > Some(self.quick_write)
    }

    /// Whether the next sync should leave the writer.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_disk_slow() && self.demand > 0 && self.pause == 0
    }

    pub(super) fn is_syncing(&self) -> bool {
        self.running > 0
    }

    /// Records that an append arrived during a sync.
    pub(super) fn contended(&mut self) {
        self.demand = DEMAND_SYNCS;
    }

    /// Returns whether another sync is running too.
    pub(super) fn sync_left(&mut self) -> bool {
        self.running += 1;
        self.running > 1
    }

    pub(super) fn sync_returned(&mut self) {
        self.running -= 1;
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.demand = self.demand.saturating_sub(1);
        self.pause = self.pause.saturating_sub(1);
        if sample.is_overlapped {
            self.judge(sample.took);
        }
        self.estimate(sample);
    }

    /// On a disk that serves one sync at a time, one that overlaps takes half as long again.
    fn judge(&mut self, took: Duration) {
        let is_late = self.typical.is_some_and(|typical| took > typical + typical / 4);
        self.late = if is_late { self.late + 1 } else { self.late.saturating_sub(1) };
        if self.late >= LATE_SYNCS_MAX {
            (self.late, self.pause) = (0, PAUSE_SYNCS);
        }
    }

    /// Other syncs than small and lone ones say only that the disk is at least that fast.
    fn estimate(&mut self, Sample { took, bytes, is_overlapped }: Sample) {
        let is_typical = !is_overlapped && bytes <= SMALL_WRITE_BYTES_MAX;
        self.typical = match self.typical {
            None => is_typical.then_some(took),
            Some(typical) if is_typical || took < typical / 2 => {
                Some(took.clamp(typical - typical / 8, typical + typical / 8))
            }
            unchanged => unchanged,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_micros(500);

    fn sample(micros: u64, is_overlapped: bool) -> Sample {
        Sample { took: Duration::from_micros(micros), bytes: 300, is_overlapped }
    }

    /// Records syncs during each of which an append arrives.
    fn record_contended(overlap: &mut Overlap, samples: impl IntoIterator<Item = Sample>) {
        for sample in samples {
            overlap.record(sample);
            overlap.contended();
        }
    }

    #[test]
    fn a_fast_disk_keeps_its_syncs_on_the_writer_despite_stalls_and_large_writes() {
        let mut overlap = Overlap::new(QUICK);
        let large = Sample { bytes: 8 << 20, ..sample(30_000, false) };

        for _ in 0..100 {
            record_contended(
                &mut overlap,
                [large, sample(150, false), sample(200, false), sample(90_000, false)],
            );

            assert!(!overlap.is_wanted());
        }
    }

    #[test]
    fn syncs_of_a_slow_disk_overlap_only_while_appends_meet_them() {
        let mut overlap = Overlap::new(QUICK);
        overlap.record(sample(2000, false));
        assert!(overlap.is_disk_slow() && !overlap.is_wanted());

        overlap.contended();
        assert!(overlap.is_wanted());

        (0..DEMAND_SYNCS).for_each(|_| overlap.record(sample(2000, false)));
        assert!(!overlap.is_wanted());
    }

    #[test]
    fn overlapping_continues_on_a_disk_whose_times_vary() {
        let mut overlap = Overlap::new(QUICK);
        overlap.record(sample(2000, false));

        for _ in 0..1000 {
            record_contended(
                &mut overlap,
                [1500, 1900, 2100, 2400, 40_000].map(|micros| sample(micros, true)),
            );

            assert!(overlap.is_wanted());
        }
    }

    #[test]
    fn overlapping_pauses_on_a_disk_that_serves_one_sync_at_a_time() {
        let mut overlap = Overlap::new(QUICK);
        overlap.record(sample(2000, false));

        record_contended(&mut overlap, (0..LATE_SYNCS_MAX).map(|_| sample(3000, true)));
        assert!(!overlap.is_wanted());

        record_contended(&mut overlap, (0..PAUSE_SYNCS).map(|_| sample(2000, false)));
        assert!(overlap.is_wanted());
    }

    #[test]
    fn a_disk_that_becomes_fast_is_noticed_while_its_syncs_overlap() {
        let mut overlap = Overlap::new(QUICK);
        overlap.record(sample(2000, false));

        record_contended(&mut overlap, (0..20).map(|_| sample(100, true)));

        assert!(!overlap.is_disk_slow());
    }
}
