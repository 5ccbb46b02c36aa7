//! How much may be on its way to a mirror, source or standby: what has lately reached it in 1.5 s.
//!
//! The windows of all readers on a link then add up to 1.5 s of that link, although none knows the link or the others
//! (broker/design/thin-links.md).

use levee_protocol::time::{Nanos, Timestamp};

/// Twice the round trip over a geostationary satellite, and well within a client's usual timeout of 5 s.
const HORIZON: Nanos = Nanos::from_millis(1500);
/// A longer distance lengthens the horizon.
const DISTANCE_MIN: Nanos = Nanos(HORIZON.0 / 2);
/// Limits the queue of a reader whose measurement is wrong.
const DISTANCE_MAX: Nanos = Nanos::from_secs(4);
/// Also the first window. Twenty of them cross 256 kbit/s within the horizon.
const BYTES_MIN: u64 = 2 << 10;
const BYTES_MAX: u64 = 16 << 20;
/// Limits the growth in one round, because a shaper lets a short burst pass at full speed.
const GROWTH_MAX: u64 = 8;
/// The same for the first window. Of readers that start together, the earliest ones measure an empty link.
const FIRST_GROWTH_MAX: u64 = 2;
/// Added in each round, so that the shares of a link's readers become equal.
const STEP_BYTES: u64 = 512;

/// The bytes that one reader may get in a round trip.
#[derive(Debug)]
pub(crate) struct Window(u64);

/// One measurement of a reader's path.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Round {
    pub(crate) bytes: u64,
    pub(crate) elapsed: Nanos,
    /// The part of `elapsed` in which messages were certainly on their way.
    pub(crate) busy: Nanos,
    /// How long the reader takes to store a block.
    pub(crate) store_time: Nanos,
    /// The round trip of the idle link; zero if it is unknown.
    pub(crate) distance: Nanos,
}

impl Round {
    /// A message waits for the block before it and for its own. A smaller window would not shorten that.
    fn horizon(&self) -> Nanos {
        let travel = 2 * self.distance.0.clamp(DISTANCE_MIN.0, DISTANCE_MAX.0);
        Nanos(travel.saturating_add(self.store_time.0.max(0).saturating_mul(2)))
    }
}

impl Window {
    pub(crate) const FIRST: Self = Self(BYTES_MIN);

    pub(crate) const fn bytes(&self) -> u64 {
        self.0
    }

    pub(crate) fn adjust(&mut self, round: Round) {
        let [horizon, elapsed] = [round.horizon(), round.elapsed].map(|span| span.0.max(1).unsigned_abs());
        let growth = if self.0 == BYTES_MIN { FIRST_GROWTH_MAX } else { GROWTH_MAX };
        let fits = (round.bytes.saturating_mul(horizon) / elapsed).min(round.bytes * growth);
        // An origin that has little to send says nothing about the link.
        let bytes = if round.busy > round.horizon() {
            fits.min(self.0) + STEP_BYTES
        } else {
            self.0.max(fits + STEP_BYTES)
        };
        self.0 = bytes.clamp(BYTES_MIN, BYTES_MAX);
    }
}

/// The window of a feed, which its reader measures. A round lasts for one window, or for the horizon.
#[derive(Debug)]
pub struct FeedWindow {
    window: Window,
    round: Round,
    consumed_bytes: u64,
    taken_at: Timestamp,
}

impl FeedWindow {
    /// For a feed that is being opened. `distance` is the round trip of the idle link.
    #[must_use]
    pub fn new(distance: Nanos, now: Timestamp) -> Self {
        let round = Round { distance, ..Round::default() };
        Self { window: Window::FIRST, round, consumed_bytes: 0, taken_at: now }
    }

    /// The credit to grant.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.window.bytes()
    }

    /// The reader is ready for the next update.
    pub fn on_ready(&mut self, now: Timestamp) {
        if self.consumed_bytes > 0 {
            self.round.store_time = self.round.store_time.max(now.since(self.taken_at));
        }
    }

    /// The reader takes an update, which ends at `consumed_bytes`. `was_behind` if the one before had announced more.
    pub fn on_taken(&mut self, consumed_bytes: u64, was_behind: bool, now: Timestamp) {
        let elapsed = now.since(self.taken_at).0.max(0);
        self.round.bytes += consumed_bytes - self.consumed_bytes;
        self.round.elapsed.0 += elapsed;
        self.round.busy.0 += if was_behind { elapsed } else { 0 };
        (self.consumed_bytes, self.taken_at) = (consumed_bytes, now);
        if self.round.bytes >= self.window.bytes() || self.round.elapsed > self.round.horizon() {
            self.window.adjust(self.round);
            self.round = Round { distance: self.round.distance, ..Round::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Readers with a backlog share a link. Returns the last round trip in milliseconds.
    fn share(windows: &mut [Window], bytes_per_ms: u64, delay_ms: u64, rounds: usize) -> u64 {
        let mut millis = 0;
        for _ in 0..rounds {
            millis = (windows.iter().map(Window::bytes).sum::<u64>() / bytes_per_ms).max(delay_ms);
            let elapsed = Nanos::from_millis(i64::try_from(millis).unwrap());
            for window in &mut *windows {
                window.adjust(Round { bytes: window.bytes(), elapsed, busy: elapsed, ..Round::default() });
            }
        }
        millis
    }

    #[test]
    fn twenty_readers_share_a_thin_link_equally_and_keep_its_queue_short() {
        let mut windows = [Window::FIRST; 20];
        windows[0] = Window(BYTES_MAX);

        assert!((1500..2000).contains(&share(&mut windows, 32, 50, 30)));
        assert!(windows[0].bytes() < 2 * windows[1].bytes(), "{windows:?}");
    }

    #[test]
    fn a_fast_link_gets_the_largest_window_in_a_few_round_trips() {
        for (delay_ms, rounds) in [(1, 5), (150, 5), (600, 10)] {
            let mut windows = [Window::FIRST];
            share(&mut windows, 100_000, delay_ms, rounds);
            assert_eq!(windows[0].bytes(), BYTES_MAX, "at {delay_ms} ms");
        }
    }

    #[test]
    fn a_long_round_trip_lets_a_window_grow_only_if_it_is_distance() {
        for (distance_ms, expected) in [(2000, BYTES_MAX), (50, BYTES_MIN)] {
            let mut feed = FeedWindow::new(Nanos::from_millis(distance_ms), Timestamp::ZERO);
            for round in 1..=13 {
                let now = Timestamp::ZERO.plus(Nanos::from_secs(2 * round));
                feed.on_taken(feed.consumed_bytes + feed.bytes(), true, now);
            }
            assert_eq!(feed.bytes(), expected, "at {distance_ms} ms");
        }
    }

    #[test]
    fn only_a_slow_link_shrinks_the_window_of_a_feed() {
        let at = |seconds| Timestamp::ZERO.plus(Nanos::from_secs(seconds));
        // A slow link, an idle origin, and a slow disk.
        for (was_behind, ready_at, shrinks) in [(true, 0, true), (false, 0, false), (true, 5, false)] {
            let mut feed = FeedWindow::new(Nanos::ZERO, at(0));
            feed.on_taken(10_000, true, at(0));
            let before = feed.bytes();

            feed.on_ready(at(ready_at));
            feed.on_taken(10_000 + before, was_behind, at(6));

            assert_eq!(feed.bytes() < before, shrinks, "{feed:?}");
        }
    }
}
