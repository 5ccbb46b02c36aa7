//! Runs `levee` as an operator does.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::program::Program;
use serde_json::{Value, json};
use tokio::process::Command;

/// The exit code for wrong usage or invalid input.
pub(crate) const INVALID: i32 = 2;
/// The exit code of a command that found problems.
pub(crate) const PROBLEMS: i32 = 3;

/// A finished command.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Finished {
    /// The document on stdout, if the command exited with `code`.
    pub(crate) fn json(&self, code: i32) -> Result<Value> {
        ensure!(self.code == code, "expected exit code {code}: {self:?}");
        serde_json::from_str(&self.stdout).with_context(|| format!("{self:?}"))
    }

    /// Fails unless the command failed with an error that contains `cause`.
    pub(crate) fn refused(&self, cause: &str) -> Result<()> {
        self.ended(1, cause)
    }

    /// Fails unless the command exited with `code` and an error that contains `cause`.
    pub(crate) fn ended(&self, code: i32, cause: &str) -> Result<()> {
        ensure!(self.code == code && self.stderr.contains(cause), "expected {code} and {cause:?}: {self:?}");
        Ok(())
    }
}

/// Runs `levee` in `dir`, which is also where it looks for `nats/context`.
pub(crate) async fn levee(dir: &Path, arguments: &[&str]) -> Result<Finished> {
    let mut command = Command::new(Program::subject()?.path());
    command.args(arguments).current_dir(dir).env("XDG_CONFIG_HOME", dir).stdin(Stdio::null());
    command.env("XDG_STATE_HOME", dir);
    // The help is wrapped at that width.
    command.env_remove("COLUMNS");
    let output = command.kill_on_drop(true).output().await?;
    Ok(Finished {
        code: output.status.code().context("killed by a signal")?,
        stdout: String::from_utf8(output.stdout)?,
        stderr: String::from_utf8(output.stderr)?,
    })
}

/// Every command, such as `site status`, with its `--help`. That of `levee` itself has an empty name.
pub(crate) async fn all_commands(dir: &Path) -> Result<Vec<(String, String)>> {
    let (mut pending, mut all) = (vec![String::new()], Vec::new());
    while let Some(command) = pending.pop() {
        let words: Vec<&str> = command.split_whitespace().chain(["--help"]).collect();
        let help = levee(dir, &words).await?.stdout;
        let listed =
            help.split("\n\n").filter(|section| section.starts_with("Commands")).flat_map(str::lines);
        let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        for name in names.filter(|name| !matches!(*name, "" | "help")) {
            pending.push(format!("{command} {name}").trim_start().to_owned());
        }
        all.push((command, help));
    }
    ensure!(all.len() > 40, "only {} commands were found", all.len());
    Ok(all)
}

/// Makes `context` the selected context of the `nats` CLI for commands that run in `dir`.
pub(crate) fn select_context(dir: &Path, context: &Value) -> Result<()> {
    std::fs::create_dir_all(dir.join("nats/context"))?;
    std::fs::write(dir.join("nats/context/test.json"), context.to_string())?;
    Ok(std::fs::write(dir.join("nats/context.txt"), "test")?)
}

/// Creates a stream with one message.
pub(crate) async fn create_stream(client: &Client, name: &str, replicas: usize) -> Result<()> {
    api_ok(client, &format!("STREAM.CREATE.{name}"), &json!({"name": name, "num_replicas": replicas}))
        .await?;
    async_nats::jetstream::new(client.clone()).publish(name.to_owned(), "message".into()).await?.await?;
    Ok(())
}
