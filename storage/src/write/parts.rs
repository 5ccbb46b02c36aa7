//! Divides a large batch of jobs by group into *parts*, which other threads assemble, write and complete at once
//! (broker/design/storage.md). The writer waits for them, so it still orders the batches, and one sync covers all parts.
//!
//! The jobs of a group keep their order. A crash may keep any of the parts of a batch that it finds unsynced.

use std::collections::BTreeMap;

use rayon::iter::{IndexedParallelIterator, IntoParallelIterator, ParallelIterator};
use rayon::{ThreadPool, ThreadPoolBuilder};

use crate::engine::WriteSet;
use crate::error::Error;
use crate::write::job::{Job, Reach, Work};

/// A smaller part would take less time than waking its thread.
const PART_ROWS_MIN: usize = 32;

pub(crate) struct Parts {
    count_max: usize,
    rows_min: usize,
    pool: Option<ThreadPool>,
}

impl Parts {
    /// Starts a thread for each part, unless batches stay whole.
    pub(crate) fn with_threads(count_max: usize) -> Result<Self, Error> {
        let builder = ThreadPoolBuilder::new().num_threads(count_max).thread_name(|_| "storage-part".into());
        let pool = (count_max > 1).then(|| builder.build()).transpose();
        let pool = pool.map_err(|error| Error::Engine(format!("storage-part thread: {error}")))?;
        Ok(Self { count_max, rows_min: PART_ROWS_MIN, pool })
    }

    /// For a simulation: divides the smallest batches too, and runs their parts in turn.
    pub(crate) fn without_threads(count_max: usize) -> Self {
        Self { count_max, rows_min: 1, pool: None }
    }

    /// Whether the calling thread is one of these.
    pub(crate) fn is_current(&self) -> bool {
        self.pool.as_ref().is_some_and(|pool| pool.current_thread_index().is_some())
    }

    /// Runs `work` for each part, and waits for all.
    pub(super) fn map<T: Send, U: Send>(&self, parts: Vec<T>, work: impl Fn(T) -> U + Send + Sync) -> Vec<U> {
        match &self.pool {
            Some(pool) if parts.len() > 1 => {
                pool.install(|| parts.into_par_iter().with_max_len(1).map(work).collect())
            }
            _ => parts.into_iter().map(work).collect(),
        }
    }

    /// Returns the parts, and the jobs that follow them. Those are all jobs if the batch stays whole.
    pub(super) fn divide(&self, mut jobs: Vec<Job>) -> (Vec<Vec<Job>>, Vec<Job>) {
        if self.count_max <= 1 {
            return (Vec::new(), jobs);
        }
        if let [Job { work: Work::Moves(set), group: None, .. }] = &mut jobs[..] {
            return (self.divide_moves(set), jobs);
        }
        let Some((count, places)) = self.assign(&jobs) else { return (Vec::new(), jobs) };
        let mut parts = Vec::from_iter((0..count).map(|_| Vec::with_capacity(2 * jobs.len() / count)));
        let mut rest = Vec::new();
        for (job, place) in jobs.into_iter().zip(places) {
            place.map_or(&mut rest, |part| &mut parts[part]).push(job);
        }
        (parts, rest)
    }

    fn count_for(&self, rows: usize) -> usize {
        (rows / self.rows_min).min(self.count_max)
    }

    /// The number of parts and the part of each job, if there are several. Each group joins the part that is smallest so far.
    fn assign(&self, jobs: &[Job]) -> Option<(usize, Vec<Option<usize>>)> {
        let count = self.count_for(jobs.iter().map(|job| job.work.rows()).sum());
        if count <= 1 {
            return None;
        }
        let (mut sizes, mut parts, mut places) =
            (vec![0; count], BTreeMap::new(), Vec::with_capacity(jobs.len()));
        for job in jobs {
            places.push(match job.reach() {
                Reach::Nothing => None,
                Reach::Store => return None,
                Reach::Group(group) => {
                    let smallest = || (0..count).min_by_key(|part| sizes[*part]).unwrap_or(0);
                    let part = *parts.entry(group).or_insert_with(smallest);
                    sizes[part] += job.work.rows();
                    Some(part)
                }
            });
        }
        (parts.len() > 1).then(|| (count.min(parts.len()), places))
    }

