//! The file descriptors that connections may use. The rest are the store's, which stops the node if it can not open a file.
//!
//! NATS, MQTT and HTTP clients, accepted leaf links and connections to webhooks all count against this one budget. Like the limit of
//! open files, it belongs to the process.

use std::sync::atomic::{AtomicUsize, Ordering};

/// What connections to webhooks may use beyond the budget, so that clients alone can not stop all deliveries.
const SINK_RESERVE: usize = 16;

static BUDGET: AtomicUsize = AtomicUsize::new(usize::MAX);
/// The sockets that are no client sessions. The registry of sessions counts those.
static HELD: AtomicUsize = AtomicUsize::new(0);

/// Sets the budget, before a node starts. Without this call there is no limit.
pub fn set_budget(descriptors: u64) {
    BUDGET.store(usize::try_from(descriptors).unwrap_or(usize::MAX), Ordering::Relaxed);
}

/// How many connections the process may have.
#[must_use]
pub fn budget() -> usize {
    BUDGET.load(Ordering::Relaxed)
}

/// Whether one more connection fits beside this many sessions.
pub fn has_room(sessions: usize) -> bool {
    sessions + HELD.load(Ordering::Relaxed) < budget()
}

/// Counts one socket that is no client session, until it is dropped.
#[derive(Debug)]
pub struct Descriptor(());

impl Descriptor {
    /// `None` if the budget has no room beside this many sessions.
    pub fn take(sessions: usize) -> Option<Self> {
        Self::take_within(budget(), sessions)
    }

    /// Like [`Self::take`], with the reserve for webhooks.
    pub fn take_for_sink(sessions: usize) -> Option<Self> {
        Self::take_within(budget().saturating_add(SINK_RESERVE), sessions)
    }

    fn take_within(limit: usize, sessions: usize) -> Option<Self> {
        let add = |held: usize| (sessions + held < limit).then_some(held + 1);
        HELD.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok().map(|_| Self(()))
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        HELD.fetch_sub(1, Ordering::Relaxed);
    }
}
