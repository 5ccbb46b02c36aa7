//! Memory and CPU usage of this process.

use std::sync::Mutex;
use std::sync::PoisonError;

use levee_runtime::clock;

/// Ticks per second of the times in `/proc`, the same on every Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// Keeps the last reading, because CPU usage is measured between two readings.
pub(super) struct Process {
    last: Mutex<Reading>,
}

struct Reading {
    /// By [`clock::ticks`].
    at: u64,
    /// Seconds of processor time until then.
    used: f64,
    /// The computed CPU usage.
    percent: f64,
}

impl Default for Process {
    fn default() -> Self {
        let used = processor_seconds().unwrap_or_default();
        Self { last: Mutex::new(Reading { at: clock::ticks(), used, percent: 0.0 }) }
    }
}

impl Process {
    /// Resident memory, bytes.
    pub(super) fn memory_bytes(&self) -> Option<u64> {
        resident_bytes()
    }

    /// Per cent of one processor since the last call that was more than a second ago, or since the start.
    pub(super) fn cpu_percent(&self) -> Option<f64> {
        let used = processor_seconds()?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let passed = clock::since(last.at).as_secs_f64();
        if passed >= 1.0 {
            let percent = (used - last.used) / passed * 100.0;
            *last = Reading { at: clock::ticks(), used, percent: (percent * 100.0).round() / 100.0 };
        }
        Some(last.percent)
    }
}

/// The resident memory of this process.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    levee_config::memory::resident_bytes()
}

/// Processor time of this process. Only what is below `/proc/self` is read: services may run with a `/proc`
/// that shows processes alone.
#[must_use]
pub fn processor_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The name in parentheses may hold spaces; what follows it may not.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
    Some((ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
}
