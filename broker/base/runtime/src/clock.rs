//! The only module that reads clocks.
//!
//! Messages and delivery marks store wall-clock time, so consumer timers use it too. Setting the system clock
//! back would delay them all by the same amount. The reported time therefore keeps advancing with the
//! monotonic clock, 10% slower, until the system clock catches up. If the system clock is far from the time
//! that most other nodes agree on, their time is used instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use levee_protocol::time::{Nanos, Timestamp};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// A larger backward step is taken as the correction of a wrong clock: time jumps back and timers are
/// delayed.
const BACKWARD_STEP_MAX: Nanos = Nanos::from_secs(3600);
/// Of two clocks further apart than this, one is wrong. Network latency is small in comparison.
const SKEW_MAX: Nanos = Nanos::from_secs(60);
/// How long a peer's reported time stays valid. The peer may be restarting meanwhile.
pub const PEER_TIME_TTL: Duration = Duration::from_secs(3600);
/// The clock runs slower by one part in this many while the system clock catches up.
const SLEW_DIVISOR: u64 = 10;

/// A source of wall-clock time. Clones share their state.
#[derive(Clone)]
pub struct Clock {
    source: Source,
}

#[derive(Clone)]
enum Source {
    System(Arc<Mutex<SlewedClock>>),
    Scripted(Arc<dyn Fn() -> Timestamp + Send + Sync>),
}

impl Default for Clock {
    fn default() -> Self {
        Self::system()
    }
}

impl Clock {
    /// The system clock.
    #[must_use]
    pub fn system() -> Self {
        Self::steady(wall(), Timestamp::ZERO, Arc::default())
    }

    /// A clock driven by a test or simulation.
    #[must_use]
    pub fn scripted(read: Arc<dyn Fn() -> Timestamp + Send + Sync>) -> Self {
        Self { source: Source::Scripted(read) }
    }

    /// Derives a clock that continues from `seen`, which may come from a node whose clock was ahead. It never
    /// goes back before `seen`, however the system clock is set: anything stamped with an older time would be
    /// due too early.
    #[must_use]
    pub fn continuing_from(&self, seen: Timestamp) -> Self {
        match &self.source {
            Source::System(steady) => {
                let mut steady = steady.lock();
                steady.references.stored.fetch_max(seen.0, Ordering::Relaxed);
                let shown = steady.now().max(seen);
                Self::steady(shown, seen, Arc::clone(&steady.references))
            }
            Source::Scripted(_) => self.clone(),
        }
    }

    /// The current time, but not before `seen`. The clock continues from there.
    #[must_use]
    pub fn now_after(&self, seen: Timestamp) -> Timestamp {
        match &self.source {
            Source::System(steady) => {
                let mut steady = steady.lock();
                steady.references.stored.fetch_max(seen.0, Ordering::Relaxed);
                steady.seen = steady.seen.max(seen);
                steady.last_reading = steady.now().max(seen);
                steady.last_reading
            }
            Source::Scripted(read) => read().max(seen),
        }
    }

    /// How far this clock is ahead of the system clock, or of the peers' time if the system clock is wrong.
    #[must_use]
    pub fn ahead(&self) -> Nanos {
        match &self.source {
            Source::System(steady) => {
                let mut steady = steady.lock();
                let now = steady.now();
                now.since(steady.references.correct(wall(), uptime()))
            }
            Source::Scripted(_) => Nanos::ZERO,
        }
    }

    /// Converts a wall-clock time given by a client to this clock's reading at that moment. While this clock
    /// is ahead the result is later, by less the further away the time is.
    #[must_use]
    pub fn at(&self, time: Timestamp) -> Timestamp {
        let (ahead, now) = (self.ahead(), self.now());
        let left = time.since(now).0.saturating_add(ahead.0);
        if left <= 0 {
            return time;
        }
        now.plus(Nanos(left - left / SLEW_DIVISOR.cast_signed())).max(time)
    }

    /// Whether stored timestamps are well ahead of a clock with this setting. If so, that clock is behind or
    /// the data was stamped by a clock that was ahead.
    pub fn refutes(&self, other: ClockOffset) -> bool {
        let Source::System(steady) = &self.source else { return false };
        let stored = Timestamp(steady.lock().references.stored.load(Ordering::Relaxed));
        stored.since(other.time(uptime())) > SKEW_MAX
    }

