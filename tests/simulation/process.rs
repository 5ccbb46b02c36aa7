//! Runs each simulation in a child process: this executable, with the run selected by environment variables.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::injected_bug::InjectedBug;
use crate::plan::Plan;
use crate::{entropy, run, thresholds};

/// Only detects a hang. The longest runs take a few seconds of CPU time, on cores that other tests share.
const TIMEOUT: Duration = Duration::from_secs(180);
const AT_ONCE: usize = 2;

/// The parameters that identify a run.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// The seed of all randomness.
    pub(crate) seed: u64,
    /// The injected bug.
    pub(crate) injected_bug: InjectedBug,
    /// What the seed draws.
    pub(crate) kind: Kind,
    /// Part of its files' names.
    pub(crate) label: &'static str,
    /// Keep the trace even if all goes well.
    pub(crate) keep_trace: bool,
    /// Lower no thresholds, whatever the seed draws.
    pub(crate) keeps_thresholds: bool,
}

/// What a seed draws.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Features and faults.
    Features,
    /// A [topology](crate::generated).
    Topology,
    /// The faults for [Kafka transactions](crate::transactions).
    Transactions,
    /// One [lasting fault](crate::liveness).
    Liveness,
    /// The power cuts of streams with [early acks](crate::early_acks).
    EarlyAcks,
}

impl Kind {
    /// The name used for its directory and in the environment.
    const fn name(self) -> &'static str {
        match self {
            Self::Features => "simulation",
            Self::Topology => "topologies",
            Self::Transactions => "transactions",
            Self::Liveness => "liveness",
            Self::EarlyAcks => "early-acks",
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub(crate) enum Ended {
    /// All guarantees held; contains a one-line summary.
    Kept(String),
    /// A guarantee was violated.
    Broken(String),
}

impl Run {
    /// The run of a seed.
    pub(crate) fn of(seed: u64) -> Self {
        Self {
            seed,
            injected_bug: InjectedBug::None,
            kind: Kind::Features,
            label: "seed",
            keep_trace: false,
            keeps_thresholds: false,
        }
    }

    /// The run of a seed that generates its topology.
    pub(crate) fn generated(seed: u64) -> Self {
        Self { kind: Kind::Topology, ..Self::of(seed) }
    }

    /// The run of a seed with Kafka transactions.
    pub(crate) fn transactional(seed: u64) -> Self {
        Self { kind: Kind::Transactions, ..Self::of(seed) }
    }

    /// The run of a seed with one lasting fault.
    pub(crate) fn lasting(seed: u64) -> Self {
        Self { kind: Kind::Liveness, ..Self::of(seed) }
    }

    /// The run of a seed with early acks.
    pub(crate) fn early(seed: u64) -> Self {
        Self { kind: Kind::EarlyAcks, ..Self::of(seed) }
    }

    /// The run of a seed that is known to reach a rare state with the normal thresholds.
    pub(crate) fn pinned(self, label: &'static str) -> Self {
        Self { label, keeps_thresholds: true, ..self }
    }

    /// The path of its trace.
    pub(crate) fn trace_file(&self) -> PathBuf {
        self.file("trace")
    }

    fn file(&self, ending: &str) -> PathBuf {
        Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(self.kind.name())
            .join(format!("{}-{}.{ending}", self.label, self.seed))
    }

    fn start(&self) -> Child {
        let this = std::env::current_exe().expect("a running program has a file");
        fs::create_dir_all(self.file("files")).expect("target is writable");
        let output = fs::File::create(self.file("output")).expect("target is writable");
        let errors = output.try_clone().expect("a file can be cloned");
        entropy::fix_addresses(&mut Command::new(this))
            .args(["--exact", "one_run", "--ignored", "--nocapture", "--test-threads=1"])
            .env("LEVEE_SIM_RUN", self.seed.to_string())
            .env("LEVEE_SIM_BUG", self.injected_bug.name())
            .env("LEVEE_SIM_KIND", self.kind.name())
            .env("LEVEE_SIM_TRACE", self.trace_file())
            .env("LEVEE_SIM_RESULT", self.file("result"))
            .envs(self.keeps_thresholds.then_some((thresholds::ONLY, "")))
            .current_dir(self.file("files"))
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .expect("this program starts again")
    }

    fn finish(&self, mut child: Child) -> Ended {
        let started = Instant::now();
        let status = loop {
            match child.try_wait().expect("a child can be waited for") {
                Some(status) => break Some(status),
                None if started.elapsed() > TIMEOUT => break None,
                None => thread::sleep(Duration::from_millis(5)),
            }
        };
        if status.is_none() {
            let _ = child.kill();
            let _ = child.wait();
        }
        let result = fs::read_to_string(self.file("result")).unwrap_or_default();
        let _ = fs::remove_file(self.file("result"));
        let _ = fs::remove_dir_all(self.file("files"));
        let ended = match (status, result.split_once(' ')) {
            (None, _) => Ended::Broken(format!("it hangs; {}", self.output_tail())),
            (Some(_), Some(("kept", summary))) => Ended::Kept(summary.to_owned()),
            (Some(_), Some(("broken", why))) => Ended::Broken(why.to_owned()),
            (Some(status), _) => Ended::Broken(format!("it ended with {status}; {}", self.output_tail())),
        };
        if matches!(ended, Ended::Kept(_)) {
            let _ = fs::remove_file(self.file("output"));
            if !self.keep_trace {
                let _ = fs::remove_file(self.trace_file());
            }
        }
        ended
    }

    fn output_tail(&self) -> String {
        let output = fs::read_to_string(self.file("output")).unwrap_or_default();
        let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
        lines[lines.len().saturating_sub(12)..].join("\n  ")
    }
}

/// Executes runs, a few in parallel, and returns their results in the same order.
pub(crate) fn many(runs: &[Run]) -> Vec<Ended> {
    let next = std::sync::atomic::AtomicUsize::new(0);
    let ended: Vec<std::sync::Mutex<Option<Ended>>> =
        runs.iter().map(|_| std::sync::Mutex::default()).collect();
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(at) = Some(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
                    .filter(|at| *at < runs.len())
                {
                    let how = runs[at].finish(runs[at].start());
                    *ended[at].lock().expect("nobody panics with it") = Some(how);
                }
            });
        }
    });
    let ended = ended.into_iter().map(|ended| ended.into_inner().expect("nobody panicked with it"));
    ended.map(|ended| ended.expect("every run was started")).collect()
}

