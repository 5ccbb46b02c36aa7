//! Whether the wall clock can be trusted. Messages expire by the clock of their leader.

use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use levee_config::Config;

use super::{Finding, Verdict};

const CHECK: &str = "clock";
/// The skew from which servers stop using their own clock.
const SKEW_MAX: Duration = Duration::from_secs(60);

pub(super) fn check(config: &Config) -> Finding {
    if let Some(file) = &config.file
        && let Some(behind) = modified(&file.path).and_then(|modified| modified.elapsed().err())
        && behind.duration() > SKEW_MAX
    {
        let seconds = behind.duration().as_secs();
        return Verdict::Warning
            .of(CHECK, format!("it is {seconds} s behind the modification time of {}", file.path));
    }
    match is_synchronized() {
        Some(true) => Verdict::Ok.of(CHECK, "synchronized by NTP"),
        Some(false) => Verdict::Warning.of(CHECK, "not synchronized: run chrony or systemd-timesyncd"),
        None => Verdict::Warning.of(CHECK, "timedatectl is not available, so make sure that NTP runs"),
    }
}

fn modified(path: &str) -> Option<SystemTime> {
    std::fs::metadata(path).ok()?.modified().ok()
}

/// The kernel's flag, which every NTP client sets. Reading it directly would take unsafe code.
fn is_synchronized() -> Option<bool> {
    let mut command = Command::new("timedatectl");
    let output =
        command.args(["show", "--property=NTPSynchronized", "--value"]).stdin(Stdio::null()).output().ok()?;
    match output.stdout.trim_ascii() {
        b"yes" => Some(true),
        b"no" => Some(false),
        _ => None,
    }
}