    /// Sets the reference time to use if the system clock is wrong, usually the one that most other nodes
    /// agree on. Derived clocks use it too.
    pub fn set_peer_time(&self, others: Option<ClockOffset>) {
        let Source::System(steady) = &self.source else { return };
        let mut steady = steady.lock();
        steady.references.set_peer_time(others, uptime());
        let shown = steady.now();
        // A new leader continues from this clock's time, so it must be corrected at once.
        if let Some(others) = others
            && ClockOffset::of(shown, steady.uptime).is_wrongly_ahead_of(others)
        {
            steady.last_reading = others.time(steady.uptime);
        }
    }

    /// The time of an earlier reading. If the clock has been corrected since, so is the result.
    #[must_use]
    pub fn time_of(&self, reading: Reading) -> Timestamp {
        let now = ClockOffset::of(self.now(), uptime());
        let is_corrected = now.contradicts(ClockOffset::of(reading.time, reading.uptime));
        if is_corrected { now.time(reading.uptime) } else { reading.time }
    }

    /// The current time, for [`Self::time_of`].
    #[must_use]
    pub fn reading(&self) -> Reading {
        Reading { time: self.now(), uptime: uptime() }
    }

    fn steady(shown: Timestamp, seen: Timestamp, others: Arc<TimeReferences>) -> Self {
        Self {
            source: Source::System(Arc::new(Mutex::new(SlewedClock {
                last_reading: shown,
                uptime: uptime(),
                seen,
                references: others,
            }))),
        }
    }

    /// The wall-clock time. It may jump when the system clock is set forward or far back; callers that need
    /// ordering must clamp their timestamps.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        match &self.source {
            Source::System(steady) => steady.lock().now(),
            Source::Scripted(read) => read(),
        }
    }
}

/// A moment that can be dated again after the clock was corrected.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    time: Timestamp,
    uptime: u64,
}

/// The last reported time and the uptime at which it was read.
#[derive(Debug)]
struct SlewedClock {
    last_reading: Timestamp,
    uptime: u64,
    /// A time already observed; the clock never goes back before it.
    seen: Timestamp,
    references: Arc<TimeReferences>,
}

impl SlewedClock {
    fn now(&mut self) -> Timestamp {
        let uptime = uptime();
        let time = self.references.correct(wall(), uptime);
        self.read(time, uptime)
    }

    fn read(&mut self, wall: Timestamp, uptime: u64) -> Timestamp {
        let passed = uptime.saturating_sub(self.uptime);
        let kept = i64::try_from(passed - passed / SLEW_DIVISOR).unwrap_or(i64::MAX);
        let goes_on = self.last_reading.plus(Nanos(kept));
        let is_behind = wall < goes_on && (wall < self.seen || goes_on.since(wall) <= BACKWARD_STEP_MAX);
        self.last_reading = if is_behind { goes_on } else { wall };
        self.uptime = uptime.max(self.uptime);
        self.last_reading
    }
}

/// A clock's offset: its wall-clock time at this machine's boot, according to [`uptime`]. Constant until the
/// clock is set.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ClockOffset(Timestamp);

impl ClockOffset {
    /// The setting of a clock that reads `time` at `uptime`.
    pub fn of(time: Timestamp, uptime: u64) -> Self {
        Self(time.plus(Nanos(-uptime.cast_signed())))
    }

    fn time(self, uptime: u64) -> Timestamp {
        self.0.plus(Nanos(uptime.cast_signed()))
    }

    /// How far the clock is ahead of another one.
    pub fn ahead_of(self, other: Self) -> Nanos {
        self.0.since(other.0)
    }

    /// Whether one of the two clocks is wrong.
    pub fn contradicts(self, other: Self) -> bool {
        self.ahead_of(other).0.unsigned_abs() > SKEW_MAX.0.unsigned_abs()
    }

    fn is_wrongly_ahead_of(self, others: Self) -> bool {
        self.ahead_of(others) > SKEW_MAX
    }
}

/// Time references other than the system clock, shared by all clocks of a node.
#[derive(Debug, Default)]
struct TimeReferences {
    /// The peers' [`ClockOffset`]; 0 if there is none.
    peer_offset: AtomicI64,
    /// The [`uptime`] at which `setting` was reported.
    reported_at: AtomicU64,
    /// The latest timestamp seen in stored data.
    stored: AtomicI64,
}

impl TimeReferences {
    fn set_peer_time(&self, setting: Option<ClockOffset>, uptime: u64) {
        self.reported_at.store(uptime, Ordering::Relaxed);
        self.peer_offset.store(setting.map_or(0, |setting| setting.0.0), Ordering::Relaxed);
    }

