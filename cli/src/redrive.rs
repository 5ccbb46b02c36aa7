//! `levee redrive`: returns dead letters to their consumers or their original subjects, and deletes them from their stream.
//!
//! It is an ordinary client that sends a dead letter back with a [`Sender`], deletes it, and only then continues. So it may be stopped
//! at any moment and run again. The dead letters whose originals a limit could remove are deleted later, once workers have finished those.

mod bystanders;
pub(crate) mod publisher;
mod user;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use levee_client::Client;
use levee_protocol::api::{GetRequest, StoredMessage, StreamInfo, call, code};
use levee_protocol::ids::{Seq, StreamName};
use levee_protocol::subject::{is_subset, is_valid_filter};
use levee_stream_handle::redrive::{
    DeadLetter, Destination, ORIGINAL_IS_GONE, Outcome, Redriven, Return, Sender, is_selected,
};
use serde_json::{Value, json};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use self::user::User;
use crate::connection::AccountConnection;
use crate::exit::{Exit, OrInvalid as _};
use crate::table::print_json;

const CLIENT_NAME: &str = "levee redrive";
const ALL: &str = ">";
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The wait for workers ends when none has finished the next returned job for this long.
const WORKER_PATIENCE: Duration = Duration::from_secs(5);
/// With this many awaited jobs, the command waits for workers before it returns more.
const AWAITED_MAX: usize = 5000;

/// Send dead letters back to their consumers or subjects.
///
/// Exits with 3 if it skips a dead letter, or has to keep one until a worker has finished its job.
#[derive(Debug, clap::Args)]
pub(crate) struct Redrive {
    /// The stream that has the dead letters.
    stream: String,
    #[command(flatten)]
    connection: AccountConnection,
    /// Publish each message again, so that every consumer of its subject gets it. The originals of triggers are returned in any
    /// case.
    #[arg(long)]
    republish: bool,
    /// Return each stored original to the consumer that failed on it. This is the default.
    #[arg(long, conflicts_with = "republish")]
    failed_consumer: bool,
    /// Do not ask before publishing a message that other consumers get too.
    #[arg(long, short)]
    yes: bool,
    /// Only dead letters whose own subject or original subject matches.
    #[arg(long, default_value = ALL)]
    filter: String,
    /// First sequence in the stream of dead letters.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Last sequence. Dead letters that are stored after the command starts are never included.
    #[arg(long)]
    last: Option<u64>,
    /// Do not delete the dead letters. A later run may redrive them again.
    #[arg(long)]
    keep: bool,
    /// Print what would be redriven, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// One run of the command.
struct Run<'a> {
    options: &'a Redrive,
    client: Client,
    sender: Sender<User>,
    signals: [Signal; 2],
    /// The stream of dead letters, or its current partition, when the run began.
    stream: StreamInfo,
    /// Returned jobs whose dead letters are deleted when they are done, after the letter's stream and sequence.
    awaited: VecDeque<(String, Seq, Return)>,
    /// Dead letters that were redriven, and stay because their jobs may be unfinished.
    kept: usize,
    /// Dead letters of triggers that were published, because their originals could not be returned.
    published_to_bus: u64,
    sent: u64,
    duplicates: u64,
    skipped: u64,
    /// The sequence of the last dead letter that was handled.
    last_handled: Option<u64>,
}

