//! The schedule of an open loop. Message `n` is due at a time that does not depend on the server, and its
//! latency counts from then. This avoids coordinated omission: a stall shows in every message that was due
//! during it.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::messages::Messages;

/// Approximate size of one write by a publisher.
pub const WRITE_BYTES: usize = 64 << 10;

/// The timestamp that payloads carry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stamps {
    /// None.
    None,
    /// The message's due time.
    Due,
}

/// A schedule of messages that are due at constant intervals.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    start: Instant,
    interval_ns: f64,
    warm_ns: u64,
}

/// How long an open loop lasts.
#[derive(Clone, Copy, Debug)]
pub struct Lasting {
    /// Unrecorded warm-up, during which fresh servers create files and fill caches.
    pub warm: Duration,
    /// The recorded period after the warm-up.
    pub recorded: Duration,
}

impl Lasting {
    /// The total number of messages due at this rate; at least one.
    #[must_use]
    pub fn messages(&self, per_second: f64) -> u64 {
        (per_second * (self.warm + self.recorded).as_secs_f64()).ceil().max(1.0) as u64
    }
}

impl Pace {
    /// Starts a schedule now, with every message recorded.
    #[must_use]
    pub fn start(per_second: f64) -> Self {
        Self { start: Instant::now(), interval_ns: 1e9 / per_second, warm_ns: 0 }
    }

    /// Starts a schedule now, with an unrecorded warm-up.
    #[must_use]
    pub fn start_warm(per_second: f64, lasting: Lasting) -> Self {
        Self { warm_ns: lasting.warm.as_nanos() as u64, ..Self::start(per_second) }
    }

    /// Records the latency of a message that was due at `due_ns`, in nanoseconds from the start.
    pub fn record(&self, latency: &mut Histogram<u64>, due_ns: u64) {
        if due_ns >= self.warm_ns {
            latency.saturating_record(self.since_ns(due_ns));
        }
    }

    /// This schedule delayed by a fraction of an interval, so that many publishers do not send at once.
    #[must_use]
    pub fn offset(self, part: f64) -> Self {
        Self { start: self.start + Duration::from_nanos((self.interval_ns * part) as u64), ..self }
    }

    /// When message `n` is due.
    #[must_use]
    pub fn due(&self, n: u64) -> Instant {
        self.start + Duration::from_nanos(self.due_ns(n))
    }

    /// When message `n` is due, from the start.
    #[must_use]
    pub fn due_ns(&self, n: u64) -> u64 {
        (n as f64 * self.interval_ns) as u64
    }

    /// Sleeps until message `n` is due. Returns how many messages are due by then: `n + 1` or more.
    #[must_use]
    pub fn wait_for(&self, n: u64) -> u64 {
        let due = self.due(n);
        loop {
            let now = Instant::now();
            if now >= due {
                let passed = now.duration_since(self.start).as_nanos() as f64;
                return ((passed / self.interval_ns) as u64 + 1).max(n + 1);
            }
            std::thread::sleep(due - now);
        }
    }

    /// Sends messages when they are due, regardless of the server. Overdue messages are batched into
    /// normal-sized writes.
    pub fn send(
        &self,
        text: &Messages,
        count: u64,
        stamps: Stamps,
        mut write: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        sleep_exactly();
        let (mut buffer, mut sent) = (Vec::new(), 0);
        while sent < count {
            let due = self.wait_for(sent).min(count);
            buffer.clear();
            while sent < due && buffer.len() < WRITE_BYTES {
                text.append(&mut buffer, sent, (stamps == Stamps::Due).then(|| self.due_ns(sent)));
                sent += 1;
            }
            write(&buffer)?;
        }
        Ok(())
    }

    /// The achieved messages per second since the start, given that `messages` have completed.
    #[must_use]
    pub fn kept(&self, messages: u64) -> f64 {
        messages as f64 / (self.since_ns(0) as f64 / 1e9)
    }

    /// Nanoseconds elapsed since `due_ns`, which is relative to the start.
    #[must_use]
    pub fn since_ns(&self, due_ns: u64) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX).saturating_sub(due_ns)
    }
}

/// Makes this thread's sleeps end on time. Linux rounds them up by 50 us otherwise.
pub fn sleep_exactly() {
    // If this fails, latencies include those 50 us, on both sides.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
}

/// Latencies in nanoseconds, up to a minute, to three digits.
#[must_use]
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("fixed bounds")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_message_returns_how_many_are_due() {
        let pace = Pace::start(10_000.0);

        std::thread::sleep(Duration::from_millis(2));

        assert!(pace.wait_for(0) >= 20, "twenty were due after two milliseconds");
        let due = pace.wait_for(500);
        assert!(due >= 501);
        assert!(pace.since_ns(pace.due_ns(500)) < 60_000_000_000, "message 500 is in the past");
    }

    #[test]
    fn messages_due_during_warm_up_are_not_recorded() {
        let lasting = Lasting { warm: Duration::from_millis(5), recorded: Duration::from_millis(5) };
        let pace = Pace::start_warm(1000.0, lasting);
        let mut latency = histogram();

        (0..lasting.messages(1000.0)).for_each(|n| pace.record(&mut latency, pace.due_ns(n)));

        assert_eq!(lasting.messages(1000.0), 10);
        assert_eq!(latency.len(), 5);
    }

    #[test]
    fn an_offset_moves_every_message_by_the_same_part_of_an_interval() {
        let pace = Pace::start(1000.0);

        assert_eq!(pace.offset(0.5).due(3) - pace.due(3), Duration::from_micros(500));
    }
}
