//! Intercepts the system calls that wait for a disk, with seccomp's user notifications (`seccomp_unotify(2)`).
//!
//! Unlike a preloaded library, that also works for static programs. A filter sees only a call's arguments, and not how a file was
//! opened. So the files with `O_DSYNC` get descriptors from [`SYNCED_DESCRIPTORS_FROM`] on, and only writes to those are
//! intercepted. Other writes, such as those to sockets, stay in the kernel.

#![allow(unsafe_code, reason = "seccomp's notifications have no safe wrapper")]

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W, c_long, sock_filter};
use rustix::fs::{Mode, OFlags};

use super::kernel::{self, Readiness, checked};

/// Above the descriptors that a server with a few clients opens, and below the usual limit.
const SYNCED_DESCRIPTORS_FROM: u32 = 768;

/// The intercepted system calls.
const CALLS: &[(c_long, Kind)] = &[
    (libc::SYS_fsync, Kind::Sync),
    (libc::SYS_fdatasync, Kind::Sync),
    (libc::SYS_sync_file_range, Kind::WriteBack),
    (libc::SYS_write, Kind::Write),
    (libc::SYS_pwrite64, Kind::Write),
    (libc::SYS_writev, Kind::WriteVector),
    (libc::SYS_pwritev, Kind::WriteVector),
    (libc::SYS_pwritev2, Kind::WriteVector),
    (libc::SYS_openat, Kind::Open { path_at: 1 }),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, Kind::Open { path_at: 0 }),
];

/// What an intercepted call does.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    /// Syncs a file.
    Sync,
    /// Starts to write a file's dirty pages.
    WriteBack,
    /// Writes one buffer to a file with `O_DSYNC`.
    Write,
    /// Writes several.
    WriteVector,
    /// Opens a file with `O_DSYNC` or `O_SYNC`. The flags and the mode follow the path among the arguments.
    Open { path_at: usize },
}

/// Receives the intercepted calls. Each waits until it is answered.
#[derive(Debug)]
pub(super) struct Listener(OwnedFd);

impl Listener {
    /// Filters the calling thread, and all threads and programs that it starts from now on.
    pub(super) fn install() -> io::Result<Self> {
        let mut filter = filter();
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        // As on a real disk, no signal interrupts a sync. The filter is no sandbox, so it needs no slow mitigations.
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
            | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
            | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        rustix::thread::set_no_new_privs(true)?;
        // SAFETY: `program` describes `filter`, which the kernel copies. The result is a new descriptor.
        unsafe {
            let listener =
                libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program);
            Ok(Self(OwnedFd::from_raw_fd(checked(listener)? as i32)))
        }
    }

    /// Waits for a call. The listener is closed once all filtered threads have exited.
    pub(super) fn wait(&self, deadline: Option<Instant>) -> io::Result<Readiness> {
        kernel::wait(self.0.as_fd(), deadline)
    }

    /// Takes the call that [`wait`](Self::wait) has announced, unless it was interrupted meanwhile.
    pub(super) fn receive(&self) -> Option<Syscall> {
        // SAFETY: the structure consists of integers, and it is the one that this request fills.
        let notification = unsafe {
            let mut notification: libc::seccomp_notif = std::mem::zeroed();
            self.request(libc::SECCOMP_IOCTL_NOTIF_RECV, &mut notification).ok()?;
            notification
        };
        let (_, kind) = CALLS.iter().find(|(number, _)| *number == c_long::from(notification.data.nr))?;
        Some(Syscall {
            kind: *kind,
            id: notification.id,
            thread: notification.pid,
            arguments: notification.data.args,
        })
    }

    /// Lets the kernel execute a call.
    pub(super) fn resume(&self, call: &Syscall) {
        self.respond(call, 0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32);
    }

    /// Ends a call successfully, without executing it.
    pub(super) fn succeed(&self, call: &Syscall) {
        self.respond(call, 0, 0);
    }

    /// Ends a call with an error.
    pub(super) fn fail(&self, call: &Syscall, error: &io::Error) {
        self.respond(call, -error.raw_os_error().unwrap_or(libc::EIO), 0);
    }

    /// Opens the file for a call of [`Kind::Open`], and ends the call with a descriptor whose writes are intercepted. They go
    /// to the page cache, so that the real disk adds no time.
    pub(super) fn open(&self, call: &Syscall, path_at: usize) -> io::Result<()> {
        let [flags, mode] = [1, 2].map(|after| call.arguments[path_at + after] as u32);
        let flags = OFlags::from_bits_retain(flags);
        let cached = (flags - OFlags::SYNC - OFlags::DIRECT) | OFlags::CLOEXEC;
        let file = rustix::fs::open(call.path(path_at)?, cached, Mode::from_bits_retain(mode))?;
        let is_free = |descriptor: &u32| call.descriptor_path(*descriptor).symlink_metadata().is_err();
        if !is_free(&(SYNCED_DESCRIPTORS_FROM - 1)) {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let mut added = libc::seccomp_notif_addfd {
            id: call.id,
            flags: (libc::SECCOMP_ADDFD_FLAG_SETFD | libc::SECCOMP_ADDFD_FLAG_SEND) as u32,
            srcfd: file.as_raw_fd().cast_unsigned(),
            newfd: (SYNCED_DESCRIPTORS_FROM..u32::MAX).find(is_free).unwrap_or(u32::MAX),
            newfd_flags: (flags & OFlags::CLOEXEC).bits(),
        };
        // SAFETY: this request reads that structure.
        unsafe { self.request(libc::SECCOMP_IOCTL_NOTIF_ADDFD, &mut added) }
    }

    fn respond(&self, call: &Syscall, error: i32, flags: u32) {
        let mut response = libc::seccomp_notif_resp { id: call.id, val: 0, error, flags };
        // SAFETY: this request reads that structure. It fails only if the caller was killed meanwhile.
        let _ = unsafe { self.request(libc::SECCOMP_IOCTL_NOTIF_SEND, &mut response) };
    }

    /// # Safety
    /// `T` must be the structure that the request takes.
    unsafe fn request<T>(&self, request: libc::Ioctl, argument: &mut T) -> io::Result<()> {
        // SAFETY: the caller's.
        checked(unsafe { libc::ioctl(self.0.as_raw_fd(), request, std::ptr::from_mut(argument)) }.into())
            .map(drop)
    }
}

