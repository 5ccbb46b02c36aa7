//! `levee redrive`: returns dead letters to their consumers or their original subjects, and deletes them from their stream.
//!
//! It is an ordinary client that follows [`levee_stream_handle::redrive`]: it reads a dead letter, publishes the message, waits for
//! the PubAck, deletes the dead letter, and only then continues. So it may be stopped at any moment and run again. Only
//! the dead letters whose originals a limit could remove are deleted later, once workers have finished those.

mod bystanders;
pub(crate) mod publisher;

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use levee_client::{Client, Error};
use levee_gateway::over_nats::{CHECK_LETTER, Response};
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::{
    GetRequest, MessageDeleteRequest, StoredMessage, StreamConfig, StreamInfo, call, code,
};
use levee_protocol::ids::StreamName;
use levee_stream_handle::redrive::{self, DeadLetter, Skip, Unfinished};
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use self::bystanders::Bystanders;
use self::publisher::Publisher;
use crate::apply::gateway;
use crate::connection::{AccountConnection, Connection};

const CLIENT_NAME: &str = "levee redrive";
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The wait for workers ends when none has finished the next returned job for this long.
const WORKER_PATIENCE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// With this many awaited jobs, the command waits for workers before it returns more.
const AWAITED_MAX: usize = 5000;

/// Send dead letters back to their consumers or subjects.
#[derive(Debug, clap::Args)]
pub(crate) struct Redrive {
    /// The stream that has the dead letters.
    stream: String,
    #[command(flatten)]
    connection: AccountConnection,
    /// Return each stored original to the consumer that failed on it. Without this, the message is published again, and every
    /// consumer of its subject gets it. The originals of triggers are returned in any case.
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
    /// Returned jobs whose dead letters are deleted when they are done: the letter's stream and sequence, and the check.
    awaited: VecDeque<(String, u64, Call<Returned>)>,
    /// Dead letters that were redriven, and stay because their jobs may be unfinished.
    kept: usize,
    /// A dry run could not ask the server what a redrive would skip.
    is_unchecked: bool,
    /// Whether the user may return originals to a trigger, by the subject of the request. The first request decides.
    may_return: BTreeMap<String, bool>,
    /// Whether the event gateway says which events their triggers would skip. It is false after the first request that it ignores.
    checks_triggers: bool,
    /// Whether the server has responded to a check, so that the user has the permission for it.
    may_check: bool,
    /// Dead letters of triggers that were published, because their originals could not be returned.
    published_to_bus: u64,
    /// When a trigger first had the event of its dead letter still open.
    first_ahead: Option<Instant>,
    published: u64,
    duplicates: u64,
    skipped: u64,
    /// The sequence of the last dead letter that was handled.
    last_handled: Option<u64>,
}

enum Outcome {
    Published,
    Duplicate,
    /// The dead letter stays, for this reason.
    Skipped(String),
}

