//! Tells a failing sink from a failing event, for `onOutage: hold`.
//!
//! A status does not say which it is: AWS responds with 400 to an expired token. So an event is *to blame* only if the sink has
//! accepted a request that began after the event's first refusal. Requests that were already in flight prove nothing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::per_event::PerEvent;

/// A sink has an outage after it has refused this many different events in a row.
const OUTAGE_AFTER: u64 = 5;

/// Shared by a dispatcher and its attempts. The next dispatcher starts without evidence, and so blames no event.
#[derive(Default)]
pub(super) struct Outage {
    /// The number of refused events, which orders refusals and requests.
    refusals: AtomicU64,
    /// That number after each event's first refusal.
    first_refusals: PerEvent<u64>,
    /// That number at the start of the latest request that was accepted.
    accepted_after: AtomicU64,
    in_a_row: AtomicU64,
    has_accepted: AtomicBool,
}

/// What was known when a request began.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    refusals: u64,
    is_to_blame: bool,
}

impl Outage {
    pub(super) fn before_request(&self, seq: u64) -> Evidence {
        let is_to_blame = self.first_refusals.get(seq).is_some_and(|first| first <= self.accepted_after());
        Evidence { refusals: self.refusals.load(Ordering::Relaxed), is_to_blame }
    }

    pub(super) fn note_accepted(&self, before: Evidence) {
        self.accepted_after.fetch_max(before.refusals, Ordering::Relaxed);
        self.in_a_row.store(0, Ordering::Relaxed);
        self.has_accepted.store(true, Ordering::Relaxed);
    }

    /// Returns whether the sink may be the cause.
    pub(super) fn note_refused(&self, seq: u64, status: Option<u16>, before: Evidence) -> bool {
        if self.first_refusals.get(seq).is_none() {
            self.first_refusals.insert(seq, self.refusals.fetch_add(1, Ordering::Relaxed) + 1);
            // A sink that asks for a slower pace works.
            self.in_a_row.fetch_add(u64::from(status != Some(429)), Ordering::Relaxed);
        }
        !before.is_to_blame || self.is_on()
    }

    pub(super) fn is_on(&self) -> bool {
        self.in_a_row.load(Ordering::Relaxed) >= OUTAGE_AFTER
    }

    /// Grows when the sink accepts an event after a refusal.
    pub(super) fn accepted_after(&self) -> u64 {
        self.accepted_after.load(Ordering::Relaxed)
    }

    /// Whether the sink has accepted an event since the last call.
    pub(super) fn take_accepted(&self) -> bool {
        self.has_accepted.swap(false, Ordering::Relaxed)
    }

    pub(super) fn forget(&self, seq: u64) {
        self.first_refusals.remove(seq);
    }

    pub(super) fn reset(&self) {
        self.first_refusals.clear();
        self.in_a_row.store(0, Ordering::Relaxed);
    }
}
