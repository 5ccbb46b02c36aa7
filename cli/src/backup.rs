//! `levee backup`: the command line of [`levee_backup`].

mod report;
mod store;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use levee_backup::verify::Which;
use levee_backup::{Cluster, Error, create, prune, restore, verify};
use levee_protocol::api::duration_text::parse_with_days;
use levee_protocol::time::Timestamp;
use serde::Serialize;

use self::store::Store;
use crate::connection::Connection;
use crate::exit::Exit;
use crate::progress::{Progress, Unit, Visibility};
use crate::table;

const URL_VARIABLE: &str = "LEVEE_BACKUP_URL";

/// Back up streams, consumers and gateway resources to S3 or a directory, and restore them.
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "Exit status: 0 success, 1 the command failed, 2 wrong usage or invalid input, 3 something was left out or can not be read."
)]
pub(crate) enum Backup {
    Create(Create),
    List(List),
    Verify(Verify),
    Prune(Prune),
    Restore(Restore),
}

/// Back up everything that the user may read. A user of the system account gets all accounts.
///
/// It transfers only what has changed since the last backup at the URL. After an interruption, run it again.
#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Where the backups are: s3://bucket/prefix, or a directory.
    #[arg(long, value_name = "URL", env = URL_VARIABLE, hide_env_values = true)]
    to: String,
    /// Read everything again, and share nothing with earlier backups.
    #[arg(long)]
    full: bool,
    /// Skip a stream, given as STREAM or ACCOUNT/STREAM, or an account, given as ACCOUNT/. May be repeated.
    #[arg(long, value_name = "NAME")]
    exclude: Vec<String>,
    /// Skip buses, triggers, event types and hooks.
    #[arg(long)]
    no_resources: bool,
    /// Verify the new backup, and report the result to the cluster, unless one was found intact within this time, such as 1d.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    verify_every: Option<Duration>,
    #[command(flatten)]
    store: Store,
    #[command(flatten)]
    target: Target,
}

/// List the backups at a URL, and mark those that need a part which is archived or was found damaged.
#[derive(Debug, clap::Args)]
pub(crate) struct List {
    #[command(flatten)]
    source: Source,
}

/// Read and authenticate everything that a restore would read. It needs no cluster.
///
/// It records any damage at the URL, so that the next backup does not build on it.
#[derive(Debug, clap::Args)]
pub(crate) struct Verify {
    /// The backup to verify. [default: the latest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Verify all backups.
    #[arg(long, conflicts_with = "backup")]
    all: bool,
    #[command(flatten)]
    source: Source,
}

/// Delete old backups, and the data that no other backup needs.
///
/// A backup stays if any rule keeps it. The rules always keep the latest, the latest that left nothing out and has no known
/// damage, and the last one of a lost cluster until it is restored.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("rule").args(["keep_last", "keep_within", "remove"]).required(true).multiple(true))]
pub(crate) struct Prune {
    /// Keep the latest N backups.
    #[arg(long, value_name = "N")]
    keep_last: Option<usize>,
    /// Keep the backups that are younger than this, such as 36h or 14d.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keep_within: Option<Duration>,
    /// Delete this backup. May be repeated.
    #[arg(long, value_name = "ID")]
    remove: Vec<String>,
    /// Only show what would be deleted.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    source: Source,
}

