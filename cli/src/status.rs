//! `levee status`: the servers' lists of problems, the servers, and the streams' leaders.

mod kafka;
mod observation;
mod report;
mod summary;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::join_all;
use levee_client::Client;
use serde_json::json;

use self::observation::Observation;
use self::summary::Summary;
use crate::connection::Connection;
use crate::exit::Exit;
use crate::reports::{Responder, discover};
use crate::table::print;

/// `/jsz` pages by account.
pub(crate) const ALL_ACCOUNTS: u32 = 1_000_000;
/// The reports are taken at different moments, so during a leader transfer no server may claim a stream. They are then requested
/// again after a pause, until the same leader is missing twice.
const ROUNDS_MAX: usize = 4;
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// A server that does not respond makes each round slow, so none begins after this time.
const ROUNDS_TIMEOUT: Duration = Duration::from_secs(5);

/// Show the health of a cluster: its problems, its servers, and the streams that are down or at risk.
///
/// With accounts configured, connect as a user of the system account. Exits with 3 if a problem loses data or blocks
/// clients, or if a replica is missing or behind.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// List all streams with their leaders and sizes, not only the first that are down or at risk, and all Kafka topics and groups.
    #[arg(long)]
    streams: bool,
    /// Print JSON, with all streams.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Status {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("status", self.status())
    }

    async fn status(&self) -> anyhow::Result<ExitCode> {
        let client = self.connection.client("levee status").await?;
        let summary = self.settled_summary(&client).await?;
        if self.json {
            print(&format!("{}\n", serde_json::to_string_pretty(&summary)?));
        } else {
            print(&report::render(
                &summary,
                if self.streams { report::Streams::All } else { report::Streams::Unhealthy },
                self.connection.context.as_deref().filter(|name| !name.is_empty()),
            ));
        }
        Ok(Exit::problem_if(!summary.healthy))
    }

    async fn settled_summary(&self, client: &Client) -> anyhow::Result<Summary> {
        let (began, timeout) = (tokio::time::Instant::now(), self.connection.timeout());
        let mut summary = summarize(client, &discover(client, timeout).await?).await;
        let mut before = BTreeSet::new();
        for _ in 1..ROUNDS_MAX {
            let missing = summary.leaderless();
            if missing.is_empty() || !missing.is_disjoint(&before) || began.elapsed() > ROUNDS_TIMEOUT {
                break;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
            let Ok(servers) = discover(client, timeout).await else { break };
            (summary, before) = (summarize(client, &servers).await, missing);
        }
        Ok(summary)
    }
}

/// Requests the servers' reports, and combines them.
pub(crate) async fn summarize(client: &Client, servers: &[Responder]) -> Summary {
    Summary::of(&join_all(servers.iter().map(|server| observe(client, server))).await)
}

async fn observe<'a>(client: &Client, server: &'a Responder) -> Observation<'a> {
    let streams = json!({
        "accounts": true, "missing_accounts": true, "streams": true, "config": true, "protocols": true,
        "limit": ALL_ACCOUNTS,
    });
    let details = json!({"details": true, "problemz": true});
    let (jsz, healthz) =
        tokio::join!(server.report(client, "JSZ", &streams), server.report(client, "HEALTHZ", &details));
    Observation::new(server, jsz, healthz)
}
