//! Takes a stream's lock, measures how long each holder keeps it, and logs the slow ones.
//!
//! Hot path: a short hold costs two reads of the coarse clock and one atomic addition.

use std::fmt::{self, Write as _};
use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_broker_core::stream::StreamMachine;
use levee_protocol::command::StreamCommand;
use levee_runtime::blocking::{SHORT_WAIT, run_blocking};
use levee_runtime::clock;
use parking_lot::{Mutex, RwLockReadGuard, RwLockWriteGuard};

use crate::stream::Replica;

/// The upper bounds of the buckets in seconds. The coarse clock cannot tell shorter holds apart.
const BOUNDS: [f64; 10] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// Streams count in different cache lines, so that their threads do not contend.
const SHARDS: usize = 16;
/// A hold of this length is logged.
const SLOW: Duration = Duration::from_millis(100);
/// Within this time of a logged hold, a server logs only one that is twice as long.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The holds of this process for applying an entry, or for a checkpoint.
pub static WRITES: HoldTimes = HoldTimes::new();
/// The holds of this process's readers.
pub static READS: HoldTimes = HoldTimes::new();
/// The coarse time and the length of the last logged hold.
static LOGGED: Mutex<(u64, Duration)> = Mutex::new((0, Duration::ZERO));

/// A histogram of the times for which streams were locked.
pub struct HoldTimes([Shard; SHARDS]);

#[repr(align(128))]
struct Shard {
    /// A count for each bound, and one for longer holds.
    counts: [AtomicU64; BOUNDS.len() + 1],
    nanos: AtomicU64,
}

impl HoldTimes {
    const fn new() -> Self {
        Self(
            [const { Shard { counts: [const { AtomicU64::new(0) }; BOUNDS.len() + 1], nanos: AtomicU64::new(0) } };
                SHARDS],
        )
    }

    /// Each bound in seconds with the number of holds up to it, and the number of all holds.
    pub fn counts(&self) -> (Vec<(f64, u64)>, u64) {
        let mut count = 0;
        let cumulative: [u64; BOUNDS.len() + 1] = std::array::from_fn(|bucket| {
            count += self.0.iter().map(|shard| shard.counts[bucket].load(Ordering::Relaxed)).sum::<u64>();
            count
        });
        (BOUNDS.into_iter().zip(cumulative).collect(), count)
    }

    /// The time of all holds. A short one counts as no timer tick or as a whole one, which evens out.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.0.iter().map(|shard| shard.nanos.load(Ordering::Relaxed)).sum())
    }

    fn record(&self, group: u64, nanos: u64) {
        let (shard, mut bucket) = (&self.0[group as usize % SHARDS], 0);
        if nanos > 0 {
            shard.nanos.fetch_add(nanos, Ordering::Relaxed);
            bucket = BOUNDS.partition_point(|bound| *bound < Duration::from_nanos(nanos).as_secs_f64());
        }
        shard.counts[bucket].fetch_add(1, Ordering::Relaxed);
    }
}

/// What a stream is locked for.
#[derive(Clone, Copy)]
pub(super) enum Holder<'a> {
    Command(&'a StreamCommand),
    Checkpoint,
    Snapshot,
    Reader(&'static Location<'static>),
}

impl fmt::Display for Holder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(command) => {
                let mut name = VariantName(String::new());
                let _ = write!(name, "{command:?}");
                write!(f, "the command {}", name.0)
            }
            Self::Checkpoint => f.write_str("a checkpoint"),
            Self::Snapshot => f.write_str("a snapshot"),
            Self::Reader(caller) => write!(f, "the reader at {}:{}", caller.file(), caller.line()),
        }
    }
}

/// Takes the first word of an enum's debug output, and aborts the rest, which may have users' data.
struct VariantName(String);

impl fmt::Write for VariantName {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.extend(text.chars().take_while(char::is_ascii_alphanumeric));
        Err(fmt::Error)
    }
}

/// A guard of the stream's lock. Its fields are dropped in order, so nothing is logged under the lock.
pub(super) struct Timed<'a, G> {
    guard: G,
    _hold: Hold<'a>,
}

impl<G: Deref<Target = StreamMachine>> Deref for Timed<'_, G> {
    type Target = StreamMachine;

    fn deref(&self) -> &StreamMachine {
        &self.guard
    }
}

impl<G: DerefMut<Target = StreamMachine>> DerefMut for Timed<'_, G> {
    fn deref_mut(&mut self) -> &mut StreamMachine {
        &mut self.guard
    }
}

impl Replica {
    #[track_caller]
    pub(super) fn read_lock(&self) -> Timed<'_, RwLockReadGuard<'_, StreamMachine>> {
        let guard =
            self.machine.try_read_for(SHORT_WAIT).unwrap_or_else(|| run_blocking(|| self.machine.read()));
        Timed {
            guard,
            _hold: Hold { replica: self, holder: Holder::Reader(Location::caller()), since: clock::coarse() },
        }
    }

    /// A reader may hold the lock while it waits for a repair, which needs this thread's other tasks to run.
    pub(super) fn write_lock<'a>(
        &'a self,
        holder: Holder<'a>,
    ) -> Timed<'a, RwLockWriteGuard<'a, StreamMachine>> {
        let machine = &self.machine;
        let short_wait = || machine.try_write_for(SHORT_WAIT);
        let guard =
            machine.try_write().or_else(short_wait).unwrap_or_else(|| run_blocking(|| machine.write()));
        Timed { guard, _hold: Hold { replica: self, holder, since: clock::coarse() } }
    }
}

struct Hold<'a> {
    replica: &'a Replica,
    holder: Holder<'a>,
    since: u64,
}

impl Hold<'_> {
    /// It is no warning, because a busy machine also stops threads for that long.
    #[cold]
    fn log(&self, now: u64, held: Duration) {
        let mut logged = LOGGED.lock();
        if Duration::from_nanos(now.saturating_sub(logged.0)) < LOG_INTERVAL && held < 2 * logged.1 {
            return;
        }
        *logged = (now, held);
        drop(logged);
        let stream = &self.replica.assignment().config.name;
        tracing::info!("stream '{stream}' was locked for {} ms by {}", held.as_millis(), self.holder);
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let now = clock::coarse();
        let nanos = now.saturating_sub(self.since);
        let times = if matches!(self.holder, Holder::Reader(_)) { &READS } else { &WRITES };
        times.record(self.replica.group_id.0, nanos);
        if u128::from(nanos) >= SLOW.as_nanos() {
            self.log(now, Duration::from_nanos(nanos));
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn the_holds_of_all_streams_add_up() {
        let times = HoldTimes::new();

        for (group, millis) in [(1, 0), (2, 4), (3, 20), (19, 11_000)] {
            times.record(group, millis * 1_000_000);
        }

        let (buckets, count) = times.counts();
        assert_eq!((buckets[0], buckets[1], buckets[9], count), ((0.01, 2), (0.025, 3), (10.0, 3), 4));
        assert_eq!(times.sum(), Duration::from_millis(11_024));
    }

    #[test]
    fn a_command_is_named_without_its_data() {
        let mut block = BlockBuilder::default();
        block.push(b"a", b"", b"secret");
        let command = StreamCommand::Publish(block.finish(Timestamp(1)));

        assert_eq!(Holder::Command(&command).to_string(), "the command Publish");
    }
}
