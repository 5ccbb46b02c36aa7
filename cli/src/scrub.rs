//! `levee scrub`: starts a pass on the servers, follows it, and reports what it found.

mod follow;
mod report;

use std::process::ExitCode;

use levee_client::Client;
use levee_protocol::api::call;
use levee_protocol::api::scrub::{ScrubRequest, ServerScrub};
use serde::Serialize;

use self::report::Verdict;
use crate::connection::Connection;
use crate::exit::Exit;
use crate::progress::Visibility;
use crate::table;

/// Verify the stored data of all servers, compare replicas, and repair what is corrupt.
///
/// The pass runs on the servers, at their `levee.scrub.rate`. It continues if this command is interrupted, and another run
/// follows it again. With accounts configured, connect as a user of the system account.
///
/// Exits with 3 if corruption was found, even if it was repaired, or if some data could not be checked. `result` in the JSON says which.
#[derive(Debug, clap::Args)]
pub(crate) struct Scrub {
    /// Verify only this stream.
    stream: Option<String>,
    /// The stream's account, if several accounts have a stream of that name.
    #[arg(long, value_name = "NAME", requires = "stream")]
    account: Option<String>,
    /// Also download and verify the objects of tiered streams. Without it, only their presence and size are checked.
    #[arg(long, conflicts_with_all = ["status", "stop"])]
    tier: bool,
    /// Start nothing; show each server's latest pass and the known corruption.
    #[arg(long, conflicts_with = "stream")]
    status: bool,
    /// Stop the running passes.
    #[arg(long, conflicts_with_all = ["stream", "status"])]
    stop: bool,
    /// Print JSON, and no progress.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Document<'a> {
    result: Verdict,
    servers: &'a [ServerScrub],
}

impl Scrub {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("scrub", self.scrub())
    }

    async fn scrub(&self) -> anyhow::Result<ExitCode> {
        let client = self.connection.client("levee scrub").await?;
        let (servers, text): (_, fn(&[ServerScrub]) -> String) = if self.stop {
            (client.call(call::scrub_stop()).await?.servers, report::status)
        } else if self.status {
            (status(&client).await?, report::status)
        } else {
            (self.run_pass(&client).await?, report::result)
        };
        let result = Verdict::of(&servers);
        if self.json {
            table::print(&(serde_json::to_string_pretty(&Document { result, servers: &servers })? + "\n"));
        } else {
            table::print(&text(&servers));
        }
        if self.stop {
            return Ok(Exit::problem_if(servers.iter().any(|server| !server.error.is_empty())));
        }
        Ok(Exit::problem_if(result != Verdict::Clean))
    }

    async fn run_pass(&self, client: &Client) -> anyhow::Result<Vec<ServerScrub>> {
        let request = ScrubRequest {
            stream: self.stream.clone().unwrap_or_default(),
            account: self.account.clone().unwrap_or_default(),
            tier: self.tier,
        };
        // An unset shell variable must not start a pass over everything.
        Exit::Invalid
            .ensure(self.stream.is_none() || !request.stream.is_empty(), "the stream's name is empty")?;
        let started = client.call(call::scrub_start(&request)).await?;
        follow::until_done(client, started.servers, Visibility::silent_if(self.json)).await
    }
}

async fn status(client: &Client) -> anyhow::Result<Vec<ServerScrub>> {
    Ok(client.call(call::scrub_status()).await?.servers)
}
