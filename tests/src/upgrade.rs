//! `levee upgrade`, run as an operator runs it.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::process::Command;

use crate::program::Program;
use crate::release;
use crate::tools::output;

/// The newest feature level of this build.
pub const LATEST_LEVEL: u64 = 9;

/// Runs `levee upgrade` with `arguments` against the server at `url`, and returns what it printed.
///
/// # Errors
/// When the command fails, with what it printed.
pub async fn run(url: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(Program::subject()?.path());
    output(command.arg("upgrade").args(arguments).args(["--server", url])).await
}

/// The JSON form of `levee upgrade status`.
///
/// # Errors
/// When the command fails.
pub async fn status(url: &str) -> Result<Value> {
    let printed = run(url, &["status", "--json"]).await?;
    serde_json::from_str(&printed).with_context(|| format!("upgrade status printed {printed}"))
}

/// Finalizes the upgrade from the latest release.
///
/// # Errors
/// When the command fails, or reports other levels than those of the release and of this build.
pub async fn finalize(url: &str) -> Result<()> {
    let expected = format!("raised from {} to {LATEST_LEVEL}", release::LEVEL);
    let unconfirmed = run(url, &["finalize"]).await;
    ensure!(unconfirmed.is_err(), "it was finalized without --yes: {unconfirmed:?}");
    let printed = run(url, &["finalize", "--yes"]).await?;
    ensure!(printed.contains(&expected), "{printed}");
    Ok(())
}

/// Waits until the next server may be restarted.
///
/// # Errors
/// When that does not happen.
pub async fn wait_until_restart_is_safe(url: &str) -> Result<()> {
    run(url, &["status", "--wait", "60s"]).await.map(drop)
}