impl Redrive {
    /// Runs to the end of the range, or until it is interrupted between two dead letters.
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("redrive", self.redrive())
    }

    async fn redrive(&self) -> anyhow::Result<ExitCode> {
        StreamName::parse(&self.stream)
            .with_context(|| format!("stream name {:?}", self.stream))
            .or_invalid()?;
        Exit::Invalid.ensure(
            is_valid_filter(self.filter.as_bytes()),
            format!("--filter {:?} is no subject filter", self.filter),
        )?;
        let signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        let client = self.connection.client(CLIENT_NAME).await?;
        let stream = client.call(call::stream_info(&self.stream)).await;
        let stream = stream.with_context(|| format!("stream {}", self.stream))?;
        let (parts, unreached) = match stream.config.is_partitioned() {
            true => client
                .reachable_partitions(&stream.config)
                .await
                .context("get the infos of its partitions")?,
            false => (vec![stream.clone()], Vec::new()),
        };
        ensure!(
            !stream.config.is_partitioned() || (self.first <= 1 && self.last.is_none()),
            "each partition has its own sequences; with --first or --last, name one, such as {}~0",
            self.stream
        );
        let to = match (self.republish, self.failed_consumer) {
            (true, _) => Destination::Subject,
            (_, true) => Destination::FailedConsumer,
            _ => Destination::default(),
        };
        let mut run = Run {
            options: self,
            sender: Sender::new(User::new(client.clone(), self), to, !self.keep, WORKER_PATIENCE),
            client,
            signals,
            stream,
            awaited: VecDeque::new(),
            kept: 0,
            published_to_bus: 0,
            sent: 0,
            duplicates: 0,
            skipped: 0,
            last_handled: None,
        };
        let result = run.redrive_all(parts).await;
        if self.json {
            print_json(&run.document(&unreached))?;
        } else {
            run.report(result.is_ok());
        }
        let name = &run.stream.config.name;
        let place = if *name == self.stream { String::new() } else { format!(" of {name}") };
        result.with_context(|| match run.last_handled {
            Some(seq) => {
                format!("stopped after sequence {seq}{place}; run the command again to continue")
            }
            None => format!("stopped at the first dead letter{place}; run the command again to continue"),
        })?;
        Exit::Problem.ensure(
            unreached.is_empty(),
            format!(
                "these partitions are unavailable, so run the command again later: {}",
                unreached.join(", ")
            ),
        )?;
        Ok(Exit::problem_if(run.skipped > 0 || (run.kept > 0 && !self.dry_run)))
    }
}

