//! The events that wait in a dispatcher, and which of them is next. The consumer's slots and the trigger's memory bound them.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use levee_runtime::clock;
use tokio::time::Instant;

use super::deliver::Delivery;
use super::outage::Outage;

/// The time between probes doubles within these limits.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(200);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Queue {
    untried: VecDeque<Delivery>,
    retries: VecDeque<Delivery>,
    /// The events that wait until the sink accepts one.
    on_hold: VecDeque<Delivery>,
    /// The sequences of the retries and the probes in flight.
    retrying: BTreeSet<u64>,
    probing: BTreeSet<u64>,
    was_retry: bool,
    is_outage: bool,
    accepted_after: u64,
    /// The probes since the sink accepted an event.
    probes: u32,
    next_probe: Probe,
}

#[derive(Clone, Copy, Default, Eq, PartialEq)]
enum Probe {
    #[default]
    Unplanned,
    At(Instant),
    Due,
}

impl Queue {
    pub(super) fn push_back(&mut self, delivery: Delivery) {
        self.line_of(&delivery).push_back(delivery);
    }

    pub(super) fn push_front(&mut self, delivery: Delivery) {
        self.line_of(&delivery).push_front(delivery);
    }

    fn line_of(&mut self, delivery: &Delivery) -> &mut VecDeque<Delivery> {
        if delivery.last_failure.is_some() { &mut self.retries } else { &mut self.untried }
    }

    pub(super) fn hold(&mut self, delivery: Delivery) {
        self.on_hold.push_back(delivery);
    }

    /// Follows the state of the sink. Call it before [`Self::start`].
    pub(super) fn observe(&mut self, outage: &Outage) {
        self.is_outage = outage.is_on();
        let has_accepted =
            std::mem::replace(&mut self.accepted_after, outage.accepted_after()) != self.accepted_after;
        if has_accepted || (!self.is_outage && self.on_hold.is_empty() && self.probing.is_empty()) {
            self.release();
        }
    }

    /// Ends the hold.
    pub(super) fn release(&mut self) {
        self.retries.append(&mut self.on_hold);
        (self.probes, self.next_probe) = (0, Probe::Unplanned);
    }

    /// Whether events are held, and more than one probe was needed.
    pub(super) fn is_holding(&self) -> bool {
        self.probes > 1
    }

    /// The event for a free slot. Retries take turns with the others, and get half of the `slots` at most, because each may hang.
    pub(super) fn start(&mut self, slots: usize) -> Option<Delivery> {
        if self.next_probe == Probe::Due
            && let Some(probe) = self.probe()
        {
            (self.probes, self.next_probe) = (self.probes.wrapping_add(1), Probe::Unplanned);
            self.probing.insert(probe.seq);
            return Some(probe);
        }
        if self.is_outage {
            return None;
        }
        let has_turn = !self.was_retry || self.untried.is_empty();
        self.was_retry = has_turn && !self.retries.is_empty() && self.retrying.len() < slots.div_ceil(2);
        if !self.was_retry {
            return self.untried.pop_front();
        }
        let retry = self.retries.pop_front()?;
        self.retrying.insert(retry.seq);
        Some(retry)
    }

    /// In an outage, every other probe is the newest event, which is the most likely to be past a run of bad ones. The others have
    /// reached the sink before, so no transform drops them.
    fn probe(&mut self) -> Option<Delivery> {
        if !self.is_outage {
            return self.on_hold.pop_front();
        }
        if self.probes.is_multiple_of(2) && !self.untried.is_empty() {
            return self.untried.pop_back();
        }
        self.pop_any()
    }

    /// Removes an event, whether it may start or not.
    pub(super) fn pop_any(&mut self) -> Option<Delivery> {
        self.retries.pop_front().or_else(|| self.on_hold.pop_front()).or_else(|| self.untried.pop_front())
    }

    /// Removes the events with these sequences.
    pub(super) fn remove(&mut self, seqs: &BTreeSet<u64>) {
        for line in [&mut self.untried, &mut self.retries, &mut self.on_hold] {
            line.retain(|delivery| !seqs.contains(&delivery.seq));
        }
    }

    /// Notes the end of an attempt. A probe whose event is done does not count, because a transform may have dropped it.
    pub(super) fn finish(&mut self, seq: u64, is_done: bool) {
        self.retrying.remove(&seq);
        if self.probing.remove(&seq) && is_done {
            (self.probes, self.next_probe) = (self.probes.saturating_sub(1), Probe::Due);
        }
    }

    /// Resolves once for each probe that becomes due. Cancel safe.
    pub(super) async fn probe_due(&mut self) {
        if self.next_probe == Probe::Unplanned && (self.is_outage || !self.on_hold.is_empty()) {
            let interval = PROBE_INTERVAL_MIN.saturating_mul(2_u32.saturating_pow(self.probes));
            self.next_probe = Probe::At(clock::monotonic() + interval.min(PROBE_INTERVAL_MAX));
        }
        let Probe::At(at) = self.next_probe else { return std::future::pending().await };
        tokio::time::sleep_until(at).await;
        self.next_probe = Probe::Due;
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Delivery> {
        self.untried.iter().chain(&self.retries).chain(&self.on_hold)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}
