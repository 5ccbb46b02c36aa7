//! Reports to waiting clients that the next message is corrupt on every replica.

use levee_protocol::time::{Nanos, Timestamp};

use super::{Dispatch, Step};
use crate::stream::ReadFailed;

const LOSS_REPORT_INTERVAL: Nanos = Nanos(500_000_000);

impl Dispatch {
    /// Ends the waiting pull requests with the reason if the next message is lost, and returns the first step of
    /// that. At most once per interval, because clients pull again at once.
    pub(super) fn report_loss(&mut self, error: &ReadFailed, now: Timestamp) -> Option<Step> {
        if matches!(error, ReadFailed::Lost(..))
            && !self.waiting.is_empty()
            && now >= self.loss_reported_until
        {
            self.loss_reported_until = now.plus(LOSS_REPORT_INTERVAL);
            for notice in self.waiting.fail(&error.to_string()) {
                self.notify(notice);
            }
        }
        self.next_queued()
    }
}