/// Restore a backup into a running cluster. It prints its plan first. After an interruption, run it again.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// The backup to restore. [default: the latest]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Go back to this time, such as 2026-01-31T14:00:00Z, and leave out later messages.
    #[arg(long, value_name = "TIME", value_parser = Timestamp::parse)]
    until: Option<Timestamp>,
    /// Restore only this account of the backup.
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// Restore only this stream, with its partitions and the gateway resources on it. May be repeated.
    #[arg(long, value_name = "NAME")]
    stream: Vec<String>,
    /// Restore the stream as a copy under this name, without its subjects, sources, republishing and push consumers.
    #[arg(long = "as", value_name = "NAME", requires = "stream")]
    rename: Option<String>,
    /// Add the messages that a purge or a delete has removed to the stream that exists, and keep all that it has.
    #[arg(long, requires = "stream", conflicts_with_all = ["rename", "overwrite", "leave_gap", "no_gap", "promote", "replicas", "no_placement"])]
    merge: bool,
    /// Merge only the messages whose subjects match this filter. May be repeated.
    #[arg(long, value_name = "FILTER", requires = "merge")]
    subject: Vec<String>,
    /// Also merge what is in doubt: values whose keys may have been changed or deleted since, and jobs that may be finished.
    #[arg(long, requires = "merge")]
    force: bool,
    /// Replace streams and resources that exist. A stream is deleted when its replacement is whole.
    #[arg(long)]
    overwrite: bool,
    /// Delete the streams that exist before their replacements are filled, if there is no room for both.
    #[arg(long, requires = "overwrite")]
    delete_first: bool,
    /// Skip the sequences that clients may have seen. This is the default.
    #[arg(long, conflicts_with = "rename")]
    leave_gap: bool,
    /// Continue with the sequences after the backup, instead of skipping those. Restart the clients afterwards.
    #[arg(long, conflicts_with = "leave_gap")]
    no_gap: bool,
    /// Restore a stream without the damaged parts of its backup, instead of leaving it out.
    #[arg(long)]
    skip_damaged: bool,
    /// Accept the plan and its warnings without being asked.
    #[arg(long, short)]
    yes: bool,
    /// Only show the plan.
    #[arg(long)]
    dry_run: bool,
    /// Restore standbys and fenced streams as streams that accept writes.
    #[arg(long)]
    promote: bool,
    /// Replicas of each stream. [default: as many as it had]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    replicas: Option<i32>,
    /// Drop the placement tags and leader tags of the streams.
    #[arg(long)]
    no_placement: bool,
    /// Skip buses, triggers, event types and hooks.
    #[arg(long)]
    no_resources: bool,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    target: Target,
}

/// The backups that a command reads.
#[derive(Debug, clap::Args)]
struct Source {
    /// Where the backups are: s3://bucket/prefix, or a directory.
    #[arg(long, value_name = "URL", env = URL_VARIABLE, hide_env_values = true)]
    from: String,
    #[command(flatten)]
    store: Store,
}

/// The cluster that a command works on.
#[derive(Debug, clap::Args)]
struct Target {
    /// How long to wait for a stream that has no leader or makes no progress, before it is left out.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// The progress bar of a command.
struct Bar {
    progress: Progress,
    done: AtomicU64,
    total: AtomicU64,
    /// Whether a plan needed the operator's consent, and did not get it.
    is_declined: AtomicBool,
}

impl Backup {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("backup", async {
            let result = match self {
                Self::Create(create) => Box::pin(create.run()).await,
                Self::List(list) => Box::pin(list.run()).await,
                Self::Verify(verify) => Box::pin(verify.run()).await,
                Self::Prune(prune) => Box::pin(prune.run()).await,
                Self::Restore(restore) => Box::pin(restore.run()).await,
            };
            result.map_err(|error| match error.downcast_ref() {
                Some(Error::Invalid(_)) => Exit::Invalid.error(error),
                _ => error,
            })
        })
    }
}

impl Create {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let (cluster, bar) = (self.target.connect().await?, Bar::new("Backing up", &self.store));
        let options = create::Options {
            full: self.full,
            exclude: self.exclude,
            no_resources: self.no_resources,
            verify_every: self.verify_every,
        };
        create::announce(&cluster, &bar).await;
        let repository = self.store.create(&self.to).await?;
        let summary = create::run(&repository, &cluster, &options, &bar).await?;
        drop(bar);
        let is_good = summary.left_out.is_empty() && summary.verified.iter().all(|one| one.damage.is_empty());
        conclude(&self.store, &summary, &report::created(&summary), is_good)
    }
}

impl List {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Source { from, store } = &self.source;
        let listing = report::Listing::of(store.open(from).await?.list().await?);
        conclude(store, &listing, &listing.text(), listing.is_good())
    }
}

