//! `levee upgrade`: shows the status of a rolling upgrade, and finalizes it.

mod hazards;

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use async_nats::ServerAddr;
use levee_client::{Client, Error};
use levee_protocol::api::upgrade::{ServerBuild, UpgradeStatus};
use levee_protocol::api::{Call, call};
use tokio::time::Instant;

use crate::connection::{Connection, duration};
use crate::progress::ask;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Upgrade a cluster one server at a time: show its status, or finalize it.
///
/// With accounts configured, connect as a user of the system account.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Upgrade {
    /// Show each server's version, the feature level, and whether the next server may be restarted.
    Status(Status),
    /// Raise the feature level once all servers are upgraded. After this, no server can be rolled back.
    Finalize(Finalize),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    #[command(flatten)]
    connection: Connection,
    /// Wait at most this long (`90s`, `5m`) until the next server may be restarted, and fail if it may not.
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
    /// Do not ask for confirmation on a terminal.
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
        ensure!(status.may_restart || self.wait.is_none(), "the cluster was not ready for a restart in time");
        Ok(())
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
        // Checked here first: a meta leader that runs the first release would not respond at all.
        let (client, status) = fetch_status(&self.connection).await?;
        ensure!(
            status.finalize_blockers.is_empty(),
            "nothing was changed: {}",
            status.finalize_blockers.join("; ")
        );
        if status.level < status.latest_level && !self.yes && std::io::stdin().is_terminal() {
            ensure!(confirm(&status)?, "nothing was changed");
        }
        let done = call_if_supported(&client, call::upgrade_finalize())
            .await?
            .context("the server was rolled back")?;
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

fn confirm(status: &UpgradeStatus) -> std::io::Result<bool> {
    ask(&format!(
        "Raise the feature level from {} to {}? No server can be rolled back afterwards.",
        status.level, status.latest_level
    ))
}

/// The status from the first server that gives one, and a client of that server. The first release has no such endpoint, so the
/// servers that it advertises are tried too.
async fn fetch_status(connection: &Connection) -> anyhow::Result<(Client, UpgradeStatus)> {
    let mut known = connection.servers()?;
    let mut untried: VecDeque<ServerAddr> = known.iter().cloned().collect();
    let (mut has_first_release, mut failure) = (false, None);
    while let Some(server) = untried.pop_front() {
        let response = async {
            let client = connection.connect_to(vec![server.clone()], "levee upgrade").await?;
            let status = call_if_supported(&client, call::upgrade_status()).await?;
            anyhow::Ok((client, status))
        };
        match response.await {
            Ok((client, Some(status))) => return Ok((client, with_newer_servers(status))),
            Ok((client, None)) => {
                has_first_release = true;
                for url in client.nats().server_info().connect_urls {
                    let advertised = format!("{}://{url}", server.scheme()).parse();
                    if let Some(advertised) = advertised.ok().filter(|server| !known.contains(server)) {
                        untried.push_back(ServerAddr::clone(&advertised));
                        known.push(advertised);
                    }
                }
            }
            Err(error) => failure = Some(error),
        }
    }
    Err(match failure {
        Some(error) if !has_first_release => error,
        Some(error) => error.context("no upgraded server responds"),
        None => anyhow!(
            "no server supports this command yet: upgrade one server first, when /healthz is 200 on all of them"
        ),
    })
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

/// `None` if the server does not have the endpoint.
async fn call_if_supported<R>(client: &Client, call: Call<R>) -> Result<Option<R>, Error> {
    match client.call(call).await {
        Err(Error::NoResponders) => Ok(None),
        response => response.map(Some),
    }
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
