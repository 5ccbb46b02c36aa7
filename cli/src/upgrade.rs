//! `levee upgrade`: shows the status of a rolling upgrade, and finalizes it.

mod hazards;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use levee_client::Client;
use levee_protocol::api::call;
use levee_protocol::api::upgrade::{AutoFinalize, ServerBuild, UpgradeStatus};
use levee_protocol::time::Timestamp;
use tokio::time::Instant;

use crate::connection::{Connection, duration};
use crate::exit::Exit;
use crate::progress::confirm;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Upgrade a cluster one server at a time: show its status, or finalize it.
///
/// With accounts configured, connect as a user of the system account.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Upgrade {
    /// Show each server's version, the feature level, and whether the next server may be restarted.
    Status(Status),
    /// Raise the feature level now, instead of a day after the last server was upgraded. After this, no server can be rolled back.
    Finalize(Finalize),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    #[command(flatten)]
    connection: Connection,
    /// Wait at most this long (`90s`, `5m`) until the next server may be restarted, and exit with 3 if it may not.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Finalize {
    #[command(flatten)]
    connection: Connection,
    /// Do not ask for confirmation. Required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Upgrade {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Status(status) => crate::run("upgrade status", status.run()),
            Self::Finalize(finalize) => crate::run("upgrade finalize", finalize.run()),
        }
    }
}

impl Status {
    async fn run(&self) -> anyhow::Result<()> {
        let status = match self.wait {
            Some(limit) => self.wait_for_restart(limit).await?,
            None => fetch_status(&self.connection).await?.1,
        };
        if self.json {
            println!("{}", serde_json::to_string_pretty(&status)?);
        } else {
            print!("{}", report(&status));
        }
        if status.may_restart {
            hazards::warn(&self.connection).await;
        }
        Exit::Problem.ensure(
            status.may_restart || self.wait.is_none(),
            "the cluster was not ready for a restart in time",
        )
    }

    /// Polls until a restart is safe or `limit` has passed. Errors are retried, because the server may be starting.
    async fn wait_for_restart(&self, limit: Duration) -> anyhow::Result<UpgradeStatus> {
        let (started, mut shown) = (Instant::now(), String::new());
        loop {
            let status = fetch_status(&self.connection).await.map(|(_, status)| status);
            let reason = match &status {
                Ok(status) => status.restart_blockers.first().cloned(),
                Err(error) => Some(format!("{error:#}")),
            };
            let Some(reason) = reason.filter(|_| started.elapsed() < limit) else { return status };
            if reason != shown {
                eprintln!("waiting: {reason}");
                shown = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Finalize {
    async fn run(&self) -> anyhow::Result<()> {
        // Checked here too: a meta leader of the previous release sees nothing left to do.
        let (client, status) = fetch_status(&self.connection).await?;
        ensure!(
            status.finalize_blockers.is_empty(),
            "nothing was changed: {}",
            status.finalize_blockers.join("; ")
        );
        let question = format!(
            "Raise the feature level from {} to {}? No server can be rolled back afterwards.",
            status.level, status.latest_level
        );
        confirm(&question, self.yes || status.level >= status.latest_level)?;
        let done = client.call(call::upgrade_finalize()).await?;
        if self.json {
            println!("{}", serde_json::to_string_pretty(&done)?);
        } else if done.previous_level < done.level {
            println!("Feature level raised from {} to {}.", done.previous_level, done.level);
        } else {
            println!("The cluster is already at feature level {}.", done.level);
        }
        Ok(())
    }
}

async fn fetch_status(connection: &Connection) -> anyhow::Result<(Client, UpgradeStatus)> {
    let client = connection.client("levee upgrade").await?;
    let status = client.call(call::upgrade_status()).await?;
    Ok((client, with_newer_servers(status)))
}

/// A server knows only its own newest level. While others support a higher one, it would call the upgrade finalized, or
/// finalize it to a level that is not the new one.
fn with_newer_servers(mut status: UpgradeStatus) -> UpgradeStatus {
    let online = || status.servers.iter().filter(|server| server.online);
    let newest = online().filter_map(|server| server.levels).map(|levels| levels.max).max();
    if let Some(newest) = newest.filter(|newest| *newest > status.latest_level) {
        status.finalize_blockers = status.servers.iter().filter_map(|server| server.blocks(newest)).collect();
        status.latest_level = newest;
    }
    status
}

fn report(status: &UpgradeStatus) -> String {
    let header = ["SERVER", "STATE", "VERSION", "LEVELS", "STREAMS DOWN WITH IT"].map(str::to_owned);
    let mut text = crate::table::align(std::iter::once(header).chain(status.servers.iter().map(row)));
    let _ = writeln!(text, "\nFeature level: {}", status.level);
    let verdict = |blockers: &[String], otherwise: &str| match blockers {
        [] => otherwise.to_owned(),
        blockers => format!("not yet\n  {}", blockers.join("\n  ")),
    };
    let _ = writeln!(text, "Restart the next server: {}", verdict(&status.restart_blockers, "yes"));
    let ready = if status.level < status.latest_level {
        format!("ready; `levee upgrade finalize` raises the level to {}", status.latest_level)
    } else {
        "done".to_owned()
    };
    let _ = writeln!(text, "Finalize: {}", verdict(&status.finalize_blockers, &ready));
    let AutoFinalize { finalizes_at, waits_for } = &status.automatic;
    let time = finalizes_at.map(|at| Timestamp(at.0 - at.0 % 1_000_000_000));
    match (time, waits_for.join("\n  ")) {
        (None, reasons) if reasons.is_empty() => Ok(()),
        (None, reasons) => writeln!(text, "Finalizes by itself: not yet\n  {reasons}"),
        (Some(time), reasons) if reasons.is_empty() => writeln!(text, "Finalizes by itself: at {time}"),
        (Some(time), reasons) => writeln!(text, "Finalizes by itself: not before {time}\n  {reasons}"),
    }
    .ok();
    text
}

fn row(server: &ServerBuild) -> [String; 5] {
    let unknown = || "unknown".to_owned();
    [
        server.name.escape_debug().to_string(),
        if server.online { "online" } else { "offline" }.to_owned(),
        server.version.as_ref().map_or_else(unknown, |version| version.escape_debug().to_string()),
        server.levels.map_or_else(unknown, |levels| levels.to_string()),
        server.unreplicated_streams.to_string(),
    ]
}