impl Verify {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Source { from, store } = &self.source;
        let which = if self.all { Which::All } else { Which::One(self.backup.as_deref()) };
        let results = verify::run(&store.open(from).await?, which, &Bar::new("Verifying", store)).await?;
        let is_good = results.iter().all(|one| one.damage.is_empty() && one.left_out.is_empty());
        conclude(store, &results, &report::verified(&results), is_good)
    }
}

impl Prune {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { keep_last, keep_within, remove, dry_run, source: Source { from, store } } = self;
        let options = prune::Options { keep_last, keep_within, remove, dry_run };
        let pruned = prune::run(&store.open(&from).await?, &options).await?;
        conclude(
            &store,
            &pruned,
            &report::pruned(&pruned, dry_run),
            pruned.damage.is_none() && pruned.left.is_empty(),
        )
    }
}

impl Restore {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Source { from, store } = &self.source;
        let options = restore::Options {
            backup: self.backup,
            until: self.until,
            account: self.account,
            streams: self.stream,
            rename: self.rename,
            overwrite: self.overwrite,
            merge: self.merge,
            subjects: self.subject,
            force: self.force,
            promote: self.promote,
            replicas: self.replicas,
            no_placement: self.no_placement,
            no_resources: self.no_resources,
            delete_first: self.delete_first,
            no_gap: self.no_gap,
            skip_damaged: self.skip_damaged,
            yes: self.yes,
            dry_run: self.dry_run,
        };
        let (repository, cluster) = (store.open(from).await?, self.target.connect().await?);
        let bar = Bar::new("Restoring", store);
        let restored = restore::run(&repository, &cluster, &options, &bar).await?;
        let is_declined = bar.is_declined.load(Ordering::Relaxed);
        drop(bar);
        let text = match (options.dry_run, options.merge) {
            (true, _) => report::planned(&restored),
            (false, true) => report::merged(&restored),
            (false, false) => report::restored(&restored),
        };
        let code = conclude(store, &restored, &text, restored.left_out.is_empty())?;
        Ok(if is_declined { Exit::Failed.into() } else { code })
    }
}

impl Target {
    async fn connect(&self) -> anyhow::Result<Cluster> {
        Ok(Cluster::new(self.connection.client("levee backup").await?, self.wait).await?)
    }
}

impl Bar {
    fn new(label: &str, store: &Store) -> Self {
        let progress = Progress::new(label, Unit::Count("messages"), 0, Visibility::silent_if(store.json));
        Self {
            progress,
            done: AtomicU64::new(0),
            total: AtomicU64::new(0),
            is_declined: AtomicBool::new(false),
        }
    }

    fn add(&self, done: u64, total: u64) {
        let done = self.done.fetch_add(done, Ordering::Relaxed) + done;
        self.progress.set(done, done.max(self.total.fetch_add(total, Ordering::Relaxed) + total));
    }
}

impl levee_backup::Progress for Bar {
    fn expect(&self, messages: u64) {
        self.add(0, messages);
    }

    fn advance(&self, messages: u64) {
        self.add(messages, 0);
    }

    fn note(&self, text: &str) {
        self.progress.note(&table::printable(text));
    }

    fn show(&self, plan: &restore::Report) {
        if !plan.plan.is_empty() {
            self.progress.note(&report::planned(plan));
        }
    }

    fn ask(&self) -> bool {
        let is_accepted = self.progress.ask("Restore as planned?");
        self.is_declined.store(!is_accepted, Ordering::Relaxed);
        is_accepted
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.progress.finish();
    }
}

/// Prints the result, and gives the exit code.
fn conclude(store: &Store, document: &impl Serialize, text: &str, is_good: bool) -> anyhow::Result<ExitCode> {
    if store.json {
        table::print(&(serde_json::to_string_pretty(document)? + "\n"));
    } else {
        table::print(text);
    }
    Ok(Exit::problem_if(!is_good))
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let span = parse_with_days(text).map(|span| span.to_std());
    span.filter(|span| !span.is_zero()).ok_or("expected a positive duration such as 30s, 36h or 14d")
}
