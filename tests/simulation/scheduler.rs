//! Runs the simulated processes in turns. Each has a tokio runtime of its own, so a kill ends all of its tasks at once,
//! and a pause holds them all.
//!
//! In each tick of virtual time, every runtime runs until it is idle. Its blocking pool has one thread, which runs only
//! between those turns, while the scheduler waits for it.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, OnceLock};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::clock::{self, Mode};

const TICK: Duration = Duration::from_millis(2);

/// The runtimes of a run.
#[derive(Default)]
pub(crate) struct Scheduler {
    added: Mutex<Vec<(Runtime, Executor)>>,
    current: Mutex<&'static str>,
}

/// Controls the runtime of one process.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) handle: Handle,
    state: Arc<State>,
}

struct State {
    name: &'static str,
    is_killed: AtomicBool,
    is_paused: AtomicBool,
    has_blocking_work: AtomicBool,
    /// The scheduler and the blocking thread meet here at the start and at the end of that thread's turn.
    blocking_turn: Barrier,
    /// Ends the runtime's turn.
    on_idle: OnceLock<Waker>,
}

impl Executor {
    /// None of its tasks is polled again.
    pub(crate) fn kill(&self) {
        self.state.is_killed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.state.is_paused.store(is_paused, Ordering::Relaxed);
    }
}

impl Scheduler {
    /// Adds a runtime, which has its first turn in the next tick.
    pub(crate) fn add(&self, name: &'static str) -> Executor {
        let state = Arc::new(State {
            name,
            is_killed: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            has_blocking_work: AtomicBool::new(false),
            blocking_turn: Barrier::new(2),
            on_idle: OnceLock::new(),
        });
        let [idle, spawning, starting, stopping] = [(); 4].map(|()| Arc::clone(&state));
        let runtime = Builder::new_current_thread()
            .enable_time()
            .on_thread_park(move || idle.on_idle.get().into_iter().for_each(Waker::wake_by_ref))
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            // The only hook that runs within `spawn_blocking`, and so at a deterministic moment.
            .thread_name_fn(move || {
                spawning.has_blocking_work.store(true, Ordering::Relaxed);
                name.to_owned()
            })
            .on_thread_start(move || {
                levee_broker_core::invariants::check_any_size();
                starting.blocking_turn.wait();
                clock::set_mode(Mode::VirtualInTasks);
            })
            .on_thread_stop(move || {
                stopping.blocking_turn.wait();
            })
            .build()
            .expect("a runtime without I/O starts");
        let executor = Executor { handle: runtime.handle().clone(), state };
        self.added.lock().push((runtime, executor.clone()));
        executor
    }

    /// The name of the runtime whose turn it is.
    pub(crate) fn current(&self) -> &'static str {
        *self.current.lock()
    }

    pub(crate) fn run_until(&self, is_done: impl Fn() -> bool) {
        let mut runtimes = Vec::new();
        while !is_done() {
            clock::advance(TICK);
            runtimes.append(&mut self.added.lock());
            let mut at = 0;
            while let Some((runtime, Executor { state, .. })) = runtimes.get(at) {
                *self.current.lock() = state.name;
                if state.is_killed.load(Ordering::Relaxed) {
                    runtimes.remove(at).0.shutdown_background();
                    continue;
                }
                if !state.is_paused.load(Ordering::Relaxed) {
                    take_turn(runtime, state);
                }
                at += 1;
            }
        }
        // The program exits next.
        std::mem::forget(runtimes);
    }
}

fn take_turn(runtime: &Runtime, state: &State) {
    if state.has_blocking_work.swap(false, Ordering::Relaxed) {
        state.blocking_turn.wait();
        state.blocking_turn.wait();
    }
    let mut has_begun = false;
    runtime.block_on(poll_fn(|context| {
        state.on_idle.get_or_init(|| context.waker().clone());
        if std::mem::replace(&mut has_begun, true) { Poll::Ready(()) } else { Poll::Pending }
    }));
}
