//! The events that wait in a trigger's dispatcher: which is next, when, and what follows its failure.
//!
//! | file | contents |
//! |---|---|
//! | this one | the queue, and the probes of a sink that refuses events |
//! | `blame` | whether a failure is the sink's or the event's |
//! | `pace` | how fast the sink is called |
//!
//! Times are durations since any fixed start, so the tests run in simulated time. The consumer's slots and the trigger's memory bound
//! the queue.

mod blame;
mod pace;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

pub use self::blame::Cause;
use self::blame::{Evidence, Standing};
use self::pace::{Pace, Throttle};
use crate::delivery::{BACKOFF_MAX, Next, Policy};

/// The time between probes doubles within these limits.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(200);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// So does the delay of a retry that uses up no attempt.
const FREE_RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const FREE_RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// The probes after which a hold is reported, and after which events are shelved.
const HOLDING_AFTER: u32 = 3;
const SHELVING_AFTER: u32 = 4;
/// The retries without an attempt, about 5 s of them, after which an event is reported.
const STUCK_AFTER: u32 = 8;
/// The events that each line keeps for probes while the others are shelved.
const KEPT: usize = 32;
/// When a shelved event comes back without a recall.
const SHELF_TIME: Duration = Duration::from_secs(300);

/// The settings of a trigger that the queue follows.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Its retries.
    pub policy: Policy,
    /// Whether it has `onOutage: hold`.
    pub holds: bool,
    /// The limit on concurrent attempts.
    pub max_in_flight: usize,
}

/// What an attempt has shown about the sink.
#[derive(Clone, Copy, Debug)]
pub enum Response {
    /// Nothing, because no request was sent.
    None,
    /// It has taken the event.
    Accepted,
    /// The attempt has failed.
    Refused(Refusal),
}

/// How an attempt has failed.
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    /// What the failure is about.
    pub cause: Cause,
    /// `None` without a response.
    pub status: Option<u16>,
    /// The pause that the sink has asked for. The dispatcher keeps it.
    pub retry_after: Option<Duration>,
}

/// What becomes of a refused event that is no dead letter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Retry {
    /// It has used up an attempt, and goes back to the consumer for this time.
    Counted(Duration),
    /// It goes back without using up an attempt.
    Free(Duration),
    /// The queue keeps it until the sink accepts another, and probes with it.
    Held,
}

/// One attempt, from [`Queue::start`] to [`Queue::finish`].
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// The event's sequence.
    pub seq: u64,
    line: Line,
    holds: bool,
    standing: Standing,
    began: Duration,
    began_alone: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Line {
    Untried,
    Retry,
    Probe,
}

impl Turn {
    /// Whether this refusal of attempt number `attempt` makes the event a dead letter.
    #[must_use]
    pub fn is_final(&self, policy: &Policy, attempt: u64, refusal: Refusal) -> bool {
        let is_to_blame = match refusal.cause {
            Cause::Throttled | Cause::Unavailable => false,
            Cause::Ambiguous => self.standing.is_proven,
            Cause::Invalid => true,
        };
        (is_to_blame || !self.holds) && policy.next(attempt, refusal.status, None) == Next::DeadLetter
    }
}

/// The waiting events of one dispatcher.
///
/// If only failing events fill the consumer's slots, a healthy sink looks as if it were down. So a queue that holds events *shelves*
/// most of them: they go back to the consumer and give up their slots, until the sink accepts one of those that follow.
pub struct Queue<T> {
    rules: Rules,
    evidence: Evidence,
    pace: Pace,
    untried: VecDeque<(u64, T)>,
    retries: VecDeque<(u64, T)>,
    held: VecDeque<(u64, T)>,
    shelved: BTreeSet<u64>,
    recalled: BTreeSet<u64>,
    /// The events that are refused again and again without using up attempts.
    stuck: BTreeSet<u64>,
    /// The attempts in flight, and the retries and the probes among them.
    in_flight: usize,
    retrying: usize,
    probing: usize,
    was_retry: bool,
    /// The probes since the sink accepted an event.
    probes: u32,
    next_probe: Option<Duration>,
}