    /// Returns the system time `own`, or the peers' time if `own` is wrong.
    fn correct(&self, own: Timestamp, uptime: u64) -> Timestamp {
        let others = ClockOffset(Timestamp(self.peer_offset.load(Ordering::Relaxed)));
        let age = Duration::from_nanos(uptime.saturating_sub(self.reported_at.load(Ordering::Relaxed)));
        let is_wrong =
            others.0.0 != 0 && age < PEER_TIME_TTL && ClockOffset::of(own, uptime).contradicts(others);
        if is_wrong { others.time(uptime) } else { own }
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self.source {
            Source::System(_) => "Clock(system)",
            Source::Scripted(_) => "Clock(scripted)",
        })
    }
}

/// Time for intervals: never jumps, follows tokio's clock when that is paused.
#[must_use]
pub fn monotonic() -> Instant {
    Instant::now()
}

/// Nanoseconds since the first call in this process: an [`Instant`] that fits an atomic.
#[must_use]
pub fn ticks() -> u64 {
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    let start = *START.get_or_init(Instant::now);
    u64::try_from(Instant::now().saturating_duration_since(start).as_nanos()).unwrap_or(u64::MAX)
}

/// How long ago [`ticks`] read `then`.
#[must_use]
pub fn since(then: u64) -> Duration {
    Duration::from_nanos(ticks().saturating_sub(then))
}

/// Nanoseconds since boot. Like the wall clock and unlike [`ticks`], it advances during suspend.
#[must_use]
pub fn uptime() -> u64 {
    let uptime = clock_gettime(ClockId::Boottime);
    (uptime.tv_sec * 1_000_000_000 + uptime.tv_nsec).cast_unsigned()
}

/// Monotonic nanoseconds as of the kernel's last timer tick, which is at most 10 ms old. It is cheaper than [`ticks`].
#[must_use]
pub fn coarse() -> u64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    (time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned()
}

