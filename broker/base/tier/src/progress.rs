//! Fails a request when no byte of it has moved for some time, however long it takes in all.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Error;

/// The slowest link on which a transfer whose progress is invisible still completes.
const BYTES_PER_SECOND_MIN: u32 = 32 << 10;
/// Socket buffers and proxies take up to about this much of an upload at once, and pass it on invisibly.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;

tokio::task_local! {
    static CURRENT: Arc<Progress>;
}

/// The progress of one request.
pub(crate) struct Progress(Mutex<State>);

struct State {
    moved_at: Instant,
    /// The bytes that were sent and may not have arrived.
    buffered: u64,
}

impl Progress {
    /// The progress of the request that this task is running.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(crate) fn sent(&self, bytes: usize) {
        let mut state = self.0.lock();
        let buffered = (state.buffered + bytes as u64).min(BUFFERED_BYTES_MAX);
        *state = State { moved_at: Instant::now(), buffered };
    }

    pub(crate) fn received(&self) {
        *self.0.lock() = State { moved_at: Instant::now(), buffered: 0 };
    }

    /// When it last moved, and for how long it may then stand still.
    fn allowance(&self, silence_max: Duration) -> (Instant, Duration) {
        let state = self.0.lock();
        (state.moved_at, silence_max + slowest(state.buffered))
    }
}

/// The time for `bytes` on the slowest link.
pub(crate) fn slowest(bytes: u64) -> Duration {
    Duration::from_secs(bytes) / BYTES_PER_SECOND_MIN
}

/// Runs a request until it ends, or has made no progress for `silence_max`.
pub(crate) async fn unless_stalled<T>(
    silence_max: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let progress = Arc::new(Progress(Mutex::new(State { moved_at: Instant::now(), buffered: 0 })));
    let mut work = std::pin::pin!(CURRENT.scope(Arc::clone(&progress), work));
    loop {
        let (moved_at, allowed) = progress.allowance(silence_max);
        if moved_at.elapsed() >= allowed {
            return Err(Error::Unavailable(format!("no response within {} s", allowed.as_secs())));
        }
        if let Ok(result) = tokio::time::timeout_at(moved_at + allowed, &mut work).await {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(10);

    async fn download(pauses: &[u64]) -> Result<(), Error> {
        let work = async {
            for pause in pauses {
                tokio::time::sleep(Duration::from_secs(*pause)).await;
                Progress::current().unwrap().received();
            }
            Ok(())
        };
        unless_stalled(SILENCE, work).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_request_that_stands_still_fails() {
        assert_eq!(download(&[9; 100]).await, Ok(()));
        assert_eq!(download(&[9, 11]).await, Err(Error::Unavailable("no response within 10 s".into())));
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_gets_time_for_what_buffers_may_hold() {
        let work = async {
            Progress::current().unwrap().sent(1 << 20);
            std::future::pending::<Result<(), Error>>().await
        };

        let stalled = unless_stalled(SILENCE, work).await;

        assert_eq!(stalled, Err(Error::Unavailable("no response within 42 s".into())));
    }
}
