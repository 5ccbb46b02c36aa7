//! Replaces the operating system's clocks with virtual time, in the way that [`entropy`](crate::entropy) replaces its
//! random bytes. So the timers of all runtimes, and of libraries such as quinn, follow one clock.

#![allow(unsafe_code, reason = "defines a function of the C library, through which all clocks are read")]

use std::cell::Cell;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use levee_protocol::time::Timestamp;

/// The wall-clock time at which a run begins.
const EPOCH: i64 = 1_767_225_600 * SECOND;
const SECOND: i64 = 1_000_000_000;

static ELAPSED_NANOS: AtomicI64 = AtomicI64::new(0);

/// The time that a thread sees.
#[derive(Clone, Copy)]
pub(crate) enum Mode {
    Real,
    Virtual,
    /// For a blocking pool, which passes deadlines to the kernel between its tasks.
    VirtualInTasks,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Real) };
}

/// Sets the mode of this thread.
pub(crate) fn set_mode(mode: Mode) {
    MODE.set(mode);
}

pub(crate) fn advance(by: Duration) {
    ELAPSED_NANOS.fetch_add(i64::try_from(by.as_nanos()).expect("a tick is short"), Ordering::Relaxed);
}

/// The time of a correct wall clock.
pub(crate) fn wall() -> Timestamp {
    Timestamp(EPOCH + ELAPSED_NANOS.load(Ordering::Relaxed))
}

/// Overrides the C library's `clock_gettime`.
///
/// # Safety
///
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let is_virtual = match MODE.get() {
        Mode::Real => false,
        Mode::Virtual => true,
        Mode::VirtualInTasks => tokio::task::try_id().is_some(),
    };
    let nanos = match clock {
        libc::CLOCK_REALTIME if is_virtual => wall().0,
        libc::CLOCK_MONOTONIC if is_virtual => wall().0 - EPOCH,
        // SAFETY: the system call has the contract of this function.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int,
    };
    // SAFETY: guaranteed by the caller.
    unsafe { time.write(libc::timespec { tv_sec: nanos / SECOND, tv_nsec: nanos % SECOND }) };
    0
}
