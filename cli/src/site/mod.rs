//! `levee site`: replication between sites, and failover.
//!
//! The commands keep no state. Each reads the state of the streams, lets [`levee_failover`] decide, and sends the idempotent
//! requests of [`levee_protocol::api::site`]. So an interrupted command continues when it is run again.

mod accounts;
mod api;
mod catch_up;
mod check;
mod clients;
mod contents;
mod drill;
mod exclusions;
mod loss;
mod partitions;
mod promote;
mod protect;
mod prune;
mod rejoin;
mod report;
mod republish;
mod resources;
mod slow_clients;
mod status;
mod staying_consumers;
mod switchover;
mod topology;

use std::process::ExitCode;

use futures::StreamExt as _;
use levee_failover::Selection;
use levee_protocol::ids::StreamName;
use levee_protocol::subject::is_valid_literal;

use crate::connection::AccountConnection;
use crate::progress::{self, Progress, Unit, Visibility};
use crate::site::accounts::Accounts;
use crate::site::api::Snapshot;
use crate::site::report::Report;
use crate::table;

/// Streams that are worked on at a time.
const CONCURRENCY: usize = 128;

/// Each command acts on the site that it connects to, in the account of its user or with --all-accounts in all.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Site {
    /// Show the links, and the role and lag of each replicated stream.
    Status(status::Status),
    /// Create standbys here for the streams, key-value buckets and object stores of another site.
    Protect(protect::Protect),
    /// Planned failover: stop writes at the origin, wait for the standbys here, and swap the roles. Loses nothing.
    Switchover(switchover::Switchover),
    /// Unplanned failover: make the standbys here writable. Messages that they have not received are missing from them.
    Promote(promote::Promote),
    /// Show or set which site admits the clients, without moving a stream.
    Clients(clients::Clients),
    /// Turn the former origins here into standbys of the site that was promoted.
    Rejoin(rejoin::Rejoin),
    /// Publish the diverged messages of both sites again here, except those whose ids their stream already has.
    Republish(republish::Republish),
    /// List and delete the standbys here of streams that the other site has deleted.
    Prune(prune::Prune),
    /// Report whether a promotion would work now, and what would be lost. Changes nothing; exits with 3 if there is a problem.
    Drill(drill::Drill),
}

impl Site {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Status(status) => crate::run("site status", status.run()),
            Self::Protect(protect) => crate::run("site protect", protect.run()),
            Self::Switchover(switchover) => crate::run("site switchover", switchover.run()),
            Self::Promote(promote) => crate::run("site promote", promote.run()),
            Self::Clients(clients) => crate::run("site clients", clients.run()),
            Self::Rejoin(rejoin) => crate::run("site rejoin", rejoin.run()),
            Self::Republish(republish) => crate::run("site republish", republish.run()),
            Self::Prune(prune) => crate::run("site prune", prune.run()),
            Self::Drill(drill) => crate::run_with_exit_code("site drill", drill.run()),
        }
    }
}

/// The flags of the commands that change something.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true).multiple(true))]
pub(crate) struct Options {
    /// The other site.
    #[arg(long, value_name = "SITE", value_parser = site_name)]
    from: String,
    /// A stream to act on, with all its partitions; may be repeated. A bucket is the stream KV_<bucket>, an object store OBJ_<store>.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name, group = "selection")]
    streams: Vec<String>,
    /// Act on all streams of the account that the command applies to.
    #[arg(long, group = "selection", conflicts_with = "streams")]
    all: bool,
    /// Like --all, in every account that the link lists. Needs a user of the system account.
    #[arg(long, group = "selection", conflicts_with = "streams")]
    all_accounts: bool,
    /// Show what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation. Required without a terminal, except by protect.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Options {
    fn selects_all(&self) -> bool {
        self.all || self.all_accounts
    }

    /// The state of this site in each account that the command acts on, and a report to add theirs to.
    async fn connect(&self) -> anyhow::Result<(Vec<Snapshot>, Report)> {
        let Accounts { snapshots, notes } =
            Accounts::connect(&self.connection, self.all_accounts, Some(&self.from)).await?;
        let mut report = Report::new(snapshots[0].name(), self);
        report.notes = notes;
        snapshots.iter().for_each(|here| report.learn_partitions(here));
        Ok((snapshots, report))
    }

    fn selected(&self) -> Selection<'_> {
        if self.selects_all() { Selection::All } else { Selection::Streams(&self.streams) }
    }

    /// Shows the plan, and then asks the question unless this is a dry run.
    fn confirm(&self, plan: &str, question: &str) -> anyhow::Result<()> {
        if !self.json {
            table::print(&format!("{plan}\n"));
        } else if !self.yes && !self.dry_run {
            eprintln!("{plan}");
        }
        progress::confirm(question, self.yes || self.dry_run)
    }

    fn progress(&self, label: &str, unit: &'static str, total: u64) -> Progress {
        // The bars of several accounts would overwrite each other.
        Progress::new(label, Unit::Count(unit), total, Visibility::silent_if(self.json || self.all_accounts))
    }

    /// Does the work for many streams at a time, with a progress bar. The results are in no particular order.
    async fn for_each<T, R>(&self, label: &str, streams: Vec<T>, work: impl AsyncFn(T) -> R) -> Vec<R> {
        let progress = self.progress(label, "streams", streams.len() as u64);
        let results = futures::stream::iter(streams).map(|stream| work(stream)).buffer_unordered(CONCURRENCY);
        let results = results.inspect(|_| progress.advance(1)).collect().await;
        progress.finish();
        results
    }

    /// The selection as it was typed, for commands that are suggested next.
    fn selection(&self) -> String {
        if self.all_accounts {
            return "--all-accounts".to_owned();
        }
        if self.all {
            return "--all".to_owned();
        }
        self.streams.iter().map(|name| format!("--stream {name}")).collect::<Vec<_>>().join(" ")
    }
}

fn site_name(text: &str) -> Result<String, String> {
    let is_token = !text.contains('.') && is_valid_literal(text.as_bytes());
    is_token.then(|| text.to_owned()).ok_or_else(|| "expected the JetStream domain of a site".to_owned())
}

fn stream_name(text: &str) -> Result<String, String> {
    StreamName::parse(text).map(|name| name.as_str().to_owned()).map_err(|error| error.to_string())
}
