//! Waits for sweeps, the large removals that the leader's ticks carry out in steps (broker/design/streams.md).

use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::stream::{Reply, StreamMachine};
use levee_raft::ProposeError;

use crate::stream::Replica;

/// After this long, a request reports counts that lag, so that its client does not time out.
const COUNTS_TIMEOUT: Duration = Duration::from_secs(1);
/// A stream that applies no entry for this long is not waited for.
const STUCK_AFTER: Duration = Duration::from_secs(10);

impl Replica {
    pub(super) fn is_sweeping(&self) -> bool {
        self.is_sweeping.load(Ordering::Acquire)
    }

    /// Returns true when the sweeps have got so far, and false when this node cannot take them there.
    pub async fn sweep_until(&self, is_done: impl Fn(&StreamMachine) -> bool) -> bool {
        let poll = || self.read(|machine, _| is_done(machine)).then_some(());
        Box::pin(self.while_advancing(poll)).await.is_some()
    }

    /// Gives the sweep of the `awaited` entry a moment to correct the counts. Later sweeps are not awaited, because they may never
    /// end. Takes the stream's lock only during a sweep.
    pub async fn settle_counts(&self, awaited: fn(&StreamMachine) -> Option<u64>) {
        if self.is_sweeping()
            && let Some(entry) = self.read(|machine, _| awaited(machine))
        {
            let swept = self.sweep_until(|machine| machine.swept_by(entry).is_some());
            let _ = Box::pin(tokio::time::timeout(COUNTS_TIMEOUT, swept)).await;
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

    /// Polls after each batch of entries, for as long as this node leads the stream and applies some.
    async fn while_advancing<T>(&self, poll: impl Fn() -> Option<T>) -> Option<T> {
        loop {
            let changed = self.changed.notified();
            if let Some(result) = poll() {
                return Some(result);
            }
            self.leader()?;
            tokio::time::timeout(STUCK_AFTER, changed).await.ok()?;
        }
    }
}
