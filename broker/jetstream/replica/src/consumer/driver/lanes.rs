//! The report of a consumer's lanes.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::lanes::ConsumerLanes;
use levee_runtime::blocking::lock;
use levee_runtime::clock;

use super::Driver;
use crate::consumer::host::{Host, StreamReplica};

/// How long a report waits for the pending messages to be counted and sorted. The task goes on afterwards.
const SORT_TIMEOUT: Duration = Duration::from_secs(1);
const SORT_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl<H: Host> Driver<H> {
    /// The largest lanes, and why the consumer waits. `None` if they are not available now.
    pub async fn lanes(self: &Arc<Self>, replica: &H::Replica) -> Option<ConsumerLanes> {
        let deadline = clock::monotonic() + SORT_TIMEOUT;
        self.info_by(replica, Some(deadline))?;
        lock(&self.dispatch).prepare_lanes();
        let is_sorting = || lock(&self.dispatch).is_sorting();
        if is_sorting() {
            self.on_notified(None);
        }
        while is_sorting() && clock::monotonic() < deadline {
            tokio::time::sleep(SORT_POLL_INTERVAL).await;
        }
        let (dispatch, now) = (lock(&self.dispatch), self.cx.clock.now());
        let lanes = replica.try_read_messages(|machine, view| dispatch.lanes(machine, view, now));
        lanes.inspect_err(|error| tracing::error!("consumer '{}': {error}", self.name)).ok()
    }
}
