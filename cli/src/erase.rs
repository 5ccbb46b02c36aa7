//! `levee erase`: removes messages and has their bytes overwritten, and waits for that (broker/design/erasure.md).

mod receipt;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use levee_client::Client;
use levee_protocol::api::erasure::{Plan, PlanRequest, Selection, Started, StatusRequest, Step};
use levee_protocol::api::{call, code};
use levee_protocol::ids::{AccountName, StreamName};
use tokio::time::{Instant, sleep};

use self::receipt::{Erased, Receipt, Site, Stage, describe_plan, uncaptured};
use crate::api_error::explain_unavailable;
use crate::connection::{Connection, duration};
use crate::exit::Exit;
use crate::exit::OrInvalid as _;
use crate::progress::{confirm, show_plan};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the command waits for a stream without a leader, and for servers and sites that do not respond.
const ABSENCE_MAX: Duration = Duration::from_secs(20);

/// Remove the messages on some subjects, and overwrite their bytes on every replica.
///
/// That includes messages which were removed earlier, their dead letters and delivery attempts, the object store and standbys.
/// It asks first, waits, and prints what is gone and what is not. The exit status is 3 unless every replica has finished.
#[derive(Debug, clap::Args)]
pub(crate) struct Erase {
    /// The stream. That of a bucket is `KV_<bucket>` or `OBJ_<bucket>`.
    stream: String,
    /// The subjects of the messages. It may have wildcards.
    #[arg(long, value_name = "FILTER")]
    subject: String,
    /// The stream's account. Needed if several accounts have streams.
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// Also search this stream for dead letters, for a consumer that no longer exists. May be repeated.
    #[arg(long, value_name = "STREAM")]
    dead_letters: Vec<String>,
    /// How long to wait for the replicas, which go on afterwards.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    connection: Connection,
    /// Only show what would be erased.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation. Required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The requests of one run.
struct Eraser {
    client: Client,
    account: String,
    deadline: Instant,
}

impl Erase {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("erase", self.erase())
    }

    async fn erase(&self) -> anyhow::Result<ExitCode> {
        StreamName::parse(&self.stream)
            .with_context(|| format!("stream name {:?}", self.stream))
            .or_invalid()?;
        Selection::of_subject(&self.subject)
            .check()
            .map_err(|error| anyhow::anyhow!(error.description))
            .or_invalid()?;
        let client = self.connection.client("levee erase").await?;
        let account = self.account(&client).await?;
        let request = PlanRequest { subject: self.subject.clone(), dead_letters: self.dead_letters.clone() };
        let plan = client.call(call::erase_plan(&account, &self.stream, &request)).await;
        let plan = plan.map_err(|error| {
            explain_unavailable(error, "the stream has no leader; start the servers that are down")
        })?;
        show_plan(&describe_plan(&self.stream, &self.subject, &plan), self.json, !self.dry_run && !self.yes);
        if self.dry_run {
            if self.json {
                println!("{}", serde_json::to_string_pretty(&plan)?);
            }
            return Ok(ExitCode::SUCCESS);
        }
        confirm("Erase these messages? No restore will bring them back.", self.yes)?;

        let deadline = Instant::now().checked_add(self.wait).context("--wait is too long")?;
        let Plan { steps, copies, last_backup, is_captured } = plan;
        let eraser = Eraser { client, account, deadline };
        // Dead letters and attempts come second, so that those which were in flight at the removal have arrived.
        let (own, derived): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(|step| step.selection.is_by_subject());
        let mut erased = eraser.erase(own).await;
        let first = erased.len();
        erased.extend(eraser.start_all(derived).await);
        if erased.len() > first {
            eraser.wait(&mut erased).await;
        }

        let mut receipt = Receipt::new(eraser.account, erased, copies, last_backup);
        if !is_captured {
            // A script sees no plan, and a mistyped subject would pass for a success.
            receipt.not_erased.insert(0, uncaptured(&self.stream, &self.subject));
        }
        if self.json {
            println!("{}", serde_json::to_string_pretty(&receipt)?);
        } else {
            crate::table::print(&receipt.describe());
        }
        Ok(Exit::problem_if(!receipt.is_complete))
    }

