//! The async runtime for openraft: tokio, with channels that are small and cheap to update, without timers for
//! very short sleeps, and with tasks that their waker's thread can run.

pub(crate) mod channel;
pub(crate) mod local;
pub(crate) mod tasks;
pub(crate) mod watch;

use std::future::Future;
use std::time::Duration;

use futures::future::{Either, Ready, ready};
use openraft::OptionalSend;
use openraft::async_runtime::{AsyncRuntime, Instant};
use openraft_rt_tokio::TokioRuntime;

use crate::runtime::channel::Channels;
use crate::runtime::watch::Watches;

/// Shorter sleeps return at once, because a timer takes at least a millisecond. openraft sleeps for a
/// microsecond when a second write is synced right after the first, to report both together, and every entry
/// that they commit would wait that millisecond.
const TIMER_MIN: Duration = Duration::from_micros(10);

/// Delegates to tokio, except for tasks, channels and very short sleeps.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Either<<TokioRuntime as AsyncRuntime>::Sleep, Ready<()>>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = Channels;
    type Watch = Watches;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(local::Hosted::new(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        if duration < TIMER_MIN {
            Either::Right(ready(()))
        } else {
            Either::Left(TokioRuntime::sleep(duration))
        }
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        if deadline < Self::Instant::now() + TIMER_MIN {
            return Either::Right(ready(()));
        }
        Either::Left(TokioRuntime::sleep_until(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_timers_and_channels_pass_the_suite_of_openraft() {
        openraft::testing::runtime::Suite::<Runtime>::test_all();
    }
}