impl Run<'_> {
    async fn redrive_all(&mut self, parts: Vec<StreamInfo>) -> anyhow::Result<()> {
        for part in parts {
            (self.stream, self.last_handled) = (part, None);
            self.redrive_part().await?;
        }
        self.delete_finished().await
    }

    async fn redrive_part(&mut self) -> anyhow::Result<()> {
        let newest = self.stream.state.last_seq.0;
        let last = self.options.last.map_or(newest, |last| last.min(newest));
        let (mut next, mut progress_shown) = (self.options.first.max(1), Instant::now());
        while next <= last {
            let Some(message) = self.read_from(next).await?.filter(|message| message.seq.0 <= last) else {
                break;
            };
            let seq = message.seq.0;
            if is_selected(&self.options.filter, message.subject.as_bytes(), &message.header) {
                self.redrive_one(message).await.with_context(|| format!("dead letter {seq}"))?;
            }
            (self.last_handled, next) = (Some(seq), seq + 1);
            if self.awaited.len() == AWAITED_MAX {
                self.delete_finished().await?;
            }
            if progress_shown.elapsed() >= PROGRESS_INTERVAL {
                progress_shown = Instant::now();
                eprintln!("{seq} of {last}: {}", self.summary());
            }
        }
        let is_blocked = self.stream.stable_seq.is_some_and(|stable| stable.0 < last) && next <= last;
        ensure!(!is_blocked, "an open transaction holds back the later dead letters");
        Ok(())
    }

    /// The first message at or after a sequence that the filter may select.
    async fn read_from(&mut self, seq: u64) -> anyhow::Result<Option<StoredMessage>> {
        // Originals are in other streams, so a filter within this stream's subjects can use its index. Headers have none.
        let filter = self.options.filter.as_str();
        let is_own =
            self.stream.config.subjects.iter().any(|own| is_subset(filter.as_bytes(), own.as_bytes()));
        let next_by_subj = if is_own { filter } else { ALL }.to_owned();
        let request = GetRequest { seq, next_by_subj, ..GetRequest::default() };
        tokio::select! {
            biased;
            () = interrupted(&mut self.signals) => bail!("interrupted"),
            found = self.client.call(call::message_get(&self.stream.config.name, &request)) => match found {
                Err(error) if error.has_code(code::NO_MESSAGE_FOUND) => Ok(None),
                found => found.map(Some).with_context(|| format!("read from sequence {seq}")),
            },
        }
    }

    async fn redrive_one(&mut self, message: StoredMessage) -> anyhow::Result<()> {
        let (StoredMessage { seq, header, payload, .. }, stream) = (message, &self.stream.config);
        let Redriven { outcome, awaited, is_on_bus } =
            self.sender.send(&self.stream, seq, &header, payload.into()).await?;
        self.published_to_bus += u64::from(is_on_bus);
        match &outcome {
            Outcome::Sent => self.sent += 1,
            Outcome::Duplicate => self.duplicates += 1,
            Outcome::Skipped(reason) => {
                let remedy = if reason == ORIGINAL_IS_GONE { ", with --republish" } else { "" };
                eprintln!("{}: skipped: {reason}{remedy}", seq.0);
                self.skipped += 1;
                return Ok(());
            }
        }
        let Redrive { dry_run, keep, .. } = *self.options;
        if dry_run {
            if outcome == Outcome::Sent && !self.options.json {
                println!("{} -> {}", seq.0, DeadLetter::parse(&header)?.subject_text());
            }
            ensure!(keep || !stream.deny_delete, "its stream denies deletes, so a redrive needs --keep");
            self.kept += usize::from(awaited.is_some());
        } else if let Some(job) = awaited {
            self.awaited.push_back((stream.name.clone(), seq, job));
        } else if !keep {
            self.sender.delete(&stream.name, seq).await?;
        }
        Ok(())
    }

    /// Deletes the dead letters of the awaited jobs that workers finish, and reports the others.
    async fn delete_finished(&mut self) -> anyhow::Result<()> {
        let mut progressed = Instant::now();
        while let Some((stream, seq, job)) = self.awaited.front() {
            let unfinished = tokio::select! {
                biased;
                () = interrupted(&mut self.signals) => bail!("interrupted"),
                unfinished = self.sender.wait_for_worker(job, progressed + WORKER_PATIENCE) => unfinished?,
            };
            if let Some(reason) = unfinished {
                eprintln!("{} of {stream}: kept: {reason}", seq.0);
                self.kept += 1;
            } else {
                self.sender.delete(stream, *seq).await.with_context(|| format!("dead letter {}", seq.0))?;
                progressed = Instant::now();
            }
            self.awaited.pop_front();
        }
        Ok(())
    }

    /// What `--json` prints.
    fn document(&self, unavailable_partitions: &[String]) -> Value {
        json!({
            "dry_run": self.options.dry_run,
            "redriven": self.sent,
            "already_redriven": self.duplicates,
            "skipped": self.skipped,
            "kept": self.kept + self.awaited.len(),
            "published_to_bus": self.published_to_bus,
            "unavailable_partitions": unavailable_partitions,
        })
    }

    fn report(&self, has_reached_end: bool) {
        let Redrive { stream, filter, .. } = self.options;
        println!("{}", self.summary());
        if has_reached_end && filter != ALL && self.sent + self.duplicates + self.skipped == 0 {
            println!("No dead letter matches {filter}, by its own subject or by its original subject.");
        }
        self.report_published();
        self.report_kept();
        if self.skipped > 0 {
            println!("Skipped dead letters stay in their stream. To see them: nats stream view {stream}");
        }
    }

    fn report_published(&self) {
        if self.published_to_bus > 0 {
            let verb = if self.options.dry_run { "would be published" } else { "published" };
            println!(
                "{} of them {verb} to the bus, and not only returned to a trigger.",
                self.published_to_bus
            );
        }
    }

    fn report_kept(&self) {
        match self.kept + self.awaited.len() {
            0 => {}
            kept if self.options.dry_run => {
                println!("{kept} would be deleted only once workers have finished them.")
            }
            kept => println!(
                "{kept} kept in {}. Run this command again when the workers have finished them, to delete them.",
                self.options.stream
            ),
        }
    }

    fn summary(&self) -> String {
        let verb = if self.options.dry_run { "would be redriven" } else { "redriven" };
        format!("{} {verb}, {} already redriven, {} skipped", self.sent, self.duplicates, self.skipped)
    }
}

/// Cancel safe.
pub(crate) async fn interrupted([interrupt, terminate]: &mut [Signal; 2]) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}