    async fn account(&self, client: &Client) -> anyhow::Result<String> {
        if let Some(account) = &self.account {
            AccountName::parse(account).with_context(|| format!("account name {account:?}")).or_invalid()?;
            return Ok(account.clone());
        }
        let accounts = client.call(call::backup_accounts()).await.map_err(|error| {
            explain_unavailable(error, "the cluster has no leader; start the servers that are down")
        })?;
        match &accounts.accounts[..] {
            [] => bail!("the cluster has no streams"),
            [only] => Ok(only.clone()),
            several => bail!("name the stream's account with --account: {}", several.join(", ")),
        }
    }
}

impl Eraser {
    async fn erase(&self, steps: Vec<Step>) -> Vec<Erased> {
        let mut erased = self.start_all(steps).await;
        self.wait(&mut erased).await;
        erased
    }

    async fn start_all(&self, steps: Vec<Step>) -> Vec<Erased> {
        let mut all: Vec<Erased> = Vec::new();
        for Step { stream, selection, .. } in steps {
            // An object's description must stay while its chunks do, or a second run would not find them.
            let has_failed = |earlier: &Erased| earlier.stream == stream && earlier.error.is_some();
            let started = if all.iter().any(has_failed) {
                Err("the step before has failed".to_owned())
            } else {
                self.start(&stream, &selection).await.map_err(|error| error.to_string())
            };
            all.push(Erased::new(stream, selection, started));
        }
        all
    }

    async fn start(&self, stream: &str, selection: &Selection) -> Result<Started, levee_client::Error> {
        let began = Instant::now();
        let client =
            self.client.with_timeout(self.deadline.saturating_duration_since(began).max(ABSENCE_MAX));
        loop {
            match client.call(call::erase_start(&self.account, stream, selection)).await {
                Err(error) if is_passing(&error) && began.elapsed() < ABSENCE_MAX => {
                    sleep(POLL_INTERVAL).await
                }
                result => return result,
            }
        }
    }

    /// Polls until everything is done, or only absent servers and sites have been left for a while.
    async fn wait(&self, erased: &mut [Erased]) {
        let mut worked_at = Instant::now();
        loop {
            let unfinished =
                erased.iter_mut().filter(|one| one.error.is_none() && one.stage() != Stage::Done);
            let stages = join_all(unfinished.map(|one| self.poll(one))).await;
            if stages.contains(&Stage::Working) {
                worked_at = Instant::now();
            }
            let is_done = stages.iter().all(|stage| *stage == Stage::Done);
            if is_done || Instant::now() >= self.deadline.min(worked_at + ABSENCE_MAX) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks this site, then those of the stream's standbys, and then those of theirs.
    async fn poll(&self, erased: &mut Erased) -> Stage {
        let mut next = 0;
        while let Some(site) = erased.sites.get_mut(next) {
            let request = StatusRequest { id: erased.id, site: site.site.clone() };
            let status = self.client.call(call::erase_status(&self.account, &site.stream, &request)).await;
            let standbys = match status {
                Ok(status) => site.update(status),
                // The stream was deleted, and its standbys may still list it.
                Err(error) if next > 0 && error.has_code(code::STREAM_NOT_FOUND) => site.note_deleted(),
                Err(error) => site.note_failure(error.to_string()),
            };
            for standby in standbys {
                if !erased
                    .sites
                    .iter()
                    .any(|known| (&known.site, &known.stream) == (&standby.site, &standby.stream))
                {
                    erased.sites.push(Site::new(standby.site, standby.stream));
                }
            }
            next += 1;
        }
        erased.stage()
    }
}

fn is_passing(error: &levee_client::Error) -> bool {
    error.has_code(code::NOT_AVAILABLE) || error.has_code(code::TRANSACTIONS_OPEN)
}
