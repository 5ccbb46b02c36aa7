//! A limit on concurrent transfers that follows the speed of the link.
//!
//! Transfers share the link, so on a slow one each further transfer only delays the others. The limit grows by one after a
//! fast transfer, and is halved after a slow one.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A transfer is slow if it takes longer than this, plus the time for its bytes at [`FAST_BYTES_PER_SECOND`].
const FAST_LATENCY: Duration = Duration::from_millis(500);
const FAST_BYTES_PER_SECOND: u32 = 1 << 20;

pub(crate) struct Window {
    permits: Arc<Semaphore>,
    bounds: RangeInclusive<usize>,
    state: Mutex<State>,
}

struct State {
    limit: usize,
    /// Permits beyond the limit that are still in use. They are discarded when they return.
    excess: usize,
}

/// One transfer's place in a window.
pub(crate) struct Permit {
    window: Arc<Window>,
    /// `None` only while it is dropped.
    permit: Option<OwnedSemaphorePermit>,
}

impl Window {
    pub(crate) fn new(limit: usize, bounds: RangeInclusive<usize>) -> Arc<Self> {
        let state = Mutex::new(State { limit, excess: 0 });
        Arc::new(Self { permits: Arc::new(Semaphore::new(limit)), bounds, state })
    }

    /// Waits for a place, first come, first served. Cancel safe.
    pub(crate) async fn acquire(self: &Arc<Self>) -> Permit {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        Permit { window: Arc::clone(self), permit: Some(permit) }
    }

    /// A place for optional work, if more than half of the window is free.
    pub(crate) fn try_acquire_spare(self: &Arc<Self>) -> Option<Permit> {
        if self.permits.available_permits() <= self.state.lock().limit / 2 {
            return None;
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(Permit { window: Arc::clone(self), permit: Some(permit) })
    }

    fn grow(&self) {
        let mut state = self.state.lock();
        // A window that is mostly unused says nothing about a larger one.
        let is_used = self.permits.available_permits() <= state.limit.div_ceil(2);
        if is_used && state.excess == 0 && state.limit < *self.bounds.end() {
            state.limit += 1;
            self.permits.add_permits(1);
        }
    }

    fn shrink(&self) {
        let mut state = self.state.lock();
        let removed = state.limit - (state.limit / 2).max(*self.bounds.start());
        state.limit -= removed;
        state.excess += removed - self.permits.forget_permits(removed);
    }
}

impl Permit {
    /// Adapts the window to a transfer that has ended. A quick failure says nothing about the link.
    pub(crate) fn finish(self, bytes: u64, took: Duration, has_succeeded: bool) {
        if took > FAST_LATENCY + Duration::from_secs(bytes) / FAST_BYTES_PER_SECOND {
            self.window.shrink();
        } else if has_succeeded {
            self.window.grow();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        if let Some(permit) = self.permit.take().filter(|_| state.excess > 0) {
            state.excess -= 1;
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Fills the window, ends all transfers after `seconds`, and returns how many there were.
    fn round(window: &Arc<Window>, seconds: u64) -> usize {
        let permits: Vec<Permit> = std::iter::from_fn(|| window.acquire().now_or_never()).collect();
        let count = permits.len();
        permits.into_iter().for_each(|permit| permit.finish(1 << 20, Duration::from_secs(seconds), true));
        count
    }

    #[test]
    fn the_window_grows_on_a_fast_link_and_shrinks_on_a_slow_one() {
        let window = Window::new(1, 1..=4);

        let sizes = [1, 1, 1, 1, 9, 9, 1, 1].map(|seconds| round(&window, seconds));

        assert_eq!(sizes, [1, 2, 4, 4, 4, 1, 1, 2]);
    }

    #[test]
    fn optional_work_leaves_half_of_the_window_free() {
        let window = Window::new(8, 2..=8);

        let spare: [Option<Permit>; 5] = std::array::from_fn(|_| window.try_acquire_spare());

        assert_eq!(spare.each_ref().map(Option::is_some), [true, true, true, true, false]);
    }
}
