//! Hot path: runs openraft's tasks on the thread that wakes them.
//!
//! A proposal passes through four of openraft's tasks. tokio wakes another worker for such a chain, which costs more
//! than the work. So each task is a future that two parties can poll: the tokio task that hosts it, and a thread
//! that wakes it during a [`LocalRun`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The most polls in one step of a run, which ends a task that keeps waking itself. A proposal takes about five.
const POLLS_MAX: usize = 16;

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
    /// The tasks that this thread has woken during its run.
    static WOKEN: RefCell<VecDeque<Arc<dyn Runnable>>> = const { RefCell::new(VecDeque::new()) };
    /// The address of the task whose first poll this thread is in, or zero, and whether that task has woken itself.
    static POLLED: Cell<(usize, bool)> = const { Cell::new((0, false)) };
}

/// While this exists, the [`Hosted`] futures that this thread wakes wait for [`poll_woken`](Self::poll_woken).
/// Those that are left when it is dropped go to their hosts.
pub(crate) struct LocalRun(PhantomData<*const ()>);

impl LocalRun {
    pub(crate) fn begin() -> Self {
        IS_RUNNING.set(true);
        Self(PhantomData)
    }

    /// Polls the woken tasks, and those that they wake.
    pub(crate) fn poll_woken(&self) {
        std::iter::from_fn(next_woken).take(POLLS_MAX).for_each(Runnable::poll_locally);
    }
}

impl Drop for LocalRun {
    fn drop(&mut self) {
        release();
    }
}

/// Ends this thread's run, if it has one. Must be called before a task blocks.
pub fn release() {
    if IS_RUNNING.replace(false) {
        std::iter::from_fn(next_woken).for_each(|task| task.wake_host());
    }
}

fn next_woken() -> Option<Arc<dyn Runnable>> {
    WOKEN.with_borrow_mut(VecDeque::pop_front)
}

/// A [`Task`] without its type.
trait Runnable {
    fn poll_locally(self: Arc<Self>);
    fn wake_host(&self);
}

struct Task<F: Future> {
    /// Locked during a poll.
    stage: Mutex<Stage<F>>,
    host: AtomicWaker,
    /// Set if the host found the stage locked, and must be woken again.
    is_host_waiting: AtomicBool,
}

enum Stage<F: Future> {
    Running(Pin<Box<F>>),
    /// The output or the panic, which the host passes on.
    Finished(std::thread::Result<F::Output>),
    Gone,
}

impl<F> Task<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    /// Polls the future if it is running. Returns whether it has finished.
    ///
    /// openraft's state machine worker wakes itself twice for every entry, because its stages are one task. tokio would
    /// queue it behind all other tasks and wake another worker. So a task that wakes itself is polled again at once,
    /// while its data is in the cache. If that poll wakes it too, it is scheduled as usual.
    fn poll(self: &Arc<Self>, stage: &mut Stage<F>) -> bool {
        let outer = POLLED.replace((Arc::as_ptr(self).addr(), false));
        self.poll_future(stage);
        if let (_, true) = POLLED.replace(outer) {
            self.poll_future(stage);
        }
        matches!(stage, Stage::Finished(_))
    }

    fn poll_future(self: &Arc<Self>, stage: &mut Stage<F>) {
        if let Stage::Running(future) = stage {
            let waker = Waker::from(Arc::clone(self));
            match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker)))) {
                Ok(Poll::Pending) => {}
                Ok(Poll::Ready(output)) => *stage = Stage::Finished(Ok(output)),
                Err(panic) => *stage = Stage::Finished(Err(panic)),
            }
        }
    }
}

impl<F> Runnable for Task<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    fn poll_locally(self: Arc<Self>) {
        // The current poll may have missed this wake-up, so the host must poll again.
        let Some(mut stage) = self.stage.try_lock() else { return self.host.wake() };
        let is_finished = self.poll(&mut stage);
        drop(stage);
        if self.is_host_waiting.swap(false, Ordering::AcqRel) || is_finished {
            self.host.wake();
        }
    }

    fn wake_host(&self) {
        self.host.wake();
    }
}

impl<F> Wake for Task<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let (polled, _) = POLLED.get();
        if polled == Arc::as_ptr(self).addr() {
            return POLLED.set((polled, true));
        }
        if !IS_RUNNING.get() {
            return self.host.wake();
        }
        WOKEN.with_borrow_mut(|woken| {
            if !woken.iter().any(|task| std::ptr::addr_eq(Arc::as_ptr(task), Arc::as_ptr(self))) {
                woken.push_back(Arc::<Self>::clone(self));
            }
        });
    }
}

/// A future that a [`LocalRun`] may poll too. Its output and its panic always reach the task that awaits it.
pub(crate) struct Hosted<F: Future>(Arc<Task<F>>);

impl<F: Future> Hosted<F> {
    pub(crate) fn new(future: F) -> Self {
        Self(Arc::new(Task {
            stage: Mutex::new(Stage::Running(Box::pin(future))),
            host: AtomicWaker::new(),
            is_host_waiting: AtomicBool::new(false),
        }))
    }
}

