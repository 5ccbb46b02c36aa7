//! The speed that a sink can take: how many requests may be in flight, and, if even one is too much, how far apart they are.

use std::time::Duration;

/// The limits on a pause after a throttled request.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A sink that throttles single requests for this long accepts nothing.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// After a `Retry-After`, the window stays as it is for this many times that pause, up to a limit. Each try of a larger one would cost
/// another pause.
const STEADY_PAUSES: u32 = 4;
const STEADY_MAX: Duration = Duration::from_secs(5);
/// An interval that is this many pauses too short was no rate limit's, and is measured again.
const CORRECTIONS_MAX: u32 = 3;

pub(super) struct Pace {
    window: usize,
    /// The acceptances since the window last grew.
    credit: usize,
    /// How often it has grown since the sink last throttled. Each time halves the credit that it takes.
    rises: u32,
    steady_until: Duration,
    spacing: Spacing,
}

/// A request that the sink has throttled.
pub(super) struct Throttle {
    /// The requests that are still in flight.
    pub(super) others: usize,
    /// Whether none was when it began.
    pub(super) began_alone: bool,
    pub(super) took: Duration,
    pub(super) retry_after: Option<Duration>,
}

impl Default for Pace {
    fn default() -> Self {
        let spacing = Spacing::default();
        Self { window: usize::MAX, credit: 0, rises: 0, steady_until: Duration::ZERO, spacing }
    }
}

impl Pace {
    pub(super) fn window(&self, max: usize) -> usize {
        self.window.min(max)
    }

    /// No request starts before this time.
    pub(super) fn resume_at(&self) -> Duration {
        self.spacing.resume_at
    }

    /// Whether the next response decides how far apart requests are.
    pub(super) fn is_measuring(&self) -> bool {
        self.spacing.is_trial || self.spacing.throttles > 0
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.spacing.waited >= STALLED_AFTER
    }

    /// The requests that the sink has not throttled show what it can take. But several may have just ended, so one response halves
    /// the window at most.
    pub(super) fn note_throttled(&mut self, throttle: &Throttle, max: usize, now: Duration) {
        let (window, is_alone) = (self.window(max), throttle.began_alone && throttle.others == 0);
        self.window = if is_alone { 1 } else { throttle.others.clamp(window / 2, window).max(1) };
        self.rises = 0;
        match throttle.retry_after {
            Some(_) if throttle.others == 0 => self.steady_until = Duration::ZERO,
            Some(wait) => {
                let steady = wait.saturating_mul(STEADY_PAUSES).min(STEADY_MAX);
                self.steady_until = now.saturating_add(wait).saturating_add(steady);
            }
            None if is_alone => self.spacing.note_throttled(throttle.took, now),
            None => {}
        }
    }

    pub(super) fn note_accepted(&mut self, max: usize, now: Duration) {
        self.spacing.note_accepted(now);
        if self.window >= max || now < self.steady_until || !self.spacing.interval.is_zero() {
            return;
        }
        self.credit += 1;
        if self.credit >= (2 * self.window) >> self.rises {
            (self.window, self.credit, self.rises) = (self.window + 1, 0, (self.rises + 1).min(16));
        }
    }
}

/// The time between single requests.
///
/// Growing pauses measure how long the sink needs after an acceptance. The next request is a *trial* without a pause, because waiting
/// helps only against a steady rate limit, and not against a quota that was renewed, an outage that has ended, or a broken replica.
#[derive(Default)]
struct Spacing {
    /// Zero if requests need not wait.
    interval: Duration,
    is_trial: bool,
    /// The acceptances since the interval was measured. Each shortens it more.
    streak: u32,
    /// Since the last acceptance. Idle time does not count.
    throttles: u32,
    waited: Duration,
    resume_at: Duration,
}

impl Spacing {
    fn note_throttled(&mut self, took: Duration, now: Duration) {
        let pause = match (self.throttles, self.is_trial) {
            (0, true) => self.interval,
            _ if self.interval.is_zero() => self.waited / 2,
            // A known interval needs only a small correction.
            _ => self.waited / 4,
        };
        let pause = pause.clamp(PAUSE_MIN, PAUSE_MAX);
        (self.throttles, self.resume_at) = (self.throttles.saturating_add(1), now + pause);
        self.waited += took + pause;
    }

    fn note_accepted(&mut self, now: Duration) {
        *self = match (self.throttles, self.is_trial) {
            (0, false) | (1, true) if self.interval >= PAUSE_MIN / 4 => {
                let interval = self.interval - self.interval * (1 << self.streak.min(4)) / 32;
                let (streak, resume_at) = (self.streak + 1, now + interval);
                Self { interval, streak, waited: interval, resume_at, ..Self::default() }
            }
            (0, _) => Self::default(),
            (throttles, _) if throttles > CORRECTIONS_MAX && !self.interval.is_zero() => Self::default(),
            _ => Self { interval: self.waited.min(PAUSE_MAX), is_trial: true, ..Self::default() },
        };
    }
}
