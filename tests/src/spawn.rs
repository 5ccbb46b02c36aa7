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
    let (done, started) = sync_channel(1);
    let shown = format!("{command:?}");
    let mut command = bound(command);
    match log {
        Some(log) => command.stdout(log.try_clone().context("log")?).stderr(log),
        None => command.stdout(Stdio::null()).stderr(Stdio::null()),
    };
    let order = Order { command, done };
    STARTER.send(order).ok().context("the starting thread ended")?;
    started.recv().context("the starting thread ended")?.with_context(|| format!("start {shown}"))
}

struct Order {
    command: Command,
    done: std::sync::mpsc::SyncSender<std::io::Result<Child>>,
}

static STARTER: LazyLock<Sender<Order>> = LazyLock::new(|| {
    let (sender, orders) = channel::<Order>();
    std::thread::spawn(move || {
        for mut order in orders {
            // The caller waits for the result; if it is gone, the child is dropped unused.
            let _ = order.done.send(order.command.spawn());
        }
    });
    sender
});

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