impl Redrive {
    /// Runs to the end of the range, or until it is interrupted between two dead letters.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("redrive", self.redrive())
    }

    async fn redrive(&self) -> anyhow::Result<()> {
        let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        let connection = Connection::clone(&self.connection);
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
            awaited: VecDeque::new(),
            kept: 0,
            is_unchecked: false,
            may_return: BTreeMap::new(),
            checks_triggers: true,
            may_check: false,
            published_to_bus: 0,
            first_ahead: None,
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
        if result.is_ok() {
            result = run.delete_finished(&mut signals).await;
        }
        println!("{}", run.summary());
        run.report_published();
        run.report_kept();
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
    async fn redrive_all(&mut self, signals: &mut [Signal; 2]) -> anyhow::Result<()> {
        let newest = self.stream.state.last_seq.0;
        let last = self.options.last.map_or(newest, |last| last.min(newest));
        let (mut next, mut progress_shown) = (self.options.first.max(1), Instant::now());
        while next <= last {
            let message = tokio::select! {
                biased;
                () = interrupted(signals) => bail!("interrupted"),
                message = self.read_from(next) => message?,
            };
            let Some(message) = message.filter(|message| message.seq.0 <= last) else { break };
            let seq = message.seq.0;
            let outcome = self.redrive_one(message).await.with_context(|| format!("dead letter {seq}"))?;
            self.record(seq, outcome);
            next = seq + 1;
            if self.awaited.len() == AWAITED_MAX {
                self.delete_finished(signals).await?;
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
            Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
        };
        if letter.trigger().is_some()
            && let Some(reason) = self.check_trigger(seq.0).await?
        {
            return Ok(Outcome::Skipped(reason));
        }
        let origin = self.origin_of(&letter).await?;
        let origin = origin.as_deref();
        let Redrive { failed_consumer, dry_run, keep, .. } = *self.options;
        let failed_consumer = failed_consumer || letter.prefers_return();
        let awaits_worker = failed_consumer && !keep && origin.is_none_or(redrive::may_remove_unfinished);
        let check = letter.check_call(origin, awaits_worker);
        let call = if dry_run { check.clone() } else { letter.return_call(origin, awaits_worker) };
        let returned = match call.filter(|_| failed_consumer) {
            Some(call) if letter.prefers_return() => self.return_to_trigger(&letter, call).await?,
            Some(call) => Some(self.return_original(call).await?),
            None => None,
        };
        let check = check.filter(|_| awaits_worker && returned.is_some());
        let outcome = match returned {
            Some(outcome) => outcome,
            None => {
                let id = redrive::message_id(&self.stream.config.name, self.stream.created, seq);
                let outcome = self.publish(&letter, origin, &id, payload.into()).await?;
                self.published_to_bus +=
                    u64::from(letter.trigger().is_some() && matches!(outcome, Outcome::Published));
                outcome
            }
        };
        if dry_run && matches!(outcome, Outcome::Published) {
            println!("{} -> {}", seq.0, letter.subject_text());
        }
        if keep || matches!(outcome, Outcome::Skipped(_)) {
            return Ok(outcome);
        }
        let stream = &self.stream.config;
        if dry_run {
            ensure!(!stream.deny_delete, "its stream denies deletes, so a redrive needs --keep");
            self.kept += usize::from(check.is_some());
        } else if let Some(check) = check {
            self.awaited.push_back((stream.name.clone(), seq.0, check));
        } else if let Err(error) = self.delete(&stream.name, seq.0).await {
            // The summary counts every message that was published.
            self.count(&outcome);
            return Err(error).context("its message was sent back, but it could not be deleted");
        }
        Ok(outcome)
    }

    /// Why the trigger of this dead letter would skip its event, which would then be lost with the letter.
    async fn check_trigger(&mut self, seq: u64) -> anyhow::Result<Option<String>> {
        if !self.checks_triggers {
            return Ok(None);
        }
        let letter = json!({"stream": self.stream.config.name, "seq": seq});
        // A denied request gets no response. An empty one runs no transform, and so tells that from a slow check.
        let mut response = Ok(None);
        if !self.may_check {
            response = gateway::send(&self.client, "GET", CHECK_LETTER, &json!({})).await;
            self.may_check = response.is_ok();
        }
        if self.may_check {
            let checked = gateway::send(&self.client, "GET", CHECK_LETTER, &letter).await;
            response = Ok(checked.context("check its trigger")?);
        }
        // A redrive does not need the gateway, a recent server, or the permission for this request.
        let cause = match response {
            Ok(None) => "this server has no event gateway".to_owned(),
            Ok(Some(Response { status: 404, .. })) => "the server is of an earlier release".to_owned(),
            Ok(response) => {
                let reason = gateway::accepted(response).context("check its trigger")?;
                return Ok(reason.as_str().map(str::to_owned));
            }
            Err(error) => format!("{error:#}"),
        };
        self.checks_triggers = false;
        let warning = format!(
            "A dead letter that its trigger's filters no longer match is deleted without a delivery. That was not checked: {cause}"
        );
        self.bystanders.warn(warning, "Redrive anyway?").await?;
        Ok(None)
    }

    async fn delete(&self, stream: &str, seq: u64) -> Result<(), Error> {
        let request = MessageDeleteRequest { seq, ..MessageDeleteRequest::default() };
        self.client.call(call::message_delete(stream, &request)).await.map(drop)
    }

    /// Deletes the dead letters of the awaited jobs that workers finish, and reports the others.
    async fn delete_finished(&mut self, signals: &mut [Signal; 2]) -> anyhow::Result<()> {
        let mut progressed = Instant::now();
        while let Some((stream, seq, check)) = self.awaited.front() {
            let checked = tokio::select! {
                biased;
                () = interrupted(signals) => bail!("interrupted"),
                checked = self.client.call(check.clone()) => checked,
            };
            // Without a response, each of the other checks would time out too.
            if checked.as_ref().is_err_and(|error| error.api().is_none()) {
                return checked.map(drop).context("check whether a returned job is done");
            }
            match Unfinished::after_check(checked) {
                Some(Unfinished::Pending) if progressed.elapsed() < WORKER_PATIENCE => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                Some(reason) => {
                    eprintln!("{seq} of {stream}: kept: {reason}");
                    self.kept += 1;
                }
                None => {
                    self.delete(stream, *seq).await.with_context(|| format!("delete dead letter {seq}"))?;
                    progressed = Instant::now();
                }
            }
            self.awaited.pop_front();
        }
        Ok(())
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
                "{kept} kept in {}. Run this command again when the workers have finished them, to delete them. A cluster \
                 below feature level 6 delivers them once more instead.",
                self.options.stream
            ),
        }
    }

    /// `None` if the letter has to be published instead.
    async fn return_to_trigger(
        &mut self,
        letter: &DeadLetter<'_>,
        call: Call<Returned>,
    ) -> anyhow::Result<Option<Outcome>> {
        let subject = call.target.subject();
        if self.may_return.get(&subject) == Some(&false) {
            return Ok(None);
        }
        let error = loop {
            let response = self.client.call(call.clone()).await;
            let is_answered = !response.as_ref().is_err_and(Error::is_unanswered);
            self.may_return.entry(subject.clone()).or_insert(is_answered);
            match response {
                Ok(returned) if letter.is_ahead(returned) => {}
                Ok(Returned { duplicate: false, .. }) => return Ok(Some(Outcome::Published)),
                Ok(_) => return Ok(Some(Outcome::Duplicate)),
                Err(error) => break error,
            }
            if self.first_ahead.get_or_insert_with(Instant::now).elapsed() >= WORKER_PATIENCE {
                return Ok(Some(Outcome::Skipped(redrive::STILL_WITH_TRIGGER.to_owned())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        // A denied request gets no response, and the permission to publish is enough for a redrive.
        if !self.may_return[&subject] {
            eprintln!("warning: no response from {subject}, so that trigger's dead letters are published");
        } else if error.api().and_then(|it| redrive::skip_after_return(it.err_code, "")).is_none() {
            return Err(error).context("return its original");
        }
        Ok(None)
    }

    async fn return_original(&mut self, call: Call<Returned>) -> anyhow::Result<Outcome> {
        if self.is_unchecked {
            return Ok(Outcome::Published);
        }
        let error = match self.client.call(call).await {
            Ok(Returned { duplicate: false, .. }) => return Ok(Outcome::Published),
            Ok(Returned { duplicate: true, .. }) => return Ok(Outcome::Duplicate),
            Err(error) => error,
        };
        let is_unknown = error.has_code(code::INVALID_JSON);
        if self.options.dry_run && (is_unknown || error.is_unanswered()) {
            return Ok(self.continue_unchecked());
        }
        ensure!(!is_unknown, "--failed-consumer needs a later release on the servers");
        if let Some(reason) =
            error.api().and_then(|it| redrive::skip_after_return(it.err_code, &it.description))
        {
            return Ok(Outcome::Skipped(reason.to_owned()));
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
                let info = info.with_context(|| format!("get the info of consumer {consumer}"))?;
                if let Some(reason) =
                    info.map_or_else(|| Some(reason.to_string()), |info| letter.skip_for(&info))
                {
                    return Ok(Outcome::Skipped(reason));
                }
            }
            self.bystanders.check(letter, origin).await?;
        }
        if !self.publisher.can_send(letter.subject(), &letter.header(id, None))? {
            let reason = "its subject or headers are not UTF-8, so it needs a nats:// or tls:// server";
            return Ok(Outcome::Skipped(reason.to_owned()));
        }
        if self.options.dry_run {
            return self.predict_publish(letter, origin).await;
        }
        for expected in redrive::expected_streams(origin) {
            let header = letter.header(id, expected.as_ref());
            let error = match self.publisher.publish(letter.subject(), header, payload.clone()).await {
                Ok(None) => return Ok(Outcome::Published),
                Ok(Some((stream, seq))) if origin.is_none_or(redrive::may_remove_unfinished) => {
                    return Ok(self.confirm_copy(&stream, seq).await);
                }
                Ok(Some(_)) => return Ok(Outcome::Duplicate),
                Err(error) => error,
            };
            match self.skip_reason(letter, &error).await? {
                Some(Skip::OtherStream(_)) => {}
                Some(reason) => return Ok(Outcome::Skipped(reason.to_string())),
                None => return Err(error.context(format!("publish to {}", letter.subject_text()))),
            }
        }
        Ok(Outcome::Skipped(Skip::OtherStream(letter.subject_text()).to_string()))
    }

    async fn predict_publish(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: Option<&StreamConfig>,
    ) -> anyhow::Result<Outcome> {
        if self.is_unchecked {
            return Ok(Outcome::Published);
        }
        let subject = letter.subject_text();
        let streams = match self.streams_of(&subject).await {
            Err(error) if error.downcast_ref().is_some_and(Error::is_unanswered) => {
                return Ok(self.continue_unchecked());
            }
            streams => streams?,
        };
        let reason = match origin {
            _ if streams.is_empty() => Skip::NoStream(subject),
            Some(origin) if !streams.iter().any(|name| origin.is_named(name)) => Skip::OtherStream(subject),
            Some(origin) if origin.sealed => bail!("stream {} is sealed", origin.name),
            _ => return Ok(Outcome::Published),
        };
        Ok(Outcome::Skipped(reason.to_string()))
    }

    /// A dry run also works with earlier servers, and for a user who may only read. A denied request gets no response.
    fn continue_unchecked(&mut self) -> Outcome {
        eprintln!(
            "warning: the server did not check the next dead letters, so a redrive may skip some of them"
        );
        self.is_unchecked = true;
        Outcome::Published
    }

    async fn streams_of(&self, subject: &str) -> anyhow::Result<Vec<String>> {
        self.client.stream_names(Some(subject)).await.with_context(|| format!("find the stream of {subject}"))
    }

    /// A stream remembers the id of a message that its limits have removed, so a duplicate does not prove that there is a copy.
    async fn confirm_copy(&self, stream: &str, seq: u64) -> Outcome {
        let request = GetRequest { seq, ..GetRequest::default() };
        match self.client.find(call::message_get(stream, &request)).await {
            Ok(Some(_)) => Outcome::Duplicate,
            Ok(None) => Outcome::Skipped(redrive::COPY_IS_GONE.to_owned()),
            // The user may lack the permission, which a redrive does not need otherwise.
            Err(error) => Outcome::Skipped(format!("its earlier copy cannot be read: {error}")),
        }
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
                let streams = self.streams_of(&subject).await?;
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
        }
    }

    fn count(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Published => self.published += 1,
            Outcome::Duplicate => self.duplicates += 1,
            Outcome::Skipped(_) => self.skipped += 1,
        }
    }

    fn summary(&self) -> String {
        let verb = if self.options.dry_run { "would be redriven" } else { "redriven" };
        let Self { published, duplicates, skipped, .. } = self;
        format!("{published} {verb}, {duplicates} already redriven, {skipped} skipped")
    }
}

/// Cancel safe.
pub(crate) async fn interrupted([interrupt, terminate]: &mut [Signal; 2]) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}
