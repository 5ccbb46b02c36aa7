//! Writes log lines on a thread of its own, so that a full pipe or a hung disk does not stop the server.
//!
//! A caller still waits briefly for its line, so that a working log has the last lines before a crash. It does not wait for
//! a log that is behind.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::lock;

/// Further lines are dropped, and their number is logged later.
const QUEUED_BYTES_MAX: usize = 8 << 20;
const LINE_WAIT_MAX: Duration = Duration::from_millis(100);
/// The most that callers wait in each period, which bounds the cost of a log that is only slow.
const PERIOD_WAIT_MAX: Duration = Duration::from_millis(200);
const PERIOD: Duration = Duration::from_secs(2);

/// When this is dropped, the thread writes the remaining lines and ends.
pub(super) struct Writer(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    on_queued: Condvar,
    on_written: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: Vec<String>,
    /// Including those of the lines that the thread has taken.
    bytes: usize,
    queued: u64,
    written: u64,
    dropped: u64,
    /// From a wait that timed out or a line that was dropped, until all is written.
    is_behind: bool,
    is_closed: bool,
    period_end: Option<Instant>,
    wait_left: Duration,
}

impl Writer {
    pub(super) fn start(write: impl FnMut(&str) + Send + 'static) -> io::Result<Arc<Self>> {
        let shared = Arc::new(Shared::default());
        let writer = Self(Arc::clone(&shared));
        std::thread::Builder::new().name("log".to_owned()).spawn(move || shared.run(write))?;
        Ok(Arc::new(writer))
    }

    pub(super) fn write(&self, line: String) {
        let (now, mut queue) = (Instant::now(), lock(&self.0.queue));
        if queue.bytes >= QUEUED_BYTES_MAX {
            queue.dropped += 1;
            queue.is_behind = true;
            return;
        }
        queue.bytes += line.len();
        queue.queued += 1;
        queue.lines.push(line);
        self.0.on_queued.notify_one();
        if queue.period_end.is_none_or(|end| now >= end) {
            (queue.period_end, queue.wait_left) = (Some(now + PERIOD), PERIOD_WAIT_MAX);
        }
        let limit = queue.wait_left.min(LINE_WAIT_MAX);
        if !queue.is_behind && !limit.is_zero() {
            let mut queue = self.wait(queue, limit);
            queue.wait_left = queue.wait_left.saturating_sub(now.elapsed());
        }
    }

    /// Waits for the lines that are queued now.
    pub(super) fn flush(&self, limit: Duration) {
        drop(self.wait(lock(&self.0.queue), limit));
    }

    fn wait<'a>(&self, queue: MutexGuard<'a, Queue>, limit: Duration) -> MutexGuard<'a, Queue> {
        let last = queue.queued;
        let waited = self.0.on_written.wait_timeout_while(queue, limit, |queue| queue.written < last);
        let (mut queue, outcome) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_behind |= outcome.timed_out();
        queue
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        lock(&self.0.queue).is_closed = true;
        self.0.on_queued.notify_one();
    }
}

impl Shared {
    fn run(&self, mut write: impl FnMut(&str)) {
        while let Some(lines) = self.take() {
            for line in &lines {
                write(line);
            }
            let mut queue = lock(&self.queue);
            queue.written += lines.len() as u64;
            queue.bytes -= lines.iter().map(String::len).sum::<usize>();
            // The report needs room. It does not wait for this thread, because the log still counts as behind.
            let has_room = queue.bytes < QUEUED_BYTES_MAX / 4 * 3;
            let dropped = if has_room { std::mem::take(&mut queue.dropped) } else { 0 };
            queue.is_behind &= dropped > 0 || !queue.lines.is_empty();
            drop(queue);
            self.on_written.notify_all();
            if dropped > 0 {
                tracing::warn!("{dropped} log lines were dropped, because the log was blocked or too slow");
            }
        }
    }

    fn take(&self) -> Option<Vec<String>> {
        let queue =
            self.on_queued.wait_while(lock(&self.queue), |queue| queue.lines.is_empty() && !queue.is_closed);
        let lines = std::mem::take(&mut queue.unwrap_or_else(PoisonError::into_inner).lines);
        (!lines.is_empty()).then_some(lines)
    }
}
