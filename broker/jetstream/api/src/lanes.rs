//! Queues for peer requests that may take long. A link's reader carries all of the peer's traffic, so it only
//! enqueues them.
//!
//! One node's requests for one stream form a lane and run in order, one at a time: a slow request delays only
//! its own lane. Lanes are served round-robin.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::tasks;
use parking_lot::Mutex;

/// Maximum number of worker threads.
const THREADS_MAX: usize = 8;
/// A lane rejects work while this much is queued.
const LANE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Approximate memory overhead of a work item.
const WORK_BYTES: usize = 256;

/// The requesting node and the stream.
type Lane = (NodeId, GroupId);
type Work = Box<dyn FnOnce() + Send>;

/// The work queues. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Lanes(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Lanes with queued or running work.
    lanes: BTreeMap<Lane, Waiting>,
    /// Lanes whose next item may start, in round-robin order.
    ready: VecDeque<Lane>,
    threads: usize,
}

#[derive(Default)]
struct Waiting {
    /// Work items with their sizes in bytes.
    work: VecDeque<(usize, Work)>,
    bytes: usize,
}

impl Lanes {
    /// Queues work that retains `text_bytes` of message data. False if its lane is full.
    #[must_use]
    pub(crate) fn push(&self, lane: Lane, text_bytes: usize, work: impl FnOnce() + Send + 'static) -> bool {
        let bytes = text_bytes + WORK_BYTES;
        let needs_thread = {
            let mut state = self.0.lock();
            let is_new = !state.lanes.contains_key(&lane);
            let waiting = state.lanes.entry(lane).or_default();
            if waiting.bytes >= LANE_BYTES_MAX {
                return false;
            }
            waiting.bytes += bytes;
            waiting.work.push_back((bytes, Box::new(work)));
            if is_new {
                state.ready.push_back(lane);
            }
            let needs_thread = is_new && state.threads < THREADS_MAX;
            state.threads += usize::from(needs_thread);
            needs_thread
        };
        if needs_thread {
            let lanes = self.clone();
            tasks::spawn_blocking("peer requests", move || lanes.run_worker());
        }
        true
    }

    fn run_worker(&self) {
        let mut done = None;
        while let Some((lane, work)) = self.next(done) {
            // A panic must not stop the work queued behind it.
            if catch_unwind(AssertUnwindSafe(work)).is_err() {
                tracing::error!(peer = %lane.0, group = %lane.1, "a request from a server panicked");
            }
            done = Some(lane);
        }
    }

    /// A worker's next item, after finishing one of lane `done`. `None` if the thread should exit.
    fn next(&self, done: Option<Lane>) -> Option<(Lane, Work)> {
        let mut state = self.0.lock();
        let state = &mut *state;
        if let Some(lane) = done {
            if state.lanes.get(&lane).is_some_and(|waiting| !waiting.work.is_empty()) {
                state.ready.push_back(lane);
            } else {
                state.lanes.remove(&lane);
            }
        }
        let next = state.ready.pop_front().and_then(|lane| {
            let waiting = state.lanes.get_mut(&lane)?;
            let (bytes, work) = waiting.work.pop_front()?;
            waiting.bytes -= bytes;
            Some((lane, work))
        });
        if next.is_none() {
            state.threads -= 1;
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn slow_work_delays_only_its_own_lane() {
        let (lanes, busy, other) = (Lanes::default(), (NodeId(2), GroupId(20)), (NodeId(2), GroupId(21)));
        let (go_on, wait) = channel::<()>();
        let (tell, done) = channel();
        let push = |lane, name: &'static str| {
            let tell = tell.clone();
            lanes.push(lane, 0, move || tell.send(name).unwrap())
        };

        assert!(lanes.push(busy, 0, move || {
            let _ = wait.recv();
        }));
        assert!(push(busy, "first") && push(busy, "second") && push(other, "other"));
        assert_eq!(done.recv_timeout(SOON), Ok("other"));

        drop(go_on);
        assert_eq!([done.recv_timeout(SOON), done.recv_timeout(SOON)], [Ok("first"), Ok("second")]);
    }

    #[tokio::test]
    async fn a_lane_has_a_bound_and_goes_on_after_a_panic() {
        let (lanes, full, other) = (Lanes::default(), (NodeId(2), GroupId(20)), (NodeId(3), GroupId(20)));
        let (go_on, wait) = channel::<()>();
        let (tell, done) = channel();

        assert!(lanes.push(full, 0, move || {
            let _ = wait.recv();
            panic!("on purpose");
        }));
        assert!(lanes.push(full, LANE_BYTES_MAX, move || tell.send(()).unwrap()));
        assert!(!lanes.push(full, 0, || {}) && lanes.push(other, 0, || {}));

        drop(go_on);
        assert_eq!(done.recv_timeout(SOON), Ok(()));
    }
}