    /// Takes the moves of values out of a set, each of which stands alone.
    fn divide_moves(&self, set: &mut WriteSet) -> Vec<Vec<Job>> {
        // A move writes a pointer, and either reads or deletes a row.
        let count = self.count_for(2 * set.operations.len());
        if count <= 1 || !set.has_only_moves() {
            return Vec::new();
        }
        let size = set.operations.len().div_ceil(count);
        let mut moves = set.operations.drain(..);
        let part = |_| {
            let work = Work::Moves(WriteSet { operations: moves.by_ref().take(size).collect(), bytes: 0 });
            vec![Job { group: None, work, bytes: 0, done: None }]
        };
        (0..count).map(part).collect()
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::Table;
    use crate::engine::{Durability, Operation};
    use crate::values::ValuePointer;
    use crate::write::batch::Batch;

    /// A job with a row for each of these groups, which is known by its size.
    fn rows(name: usize, groups: &[u64]) -> Job {
        let mut batch = Batch::new();
        groups.iter().for_each(|group| batch.put_state(GroupId(*group), 1, b"", b""));
        let work = Work::Rows { batch, durability: Durability::Ordered, committed: Vec::new() };
        Job { group: None, work, bytes: name, done: None }
    }

    fn divided(parts: &Parts, jobs: Vec<Job>) -> (Vec<Vec<usize>>, Vec<usize>) {
        let names = |jobs: Vec<Job>| jobs.iter().map(|job| job.bytes).collect();
        let (parts, rest) = parts.divide(jobs);
        (parts.into_iter().map(names).collect(), names(rest))
    }

    #[test]
    fn a_group_stays_in_one_part_and_a_barrier_follows_all() {
        let jobs = vec![
            rows(1, &[16; 9]),
            rows(2, &[17]),
            rows(3, &[]),
            rows(4, &[18]),
            rows(5, &[16]),
            rows(6, &[17]),
        ];

        assert_eq!(divided(&Parts::without_threads(2), jobs), (vec![vec![1, 5], vec![2, 4, 6]], vec![3]));
    }

    #[test]
    fn a_batch_stays_whole_if_it_is_small_or_of_one_group_or_if_a_job_spans_groups() {
        let (any_size, threaded) = (Parts::without_threads(4), Parts::with_threads(4).unwrap());
        let mut hooked = rows(3, &[]);
        if let Work::Rows { batch, .. } = &mut hooked.work {
            batch.on_written(|| ());
        }

        for (parts, last) in
            [(&threaded, rows(3, &[18])), (&any_size, rows(3, &[18, 19])), (&any_size, hooked)]
        {
            assert_eq!(divided(parts, vec![rows(1, &[16]), rows(2, &[17]), last]), (vec![], vec![1, 2, 3]));
        }
        assert_eq!(divided(&any_size, vec![rows(1, &[16]), rows(2, &[16])]), (vec![], vec![1, 2]));
    }

    #[test]
    fn moves_are_divided_unless_other_changes_depend_on_them() {
        let place = ValuePointer { segment: 1, offset: 4096, len: 1 };
        let operations =
            Vec::from_iter((0..10).map(|key| Operation::Move { key: vec![key], from: place, to: place }));
        let mut mixed = WriteSet { operations: operations.clone(), bytes: 0 };
        mixed.delete(Table::Node, "a request");
        let sizes = |set| {
            let job = Job { group: None, work: Work::Moves(set), bytes: 0, done: None };
            let (parts, rest) = Parts::without_threads(3).divide(vec![job]);
            let size = |job: &Job| if let Work::Moves(set) = &job.work { set.operations.len() } else { 0 };
            Vec::from_iter(parts.iter().flatten().chain(&rest).map(size))
        };

        assert_eq!(sizes(WriteSet { operations, bytes: 0 }), [4, 4, 2, 0]);
        assert_eq!(sizes(mixed), [11]);
    }
}
