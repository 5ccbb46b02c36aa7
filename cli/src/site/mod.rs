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
mod links;
mod loss;
mod orphans;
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
mod zero_loss;

use std::process::ExitCode;

use futures::StreamExt as _;
use levee_failover::Selection;
use levee_protocol::ids::StreamName;
use levee_protocol::subject::is_valid_literal;

use crate::connection::AccountConnection;
use crate::progress::{self, Progress, Unit, Visibility};
use crate::site::accounts::{Accounts, Scope};
use crate::site::report::Report;

/// Streams that are worked on at a time.
const CONCURRENCY: usize = 128;

/// Each command acts on the site that it connects to. Without flags, it covers all that the user may manage, and the clients too.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Site {
    /// Show the links, the role and lag of each replicated stream, and whether this site could take over.
    Status(status::Status),
    /// Create standbys here for the streams of the other site, and keep the clients there.
    Protect(protect::Protect),
    /// Planned failover: move the origins and the clients to this site. Loses nothing.
    Switchover(switchover::Switchover),
    /// Unplanned failover: make the standbys here writable, and admit the clients. Messages that have not arrived here are missing.
    Promote(promote::Promote),
    /// Show or set which site admits the clients, without moving a stream.
    Clients(clients::Clients),
    /// Turn the former origins here into standbys of the site that was promoted, and offer it the messages that it lacks.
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
            Self::Protect(mut protect) => crate::run("site protect", protect.run()),
            Self::Switchover(mut switchover) => crate::run("site switchover", switchover.run()),
            Self::Promote(mut promote) => crate::run("site promote", promote.run()),
            Self::Clients(clients) => crate::run("site clients", clients.run()),
            Self::Rejoin(mut rejoin) => crate::run("site rejoin", rejoin.run()),
            Self::Republish(mut republish) => crate::run("site republish", republish.run()),
            Self::Prune(mut prune) => crate::run("site prune", prune.run()),
            Self::Drill(drill) => crate::run_with_exit_code("site drill", drill.run()),
        }
    }
}

/// The flags of the commands that change something.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// The other site. [default: the only linked one]
    #[arg(long = "from", value_name = "SITE", value_parser = site_name)]
    named_site: Option<String>,
    /// The other site, once [`Self::connect`] has found it.
    #[arg(skip)]
    from: String,
    /// Whether no flag selects streams. Such a command covers all that the user may manage.
    #[arg(skip)]
    is_bare: bool,
    /// A stream to act on, with all its partitions; may be repeated. A bucket is the stream KV_<bucket>, an object store OBJ_<store>.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name)]
    streams: Vec<String>,
    /// Act only on the account of the user, with all its streams and its clients.
    #[arg(long, conflicts_with = "streams")]
    all: bool,
    /// Like --all, in every account that the link lists. Needs a user of the system account.
    #[arg(long, conflicts_with_all = ["streams", "account"])]
    all_accounts: bool,
    /// Act on the streams alone, and move no clients. Use it if both sites have clients of one account.
    #[arg(long)]
    keep_clients: bool,
    /// Show what would be done, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation. Required without a terminal, except by protect with --stream or --keep-clients.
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

    /// Whether the clients go with the streams.
    fn includes_clients(&self) -> bool {
        self.selects_all() && !self.keep_clients
    }

    /// The state of this site in each account that the command acts on, and a report to add theirs to. It fills in what the flags
    /// leave open.
    async fn connect(&mut self) -> anyhow::Result<(Accounts, Report)> {
        self.is_bare = !self.selects_all() && self.streams.is_empty();
        let (scope, named) = (Scope::of(self.all_accounts, self.is_bare), self.named_site.as_deref());
        accounts::ensure_one_site(&self.connection, named).await?;
        let mut accounts = Accounts::connect(&self.connection, scope, named).await?;
        self.from = accounts.other_site(named)?;
        if self.is_bare {
            (self.all, self.all_accounts) = (true, accounts.are_all());
        }
        let mut report = Report::new(accounts.snapshots[0].name(), self);
        report.notes = std::mem::take(&mut accounts.notes);
        accounts.snapshots.iter().for_each(|here| report.learn_partitions(here));
        Ok((accounts, report))
    }

    fn selected(&self) -> Selection<'_> {
        if self.selects_all() { Selection::All } else { Selection::Streams(&self.streams) }
    }

    /// Shows the plan, and then asks the question unless this is a dry run.
    fn confirm(&self, plan: &str, question: &str) -> anyhow::Result<()> {
        progress::show_plan(&format!("{plan}\n"), self.json, !self.yes && !self.dry_run);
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

    /// A command to suggest next, for the same streams.
    fn suggest(&self, verb: &str) -> String {
        let flag = if self.keep_clients && matches!(verb, "switchover" | "promote") {
            " --keep-clients"
        } else {
            ""
        };
        self.streams
            .iter()
            .fold(format!("levee site {verb}{flag}"), |command, name| format!("{command} --stream {name}"))
    }
}

fn site_name(text: &str) -> Result<String, String> {
    let is_token = !text.contains('.') && is_valid_literal(text.as_bytes());
    is_token.then(|| text.to_owned()).ok_or_else(|| "expected the JetStream domain of a site".to_owned())
}

fn stream_name(text: &str) -> Result<String, String> {
    StreamName::parse(text).map(|name| name.as_str().to_owned()).map_err(|error| error.to_string())
}
