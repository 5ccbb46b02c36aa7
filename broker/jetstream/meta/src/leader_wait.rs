//! The pause between two attempts of a request that needs a group's leader.
//!
//! ```text
//! let mut wait = directory.leader_wait(group, deadline);    or meta.leader_wait(deadline)
//! while !attempt().await {
//!     if !wait.next_attempt(RETRY_INTERVAL).await { return timed out }
//! }
//! ```
//!
//! A change of the leader ends the pause at once. An attempt can also fail for a reason of which this node sees no
//! end, such as a remote leader that does not serve yet, so a pause is limited by the caller's retry interval too.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_raft::Leadership;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// One request's wait for a leader. It notices every change since its creation, so create it before the attempt.
pub struct LeaderWait<'a> {
    changes: Changes<'a>,
    deadline: Instant,
}

enum Changes<'a> {
    Stream(Subscription<'a>),
    Replica(watch::Receiver<Leadership>),
    None,
}

impl LeaderWait<'_> {
    /// Follows the leadership that a local replica sees. Without a replica, only the retry interval ends a pause.
    pub fn of_replica(leadership: Option<watch::Receiver<Leadership>>, deadline: Instant) -> Self {
        Self { changes: leadership.map_or(Changes::None, Changes::Replica), deadline }
    }

    /// Returns true when the leader has changed, after `retry_interval`, or at the deadline, whichever is first. Returns
    /// false at once if the deadline has passed. Cancel safe.
    pub async fn next_attempt(&mut self, retry_interval: Duration) -> bool {
        let now = clock::monotonic();
        if now >= self.deadline {
            return false;
        }
        // A timeout calls for an attempt just as a change does.
        let _ = tokio::time::timeout_at(self.deadline.min(now + retry_interval), self.changes.next()).await;
        true
    }
}

impl Changes<'_> {
    async fn next(&mut self) {
        match self {
            Self::Stream(subscription) => return subscription.changed().await,
            Self::Replica(leadership) => {
                if leadership.changed().await.is_ok() {
                    return;
                }
            }
            Self::None => {}
        }
        std::future::pending().await
    }
}

/// The streams for whose leaders requests wait. Each has its own signal: when a node fails, thousands of streams elect
/// leaders, and every election would otherwise make all requests try again.
#[derive(Default)]
pub(crate) struct LeaderWaiters(Mutex<HashMap<GroupId, Waiters>>);

#[derive(Default)]
struct Waiters {
    count: usize,
    signal: Arc<Signal>,
}

/// Unlike a watch channel, it wakes requests in the order in which they began to wait.
#[derive(Default)]
struct Signal {
    changes: AtomicU64,
    changed: Notify,
}

impl LeaderWaiters {
    pub(crate) fn wait(&self, group: GroupId, deadline: Instant) -> LeaderWait<'_> {
        let mut groups = self.0.lock();
        let waiters = groups.entry(group).or_default();
        waiters.count += 1;
        let signal = Arc::clone(&waiters.signal);
        drop(groups);
        let seen = signal.changes.load(Ordering::Acquire);
        LeaderWait { changes: Changes::Stream(Subscription { all: self, group, signal, seen }), deadline }
    }

    /// Ends the pauses of a stream's requests. Call it after the change is visible to them.
    pub(crate) fn wake(&self, group: GroupId) {
        let signal = self.0.lock().get(&group).map(|waiters| Arc::clone(&waiters.signal));
        if let Some(signal) = signal {
            signal.changes.fetch_add(1, Ordering::Release);
            signal.changed.notify_waiters();
        }
    }
}

struct Subscription<'a> {
    all: &'a LeaderWaiters,
    group: GroupId,
    signal: Arc<Signal>,
    seen: u64,
}

impl Subscription<'_> {
    async fn changed(&mut self) {
        // Created before the count is read, so that it receives a change that comes in between.
        let changed = self.signal.changed.notified();
        if self.signal.changes.load(Ordering::Acquire) == self.seen {
            changed.await;
        }
        self.seen = self.signal.changes.load(Ordering::Acquire);
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut groups = self.all.0.lock();
        let Some(waiters) = groups.get_mut(&self.group) else { return };
        waiters.count -= 1;
        if waiters.count == 0 {
            groups.remove(&self.group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(20);
    const SECOND: Duration = Duration::from_secs(1);
    const RETRY: Duration = Duration::from_secs(4);

    fn deadline() -> Instant {
        clock::monotonic() + 10 * SECOND
    }

    /// The seconds until the next attempt; `None` if there is none.
    async fn pause(wait: &mut LeaderWait<'_>) -> Option<u64> {
        let began = clock::monotonic();
        wait.next_attempt(RETRY).await.then(|| began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_change_of_its_own_stream_ends_a_pause_early() {
        let waiters = LeaderWaiters::default();
        let mut wait = waiters.wait(GROUP, deadline());
        let elections = async {
            for group in [GroupId(21), GROUP] {
                tokio::time::sleep(SECOND).await;
                waiters.wake(group);
            }
        };

        assert_eq!(tokio::join!(pause(&mut wait), elections).0, Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn changes_during_an_attempt_cause_one_more_attempt() {
        let waiters = LeaderWaiters::default();
        let mut wait = waiters.wait(GROUP, deadline());

        waiters.wake(GROUP);
        waiters.wake(GROUP);

        assert_eq!([pause(&mut wait).await, pause(&mut wait).await], [Some(0), Some(4)]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_attempt_is_at_the_deadline() {
        let mut wait = LeaderWait::of_replica(None, deadline());

        for expected in [Some(4), Some(4), Some(2), None] {
            assert_eq!(pause(&mut wait).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_ends_a_pause_by_a_change_but_not_by_closing() {
        let (leadership, changes) = watch::channel(Leadership::default());
        let mut wait = LeaderWait::of_replica(Some(changes), deadline());

        leadership.send_modify(|leadership| leadership.raft_term = 2);
        assert_eq!(pause(&mut wait).await, Some(0));

        drop(leadership);
        assert_eq!(pause(&mut wait).await, Some(4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_has_a_signal_until_its_last_request_ends() {
        let waiters = LeaderWaiters::default();
        let (first, mut second) = (waiters.wait(GROUP, deadline()), waiters.wait(GROUP, deadline()));

        drop(first);
        waiters.wake(GROUP);
        assert_eq!(pause(&mut second).await, Some(0));

        drop(second);
        assert!(waiters.0.lock().is_empty());
    }
}
