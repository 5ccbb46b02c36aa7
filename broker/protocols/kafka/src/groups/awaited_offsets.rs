//! Finds producers that have announced offsets with AddOffsetsToTxn, and do not send them.
//!
//! librdkafka caches a group's coordinator. If Metadata has dropped that server meanwhile, it waits for a connection that it never
//! opens, and looks the coordinator up again only when another connection opens or closes. So the producer's connection is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::server::Account;

/// Clients send TxnOffsetCommit at once, but may have to connect first. One that takes longer only has to reconnect.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// By transactional id. An entry lasts no longer than its connection's wait, and removing it ends that.
#[derive(Default)]
pub(super) struct AwaitedOffsets(Mutex<BTreeMap<String, oneshot::Sender<()>>>);

impl AwaitedOffsets {
    pub(super) fn end_wait(&self, transactional_id: &str) {
        self.0.lock().remove(transactional_id);
    }
}

/// Begins the wait for a producer's offsets. The future returns whether they are overdue.
pub(super) fn begin_wait(account: Arc<Account>, transactional_id: String) -> BoxFuture<'static, bool> {
    let (end, ended) = oneshot::channel();
    account.groups.awaited_offsets.0.lock().insert(transactional_id.clone(), end);
    Wait { account, transactional_id, ended }.outlasts(clock::monotonic() + WAIT_MAX).boxed()
}

struct Wait {
    account: Arc<Account>,
    transactional_id: String,
    ended: oneshot::Receiver<()>,
}

impl Wait {
    async fn outlasts(mut self, deadline: Instant) -> bool {
        tokio::time::timeout_at(deadline, &mut self.ended).await.is_err()
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.ended.close();
        let mut awaited = self.account.groups.awaited_offsets.0.lock();
        // An open entry belongs to a later wait.
        if awaited.get(&self.transactional_id).is_some_and(oneshot::Sender::is_closed) {
            awaited.remove(&self.transactional_id);
        }
    }
}
