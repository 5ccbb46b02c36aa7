//! `levee redrive`: returns dead letters to their consumers or their original subjects, and deletes them from their stream.
//!
//! It is an ordinary client that follows [`levee_stream_handle::redrive`]: it reads a dead letter, publishes the message, waits for
//! the PubAck, deletes the dead letter, and only then continues. So it may be stopped at any moment and run again.

mod bystanders;
mod publisher;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use levee_client::{Client, Error};
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::{
    GetRequest, MessageDeleteRequest, StoredMessage, StreamConfig, StreamInfo, call, code,
};
use levee_protocol::ids::StreamName;
use levee_stream_handle::redrive::{self, DeadLetter, Skip};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use self::bystanders::Bystanders;
use self::publisher::Publisher;
use crate::connection::Connection;

const CLIENT_NAME: &str = "levee redrive";
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Send dead letters back to their consumers or subjects.
#[derive(Debug, clap::Args)]
pub(crate) struct Redrive {
    /// The stream that has the dead letters.
    stream: String,
    #[command(flatten)]
    connection: Connection,
    /// Return each stored original to the consumer that failed on it. Without this, the message is published again, and every
    /// consumer of its subject gets it.
    #[arg(long)]
    failed_consumer: bool,
    /// Do not ask before publishing a message that other consumers get too.
    #[arg(long, short)]
    yes: bool,
    /// Only dead letters on subjects that match.
    #[arg(long, default_value = ">")]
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
}

/// One run of the command.
struct Run<'a> {
    options: &'a Redrive,
    client: Client,
    publisher: Publisher,
    bystanders: Bystanders,
    /// The stream of dead letters, or its current partition, when the run began.
    stream: StreamInfo,
    /// The streams that dead letters came from. `None` if a stream no longer exists.
    origins: BTreeMap<StreamName, Option<Arc<StreamConfig>>>,
    published: u64,
    duplicates: u64,
    skipped: u64,
    /// The sequence of the last dead letter that was handled.
    last_handled: Option<u64>,
}

enum Outcome {
    Published,
    Duplicate,
    Skipped(Skip),
    /// The failed consumer cannot get the original, for this reason.
    NotReturned(String),
    /// Only a connection without WebSocket can send the message unchanged.
    NeedsTcp,
}

impl Redrive {
    /// Runs to the end of the range, or until it is interrupted between two dead letters.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("redrive", self.redrive())
    }

    async fn redrive(&self) -> anyhow::Result<()> {
        let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        let connection = self.connection.clone();
        let client = connection.client(CLIENT_NAME).await?;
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
        let mut run = Run {
            options: self,
            stream,
            publisher: Publisher::new(client.clone(), connection),
            bystanders: Bystanders::new(client.clone(), !self.yes && !self.dry_run),
            client,
            origins: BTreeMap::new(),
            published: 0,
            duplicates: 0,
            skipped: 0,
            last_handled: None,
        };
        let mut result = Ok(());
        for part in parts {
            (run.stream, run.last_handled) = (part, None);
            result = run.redrive_all(&mut signals).await;
            if result.is_err() {
                break;
            }
        }
        println!("{}", run.summary());
        if run.skipped > 0 {
            println!(
                "Skipped dead letters stay in their stream. To see them: nats stream view {}",
                self.stream
            );
        }
        let name = &run.stream.config.name;
        let place = if *name == self.stream { String::new() } else { format!(" of {name}") };
        result.with_context(|| match run.last_handled {
            Some(seq) => format!("stopped after sequence {seq}{place}; run the command again to continue"),
            None => format!("stopped at the first dead letter{place}; run the command again to continue"),
        })?;
        ensure!(
            unreached.is_empty(),
            "these partitions are unavailable, so run the command again later: {}",
            unreached.join(", ")
        );
        Ok(())
    }
}

