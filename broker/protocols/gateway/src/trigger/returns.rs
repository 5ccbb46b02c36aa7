//! Events that a redrive or a resend has returned to a trigger's consumer. They add no message to the stream, so the scanner
//! does not see them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{ConsumerName, GroupId, Seq};

use super::Route;
use crate::gateway::Gateway;
use crate::problem::Problem;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Wakes the parked dispatchers that have returned events. Runs until dropped.
pub(crate) async fn watch(gateway: Arc<Gateway>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Copied, so that no stream is read under the lock of the dispatchers.
        let mut groups: HashMap<GroupId, Vec<Arc<Route>>> = HashMap::new();
        for running in gateway.triggers.running.lock().values() {
            groups.entry(running.group).or_default().push(Arc::clone(&running.route.borrow()));
        }
        for (group, routes) in groups {
            let Some(replica) = gateway.jetstream.host.replica(group) else { continue };
            let names: HashSet<String> = replica.read(|machine, _| {
                let found = machine.consumers().filter(|(_, ledger)| ledger.ack_state().has_returned());
                found.map(|(name, _)| name.to_string()).collect()
            });
            for route in routes.iter().filter(|route| names.contains(&route.consumer)) {
                route.returned.notify_waiters();
            }
        }
    }
}

/// The mark of an open event's return, or 0 if it was not returned. `None` if this server no longer has the consumer.
pub(super) fn mark(gateway: &Gateway, route: &Route, seq: u64) -> Option<u64> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (replica, name) =
        (gateway.jetstream.host.replica(group)?, ConsumerName::parse(&route.consumer).ok()?);
    replica.read(|machine, _| machine.consumer(&name).map(|ledger| ledger.ack_state().return_mark(Seq(seq))))
}

/// Like [`mark`], for a message id that depends on it.
pub(super) fn require_mark(gateway: &Gateway, route: &Route, seq: u64) -> Result<u64, Problem> {
    mark(gateway, route, seq)
        .ok_or_else(|| Problem::unavailable("this server no longer has the trigger's consumer"))
}
