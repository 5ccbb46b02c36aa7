//! `levee recover`: shows what a recovery from a lost quorum would cost, asks, and follows it to its end.

mod report;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use levee_client::Client;
use levee_protocol::api::call;
use levee_protocol::api::recovery::{RecoveryPlan, RecoveryRequest, RecoveryStatus};
use serde::Serialize;

use crate::connection::Connection;
use crate::progress;
use crate::table::{print, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RUN_AGAIN: &str = "the recovery is not complete; run the command again";

/// Continue with the surviving servers after a quorum is permanently lost.
///
/// Start every server that still works, and connect to one of them. All others are removed from the cluster and can never
/// return. If the recovery is interrupted, run the command again.
/// With accounts configured, connect as a user of the system account.
#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// Show what would be lost, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Use the sequences of lost messages again, instead of skipping them. Restart the clients afterwards.
    #[arg(long)]
    no_gap: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON, and no progress.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Outcome<'a> {
    recovered: bool,
    #[serde(flatten)]
    plan: &'a RecoveryPlan,
}

impl Recover {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("recover", self.recover())
    }

    async fn recover(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee recover").await?;
        let mut plan = client.call(call::recover_plan()).await?;
        plan.leaves_gaps &= !self.no_gap;
        progress::show_plan(&report::plan(&plan), self.json, !self.yes && !self.dry_run);
        if !self.dry_run {
            progress::confirm("Recover the cluster? This can't be undone.", self.yes)?;
            let request = RecoveryRequest { servers: plan.servers.clone(), no_gap: self.no_gap };
            let status = client.call(call::recover_start(&request)).await?;
            self.follow(&client, status).await?;
        }
        if self.json {
            let outcome = Outcome { recovered: !self.dry_run, plan: &plan };
            print(&format!("{}\n", serde_json::to_string_pretty(&outcome)?));
        } else if !self.dry_run {
            print(&report::done(&plan));
        }
        Ok(())
    }

    async fn follow(&self, client: &Client, mut status: RecoveryStatus) -> anyhow::Result<()> {
        let mut shown = String::new();
        loop {
            match status {
                RecoveryStatus::Done => return Ok(()),
                RecoveryStatus::Failed { reason } => bail!("{}; {RUN_AGAIN}", printable(&reason)),
                RecoveryStatus::Idle => bail!("the server restarted; {RUN_AGAIN}"),
                RecoveryStatus::Running { step } if step != shown && !self.json => {
                    eprintln!("  {}", printable(&step));
                    shown = step;
                }
                RecoveryStatus::Running { .. } => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let polled = client.call(call::recover_status()).await.ok();
            status = polled.context(
                "the server stopped responding; run the command again to see whether it has finished",
            )?;
        }
    }
}