impl<F> Future for Hosted<F>
where
    F: Future<Output: Send> + Send + 'static,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let task = &self.0;
        task.host.register(context.waker());
        // Before the lock is tried, so that either the lock is free or its holder sees the flag.
        task.is_host_waiting.swap(true, Ordering::AcqRel);
        let Some(mut stage) = task.stage.try_lock() else { return Poll::Pending };
        task.is_host_waiting.store(false, Ordering::Relaxed);
        if !task.poll(&mut stage) {
            return Poll::Pending;
        }
        match std::mem::replace(&mut *stage, Stage::Gone) {
            Stage::Finished(Ok(output)) => Poll::Ready(output),
            Stage::Finished(Err(panic)) => resume_unwind(panic),
            Stage::Running(_) | Stage::Gone => unreachable!("the future has finished"),
        }
    }
}

impl<F: Future> Drop for Hosted<F> {
    /// Wakers keep the task alive, and the future may hold some of them.
    fn drop(&mut self) {
        let stage = std::mem::replace(&mut *self.0.stage.lock(), Stage::Gone);
        drop(stage);
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::{Notify, mpsc, oneshot};
    use tokio::task::JoinHandle;

    use super::*;

    /// Spawns the future, and lets it run until it waits.
    async fn waiting<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let task = tokio::spawn(Hosted::new(future));
        tokio::task::yield_now().await;
        task
    }

    #[tokio::test]
    async fn a_chain_of_tasks_runs_within_the_run_and_its_outputs_reach_the_hosts() {
        let ((start, first), (pass, second), (end, mut ended)) =
            (oneshot::channel(), oneshot::channel(), oneshot::channel());
        let first = waiting(async move { pass.send(first.await.unwrap()).is_ok() }).await;
        let second = waiting(async move { end.send(second.await.unwrap()).is_ok() }).await;

        let run = LocalRun::begin();
        start.send(7).unwrap();
        run.poll_woken();

        assert_eq!(ended.try_recv(), Ok(7));
        drop(run);
        assert!(first.await.unwrap() && second.await.unwrap());
    }

    #[tokio::test]
    async fn a_task_that_the_run_does_not_poll_goes_to_its_host() {
        let (sender, receiver) = oneshot::channel();
        let task = waiting(receiver).await;

        let run = LocalRun::begin();
        sender.send(7).unwrap();
        drop(run);

        assert_eq!(task.await.unwrap(), Ok(7));
    }

    #[test]
    fn a_task_that_wakes_itself_is_polled_again_at_once_and_then_left_to_its_host() {
        struct Host(AtomicUsize);

        impl Wake for Host {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }

        for (waking_polls, expected) in [(0, (1, 0)), (1, (2, 0)), (usize::MAX, (2, 1))] {
            let polls = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&polls);
            let mut task = Hosted::new(std::future::poll_fn(move |context| {
                if counted.fetch_add(1, Ordering::Relaxed) < waking_polls {
                    context.waker().wake_by_ref();
                    context.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            }));
            let host = Arc::new(Host(AtomicUsize::new(0)));
            let waker = Waker::from(Arc::clone(&host));

            assert!(Pin::new(&mut task).poll(&mut Context::from_waker(&waker)).is_pending());

            assert_eq!((polls.load(Ordering::Relaxed), host.0.load(Ordering::Relaxed)), expected);
        }
    }

    #[tokio::test]
    async fn a_panic_during_a_run_is_that_of_the_host() {
        let (sender, receiver) = oneshot::channel::<()>();
        let task = waiting(async move { assert!(receiver.await.is_ok(), "expected by the test") }).await;

        let run = LocalRun::begin();
        drop(sender);
        run.poll_woken();
        drop(run);

        assert!(task.await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn an_aborted_host_drops_its_future() {
        let (held, dropped) = oneshot::channel::<()>();
        let task = waiting(async move {
            let _held = held;
            Notify::new().notified().await;
        })
        .await;

        task.abort();

        assert!(dropped.await.is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost_when_runs_and_the_host_compete() {
        const MESSAGES: usize = 20_000;
        let (sender, mut receiver) = mpsc::channel(2 * MESSAGES);
        let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        let counted = Arc::clone(&counts);
        let task = tokio::spawn(Hosted::new(async move {
            while let Some(thread) = receiver.recv().await {
                AtomicUsize::fetch_add(&counted[thread as usize], 1, Ordering::SeqCst);
            }
        }));

        // Each thread waits until its message is handled, so a lost wake-up of both would hang.
        std::thread::scope(|threads| {
            for thread in 0..2u8 {
                let (sender, count) = (sender.clone(), &counts[usize::from(thread)]);
                threads.spawn(move || {
                    for sent in 1..=MESSAGES {
                        let run = (sent % 3 != 0).then(LocalRun::begin);
                        sender.try_send(thread).unwrap();
                        run.iter().for_each(LocalRun::poll_woken);
                        drop(run);
                        while count.load(Ordering::SeqCst) < sent {
                            std::thread::yield_now();
                        }
                    }
                });
            }
        });

        drop(sender);
        task.await.unwrap();
        assert_eq!(counts.each_ref().map(|count| count.load(Ordering::SeqCst)), [MESSAGES; 2]);
    }
}
