//! Divides a large batch of jobs by group into *parts*, which other threads assemble, write and complete at once
//! (broker/design/storage.md). The writer waits for them, so it still orders the batches, and one sync covers all parts.
//!
//! The jobs of a group keep their order. A crash may keep any of the parts of a batch that it finds unsynced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use crate::background::Background;
use crate::engine::WriteSet;
use crate::error::Error;
use crate::write::job::{Job, Reach, Work, rows_of};

/// A smaller part would take less time than waking its thread.
const PART_ROWS_MIN: usize = 32;
/// The writer and the completion of an earlier round each give a thread one task at a time.
const TASKS_MAX: usize = 2;

type Task = Box<dyn FnOnce() + Send>;

pub(crate) struct Parts {
    count_max: usize,
    rows_min: usize,
    /// They sleep at once. Those of a pool that steals work spin first, which took an eighth of a server's CPU time.
    threads: Vec<Background<Task>>,
}

impl Parts {
    /// Starts a thread for each part, unless batches stay whole.
    pub(crate) fn with_threads(count_max: usize) -> Result<Self, Error> {
        let run = |tasks: Receiver<Task>| tasks.iter().for_each(|task| task());
        let threads = (0..count_max)
            .filter(|_| count_max > 1)
            .map(|_| Background::start("storage-part", TASKS_MAX, run));
        Ok(Self { count_max, rows_min: PART_ROWS_MIN, threads: threads.collect::<Result<_, _>>()? })
    }

    /// For a simulation: divides the smallest batches too, and runs their parts in turn.
    pub(crate) fn without_threads(count_max: usize) -> Self {
        Self { count_max, rows_min: 1, threads: Vec::new() }
    }

    /// Whether the calling thread is one of these.
    pub(crate) fn is_current(&self) -> bool {
        self.threads.iter().any(Background::is_current)
    }

    /// Runs `work` for each part with its own handle to `shared`. Waits for all results, and returns them in any order.
    pub(super) fn map<S, T, U>(
        &self,
        parts: Vec<T>,
        shared: &Arc<S>,
        work: impl Fn(&S, T) -> U + Clone + Send + 'static,
    ) -> Vec<U>
    where
        S: Send + Sync + 'static,
        T: Send + 'static,
        U: Send + 'static,
    {
        if parts.is_empty() || self.threads.is_empty() {
            return parts.into_iter().map(|part| work(shared, part)).collect();
        }
        let (count, (sender, results), (running, ended)) = (parts.len(), channel(), channel::<()>());
        for (thread, part) in self.threads.iter().zip(parts) {
            let (shared, work, sender, running) =
                (Arc::clone(shared), work.clone(), sender.clone(), running.clone());
            let _ = thread.send(Box::new(move || {
                let _ = sender.send(work(&shared, part));
                // In this order, so that the store closes on the thread that drops it.
                drop(shared);
                drop(running);
            }));
        }
        drop(running);
        // This wakes the caller once, and not for each result.
        let _ = ended.recv();
        let results = Vec::from_iter(results.try_iter());
        assert_eq!(results.len(), count, "the thread of a part has panicked");
        results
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

    /// Whether these jobs have the rows for several parts.
    pub(super) fn are_enough(&self, jobs: &[Job]) -> bool {
        self.count_max > 1 && self.count_for(rows_of(jobs)) > 1
    }

    fn count_for(&self, rows: usize) -> usize {
        (rows / self.rows_min).min(self.count_max)
    }

    /// The number of parts and the part of each job, if there are several. Each group joins the part that is smallest so far.
    fn assign(&self, jobs: &[Job]) -> Option<(usize, Vec<Option<usize>>)> {
        let count = self.count_for(rows_of(jobs));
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