/// The uncorrected system time. Only for times that are compared with those of other machines.
#[allow(clippy::disallowed_methods, reason = "this is the door that the lint points to")]
pub fn wall() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scripted_clock_says_what_the_script_says() {
        let clock = Clock::scripted(Arc::new(|| Timestamp(7)));

        assert_eq!(clock.now(), Timestamp(7));
        assert!(Clock::system().now() > Timestamp(1_600_000_000_000_000_000));
    }

    #[test]
    fn the_uptime_is_that_of_the_machine_with_its_sleep() {
        let expected = rustix::system::sysinfo().uptime.cast_unsigned();

        let uptime = Duration::from_nanos(uptime()).as_secs();

        assert!(uptime.abs_diff(expected) < 10, "{uptime} s instead of {expected}");
    }

    const SECOND: i64 = 1_000_000_000;
    const START: i64 = 1_000_000 * SECOND;

    fn steady() -> SlewedClock {
        SlewedClock {
            last_reading: Timestamp(START),
            uptime: 0,
            seen: Timestamp::ZERO,
            references: Arc::default(),
        }
    }

    /// Reads the clock, given monotonic and wall-clock seconds since the start.
    fn read(steady: &mut SlewedClock, passed: i64, wall: i64) -> i64 {
        let uptime = (passed * SECOND).cast_unsigned();
        (steady.read(Timestamp(START + wall * SECOND), uptime).0 - START) / SECOND
    }

    #[test]
    fn a_clock_that_is_set_back_goes_on_a_little_slower_until_it_is_right() {
        let mut steady = steady();
        assert_eq!(read(&mut steady, 10, 10), 10);
        assert_eq!(read(&mut steady, 20, -40), 19, "set back by a minute");
        assert_eq!(read(&mut steady, 120, 60), 109);
        assert_eq!(read(&mut steady, 720, 660), 660);
        assert_eq!(read(&mut steady, 730, 670), 670);
    }

    #[test]
    fn a_clock_that_is_set_forward_or_very_far_back_jumps() {
        let mut steady = steady();
        assert_eq!(read(&mut steady, 1, 5000), 5000);
        assert_eq!(read(&mut steady, 2, 0), 0);
    }

    #[test]
    fn the_clock_of_a_leader_does_not_go_back_however_far_the_other_is_set() {
        let mut steady = SlewedClock { seen: Timestamp(START), ..steady() };
        assert_eq!(read(&mut steady, 10, 10), 10);
        assert_eq!(read(&mut steady, 20, 20 - 7200), 19);
        assert_eq!(read(&mut steady, 30, 30 - 86_400), 28);
    }

    fn rounded(span: Nanos) -> i64 {
        (span.0 + SECOND / 2).div_euclid(SECOND)
    }

    /// Seconds by which `clock` is ahead of the system clock.
    fn ahead(clock: &Clock) -> i64 {
        rounded(clock.now().since(wall()))
    }

    #[test]
    fn a_clock_that_most_peers_contradict_uses_their_time() {
        let clock = Clock::system();
        let others = |ahead| ClockOffset::of(wall().plus(Nanos::from_secs(ahead)), uptime());

        for (reported, shown) in [(-1800, -1800), (-86_400, -86_400), (7200, 7200), (30, 0), (-30, 0)] {
            clock.set_peer_time(Some(others(reported)));
            assert_eq!(ahead(&clock), shown, "{reported}");
        }
        clock.set_peer_time(Some(others(-7200)));
        clock.set_peer_time(None);
        assert_eq!(ahead(&clock), 0, "they don't agree any more");
    }

    #[test]
    fn an_earlier_reading_is_corrected_with_the_clock() {
        let clock = Clock::system();
        let reading = clock.reading();
        assert_eq!(clock.time_of(reading), reading.time);

        clock.set_peer_time(Some(ClockOffset::of(wall().plus(Nanos::from_secs(-600)), uptime())));

        assert_eq!(rounded(clock.time_of(reading).since(reading.time)), -600);
    }

    #[test]
    fn leader_clocks_follow_corrections_but_never_go_back() {
        let clock = Clock::system();
        let others = |ahead| ClockOffset::of(wall().plus(Nanos::from_secs(ahead)), uptime());
        let leader = clock.continuing_from(wall());

        clock.set_peer_time(Some(others(-86_400)));
        assert_eq!((ahead(&leader), rounded(leader.ahead())), (0, 86_400), "it was there already");
        assert_eq!(ahead(&clock.continuing_from(Timestamp(0))), -86_400, "the next one begins right");
        clock.set_peer_time(None);
        assert_eq!(rounded(leader.ahead()), 0, "they don't agree any more");
        clock.set_peer_time(Some(others(7200)));
        assert_eq!((ahead(&leader), rounded(leader.ahead())), (7200, 0), "it goes forward");
    }

    #[test]
    fn a_wall_clock_time_maps_later_on_a_clock_that_is_ahead() {
        let clock = Clock::system();
        let at = |secs| rounded(clock.at(wall().plus(Nanos::from_secs(secs))).since(wall()));
        assert_eq!([-60, 600].map(at), [-60, 600]);

        let _ = clock.now_after(wall().plus(Nanos::from_secs(3600)));

        assert_eq!([-60, 600, 86_400].map(at), [-60, 3600 + 540, 86_400], "in a day it is right again");
        assert_eq!(clock.at(Timestamp::ZERO), Timestamp::ZERO);
    }

    #[test]
    fn a_clock_that_shows_less_than_what_is_stored_is_refuted() {
        let clock = Clock::system();
        let other = |ahead| ClockOffset::of(wall().plus(Nanos::from_secs(ahead)), uptime());
        assert!(!clock.refutes(other(-86_400)));

        let leader = clock.continuing_from(wall().plus(Nanos::from_secs(-3600)));
        assert_eq!([-7200, -3630, -1800].map(|ahead| clock.refutes(other(ahead))), [true, false, false]);

        let _ = leader.now_after(wall());
        assert_eq!([-3630, -1800, -30].map(|ahead| clock.refutes(other(ahead))), [true, true, false]);
    }

    #[test]
    fn an_expired_peer_time_is_ignored() {
        let (others, now, hour) =
            (TimeReferences::default(), Timestamp(START), 3600 * SECOND.cast_unsigned());
        others.set_peer_time(Some(ClockOffset::of(now.plus(Nanos::from_secs(-7200)), 5)), 5);

        assert_eq!(others.correct(now, 5), now.plus(Nanos::from_secs(-7200)));
        assert_eq!(others.correct(now, 5 + hour), now);
    }

    #[test]
    fn a_clock_continues_from_a_later_timestamp_without_waiting() {
        let clock = Clock::system();
        let ahead = clock.now().plus(Nanos::from_secs(60));

        let shown = clock.continuing_from(ahead).now();

        assert!((0..SECOND).contains(&shown.since(ahead).0), "{shown} {ahead}");
        assert!(clock.now() < ahead);
        let far_ahead = ahead.plus(Nanos::from_secs(8 * 3600));
        assert!(clock.continuing_from(far_ahead).now() >= far_ahead);
        assert!(clock.now_after(far_ahead) >= far_ahead && clock.now() >= far_ahead, "it goes on from there");
        let clock = Clock::system();
        let behind = clock.now().plus(Nanos::from_secs(-60));
        assert!(clock.continuing_from(behind).now().since(behind) >= Nanos::from_secs(60));
    }
}
