//! Runs `levee migrate`: to completion, in the background, or at a terminal.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::program::Program;
use levee_tests::wait::PATIENCE;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// The command, without the variables and contexts of the user who runs the tests.
pub(super) fn command(flags: &[&str]) -> Result<Command> {
    let mut command = Command::new(Program::subject()?.path());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"NATS_")) {
        command.env_remove(name);
    }
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    command.args(["migrate", "--json"]).args(flags).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}

fn between(source: &Cluster, target: &Cluster, flags: &[&str]) -> Result<Command> {
    let mut command = command(flags)?;
    command.args(["--from", &source.node(0).url(), "--server", &target.node(0).url()]);
    Ok(command)
}

pub(super) async fn migrate(source: &Cluster, target: &Cluster, flags: &[&str]) -> Result<Ended> {
    Ended::of(&mut between(source, target, flags)?).await
}

#[derive(Debug)]
pub(super) struct Ended {
    pub(super) code: Option<i32>,
    stdout: String,
    pub(super) stderr: String,
}

impl Ended {
    pub(super) async fn of(command: &mut Command) -> Result<Self> {
        let output = timeout(PATIENCE, command.output()).await.context("levee migrate does not end")??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Self { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) })
    }

    /// Checks that the command succeeded, and returns its report.
    pub(super) fn succeeded(&self) -> Result<Value> {
        ensure!(self.code == Some(0), "{self:#?}");
        serde_json::from_str(&self.stdout).with_context(|| format!("{self:#?}"))
    }

    pub(super) fn failed(&self, cause: &str) -> Result<()> {
        let last = self.stderr.lines().last().unwrap_or_default();
        ensure!(self.code == Some(1) && last.contains(cause), "expected {cause:?}: {self:#?}");
        let report: Value = serde_json::from_str(&self.stdout)?;
        ensure!(report["error"].as_str().is_some_and(|error| error.contains(cause)), "{report}");
        Ok(())
    }
}

/// A command that follows the source.
pub(super) struct Follower {
    child: Child,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Follower {
    pub(super) fn start(source: &Cluster, target: &Cluster, flags: &[&str]) -> Result<Self> {
        let mut child = between(source, target, flags)?.stdout(Stdio::piped()).spawn()?;
        let reports = BufReader::new(child.stdout.take().context("stdout")?).lines();
        Ok(Self { child, reports })
    }

    /// The next report, which must have this state.
    pub(super) async fn report(&mut self, state: &str) -> Result<Value> {
        let line = timeout(PATIENCE, self.reports.next_line())
            .await
            .with_context(|| format!("no report {state}"))??;
        let report: Value = serde_json::from_str(&line.context("the command has ended")?)?;
        ensure!(report["state"] == state, "expected {state}: {report}");
        Ok(report)
    }

    pub(super) fn request_cutover(&self) -> Result<()> {
        let pid =
            self.child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("a process id")?;
        Ok(kill_process(pid, Signal::USR1)?)
    }

    /// Cuts over, and returns the last report.
    pub(super) async fn cut_over(&mut self) -> Result<Value> {
        self.request_cutover()?;
        let report = self.report("cut_over").await?;
        ensure!(timeout(PATIENCE, self.child.wait()).await??.success(), "{report}");
        Ok(report)
    }

    pub(super) async fn kill(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }
}

/// A command that runs at a terminal, without `--json`.
pub(super) struct Terminal(Child);

impl Terminal {
    pub(super) fn start(source: &Cluster, target: &Cluster, flags: &str) -> Result<Self> {
        let (from, to) = (source.node(0).url(), target.node(0).url());
        let line = format!(r#"exec "$LEVEE" migrate --from {from} --server {to} {flags}"#);
        let mut command = Command::new("script");
        command.args(["-qec", &line, "/dev/null"]).env_clear().env("LEVEE", Program::subject()?.path());
        Ok(Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?))
    }

    /// Reads up to the next occurrence of a text.
    pub(super) async fn shows(&mut self, text: &str) -> Result<()> {
        let (screen, mut shown) = (self.0.stdout.as_mut().context("stdout")?, Vec::new());
        while !shown.ends_with(text.as_bytes()) {
            let byte = timeout(PATIENCE, screen.read_u8()).await.ok().and_then(Result::ok);
            let byte = byte.with_context(|| format!("no {text:?} in {}", String::from_utf8_lossy(&shown)))?;
            shown.push(byte);
        }
        Ok(())
    }

    pub(super) async fn answer(&mut self, prompt: &str, line: &str) -> Result<()> {
        self.shows(prompt).await?;
        Ok(self.0.stdin.as_mut().context("stdin")?.write_all(format!("{line}\n").as_bytes()).await?)
    }
}
