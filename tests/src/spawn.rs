//! Starts servers so that they die with the test process, however it exits.
//!
//! The kernel sends the parent-death signal when the spawning thread exits, and each test has its own thread,
//! so one thread that lives as long as the process spawns them all.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel, sync_channel};

use anyhow::{Context as _, Result};

/// Starts the program of `command`, to be killed when this process exits. Its output goes to `log`, or is
/// discarded.
///
/// # Errors
/// When it can not be started.
pub fn start(command: &Command, log: Option<File>) -> Result<Child> {
    Starter::shared().start(command, log)
}

/// A thread that starts programs. They inherit its system call filter, and are killed when it is dropped.
#[derive(Debug)]
pub struct Starter(Sender<Box<dyn FnOnce() + Send>>);

impl Starter {
    pub(crate) fn new() -> Self {
        let (sender, jobs) = channel::<Box<dyn FnOnce() + Send>>();
        std::thread::spawn(move || jobs.into_iter().for_each(|job| job()));
        Self(sender)
    }

    /// The one that lives as long as the process.
    pub(crate) fn shared() -> &'static Self {
        static SHARED: LazyLock<Starter> = LazyLock::new(Starter::new);
        &SHARED
    }

    /// Runs `job` on the thread.
    ///
    /// # Errors
    /// When it fails, or an earlier job has panicked.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        let (done, result) = sync_channel(1);
        self.0.send(Box::new(move || drop(done.send(job())))).ok().context("the starting thread ended")?;
        result.recv().context("the starting thread ended")?
    }

    pub(crate) fn start(&self, command: &Command, log: Option<File>) -> Result<Child> {
        let shown = format!("{command:?}");
        let mut command = bound(command);
        match log {
            Some(log) => command.stdout(log.try_clone().context("log")?).stderr(log),
            None => command.stdout(Stdio::null()).stderr(Stdio::null()),
        };
        self.run(move || command.spawn().with_context(|| format!("start {shown}")))
    }
}

/// Wraps `command` in `setpriv`, which execs the program and so keeps the process id. Every Debian has it.
fn bound(command: &Command) -> Command {
    let mut bound = if Path::new("/usr/bin/setpriv").exists() {
        let mut setpriv = Command::new("/usr/bin/setpriv");
        setpriv.args(["--pdeathsig", "KILL", "--"]).arg(command.get_program());
        setpriv
    } else {
        Command::new(command.get_program())
    };
    bound.args(command.get_args());
    for (key, value) in command.get_envs() {
        if let Some(value) = value {
            bound.env(key, value);
        }
    }
    bound.stdin(Stdio::null());
    bound
}