impl Run<'_> {
    async fn redrive_all(&mut self, [interrupt, terminate]: &mut [Signal; 2]) -> anyhow::Result<()> {
        let newest = self.stream.state.last_seq.0;
        let last = self.options.last.map_or(newest, |last| last.min(newest));
        let (mut next, mut progress_shown) = (self.options.first.max(1), Instant::now());
        while next <= last {
            let message = tokio::select! {
                biased;
                _ = interrupt.recv() => bail!("interrupted"),
                _ = terminate.recv() => bail!("interrupted"),
                message = self.read_from(next) => message?,
            };
            let Some(message) = message.filter(|message| message.seq.0 <= last) else { break };
            let seq = message.seq.0;
            let outcome = self.redrive_one(message).await.with_context(|| format!("dead letter {seq}"))?;
            self.record(seq, outcome);
            next = seq + 1;
            if progress_shown.elapsed() >= PROGRESS_INTERVAL {
                progress_shown = Instant::now();
                eprintln!("{seq} of {last}: {}", self.summary());
            }
        }
        let is_blocked = self.stream.stable_seq.is_some_and(|stable| stable.0 < last) && next <= last;
        ensure!(!is_blocked, "an open transaction holds back the later dead letters");
        Ok(())
    }

    /// The first selected message at or after a sequence.
    async fn read_from(&self, seq: u64) -> anyhow::Result<Option<StoredMessage>> {
        let request = GetRequest { seq, next_by_subj: self.options.filter.clone(), ..GetRequest::default() };
        match self.client.call(call::message_get(&self.stream.config.name, &request)).await {
            Err(error) if error.has_code(code::NO_MESSAGE_FOUND) => Ok(None),
            message => message.map(Some).with_context(|| format!("read from sequence {seq}")),
        }
    }

    async fn redrive_one(&mut self, message: StoredMessage) -> anyhow::Result<Outcome> {
        let StoredMessage { seq, header, payload, .. } = message;
        let letter = match DeadLetter::parse(&header) {
            Ok(letter) => letter,
            Err(reason) => return Ok(Outcome::Skipped(reason)),
        };
        let origin = self.origin_of(&letter).await?;
        let origin = origin.as_deref();
        let outcome = match letter.return_call(origin).filter(|_| self.options.failed_consumer) {
            Some(call) => self.return_original(call).await?,
            None => {
                let id = redrive::message_id(&self.stream.config.name, self.stream.created, seq);
                self.publish(&letter, origin, &id, payload.into()).await?
            }
        };
        let is_redriven = matches!(outcome, Outcome::Published | Outcome::Duplicate);
        if is_redriven && self.options.dry_run {
            println!("{} -> {}", seq.0, letter.subject_text());
        } else if is_redriven && !self.options.keep {
            let request = MessageDeleteRequest { seq: seq.0, ..MessageDeleteRequest::default() };
            if let Err(error) =
                self.client.call(call::message_delete(&self.stream.config.name, &request)).await
            {
                // The summary counts every message that was published.
                self.count(&outcome);
                return Err(error).context("its message was sent back, but it could not be deleted");
            }
        }
        Ok(outcome)
    }

    async fn return_original(&self, call: Call<Returned>) -> anyhow::Result<Outcome> {
        if self.options.dry_run {
            return Ok(Outcome::Published);
        }
        let error = match self.client.call(call).await {
            Ok(Returned { duplicate: false }) => return Ok(Outcome::Published),
            Ok(Returned { duplicate: true }) => return Ok(Outcome::Duplicate),
            Err(error) => error,
        };
        ensure!(
            !error.has_code(code::INVALID_JSON),
            "--failed-consumer needs a later release on the servers"
        );
        if let Some(reason) =
            error.api().and_then(|it| redrive::skip_after_return(it.err_code, &it.description))
        {
            return Ok(Outcome::NotReturned(reason.to_owned()));
        }
        Err(error).context("return its original")
    }

    async fn publish(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: Option<&StreamConfig>,
        id: &str,
        payload: Bytes,
    ) -> anyhow::Result<Outcome> {
        if let Some(origin) = origin {
            if let Some((consumer, reason)) = letter.required_consumer(origin.retention) {
                let info = self.client.find(call::consumer_info(&origin.name, consumer.as_str())).await;
                if info.with_context(|| format!("get the info of consumer {consumer}"))?.is_none() {
                    return Ok(Outcome::Skipped(reason));
                }
            }
            self.bystanders.check(letter, origin).await?;
        }
        if self.options.dry_run {
            return Ok(Outcome::Published);
        }
        for expected in redrive::expected_streams(origin) {
            let header = letter.header(id, expected.as_ref());
            let error = match self.publisher.publish(letter.subject(), header, payload.clone()).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            match self.skip_reason(letter, &error).await? {
                Some(Skip::OtherStream(_)) => {}
                Some(reason) => return Ok(Outcome::Skipped(reason)),
                None => return Err(error.context(format!("publish to {}", letter.subject_text()))),
            }
        }
        Ok(Outcome::Skipped(Skip::OtherStream(letter.subject_text())))
    }

    /// The stream that a dead letter came from, if it still exists. Otherwise another stream may capture
    /// its subjects by now.
    async fn origin_of(&mut self, letter: &DeadLetter<'_>) -> anyhow::Result<Option<Arc<StreamConfig>>> {
        let Some(name) = letter.origin() else { return Ok(None) };
        if !self.origins.contains_key(&name) {
            let info = self.client.find(call::stream_info(name.as_str())).await;
            let info = info.with_context(|| format!("get the info of stream {name}"))?;
            self.origins.insert(name.clone(), info.map(|info| Arc::new(info.config)));
        }
        Ok(self.origins[&name].clone())
    }

    /// Why this dead letter can't be redriven, if the error is specific to it.
    async fn skip_reason(
        &self,
        letter: &DeadLetter<'_>,
        error: &anyhow::Error,
    ) -> anyhow::Result<Option<Skip>> {
        match error.downcast_ref::<Error>() {
            Some(Error::Api(rejection)) => Ok(letter.skip_after(rejection.err_code)),
            // A stream that has no leader at the moment does not respond either.
            Some(Error::NoStream) => {
                let subject = letter.subject_text();
                let streams = self.client.stream_names(Some(&subject)).await;
                let streams = streams.with_context(|| format!("find the stream of {subject}"))?;
                Ok(streams.is_empty().then_some(Skip::NoStream(subject)))
            }
            _ => Ok(None),
        }
    }

    fn record(&mut self, seq: u64, outcome: Outcome) {
        self.count(&outcome);
        self.last_handled = Some(seq);
        match outcome {
            Outcome::Published | Outcome::Duplicate => {}
            Outcome::Skipped(reason) => eprintln!("{seq}: skipped: {reason}"),
            Outcome::NotReturned(reason) => eprintln!("{seq}: skipped: {reason}"),
            Outcome::NeedsTcp => eprintln!(
                "{seq}: skipped: its subject or headers are not UTF-8, so it needs a nats:// or tls:// server"
            ),
        }
    }

    fn count(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Published => self.published += 1,
            Outcome::Duplicate => self.duplicates += 1,
            Outcome::Skipped(_) | Outcome::NotReturned(_) | Outcome::NeedsTcp => self.skipped += 1,
        }
    }

    fn summary(&self) -> String {
        let verb = if self.options.dry_run { "would be redriven" } else { "redriven" };
        let Self { published, duplicates, skipped, .. } = self;
        format!("{published} {verb}, {duplicates} already redriven, {skipped} skipped")
    }
}
