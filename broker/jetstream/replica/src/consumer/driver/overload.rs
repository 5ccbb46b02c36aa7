//! Rejects pull requests that arrive faster than a consumer can process them.

use bytes::Bytes;
use levee_broker_core::consumer::Notice;
use levee_protocol::api::PullRequest;

use super::{Driver, Request};
use crate::consumer::host::Host;

impl<H: Host> Driver<H> {
    /// Rejects requests as if `max_waiting` were reached. A request with heartbeats gets no status; its
    /// client notices the missing heartbeats.
    pub(super) fn reject_pulls(&self, Request { batch, tracking, .. }: &Request) {
        let mut route = self.cx.router.batch();
        for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
            let request = PullRequest::parse(batch.payload(item));
            if request.is_ok_and(|request| !request.idle_heartbeat.is_zero()) {
                continue;
            }
            let reply = Bytes::copy_from_slice(batch.reply(item));
            self.notify(&mut route, &Notice::exceeded(reply, "MaxWaiting"));
        }
        self.report_refused(&mut route, *tracking);
    }
}
