//! `levee server`: drains a server of its replicas, or removes it from the cluster.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use indicatif::HumanBytes;
use levee_client::Client;
use levee_protocol::api::rebalance::{MovingStream, ServerLoad};
use levee_protocol::api::{Call, ServerPeerRequest, call};
use serde::Serialize;
use tokio::time::Instant;

use crate::api_error::explain_unavailable;
use crate::connection::Connection;
use crate::exit::Exit;
use crate::progress::{self, Progress, Unit, Visibility};
use crate::rebalance::placement;
use crate::table::{count, print, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits for a meta leader, or for an offline server that a move needs. Long enough for a restart.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Drain a server of its replicas, or remove it from the cluster.
///
/// With accounts configured, connect as a user of the system account.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Server {
    /// Move a server's replicas to other servers. It stays in the cluster.
    ///
    /// It gets no new replicas until the drain is undone. Fails if some replicas have no other server to go to.
    Drain {
        #[command(flatten)]
        target: Target,
        /// Let a drained server get replicas again.
        #[arg(long, conflicts_with = "dry_run")]
        undo: bool,
    },
    /// Remove a server from the cluster permanently, whether it is lost or still running.
    ///
    /// A running server hands over its replicas and exits. It can return only with an empty store directory.
    Remove {
        #[command(flatten)]
        target: Target,
        /// Remove it although it has the only copy of a stream.
        #[arg(long)]
        lose_streams: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// The server's name.
    name: String,
    /// Show what the server holds, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Return once the replicas have started to move.
    #[arg(long)]
    no_wait: bool,
    /// Print JSON, and no progress.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

/// The server before the change, and the result. `--json` prints it.
#[derive(Serialize)]
struct Outcome {
    server: String,
    online: bool,
    replicas: u64,
    bytes: u64,
    dry_run: bool,
    /// Its streams with fewer than three replicas, which have no quorum without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreplicated_streams: Option<usize>,
    /// Replicas that a drain could not move.
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_replicas: Option<u64>,
}

impl Server {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Drain { target, undo: false } => crate::run("server drain", target.drain()),
            Self::Drain { target, undo: true } => crate::run("server drain", target.undo_drain()),
            Self::Remove { target, lose_streams } => crate::run("server remove", target.remove(lose_streams)),
        }
    }
}

impl Target {
    async fn drain(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee server drain").await?;
        let mut outcome = self.outcome(self.load(&client).await?);
        let name = printable(&self.name);
        self.show(&outcome.holdings());
        if self.dry_run {
            return self.finish(&outcome, "");
        }
        self.change(&client, call::server_evacuate(&self.peer()), &format!("Move the replicas off {name}?"))
            .await?;
        let ServerLoad { replicas: remaining, drained, .. } = self.load(&client).await?;
        outcome.remaining_replicas = Some(remaining);
        let moved = count(outcome.replicas.saturating_sub(remaining), "replica");
        let verb = if self.no_wait { "Moving" } else { "Moved" };
        let state = if drained {
            format!("{name} gets no new ones until `levee server drain {name} --undo`.")
        } else {
            format!("{name} may get new ones, because the upgrade is not finalized.")
        };
        self.finish(&outcome, &format!("{verb} {moved}. {state}\n"))?;
        let kept = format!(
            "{name} keeps {}: no other server matches their placement and lacks a replica, or their streams have no quorum",
            count(remaining, "replica")
        );
        Exit::Problem.ensure(remaining == 0, kept)
    }

    async fn undo_drain(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee server drain").await?;
        let (load, name) = (self.load(&client).await?, printable(&self.name));
        if !load.drained {
            return self.finish(&self.outcome(load), &format!("{name} is not drained.\n"));
        }
        let response =
            client.call(call::server_evacuate(&ServerPeerRequest { undo: true, ..self.peer() })).await;
        response.map_err(|error| explain_unavailable(error, "the cluster has no meta leader"))?;
        self.finish(
            &self.outcome(load),
            &format!("{name} gets replicas again. `levee rebalance` moves some to it.\n"),
        )
    }

