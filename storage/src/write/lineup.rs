//! The jobs that wait for the writer. Where they have enough large blocks, a bulk thread first takes a *span* of them and appends
//! their blocks to the value log (broker/design/storage.md). Spans return in any order, but the writer gets all jobs in the order
//! in which they were queued. No lock and no I/O.

use std::collections::VecDeque;

use crate::write::job::Job;

/// A span begins beside others only with this much. Smaller ones would mostly add syncs.
const CONCURRENT_BYTES_MIN: usize = 1 << 20;
/// A round rarely has more jobs, however many wait.
const JOBS_EXPECTED_MAX: usize = 1024;

pub(super) struct Lineup {
    /// The spans that have returned, as far as all earlier ones have too.
    ready: VecDeque<Span>,
    /// The spans after those. The first has not returned.
    spans: VecDeque<Option<Span>>,
    first_span: u64,
    /// The jobs after all spans.
    fresh: VecDeque<Job>,
    fresh_large_bytes: usize,
    /// The size from which those blocks are left to a bulk thread.
    pub(super) bulk_bytes_min: usize,
}

/// Consecutive jobs whose blocks a bulk thread is writing.
pub(crate) struct Span {
    number: u64,
    pub(crate) jobs: Vec<Job>,
    /// The bytes that are left to the writer.
    pub(crate) bytes: usize,
}

impl Default for Lineup {
    fn default() -> Self {
        Self {
            ready: VecDeque::new(),
            spans: VecDeque::new(),
            first_span: 0,
            fresh: VecDeque::new(),
            fresh_large_bytes: 0,
            bulk_bytes_min: usize::MAX,
        }
    }
}

impl Lineup {
    pub(super) fn push(&mut self, job: Job) {
        self.fresh_large_bytes += job.large_bytes();
        self.fresh.push_back(job);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.spans.is_empty() && self.fresh.is_empty()
    }

    pub(super) fn has_append(&self) -> bool {
        !self.spans.is_empty() || self.ready_jobs().chain(&self.fresh).any(Job::is_append)
    }

    /// The jobs that the writer may take now.
    pub(super) fn writable(&self) -> impl Iterator<Item = &Job> {
        let fresh = if self.is_fresh_writable() { self.fresh.len() } else { 0 };
        self.ready_jobs().chain(self.fresh.range(..fresh))
    }

    pub(super) fn has_round(&self) -> bool {
        self.writable().next().is_some()
    }

    pub(super) fn has_span(&self) -> bool {
        self.is_bulk() && (self.spans.is_empty() || self.fresh_large_bytes >= CONCURRENT_BYTES_MIN)
    }

    /// Takes writable jobs that leave about `bytes_max` to write, and at least one if there is any.
    pub(super) fn take_round(&mut self, bytes_max: usize) -> Vec<Job> {
        let (mut jobs, mut bytes) = (Vec::with_capacity(self.fresh.len().min(JOBS_EXPECTED_MAX)), 0);
        while let Some(span) = self.ready.pop_front_if(|span| fits(span.bytes, bytes, bytes_max)) {
            bytes += span.bytes.max(1);
            jobs.extend(span.jobs);
        }
        if self.ready.is_empty() && self.is_fresh_writable() {
            self.take_fresh(&mut jobs, bytes, bytes_max);
        }
        jobs
    }

    pub(super) fn take_span(&mut self, bytes_max: usize) -> Span {
        let (number, mut jobs) = (self.first_span + self.spans.len() as u64, Vec::new());
        let bytes = self.take_fresh(&mut jobs, 0, bytes_max);
        self.spans.push_back(None);
        Span { number, jobs, bytes }
    }

    pub(super) fn return_span(&mut self, span: Span) {
        let at = (span.number - self.first_span) as usize;
        self.spans[at] = Some(span);
        while let Some(Some(span)) = self.spans.pop_front_if(|span| span.is_some()) {
            self.ready.push_back(span);
            self.first_span += 1;
        }
    }

    fn ready_jobs(&self) -> impl Iterator<Item = &Job> {
        self.ready.iter().flat_map(|span| &span.jobs)
    }

