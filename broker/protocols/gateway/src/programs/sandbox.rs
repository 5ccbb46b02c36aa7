//! The limits that a worker puts on itself before it reads its first request. The operating system enforces them.

use std::io;
use std::time::Duration;

use levee_runtime::clock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use super::worker::STACK_BYTES;

/// The CPU time that one step can count on. The kernel counts whole seconds, so it may get up to one more.
pub(super) const CPU_TIME: Duration = Duration::from_secs(1);
/// Steps that begin within this time share a limit, which saves two system calls for each event.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// The server's threads come first.
const NICENESS: i32 = 5;

/// Limits memory, and forbids new descriptors, processes, file contents and core dumps.
pub(super) fn limit_resources(memory_bytes: u64) -> io::Result<()> {
    load_time_zones()?;
    // These only set priorities and a name, and a container may forbid them.
    let _ = rustix::process::nice(NICENESS);
    #[cfg(target_os = "linux")]
    for (file, value) in [("/proc/self/oom_score_adj", "1000"), ("/proc/self/comm", super::worker::NAME)] {
        let _ = std::fs::write(file, value);
    }
    for (resource, limit) in [
        (Resource::Data, memory_bytes + STACK_BYTES as u64),
        (Resource::Nofile, 0),
        (Resource::Nproc, 0),
        (Resource::Fsize, 0),
        (Resource::Core, 0),
    ] {
        let limit = Some(limit.min(getrlimit(resource).maximum.unwrap_or(u64::MAX)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    // A core handler such as systemd's ignores the limit on core dumps.
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Prepares jq's `localtime` and the zone names of `strptime` for a process that can not open files.
fn load_time_zones() -> io::Result<()> {
    // jiff chooses its database at the first use. It takes the one in the binary only if it can not read the system's, whose
    // files it would open on demand.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..files })?;
    let _ = jaq_jiff::tz::db();
    setrlimit(Resource::Nofile, files)?;
    // jiff keeps the zone for five minutes, which is longer than a worker lives.
    drop(jaq_jiff::tz::TimeZone::system());
    Ok(())
}

/// Leaves only the system calls for computing and for using the pipes. The others fail with `EPERM`.
#[cfg(target_os = "linux")]
pub(super) fn filter_system_calls() -> Result<(), Box<dyn std::error::Error>> {
    use seccompiler::{
        BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
        SeccompRule,
    };

    let allowed = [
        libc::SYS_read,
        libc::SYS_write,
        libc::SYS_close,
        libc::SYS_brk,
        libc::SYS_mmap,
        libc::SYS_munmap,
        libc::SYS_mremap,
        libc::SYS_mprotect,
        libc::SYS_madvise,
        libc::SYS_futex,
        libc::SYS_sched_yield,
        libc::SYS_clock_gettime,
        libc::SYS_getrandom,
        libc::SYS_getpid,
        libc::SYS_gettid,
        libc::SYS_sigaltstack,
        libc::SYS_rt_sigaction,
        libc::SYS_rt_sigprocmask,
        libc::SYS_rt_sigreturn,
        libc::SYS_restart_syscall,
        libc::SYS_exit,
        libc::SYS_exit_group,
    ];
    let with_first_argument = |value: u32| {
        let condition = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value.into())?;
        SeccompRule::new(vec![condition])
    };
    // It may renew its own CPU limit, and abort itself.
    let on_itself = [
        (libc::SYS_prlimit64, vec![with_first_argument(0)?]),
        (libc::SYS_tgkill, vec![with_first_argument(std::process::id())?]),
    ];
    let rules = allowed.into_iter().map(|call| (call, Vec::new())).chain(on_itself).collect();
    let refuse = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter = SeccompFilter::new(rules, refuse, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)?)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn filter_system_calls() -> Result<(), Box<dyn std::error::Error>> {
    Err("it needs Linux".into())
}

/// The limit on the CPU time of the process, which is moved ahead for each step.
#[derive(Default)]
pub(super) struct CpuLimit {
    renewed_at: Option<Instant>,
}

impl CpuLimit {
    /// Allows the next step at least [`CPU_TIME`]. Beyond the limit, the kernel ends the process with `SIGXCPU`.
    pub(super) fn renew(&mut self) -> io::Result<()> {
        let now = clock::monotonic();
        if self.renewed_at.is_some_and(|at| now < at + RENEWAL_INTERVAL) {
            return Ok(());
        }
        self.renewed_at = Some(now);
        let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).map_err(io::Error::other)?;
        let (seconds, maximum) =
            ((used + RENEWAL_INTERVAL + CPU_TIME).as_secs() + 1, getrlimit(Resource::Cpu).maximum);
        Ok(setrlimit(
            Resource::Cpu,
            Rlimit { current: Some(seconds.min(maximum.unwrap_or(u64::MAX))), maximum },
        )?)
    }
}