    async fn remove(&self, lose_streams: bool) -> anyhow::Result<()> {
        let client = self.connection.client("levee server remove").await?;
        let mut outcome = self.outcome(self.load(&client).await?);
        let builds = client.call(call::upgrade_status()).await?.servers;
        // A server that waits to take the member's place is listed under the same name.
        let namesakes = builds.iter().filter(|build| build.name == self.name);
        let unreplicated = namesakes.map(|build| build.unreplicated_streams).sum();
        outcome.unreplicated_streams = Some(unreplicated);
        let name = printable(&self.name);
        self.show(&outcome.holdings());
        if !outcome.online && unreplicated > 0 {
            self.show(&format!(
                "Without it there is no quorum for {} with fewer than three replicas, and removing it does not change that.\n\
                 Those with one replica lose their messages, which needs --lose-streams: delete them and restore a backup.\n\
                 Those with two need `levee recover`. `levee status` lists them.\n",
                count(unreplicated as u64, "stream")
            ));
        }
        if self.dry_run {
            return self.finish(&outcome, "");
        }
        let question = format!("Remove {name}? It can never rejoin with its store directory.");
        let request = ServerPeerRequest { lose_streams, ..self.peer() };
        self.change(&client, call::server_remove(&request), &question).await?;
        self.finish(&outcome, &format!("Removed {name}. A replacement needs an empty store directory.\n"))
    }

    async fn load(&self, client: &Client) -> anyhow::Result<ServerLoad> {
        let servers = placement::plan(client).await?.servers;
        let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
        let found = servers.iter().find(|server| server.name == self.name).cloned();
        found.with_context(|| {
            format!("the cluster has no server {:?}; it has {}", self.name, names.join(", "))
        })
    }

    fn outcome(&self, load: ServerLoad) -> Outcome {
        let ServerLoad { name: server, online, replicas, bytes, .. } = load;
        let dry_run = self.dry_run;
        Outcome {
            server,
            online,
            replicas,
            bytes,
            dry_run,
            unreplicated_streams: None,
            remaining_replicas: None,
        }
    }

    fn show(&self, text: &str) {
        progress::show_plan(text, self.json, !self.yes && !self.dry_run);
    }

    fn finish(&self, outcome: &Outcome, text: &str) -> anyhow::Result<()> {
        if self.json {
            print(&format!("{}\n", serde_json::to_string_pretty(outcome)?));
        } else {
            print(text);
        }
        Ok(())
    }

    fn peer(&self) -> ServerPeerRequest {
        ServerPeerRequest { peer: self.name.clone(), ..ServerPeerRequest::default() }
    }

    async fn change(&self, client: &Client, request: Call<()>, question: &str) -> anyhow::Result<()> {
        progress::confirm(question, self.yes)?;
        let response = client.call(request).await;
        response.map_err(|error| explain_unavailable(error, "the cluster has no meta leader"))?;
        if self.no_wait {
            return Ok(());
        }
        self.follow_moves(client)
            .await
            .context("the change was made; its moves continue when the cluster recovers")
    }

    /// Waits until no stream is moving. Errors are retried, because a removed server may be the one that this command is
    /// connected to, or the meta leader.
    async fn follow_moves(&self, client: &Client) -> anyhow::Result<()> {
        let progress = Progress::new("Moving", Unit::Count("streams"), 0, Visibility::silent_if(self.json));
        let (mut total, mut last_success) = (0, Instant::now());
        loop {
            match placement::status(client).await.and_then(|status| self.active_moves(&status.moving)) {
                Ok(0) => return Ok(()),
                Ok(left) => {
                    (total, last_success) = (total.max(left), Instant::now());
                    progress.set_detail("");
                    progress.set(total - left, total);
                }
                Err(error) if last_success.elapsed() >= OUTAGE_TIMEOUT => return Err(error),
                Err(error) => {
                    progress.set_detail(printable(&error.to_string()));
                    progress.advance(0);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// How many streams are moving. Fails if all of them involve another server that is offline.
    fn active_moves(&self, moving: &[MovingStream]) -> anyhow::Result<u64> {
        let blockers: Vec<&String> = moving
            .iter()
            .filter_map(|stream| stream.offline.iter().find(|name| **name != self.name))
            .collect();
        if let Some(server) = blockers.first().filter(|_| blockers.len() == moving.len()) {
            bail!("server {server} is offline");
        }
        Ok(moving.len() as u64)
    }
}

impl Outcome {
    fn holdings(&self) -> String {
        format!(
            "Server {} is {} and holds {} ({}).\n",
            printable(&self.server),
            if self.online { "online" } else { "offline" },
            count(self.replicas, "replica"),
            HumanBytes(self.bytes)
        )
    }
}
