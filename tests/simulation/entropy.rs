//! Replaces the operating system's random bytes with a seeded sequence, to make dependencies deterministic.
//!
//! openraft draws its election timeouts from a thread-local generator, tokio and the standard library's hash
//! maps seed themselves, and all of them call `getrandom`. A program that defines that function overrides the
//! C library's. Each thread has its own sequence, so the timing of a helper thread's calls changes nothing.
#![allow(unsafe_code, reason = "defines a function of the C library, which is the only door to all of them")]

use std::cell::Cell;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

static SEED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Sets the seed for threads that start after this call.
pub(crate) fn seed(seed: u64) {
    SEED.store(seed, Ordering::Relaxed);
}

/// Turns off address randomization for a child process, because foldhash seeds its maps from addresses. Where a sandbox
/// forbids that, runs are still valid, but may not repeat.
pub(crate) fn fix_addresses(command: &mut Command) -> &mut Command {
    // SAFETY: the closure only makes a system call.
    unsafe {
        command.pre_exec(|| {
            libc::personality(libc::ADDR_NO_RANDOMIZE as libc::c_ulong);
            Ok(())
        })
    }
}

/// Whether the override is in effect.
pub(crate) fn is_ours() -> bool {
    let drawn = || {
        let draw = || rand::random::<u64>();
        std::thread::spawn(draw).join().expect("drawing does not panic")
    };
    drawn() == drawn()
}

fn next() -> u8 {
    STATE.with(|state| {
        let now =
            state.get().unwrap_or_else(|| SEED.load(Ordering::Relaxed)).wrapping_add(0x9e37_79b9_7f4a_7c15);
        state.set(Some(now));
        let mixed = (now ^ (now >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 56) as u8
    })
}

/// Overrides the C library's `getrandom`.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    for offset in 0..length {
        // SAFETY: within the caller's buffer.
        unsafe { buffer.add(offset).write(next()) };
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
