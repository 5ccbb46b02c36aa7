//! Hot path: keeps the owners of pull requests and the log up to date with what a driver has delivered.

use levee_broker_core::consumer::{Dispatch, PullEnd, Report, Tracking};
use levee_raft::Urgency;
use levee_router::RouteBatch;

use super::Driver;
use crate::consumer::host::Host;
use crate::consumer::pins::ConsumerPin;
use crate::consumer::progress::Collector;

impl<H: Host> Driver<H> {
    /// Flushes deliveries and statuses, together with the reports about them.
    pub(super) fn flush(&self, dispatch: &mut Dispatch, route: &mut RouteBatch) {
        if !dispatch.reports().is_empty() {
            self.cx.host.report_pulls(route, dispatch.reports());
            dispatch.clear_reports();
        }
        route.flush();
    }

    /// Flushes if the next message would, so that no delivery leaves without its report.
    pub(super) fn flush_if_full(&self, dispatch: &mut Dispatch, route: &mut RouteBatch) {
        if route.is_full() {
            self.flush(dispatch, route);
        }
    }

    /// Reports a request that was refused before the dispatcher saw it.
    pub(super) fn report_refused(&self, route: &mut RouteBatch, tracking: Option<Tracking>) {
        if let Some(tracking) = tracking {
            self.cx.host.report_pulls(route, &[Report::ended(tracking.ticket, PullEnd::Finished)]);
        }
    }

    /// During a handover: adds the consumer's pin and workers, if it has any. Returns false instead of waiting.
    pub(in crate::consumer) fn try_add_pin(&self, pins: &mut Vec<ConsumerPin>, capacity: &mut usize) -> bool {
        let Some(dispatch) = self.dispatch.try_lock() else { return false };
        pins.extend(ConsumerPin::of(&self.name, &dispatch, capacity, self.cx.clock.now()));
        true
    }

    /// During a handover: passes all progress on to the log, and returns whether the last delivery was sent. Never waits,
    /// because one task transfers many streams.
    pub(in crate::consumer) fn try_settle(&self, progress: &Collector) -> bool {
        let Some(mut dispatch) = self.dispatch.try_lock() else { return false };
        progress.report(dispatch.take_progress(), Vec::new(), Urgency::Now);
        !dispatch.waits_for_commit()
    }
}
