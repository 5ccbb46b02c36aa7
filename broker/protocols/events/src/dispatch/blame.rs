//! Whether the sink or the event is to blame for a failure.
//!
//! Many responses say so themselves. For the others, the sink's responses to other events are the evidence.

use std::collections::BTreeMap;
use std::time::Duration;

/// A sink is down after it has refused this many different events in a row.
const DOWN_AFTER: u32 = 5;
/// The strikes that prove an event's fault while the sink has refused no event that it later accepted.
const STRIKES_MIN: u32 = 2;
/// The further strikes for each of those wrong refusals of one event. If one valid event in N is refused that often, about one in N
/// to this power is blamed.
const STRIKES_PER_WRONG_REFUSAL: u32 = 3;
/// The most wrong refusals that are taken into account, and for how long.
const WRONG_REFUSALS_MAX: u32 = 16;
const WRONG_REFUSALS_AGE_MAX: Duration = Duration::from_secs(600);
/// More than a trigger has unfinished.
const RECORDS_MAX: usize = 32_768;

/// What a failure is about.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Cause {
    /// The sink asks for fewer requests.
    Throttled,
    /// The sink is unreachable, or does not accept the trigger's credentials or address.
    Unavailable,
    /// The sink or the event.
    Ambiguous,
    /// The event.
    Invalid,
}

impl Cause {
    /// The cause that an HTTP status implies. A broken sink may respond with 400 or 404 to all events, so those are ambiguous.
    /// So are 502 and 504, which a proxy also sends when one event crashes or hangs its handler.
    #[must_use]
    pub fn of_status(status: u16) -> Self {
        match status {
            429 | 503 => Self::Throttled,
            300..=399 | 401..=403 | 405 | 407 | 408 | 410 | 421 | 511 => Self::Unavailable,
            413 | 422 | 431 => Self::Invalid,
            _ => Self::Ambiguous,
        }
    }
}

/// What the responses so far say about the sink and the events that it has refused.
///
/// An event gets a *strike* for an ambiguous refusal if the sink has accepted another event since its previous one. Requests that were
/// already in flight prove nothing. A sink with some broken replicas gives valid events strikes too, but then it also accepts events
/// that it had refused, and that raises the number of strikes that it takes.
#[derive(Default)]
pub(super) struct Evidence {
    /// The number of refusals, which orders them and the requests.
    refusals: u64,
    /// That number at the start of the latest request that was accepted.
    accepted_after: u64,
    in_a_row: u32,
    records: BTreeMap<u64, Record>,
    /// The most ambiguous refusals that an event had before it was accepted, and until when that counts.
    wrong_refusals: (u32, Duration),
}

#[derive(Default)]
struct Record {
    /// The number of its last refusal.
    refusal: Option<u64>,
    /// Whether it was refused, or waited while others were. A further refusal then says nothing new about the sink.
    is_implicated: bool,
    /// `None` without an ambiguous refusal.
    strikes: Option<u32>,
    free_retries: u32,
}

/// What was known when a request began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    refusals: u64,
    /// The sink has accepted another event since it last refused this one.
    pub(super) has_witness: bool,
    /// An ambiguous refusal of this request is the event's fault.
    pub(super) is_proven: bool,
}

impl Evidence {
    pub(super) fn standing(&self, seq: u64, now: Duration) -> Standing {
        let record = self.records.get(&seq);
        let refusal = record.and_then(|record| record.refusal);
        let has_witness = !self.is_down() && refusal.is_some_and(|refusal| refusal <= self.accepted_after);
        let strikes = record.and_then(|record| record.strikes).unwrap_or(0);
        let needed = STRIKES_MIN + STRIKES_PER_WRONG_REFUSAL * self.wrong_refusals(now);
        Standing { refusals: self.refusals, has_witness, is_proven: has_witness && strikes + 1 >= needed }
    }

    /// Returns whether the request began after a refusal that had no witness yet.
    pub(super) fn note_accepted(&mut self, seq: u64, before: Standing, now: Duration) -> bool {
        if let Some(strikes) = self.records.remove(&seq).and_then(|record| record.strikes) {
            let refusals = (strikes + 1).min(WRONG_REFUSALS_MAX);
            if refusals >= self.wrong_refusals(now) {
                self.wrong_refusals = (refusals, now + WRONG_REFUSALS_AGE_MAX);
            }
        }
        self.in_a_row = 0;
        let is_news = before.refusals > self.accepted_after;
        self.accepted_after = self.accepted_after.max(before.refusals);
        is_news
    }

    pub(super) fn note_refused(&mut self, seq: u64, cause: Cause, before: Standing) {
        if matches!(cause, Cause::Throttled | Cause::Invalid) {
            return;
        }
        self.refusals += 1;
        let (refusal, is_strike) = (self.refusals, before.has_witness && !self.is_down());
        let record = self.record(seq);
        record.refusal = Some(refusal);
        if cause == Cause::Ambiguous {
            record.strikes = Some(record.strikes.unwrap_or(0).saturating_add(u32::from(is_strike)));
        }
        if !std::mem::replace(&mut record.is_implicated, true) {
            self.in_a_row = self.in_a_row.saturating_add(1);
        }
    }

    pub(super) fn implicate(&mut self, seq: u64) {
        self.record(seq).is_implicated = true;
    }

    /// Whether the event has failed or was shelved.
    pub(super) fn knows(&self, seq: u64) -> bool {
        self.records.contains_key(&seq)
    }

    /// Counts a retry that uses up no attempt, and returns the number of those before it.
    pub(super) fn count_free_retry(&mut self, seq: u64) -> u32 {
        let record = self.record(seq);
        record.free_retries = record.free_retries.saturating_add(1);
        record.free_retries - 1
    }

    pub(super) fn is_down(&self) -> bool {
        self.in_a_row >= DOWN_AFTER
    }

    pub(super) fn forget(&mut self, seq: u64) {
        self.records.remove(&seq);
    }

    pub(super) fn forget_events(&mut self) {
        self.records.clear();
        self.in_a_row = 0;
    }

    fn wrong_refusals(&self, now: Duration) -> u32 {
        if now < self.wrong_refusals.1 { self.wrong_refusals.0 } else { 0 }
    }

    fn record(&mut self, seq: u64) -> &mut Record {
        if self.records.len() >= RECORDS_MAX {
            self.records.pop_first();
        }
        self.records.entry(seq).or_default()
    }
}
