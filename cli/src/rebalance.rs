//! `levee rebalance`: shows a plan that evens out the servers' replicas, and carries it out a few moves at a time.

mod moves;
pub(crate) mod placement;
mod report;

use std::process::ExitCode;

use levee_protocol::api::rebalance::{RebalancePlan, ReplicaMove};
use serde::Serialize;

use self::moves::{Mover, Skipped};
use crate::connection::Connection;
use crate::exit::Exit;
use crate::progress::{self, Visibility};

/// Move replicas onto new or emptier servers.
///
/// It is safe to interrupt: moves that have started finish by themselves, and another run continues from there.
/// With accounts configured, connect as a user of the system account.
#[derive(Debug, clap::Args)]
pub(crate) struct Rebalance {
    /// Show the plan and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON, and no progress.
    #[arg(long)]
    json: bool,
    /// How many streams move at the same time, at most.
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=32))]
    concurrency: u8,
    #[command(flatten)]
    connection: Connection,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Outcome {
    dry_run: bool,
    #[serde(flatten)]
    plan: RebalancePlan,
    moved: Vec<ReplicaMove>,
    skipped: Vec<Skipped>,
}

impl Rebalance {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("rebalance", self.rebalance())
    }

    async fn rebalance(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee rebalance").await?;
        let mut mover = Mover::new(&client, self.concurrency.into(), Visibility::silent_if(self.json));
        if !self.dry_run {
            mover.wait_for_earlier_moves().await?;
        }
        let plan = placement::plan(&client).await?;
        if !self.json {
            print!("{}{}", report::plan(&plan), report::leaders(&plan.leaders));
        }
        if !self.dry_run && !plan.moves.is_empty() {
            progress::confirm("Move these replicas?", self.yes)?;
            let mut next = plan.clone();
            mover.perform(&next.moves).await?;
            // A move that was refused would be planned again and again.
            while next.truncated && mover.skipped.is_empty() {
                next = placement::plan(&client).await?;
                mover.perform(&next.moves).await?;
            }
            if !self.json {
                println!("Moved {}.", report::amount(&mover.moved));
            }
        }
        let Mover { moved, skipped, .. } = mover;
        let is_complete = skipped.is_empty();
        if self.json {
            let outcome = Outcome { dry_run: self.dry_run, plan, moved, skipped };
            println!("{}", serde_json::to_string_pretty(&outcome)?);
        }
        Exit::Problem
            .ensure(is_complete, "some moves were skipped because the cluster changed; run the command again")
    }
}
