//! What the servers did during a load: their threads from `/proc`, their counters from `/metrics`, and their stacks from perf.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use levee_tests::client::http_text;
use rustix::process::Pid;

use crate::ceilings::loads::Publishers;
use crate::servers::{Servers, Side};

/// perf gives up if one of the threads ends while it attaches.
const RECORD_ATTEMPTS: usize = 5;

/// One thread of a server.
pub(super) struct Thread {
    pub(super) id: Pid,
    pub(super) name: String,
    seconds: f64,
}

/// The threads of all servers, without those that end meanwhile.
pub(super) fn threads(servers: &Servers) -> anyhow::Result<Vec<Thread>> {
    let read = |dir: &Path| {
        let id = Pid::from_raw(dir.file_name()?.to_str()?.parse().ok()?)?;
        let name = fs::read_to_string(dir.join("comm")).ok()?.trim_end().to_owned();
        let nanos: f64 = fs::read_to_string(dir.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
        Some(Thread { id, name, seconds: nanos / 1e9 })
    };
    let mut threads = Vec::new();
    for pid in servers.pids() {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).context("the server process is gone")?;
        threads.extend(tasks.filter_map(|task| read(&task.ok()?.path())));
    }
    ensure!(!threads.is_empty(), "this kernel has no /proc/PID/task/TID/schedstat");
    Ok(threads)
}

/// The threads of one name.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Threads {
    pub(super) count: usize,
    pub(super) seconds: f64,
}

/// Sums over all servers, either since their start or for an interval.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) seconds: f64,
    pub(super) messages: f64,
    pub(super) refused: f64,
    pub(super) cpu_seconds: f64,
    pub(super) disk_bytes: f64,
    pub(super) threads: BTreeMap<String, Threads>,
    pub(super) counters: BTreeMap<String, f64>,
}

impl Usage {
    /// There are none if the release has no such thread.
    pub(super) fn threads(&self, name: &str) -> Threads {
        self.threads.get(name).copied().unwrap_or_default()
    }

    /// Zero if the release has no such counter.
    pub(super) fn counter(&self, name: &str) -> f64 {
        self.counters.get(name).copied().unwrap_or_default()
    }
}

/// The usage up to one moment.
pub(super) struct Reading {
    at: Instant,
    usage: Usage,
}

impl Reading {
    /// Takes the counters from these monitoring ports.
    pub(super) fn take(servers: &Servers, ports: &[u16], publishers: &Publishers) -> anyhow::Result<Self> {
        let mut usage = Usage::default();
        for port in ports {
            let text = publishers.runtime.block_on(http_text(&format!("127.0.0.1:{port}"), "/metrics"))?;
            for (name, value) in text.lines().filter_map(|line| line.split_once(' ')) {
                if let Ok(value) = value.parse::<f64>() {
                    *usage.counters.entry(name.to_owned()).or_default() += value;
                }
            }
        }
        for thread in threads(servers)? {
            let named = usage.threads.entry(thread.name).or_default();
            named.count += 1;
            named.seconds += thread.seconds;
        }
        usage.messages = publishers.acknowledged() as f64;
        usage.refused = publishers.refused() as f64;
        usage.cpu_seconds = servers.cpu_seconds()?;
        usage.disk_bytes = servers.written_bytes()? as f64;
        Ok(Self { at: Instant::now(), usage })
    }

    pub(super) fn since(self, earlier: &Self) -> Usage {
        let (mut usage, before) = (self.usage, &earlier.usage);
        usage.seconds = (self.at - earlier.at).as_secs_f64();
        usage.messages -= before.messages;
        usage.refused -= before.refused;
        usage.cpu_seconds -= before.cpu_seconds;
        usage.disk_bytes -= before.disk_bytes;
        for (name, threads) in &mut usage.threads {
            threads.seconds -= before.threads(name).seconds;
        }
        for (name, value) in &mut usage.counters {
            *value -= before.counter(name);
        }
        usage
    }
}

/// One sample.
#[derive(Debug)]
pub(super) struct Stack {
    pub(super) thread: String,
    /// The functions, from the outermost on, separated by semicolons.
    pub(super) frames: String,
}