impl<T> Queue<T> {
    /// An empty queue, which knows nothing about the sink.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        Self {
            rules,
            evidence: Evidence::default(),
            pace: Pace::default(),
            untried: VecDeque::new(),
            retries: VecDeque::new(),
            held: VecDeque::new(),
            shelved: BTreeSet::new(),
            recalled: BTreeSet::new(),
            stuck: BTreeSet::new(),
            in_flight: 0,
            retrying: 0,
            probing: 0,
            was_retry: false,
            probes: 0,
            next_probe: None,
        }
    }

    /// Starts over with a changed trigger, whose sink may be another.
    pub fn reconfigure(&mut self, rules: Rules) {
        (self.rules, self.pace) = (rules, Pace::default());
        self.forget_failures();
    }

    /// Forgets which events the sink has refused, and ends a hold.
    pub fn forget_failures(&mut self) {
        self.evidence.forget_events();
        self.stuck.clear();
        self.release();
    }

    /// Adds an event from the consumer, which has used up so many attempts in this dispatcher.
    pub fn push(&mut self, seq: u64, event: T, failures: u64) {
        self.shelved.remove(&seq);
        let is_retry = failures > 0 || self.evidence.knows(seq);
        let line = if is_retry { &mut self.retries } else { &mut self.untried };
        line.push_back((seq, event));
    }

    /// Takes back the event of an attempt that has to wait for the end of a `Retry-After`.
    pub fn postpone(&mut self, turn: &Turn, event: T) {
        let line = if turn.line == Line::Untried { &mut self.untried } else { &mut self.retries };
        line.push_front((turn.seq, event));
    }

    /// Begins or ends the probes. Call it after changes, before [`Self::start`].
    pub fn plan(&mut self, now: Duration) {
        if self.evidence.is_down() && self.probes == 0 {
            // It may be only a run of invalid events, which must not slow the others down.
            self.next_probe = Some(now);
        } else if self.evidence.is_down() || !self.held.is_empty() || self.probing > 0 {
            self.next_probe.get_or_insert(now + PROBE_INTERVAL_MIN);
        } else if !self.is_stalled() {
            self.release();
        }
    }

    /// The next attempt, if one may start. Retries take turns with the others, and get half of the slots, because each may hang.
    pub fn start(&mut self, now: Duration) -> Option<(Turn, T)> {
        let (max, window) = (self.rules.max_in_flight, self.pace.window(self.rules.max_in_flight));
        if self.in_flight >= window || now < self.pace.resume_at() {
            return None;
        }
        if self.next_probe.is_some_and(|at| at <= now)
            && let Some(probe) = self.probe()
        {
            let interval = doubled(PROBE_INTERVAL_MIN, self.probes).min(PROBE_INTERVAL_MAX);
            // Regular probes could always miss a sink that is up at regular times.
            let interval = jittered(interval * 2 / 3, probe.0, now);
            (self.probes, self.next_probe) = (self.probes.saturating_add(1), Some(now + interval));
            self.probing += 1;
            return Some(self.begin(probe, Line::Probe, now));
        }
        if self.evidence.is_down() {
            return None;
        }
        // The sink may throttle only certain events, so those must not measure its pace.
        let may_alternate = !self.pace.is_measuring() && self.retrying < window.div_ceil(2);
        let has_turn = self.untried.is_empty() || (!self.was_retry && may_alternate);
        self.was_retry = has_turn && !self.retries.is_empty() && self.retrying < max.div_ceil(2);
        let (next, line) = if self.was_retry {
            (self.retries.pop_front()?, Line::Retry)
        } else if self.is_stalled() {
            (self.untried.pop_back()?, Line::Untried)
        } else {
            (self.untried.pop_front()?, Line::Untried)
        };
        self.retrying += usize::from(self.was_retry);
        Some(self.begin(next, line, now))
    }

    /// When [`Self::start`] has to be called again, if nothing else happens.
    #[must_use]
    pub fn wake_at(&self, now: Duration) -> Option<Duration> {
        self.next_probe.into_iter().chain([self.pace.resume_at()]).filter(|at| *at > now).min()
    }

    /// Notes the end of an attempt.
    pub fn finish(&mut self, turn: &Turn, response: Response, now: Duration) {
        assert!(self.in_flight > 0, "a turn is finished once");
        self.in_flight -= 1;
        self.retrying -= usize::from(turn.line == Line::Retry);
        self.probing -= usize::from(turn.line == Line::Probe);
        match response {
            Response::Accepted => {
                let was_stuck = self.evidence.is_down() || self.is_stalled();
                self.pace.note_accepted(self.rules.max_in_flight, now);
                if self.evidence.note_accepted(turn.seq, turn.standing, now) || was_stuck {
                    self.release();
                }
            }
            Response::Refused(Refusal { cause: Cause::Throttled, retry_after, .. }) => {
                let (others, took) = (self.in_flight, now.saturating_sub(turn.began));
                let throttle = Throttle { others, began_alone: turn.began_alone, took, retry_after };
                self.pace.note_throttled(&throttle, self.rules.max_in_flight, now);
            }
            Response::None | Response::Refused(Refusal { cause: Cause::Invalid, .. }) => {
                if turn.line == Line::Probe {
                    // It has shown nothing, so another takes its place.
                    (self.probes, self.next_probe) = (self.probes.saturating_sub(1), Some(now));
                }
            }
            Response::Refused(refusal) if self.rules.holds => {
                self.evidence.note_refused(turn.seq, refusal.cause, turn.standing);
            }
            Response::Refused(_) => {}
        }
    }

    /// Decides about the event of a finished turn whose refusal was not [final](Turn::is_final).
    pub fn retry(&mut self, turn: &Turn, event: T, attempt: u64, refusal: Refusal, now: Duration) -> Retry {
        let (Rules { policy, holds, .. }, is_up) = (self.rules, !self.evidence.is_down());
        let has_retries = matches!(policy.next(attempt, refusal.status, None), Next::Retry(_));
        if !holds || (refusal.cause == Cause::Ambiguous && is_up && has_retries) {
            let backoff = jittered(policy.backoff(attempt), turn.seq, now).min(BACKOFF_MAX);
            return Retry::Counted(backoff.max(refusal.retry_after.unwrap_or_default()));
        }
        // A sink that accepts others may keep saying this about one event, which would be sent again after each of them.
        let is_singled_out = refusal.cause == Cause::Unavailable && is_up && turn.standing.has_witness;
        if refusal.cause == Cause::Throttled || is_singled_out {
            let retries = self.evidence.count_free_retry(turn.seq);
            if retries >= STUCK_AFTER {
                self.stuck.insert(turn.seq);
            }
            let delay = doubled(FREE_RETRY_DELAY_MIN, retries);
            let delay = jittered(delay.min(FREE_RETRY_DELAY_MAX), turn.seq, now);
            // Others go first after a pause, in case this event causes the next.
            return Retry::Free(delay + refusal.retry_after.unwrap_or_default().min(BACKOFF_MAX));
        }
        self.held.push_back((turn.seq, event));
        Retry::Held
    }

    /// Removes an event that should go back to the consumer for the returned time, and give up its slot.
    pub fn shelve(&mut self, now: Duration) -> Option<(u64, Duration)> {
        let is_stalled = self.is_stalled();
        if self.probes < SHELVING_AFTER && !is_stalled {
            return None;
        }
        let waiting = if self.evidence.is_down() || is_stalled { 3 } else { 1 };
        let lines = [&mut self.held, &mut self.retries, &mut self.untried];
        let (seq, _) = lines.into_iter().take(waiting).find(|line| line.len() > KEPT)?.pop_front()?;
        self.evidence.implicate(seq);
        self.shelved.insert(seq);
        Some((seq, jittered(SHELF_TIME, seq, now)))
    }

    /// A shelved event that the consumer should deliver now.
    pub fn recall(&mut self) -> Option<u64> {
        self.recalled.pop_first()
    }

    /// Whether events wait because the sink has accepted none for a while.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.probes >= HOLDING_AFTER || (self.is_stalled() && !self.is_empty())
    }

    /// The oldest event that the sink keeps refusing with a response that never makes it a dead letter.
    #[must_use]
    pub fn stuck(&self) -> Option<u64> {
        self.stuck.first().copied()
    }

    /// Removes an event, whether it may start or not.
    pub fn pop_any(&mut self) -> Option<(u64, T)> {
        self.retries.pop_front().or_else(|| self.held.pop_front()).or_else(|| self.untried.pop_front())
    }

    /// Removes an event that meets a condition, whether it may start or not.
    pub fn pop_if(&mut self, condition: impl Fn(&T) -> bool) -> Option<T> {
        [&mut self.held, &mut self.retries, &mut self.untried].into_iter().find_map(|line| {
            let at = line.iter().position(|(_, event)| condition(event))?;
            line.remove(at).map(|(_, event)| event)
        })
    }

    /// Removes the events with these sequences for good.
    pub fn remove(&mut self, seqs: &BTreeSet<u64>) {
        for line in [&mut self.untried, &mut self.retries, &mut self.held] {
            line.retain(|(seq, _)| !seqs.contains(seq));
        }
        seqs.iter().for_each(|seq| self.forget(*seq));
    }

    /// Notes that an event is done.
    pub fn forget(&mut self, seq: u64) {
        self.evidence.forget(seq);
        self.stuck.remove(&seq);
        self.shelved.remove(&seq);
    }

    /// The sequences of the events that wait here.
    pub fn seqs(&self) -> impl Iterator<Item = u64> {
        self.untried.iter().chain(&self.retries).chain(&self.held).map(|(seq, _)| *seq)
    }

    /// Whether no event waits here.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.seqs().next().is_none()
    }

    /// A sink that throttles all requests is held like one that is down, but the pace spaces its probes.
    fn is_stalled(&self) -> bool {
        self.rules.holds && self.pace.is_stalled()
    }

    /// While the sink is down, every other probe is the newest event, which is the most likely to be past a run of invalid ones.
    fn probe(&mut self) -> Option<(u64, T)> {
        if !self.evidence.is_down() {
            return self.held.pop_front();
        }
        if self.probes.is_multiple_of(2) && !self.untried.is_empty() {
            return self.untried.pop_back();
        }
        self.pop_any()
    }

    fn begin(&mut self, (seq, event): (u64, T), line: Line, now: Duration) -> (Turn, T) {
        let (standing, began_alone) = (self.evidence.standing(seq, now), self.in_flight == 0);
        self.in_flight += 1;
        (Turn { seq, line, holds: self.rules.holds, standing, began: now, began_alone }, event)
    }

    /// Ends the hold.
    fn release(&mut self) {
        self.retries.append(&mut self.held);
        self.recalled.append(&mut self.shelved);
        (self.probes, self.next_probe) = (0, None);
    }
}

fn doubled(start: Duration, times: u32) -> Duration {
    start.saturating_mul(2_u32.saturating_pow(times))
}

/// Lengthens a delay by up to a half, so that events which failed together do not come back together.
fn jittered(delay: Duration, seq: u64, now: Duration) -> Duration {
    let hash = (seq ^ u64::from(now.subsec_nanos())).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    delay + delay * u32::from(hash.to_be_bytes()[0]) / 512
}