/// A number from the environment.
pub(crate) fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Executes the run that the environment selects.
pub(crate) fn one_run() {
    let Some(seed) = number("LEVEE_SIM_RUN") else { return };
    let injected_bug = std::env::var("LEVEE_SIM_BUG").unwrap_or_default();
    let injected_bug =
        InjectedBug::ALL.into_iter().find(|known| known.name() == injected_bug).unwrap_or(InjectedBug::None);
    let file = |name| PathBuf::from(std::env::var_os(name).expect("the parent names its files"));
    entropy::seed(seed);
    assert!(entropy::is_ours(), "random bytes come from somewhere else; no run would repeat");
    let plan = match std::env::var("LEVEE_SIM_KIND").unwrap_or_default() {
        name if name == Kind::Topology.name() => Plan::generate,
        name if name == Kind::Transactions.name() => Plan::transactional,
        name if name == Kind::Liveness.name() => Plan::lasting,
        name if name == Kind::EarlyAcks.name() => Plan::early,
        name if name == "scripted" => Plan::scripted,
        _ => Plan::draw,
    };
    // A fresh thread, whose random sequence is unused.
    let run = thread::spawn(move || run::run(seed, plan(seed, injected_bug), Path::new(".")));
    let Ok((trace, outcome)) = run.join() else { panic!("the run panicked") };
    fs::write(file("LEVEE_SIM_TRACE"), trace).expect("the trace is writable");
    let result = match outcome {
        Ok(summary) => format!("kept {summary}"),
        Err(why) => format!("broken {why}"),
    };
    println!("{result}");
    fs::write(file("LEVEE_SIM_RESULT"), result).expect("the result is writable");
}
