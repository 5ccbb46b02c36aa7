//! Deliveries during a long count of the pending messages. They report an upper bound.
//!
//! Clients stop at the delivery that reports no pending message, so the last match waits for the count.

use super::Dispatch;
use crate::consumer::PendingScan;
use crate::stream::{MessageView, StreamMachine};

impl Dispatch {
    /// Goes on with an upper bound until `scan` is complete, if that costs more than `outlines_max`. Returns whether it does.
    pub fn begin_estimate(
        &mut self,
        scan: &PendingScan,
        outlines_max: u64,
        stream: &StreamMachine,
        view: &dyn MessageView,
    ) -> bool {
        // A priority group may choose its client by the count.
        if self.config.priority_groups.is_empty()
            && scan.costs_more_than(outlines_max, stream, view)
            && let Some(last_match) = stream.last_matching(&self.filters)
        {
            self.backlog.begin_estimate(last_match);
        }
        self.is_estimated()
    }

    /// Whether the number of pending messages is only an upper bound.
    #[must_use]
    pub fn is_estimated(&self) -> bool {
        self.backlog.is_estimated()
    }

    /// Makes [`required_scan`](Self::required_scan) return the scan again. Call it if none is running.
    pub fn end_estimate(&mut self) {
        self.backlog.end_estimate();
    }
}
