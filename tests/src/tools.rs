//! Third-party programs that the tests use. `deploy/test` installs them and exports their paths.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::program::Program;

/// Compiles `support/faults.c` into `dir`, and returns the value for `LD_PRELOAD`.
///
/// # Errors
/// When there is no C compiler.
pub async fn faults_library(dir: &Path) -> Result<String> {
    let library = dir.join("faults.so").display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/support/faults.c");
    output(tokio::process::Command::new("cc").args(["-shared", "-fPIC", "-o", &library, source])).await?;
    Ok(library)
}

/// The `nats` command line.
#[must_use]
pub fn nats_cli() -> Option<PathBuf> {
    find("LEVEE_NATS_CLI", "nats")
}

/// nats-surveyor.
#[must_use]
pub fn nats_surveyor() -> Option<PathBuf> {
    find("LEVEE_NATS_SURVEYOR", "nats-surveyor")
}

/// The linearizability checker, built from `tests/linearizability`.
#[must_use]
pub fn history_checker() -> Option<PathBuf> {
    find("LEVEE_HISTORY_CHECKER", "check-history")
}

/// kcat, a Kafka client on librdkafka.
#[must_use]
pub fn kcat() -> Option<PathBuf> {
    find("LEVEE_KCAT", "kcat")
}

/// The Prometheus server.
#[must_use]
pub fn prometheus() -> Option<PathBuf> {
    find("LEVEE_PROMETHEUS", "prometheus")
}

/// Prometheus' checker of metrics, rules and configurations.
#[must_use]
pub fn promtool() -> Option<PathBuf> {
    find("LEVEE_PROMTOOL", "promtool")
}

/// SeaweedFS, an S3 server.
#[must_use]
pub fn seaweedfs() -> Option<PathBuf> {
    find("LEVEE_SEAWEEDFS", "weed")
}

/// A Python with nats-py.
#[must_use]
pub fn python() -> Option<PathBuf> {
    let python = find("LEVEE_PYTHON", "python3")?;
    let known = Command::new(&python).args(["-c", "import nats.aio.client"]).output().ok()?;
    known.status.success().then_some(python)
}

/// The reference server.
#[must_use]
pub fn nats_server() -> Option<Program> {
    let path = find("LEVEE_NATS_SERVER", "nats-server")?;
    Program::at(&path).ok().filter(|program| !program.is_levee())
}

/// Runs a command to completion with empty standard input, and returns its output.
///
/// # Errors
/// When it can not be started or fails, with everything it printed.
pub async fn output(command: &mut tokio::process::Command) -> Result<String> {
    output_with_status(command, 0).await
}

/// Like [`output`], for a command that must exit with `status`.
///
/// # Errors
/// When it can not be started or has another status, with everything it printed.
pub async fn output_with_status(command: &mut tokio::process::Command, status: i32) -> Result<String> {
    command.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let shown = format!("{:?}", command.as_std());
    let done = command.output().await.with_context(|| format!("run {shown}"))?;
    let printed = String::from_utf8_lossy(&done.stdout).into_owned();
    let complained = String::from_utf8_lossy(&done.stderr);
    if done.status.code() != Some(status) {
        bail!("{shown} ended with {}:\n{printed}\n{complained}", done.status);
    }
    Ok(printed + &complained)
}

fn find(variable: &str, name: &str) -> Option<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return Some(PathBuf::from(path)).filter(|path| path.exists());
    }
    let paths = std::env::var_os("PATH")?;
    std::env::split_paths(&paths).map(|dir| dir.join(name)).find(|path| path.exists())
}