/// An intercepted call.
#[derive(Debug)]
pub(super) struct Syscall {
    pub(super) kind: Kind,
    id: u64,
    thread: u32,
    arguments: [u64; 6],
}

impl Syscall {
    /// The bytes that the call sends to the disk. Those of a sync count only once.
    pub(super) fn take_bytes(&self) -> io::Result<u64> {
        let [descriptor, buffers, count, ..] = self.arguments;
        match self.kind {
            Kind::Write => Ok(count),
            Kind::WriteVector => {
                // Each `struct iovec` is an address and a length.
                let mut vectors = vec![[[0; 8]; 2]; count.min(libc::UIO_MAXIOV as u64) as usize];
                self.memory()?.read_exact_at(vectors.as_flattened_mut().as_flattened_mut(), buffers)?;
                Ok(vectors.iter().map(|[_, length]| u64::from_ne_bytes(*length)).sum())
            }
            Kind::Sync | Kind::WriteBack if (descriptor as u32) < SYNCED_DESCRIPTORS_FROM => {
                kernel::write_back(&File::open(self.descriptor_path(descriptor as u32))?)
            }
            Kind::Sync | Kind::WriteBack | Kind::Open { .. } => Ok(0),
        }
    }

    fn path(&self, path_at: usize) -> io::Result<PathBuf> {
        let mut bytes = [0; libc::PATH_MAX as usize];
        let read = self.memory()?.read_at(&mut bytes, self.arguments[path_at])?;
        let path = std::ffi::CStr::from_bytes_until_nul(&bytes[..read]).map_err(io::Error::other)?;
        let base = match self.arguments[..path_at] {
            [directory] if directory as i32 != libc::AT_FDCWD => self.descriptor_path(directory as u32),
            _ => format!("/proc/{}/cwd", self.thread).into(),
        };
        Ok(base.join(Path::new(path.to_str().map_err(io::Error::other)?)))
    }

    fn descriptor_path(&self, descriptor: u32) -> PathBuf {
        format!("/proc/{}/fd/{descriptor}", self.thread).into()
    }

    fn memory(&self) -> io::Result<File> {
        File::open(format!("/proc/{}/mem", self.thread))
    }
}

/// The program in classic BPF. It reads the lower half of an argument, which comes first on little-endian machines.
fn filter() -> Vec<sock_filter> {
    let step = |code: u32, k: u32, skip_if_false: usize| sock_filter {
        code: code as u16,
        jt: 0,
        jf: skip_if_false as u8,
        k,
    };
    let load = |offset: usize| step(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0);
    let [notify, allow] =
        [libc::SECCOMP_RET_USER_NOTIF, libc::SECCOMP_RET_ALLOW].map(|action| step(BPF_RET, action, 0));
    let notify_if = |argument: usize, test: u32, operand: u32| {
        vec![
            load(offset_of!(libc::seccomp_data, args) + 8 * argument),
            step(BPF_JMP | test, operand, 1),
            notify,
            allow,
        ]
    };
    let mut program = vec![load(offset_of!(libc::seccomp_data, nr))];
    for (number, kind) in CALLS {
        let decision = match kind {
            Kind::Sync | Kind::WriteBack => vec![notify],
            Kind::Write | Kind::WriteVector => notify_if(0, BPF_JGE, SYNCED_DESCRIPTORS_FROM),
            // `O_SYNC` includes this bit.
            Kind::Open { path_at } => notify_if(path_at + 1, BPF_JSET, libc::O_DSYNC.cast_unsigned()),
        };
        program.push(step(BPF_JMP | BPF_JEQ, *number as u32, decision.len()));
        program.extend(decision);
    }
    program.push(allow);
    program
}
