//! `levee reload`: unlike SIGHUP, it waits for the outcome. It needs no credentials, so that systemd can run it.

pub(crate) mod inputs;
pub(crate) mod socket;
pub(crate) mod watch;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use self::socket::Outcome;
use crate::exit::Exit;
use crate::table::{print, printable};

/// Less than systemd's timeout, so that this command gives the error.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Make a server on this machine reread its configuration, and fail with the cause if it can not.
///
/// It prints the warnings of the file. Run it as the server's user, or as root.
#[derive(Debug, clap::Args)]
pub(crate) struct Reload {
    /// The server's process id, or its pid file. By default, the only other process of this program.
    #[arg(value_name = "PID")]
    process: Option<String>,
}

impl Reload {
    pub(crate) fn run(self, program: &str) -> ExitCode {
        crate::run("reload", self.reload(program))
    }

    async fn reload(&self, program: &str) -> anyhow::Result<()> {
        let pid = crate::serve::find_process(program, self.process.as_deref())?;
        let response = tokio::time::timeout(TIMEOUT, socket::request(pid)).await;
        match response.context("the server has not responded, and may still reload")?? {
            Some(Outcome::Failed { cause }) => bail!("the server keeps its old settings: {cause}"),
            Some(Outcome::Reloaded { variables, warnings }) => {
                for warning in &warnings {
                    eprintln!("warning: {}", printable(warning));
                }
                let changed =
                    inputs::changed_variables(&variables, &inputs::own_values(&variables)).join(", ");
                let kept = format!(
                    "the server reloaded its file, but keeps the old value of {changed}: \
                     a changed environment variable needs a restart"
                );
                Exit::Problem.ensure(changed.is_empty(), kept)?;
                print("Reloaded.\n");
            }
            // The server could not open its socket.
            None => {
                ensure!(
                    handles_hangup(pid) != Some(false),
                    "process {} is not a running server",
                    pid.as_raw_nonzero()
                );
                kill_process(pid, Signal::HUP)
                    .with_context(|| format!("can not signal process {}", pid.as_raw_nonzero()))?;
                print("Sent SIGHUP. This server does not report the outcome, so check its log.\n");
            }
        }
        Ok(())
    }
}

/// The signal would end a process without a handler, such as a backup that runs while the server is down. `None` if unknown.
fn handles_hangup(pid: Pid) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
    // SIGHUP is the lowest bit.
    Some(u128::from_str_radix(caught.trim(), 16).ok()? & 1 == 1)
}