/// The samples in the folded format of flame graphs, with the thread's name as the outermost frame.
pub(super) fn folded(stacks: &[Stack]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for stack in stacks {
        *counts.entry((&stack.thread, &stack.frames)).or_default() += 1;
    }
    counts.iter().map(|((thread, frames), count)| format!("{thread};{frames} {count}\n")).collect()
}

/// Fails unless the programs that record and name the stacks are installed.
pub fn require_tools() -> anyhow::Result<()> {
    for (program, package) in [("perf", "linux-perf"), ("c++filt", "binutils")] {
        output(Command::new(program).arg("--version")).with_context(|| {
            format!("the stacks need {program}, which Debian has in the package {package}")
        })?;
    }
    Ok(())
}

/// A recording of perf. It outlives the servers, so that they need not run while it is unwound.
pub(super) struct Profile {
    dir: tempfile::TempDir,
}

impl Profile {
    pub(super) fn record(servers: &Servers, duration: Duration, scratch: &Path) -> anyhow::Result<Self> {
        let profile = Self { dir: tempfile::Builder::new().prefix("bench").tempdir_in(scratch)? };
        let pids: Vec<String> = servers.pids().map(|pid| pid.to_string()).collect();
        let mut perf = Command::new("perf");
        // Without the modifiers, perf would silently leave out the kernel if it may not see it.
        perf.args(["record", "--event=cpu-clock:uk", "--freq=997", "--no-buildid", "--no-buildid-cache"]);
        match servers.side() {
            // Only Go keeps frame pointers. A task's name is at the far end of its stack, so much of that must be copied.
            Side::Levee => perf.args(["--call-graph=dwarf,32768", "--mmap-pages=32M"]),
            Side::Nats | Side::NatsSynced => perf.arg("--call-graph=fp"),
        };
        perf.arg("--output").arg(profile.data()).args(["--pid", &pids.join(",")]);
        perf.args(["--", "sleep", &duration.as_secs_f64().to_string()]);
        (1..RECORD_ATTEMPTS)
            .fold(output(&mut perf), |result, _| result.or_else(|_| output(&mut perf)))
            .context("perf can not sample the servers and the kernel; it may need root")?;
        Ok(profile)
    }

    pub(super) fn stacks(self) -> anyhow::Result<Vec<Stack>> {
        let mangled = self.dir.path().join("mangled.txt");
        let mut perf = Command::new("perf");
        perf.args(["script", "--fields=comm,ip,sym", "--no-inline", "--no-demangle", "--max-stack=512"]);
        output(perf.arg("--input").arg(self.data()).stdout(File::create(&mangled)?))?;
        // Older versions of perf do not know Rust's mangling. Verbose names would have a hash after each crate.
        let mut demangler = Command::new("c++filt");
        demangler.args(["--no-verbose", "--no-recurse-limit"]).stdin(File::open(&mangled)?);
        let stacks = parse(&output(&mut demangler)?);
        ensure!(!stacks.is_empty(), "perf took no samples");
        Ok(stacks)
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("perf.data")
    }
}

/// perf prints a paragraph for each sample: the thread's name, and then an address and a function for each frame.
fn parse(script: &str) -> Vec<Stack> {
    let stack = |sample: &str| {
        let mut lines = sample.trim().lines();
        let thread = lines.next()?.trim().to_owned();
        // The name of an array type has a semicolon.
        let frames = lines.rev().filter_map(|line| Some(line.trim().split_once(' ')?.1.replace(';', ",")));
        Some(Stack { thread, frames: frames.collect::<Vec<_>>().join(";") })
    };
    script.split("\n\n").filter_map(stack).collect()
}

/// The standard output of a command that must succeed.
pub(super) fn output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let done = command.output().with_context(|| format!("can not run {program}"))?;
    ensure!(done.status.success(), "{program} failed: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_folded_from_the_outermost_frame_on() {
        let sample = "wake workers \n\t    7f10 <[u8; 4] as Hash>::hash\n\t     a20 main\n\n";

        let stacks = parse(&sample.repeat(2));

        assert_eq!(folded(&stacks), "wake workers;main;<[u8, 4] as Hash>::hash 2\n");
    }
}
