//! Waits for sweeps, the large removals that the leader's ticks carry out in steps (broker/design/streams.md).

use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::stream::Reply;
use levee_raft::ProposeError;
use levee_runtime::clock::monotonic;

use crate::stream::Replica;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After this long, a request reports counts that lag, so that its client does not time out.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(1);
/// A stream that applies no entry for this long is not waited for.
const STUCK_AFTER: Duration = Duration::from_secs(10);

impl Replica {
    pub(super) fn is_sweeping(&self) -> bool {
        self.is_sweeping.load(Ordering::Acquire)
    }

    /// Returns true when the stream has no sweep, and false when this node cannot end them.
    pub async fn swept(&self) -> bool {
        !self.is_sweeping()
            || Box::pin(self.while_advancing(|| (!self.is_sweeping()).then_some(()))).await.is_some()
    }

    /// Gives the sweeps of purges and rollups a moment to correct the counts. Takes the stream's lock only during a sweep.
    pub async fn settle_counts(&self) {
        if self.is_sweeping() {
            let are_exact = || self.read(|machine, _| !machine.counts_purged()).then_some(());
            let _ = Box::pin(tokio::time::timeout(COUNTS_TIMEOUT, self.while_advancing(are_exact))).await;
        }
    }

    /// The reply to the entry at `index`, once its sweep has ended. The proposer of a configuration does not wait, because it
    /// also has the stream's role and replicas to look after.
    pub(super) async fn after_sweep(&self, index: u64, reply: Reply) -> Result<Reply, ProposeError> {
        let releases = matches!(reply, Reply::Consumer(_) | Reply::ConsumerDeleted | Reply::Reset { .. });
        if !(matches!(reply, Reply::Purged(_)) || (releases && self.is_sweeping())) {
            return Ok(reply);
        }
        let swept = Box::pin(self.while_advancing(|| self.read(|machine, _| machine.swept_by(index)))).await;
        let swept = swept.ok_or(ProposeError::Unknown { leader: None })?;
        Ok(if let Reply::Purged(at_once) = reply { Reply::Purged(at_once + swept) } else { reply })
    }

    /// Polls for as long as this node leads the stream and applies entries.
    async fn while_advancing<T>(&self, poll: impl Fn() -> Option<T>) -> Option<T> {
        let (mut applied, mut applied_at) = (self.applied_next(), monotonic());
        loop {
            if let Some(result) = poll() {
                return Some(result);
            }
            if applied != self.applied_next() {
                (applied, applied_at) = (self.applied_next(), monotonic());
            }
            if self.leader().is_none() || monotonic() > applied_at + STUCK_AFTER {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
