//! Reports the server's state to systemd, for units of `Type=notify`. Without `NOTIFY_SOCKET` this does nothing.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::HumanBytes;
use sd_notify::NotifyState;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Less I/O than this is not progress: a server that only waits also logs, and polls its sockets.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// How long the start may go on after its last progress. It covers the minute for which a server waits to join its
/// cluster.
const START_EXTENSION: Duration = Duration::from_secs(90);
/// Time for leadership transfers and the final checkpoints, in addition to lame duck mode.
const STOP_EXTENSION: Duration = Duration::from_secs(60);
const SERVING: &str = "Accepting clients";

/// Extends the start timeout while the process reads or writes its store, until dropped. So recovering a large store is
/// not cut short, and a start that hangs still times out.
pub(crate) struct Starting {
    _stop: mpsc::Sender<()>,
}

impl Starting {
    pub(crate) fn watch() -> Option<Self> {
        std::env::var_os("NOTIFY_SOCKET")?;
        let (stop, stopped) = mpsc::channel();
        let report = move || {
            let mut reported = 0;
            while stopped.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Some(bytes) = io_bytes().filter(|bytes| *bytes >= reported + PROGRESS_BYTES_MIN) else {
                    continue;
                };
                reported = bytes;
                let status = format!("Starting: {} read and written", HumanBytes(bytes));
                notify(&[NotifyState::Custom(&extension(START_EXTENSION)), NotifyState::Status(&status)]);
            }
        };
        // A thread, because parts of the start block their task.
        std::thread::Builder::new().name("start progress".to_owned()).spawn(report).ok()?;
        Some(Self { _stop: stop })
    }
}

/// The server accepts clients.
pub(crate) fn ready() {
    notify(&[NotifyState::Ready, NotifyState::Status(SERVING)]);
}

/// Runs a reload between the notifications of its start and its end.
pub(crate) fn reloading<T>(reload: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    // `Type=notify-reload` requires the timestamp.
    let states: Vec<_> =
        [NotifyState::Reloading].into_iter().chain(NotifyState::monotonic_usec_now()).collect();
    notify(&states);
    let outcome = reload();
    let status =
        if outcome.is_ok() { SERVING } else { "Accepting clients; the last reload failed, see the log" };
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
    outcome
}

/// The server stops, after at most `lame_duck`. The unit's `TimeoutStopSec` need not be longer than that.
pub(crate) fn stopping(lame_duck: Duration) {
    let status =
        if lame_duck.is_zero() { "Stopping" } else { "Lame duck mode: moving clients to other servers" };
    let extension = extension(lame_duck.saturating_add(STOP_EXTENSION));
    notify(&[NotifyState::Stopping, NotifyState::Custom(&extension), NotifyState::Status(status)]);
}

/// `NotifyState::ExtendTimeoutUsec` ends at 71 minutes.
fn extension(time: Duration) -> String {
    format!("EXTEND_TIMEOUT_USEC={}", time.as_micros())
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!("can not notify systemd: {error}");
    }
}

/// The bytes that this process has read and written, cached or not.
fn io_bytes() -> Option<u64> {
    let counters = std::fs::read_to_string("/proc/self/io").ok()?;
    let value = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    Some(value("rchar:")? + value("wchar:")?)
}