    fn is_bulk(&self) -> bool {
        self.fresh_large_bytes >= self.bulk_bytes_min
    }

    fn is_fresh_writable(&self) -> bool {
        self.spans.is_empty() && !self.is_bulk()
    }

    /// Adds to `jobs`, which have `bytes` already, and returns their new size.
    fn take_fresh(&mut self, jobs: &mut Vec<Job>, mut bytes: usize, bytes_max: usize) -> usize {
        while let Some(job) = self.fresh.pop_front_if(|job| fits(job.bytes, bytes, bytes_max)) {
            bytes += job.bytes.max(1);
            self.fresh_large_bytes -= job.large_bytes();
            jobs.push(job);
        }
        bytes
    }
}

/// The first job always fits.
const fn fits(more: usize, bytes: usize, bytes_max: usize) -> bool {
    bytes == 0 || bytes + more <= bytes_max
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::log::early::AppendMode;
    use crate::write::job::Work;

    const BULK_BYTES_MIN: usize = 128 << 10;

    fn append(number: u64, bytes: usize) -> Job {
        let (entries, mode) = (Vec::new(), AppendMode::Synced);
        let work = Work::Append {
            entries,
            large_bytes: bytes,
            truncations: number,
            committed: None,
            mark: None,
            mode,
        };
        Job { group: None, work, bytes, done: None }
    }

    fn numbers(jobs: &[Job]) -> Vec<u64> {
        let number = |job: &Job| match job.work {
            Work::Append { truncations, .. } => truncations,
            _ => unreachable!(),
        };
        jobs.iter().map(number).collect()
    }

    fn lineup() -> Lineup {
        Lineup { bulk_bytes_min: BULK_BYTES_MIN, ..Lineup::default() }
    }

    #[test]
    fn small_appends_go_straight_to_the_writer_and_large_ones_through_spans_that_overlap() {
        let mut lineup = lineup();
        lineup.push(append(0, BULK_BYTES_MIN - 1));
        assert!(!lineup.has_span());
        assert_eq!(numbers(&lineup.take_round(usize::MAX)), [0]);

        lineup.push(append(1, BULK_BYTES_MIN));
        assert!(lineup.has_span() && !lineup.has_round());
        let first = lineup.take_span(usize::MAX);
        lineup.push(append(2, BULK_BYTES_MIN));
        assert!(!lineup.has_span(), "it is too small to be worth a sync beside the first");
        lineup.push(append(3, CONCURRENT_BYTES_MIN));
        assert!(lineup.has_span());
        let second = lineup.take_span(usize::MAX);
        lineup.push(append(4, 10));

        lineup.return_span(second);
        assert!(!lineup.has_round());
        lineup.return_span(first);
        assert_eq!(numbers(&lineup.take_round(usize::MAX)), [1, 2, 3, 4]);
        assert!(lineup.is_empty());
    }

    proptest! {
        #[test]
        fn the_writer_gets_every_job_once_and_in_order(
            steps in prop::collection::vec((0..5, 0..2_usize << 20), 0..80),
        ) {
            let (mut lineup, mut spans, mut written, mut queued) = (lineup(), Vec::new(), Vec::new(), 0);
            let draining = [(2, 0), (3, 0), (4, 0)].into_iter().cycle().take(6 * steps.len());

            for (step, size) in steps.into_iter().chain(draining) {
                match step {
                    0 | 1 => {
                        lineup.push(append(queued, size >> (8 * step)));
                        queued += 1;
                    }
                    2 if lineup.has_span() => spans.push(lineup.take_span(size)),
                    3 if !spans.is_empty() => lineup.return_span(spans.swap_remove(size % spans.len())),
                    4 => written.extend(numbers(&lineup.take_round(size))),
                    _ => {}
                }
                prop_assert!(lineup.is_empty() || lineup.has_round() || lineup.has_span() || !spans.is_empty());
            }

            prop_assert_eq!(written, Vec::from_iter(0..queued));
        }
    }
}
