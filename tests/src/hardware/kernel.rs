//! The system calls for precise waits and for the page cache that rustix lacks.

#![allow(unsafe_code, reason = "these system calls have no safe wrapper")]

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::time::Instant;

/// Its number is the same on every architecture.
const SYS_CACHESTAT: libc::c_long = 451;

/// The state of a descriptor after a wait.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Readiness {
    Readable,
    NotYet,
    Closed,
}

/// Makes the calling thread wake on time, as a device does whatever the CPUs are doing. Without the privilege it only has more
/// jitter.
pub(super) fn wake_on_time() {
    let _ = rustix::thread::set_current_timer_slack(NonZero::new(1));
    // SAFETY: `sched_param` consists of integers, and the call only reads it.
    unsafe {
        let mut parameters: libc::sched_param = std::mem::zeroed();
        parameters.sched_priority = 1;
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_FIFO, &raw const parameters);
    }
}

/// Waits until a descriptor is readable, or until the deadline.
pub(super) fn wait(descriptor: BorrowedFd<'_>, deadline: Option<Instant>) -> io::Result<Readiness> {
    let mut polled = libc::pollfd { fd: descriptor.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let timeout = deadline.map(|deadline| {
        let left = deadline.saturating_duration_since(Instant::now());
        libc::timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() }
    });
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the pointers are null or point to one live value of their type.
    match checked(unsafe { libc::ppoll(&raw mut polled, 1, timeout, std::ptr::null()) }.into()) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Readiness::NotYet),
        Err(error) => Err(error),
        Ok(0) => Ok(Readiness::NotYet),
        Ok(_) if polled.revents & libc::POLLIN != 0 => Ok(Readiness::Readable),
        Ok(_) => Ok(Readiness::Closed),
    }
}

/// Starts to write a file's dirty pages back, which makes them clean, and returns their bytes. Needs Linux 6.5.
pub(super) fn write_back(file: &File) -> io::Result<u64> {
    // `struct cachestat_range` for the whole file, and `struct cachestat`, whose second field counts the dirty pages.
    let (range, mut pages) = ([0_u64; 2], [0_u64; 5]);
    // SAFETY: the arrays have the layouts of the two structures, and the other calls touch no memory.
    unsafe {
        checked(libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), pages.as_mut_ptr(), 0))?;
        checked(libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE).into())?;
        Ok(pages[1] * checked(libc::sysconf(libc::_SC_PAGESIZE))?.cast_unsigned())
    }
}

/// Converts the result of a system call.
pub(super) fn checked(result: i64) -> io::Result<i64> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
