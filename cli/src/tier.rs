//! `levee tier`: shows whether the cluster owns its objects in the object store, and makes it their owner.

use std::fmt::Write as _;
use std::process::ExitCode;

use levee_protocol::api::call;
use levee_protocol::api::tiering::{TierAccess, TierAdoptRequest, TierServer, TierStatus};

use crate::connection::Connection;
use crate::exit::Exit;
use crate::progress::confirm;
use crate::table::{self, NONE, printable};

const CONSEQUENCE: &str = "After the grace period, this cluster deletes every object that it does not refer to. Lost servers and \
    copies of their stores then lose tiered messages, so export what you need from them first.";

/// Show or change which cluster owns the objects of tiered streams: status, adopt.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Tier {
    /// Show each server's access to the object store, and who else uses the cluster's objects.
    ///
    /// With accounts configured, connect as a user of the system account. Exits with 3 if a server has a problem.
    Status {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Make this cluster the only owner of its objects, after a recovery or a copy of a store.
    ///
    /// It then deletes objects again, including those that only the lost servers or the copy refer to.
    /// With accounts configured, connect as a user of the system account.
    Adopt {
        /// Adopt even if a server outside the cluster has used the objects in the last three minutes.
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation. Required without a terminal.
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

impl Tier {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Status { json, connection } => {
                crate::run_with_exit_code("tier status", status(&connection, json))
            }
            Self::Adopt { force, yes, connection } => {
                crate::run("tier adopt", adopt(&connection, TierAdoptRequest { force }, yes))
            }
        }
    }
}

async fn status(connection: &Connection, json: bool) -> anyhow::Result<ExitCode> {
    let client = connection.client("levee tier").await?;
    let status = client.call(call::tier_status()).await?;
    table::print(&if json { serde_json::to_string_pretty(&status)? + "\n" } else { describe(&status) });
    Ok(Exit::problem_if(status.servers.iter().any(|server| !server.problem.is_empty())))
}

async fn adopt(connection: &Connection, request: TierAdoptRequest, yes: bool) -> anyhow::Result<()> {
    let client = connection.client("levee tier").await?;
    let status = client.call(call::tier_status()).await?;
    table::print(&format!("{}\n{CONSEQUENCE}\n", describe(&status)));
    confirm("Adopt the objects?", yes)?;
    client.call(call::tier_adopt(&request)).await?;
    table::print("This cluster owns its objects.\n");
    Ok(())
}

fn describe(status: &TierStatus) -> String {
    let mut text = table::render(["SERVER", "URL", "ACCESS", "EPOCH"], status.servers.iter().map(row));
    let problems = status.servers.iter().filter(|server| !server.problem.is_empty());
    let problems = problems.map(|server| format!("{}: {}", server.name, server.problem));
    let others = status.others.iter().map(|other| {
        let idle = table::duration(other.idle);
        format!("A server {} that is not connected to this cluster used its objects {idle} ago.", other.name)
    });
    for (at, line) in problems.chain(others).enumerate() {
        let _ = writeln!(text, "{}{}", if at == 0 { "\n" } else { "" }, printable(&line));
    }
    text
}

fn row(server: &TierServer) -> [String; 4] {
    let access = match server.access {
        TierAccess::Unknown => "unknown",
        TierAccess::NotConfigured => "not configured",
        TierAccess::Owner => "owner",
        TierAccess::Shared => "shared",
        TierAccess::Superseded => "superseded",
        TierAccess::WrongStore => "wrong store",
    };
    let known = |text: String| if server.url.is_empty() { NONE.to_owned() } else { text };
    [server.name.clone(), known(server.url.clone()), access.to_owned(), known(server.epoch.to_string())]
}
