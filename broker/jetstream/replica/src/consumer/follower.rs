//! The pending count of a consumer on a follower, which has the ledger and no dispatcher.

use levee_broker_core::consumer::Dispatch;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Timestamp;
use levee_runtime::clock;
use tokio::time::Instant;

use crate::consumer::host::StreamReplica;
use crate::consumer::{ScanPermits, counting};

/// Counts the messages that the replicated state leaves undelivered. A follower keeps no count between calls, so a
/// filter may require a scan: `None` if that does not end by the deadline, or if a read fails.
pub fn num_pending(
    permits: &ScanPermits,
    replica: &impl StreamReplica,
    name: &ConsumerName,
    now: Timestamp,
    deadline: Instant,
) -> Option<u64> {
    let is_in_time = || clock::monotonic() < deadline;
    let mut completed = None;
    loop {
        let counted = replica.try_read_messages(|machine, view| {
            if view.first_bounds().is_some() && !is_in_time() {
                return Ok(None);
            }
            let Some(ledger) = machine.consumer(name) else { return Ok(None) };
            let mut dispatch = Dispatch::taking_over(ledger, machine, now);
            if let Some(scan) = completed.take() {
                dispatch.set_pending_scan(scan);
            }
            let scan = dispatch.required_scan(machine, view, now);
            Ok(Some(match scan.inspect_err(|_| completed = dispatch.take_pending_scan())? {
                Some(scan) => Err(scan),
                None => Ok(dispatch.num_pending(machine, view)?),
            }))
        });
        let scan = match counted.ok()?? {
            Ok(count) => return Some(count),
            Err(scan) => scan,
        };
        completed = Some(counting::complete_now(&permits.followers, replica, scan, is_in_time).ok()??);
    }
}
