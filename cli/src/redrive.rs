//! `levee redrive`: republishes dead letters to their original subjects, and deletes them from their stream.
//!
//! It is an ordinary client: it reads a dead letter, publishes the message, waits for the ack, deletes the
//! dead letter, and only then continues. So it may be stopped at any moment and rerun: a dead letter that was
//! published but not deleted has the same message id the second time, and is deduplicated within its stream's
//! duplicate window. A dead letter is left in place if that stream would ack the message without keeping it,
//! or if another stream would capture it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use async_nats::HeaderMap;
use async_nats::jetstream::context::{
    ConsumerInfoErrorKind, GetStreamByNameErrorKind, GetStreamErrorKind, PublishError, PublishErrorKind,
};
use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::stream::{LastRawMessageErrorKind, RetentionPolicy, Stream};
use async_nats::jetstream::{self, Context, ErrorCode};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::connection::Connection;

/// The header with the message's original subject.
const ORIGIN: &str = "Levee-Dead-Subject";
const ORIGIN_STREAM: &str = "Levee-Dead-Stream";
/// The header with the consumer that dead-lettered the message.
const CONSUMER: &str = "Levee-Dead-Consumer";
/// The header of a trigger's dead letter. No other trigger takes such a message.
const TRIGGER: &str = "Levee-Trigger";
/// Prefixes of the headers that the dead letter adds to the original message.
const NOT_KEPT: [&str; 2] = ["levee-dead-", "nats-"];
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Publish dead letters back to the subjects they came from.
#[derive(Debug, clap::Args)]
pub(crate) struct Redrive {
    /// The stream that has the dead letters.
    stream: String,
    #[command(flatten)]
    connection: Connection,
    /// Only letters on subjects that match.
    #[arg(long, default_value = ">")]
    filter: String,
    /// First sequence in the stream of dead letters.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Last sequence. Letters that are stored after the start are left alone in any case.
    #[arg(long)]
    last: Option<u64>,
    /// Leave the letters where they are. Then a second run publishes them again once the duplicate window is over.
    #[arg(long)]
    keep: bool,
    /// Print what would be published, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Counts of the dead letters handled so far.
#[derive(Debug, Default)]
struct RedriveCounts {
    published: u64,
    duplicates: u64,
    skipped: u64,
    last: u64,
}

impl Redrive {
    /// Runs to the end of the range, or until it is interrupted between two letters.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("redrive", self.redrive())
    }

    async fn redrive(&self) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let connection = self.connection.without_selected_context();
        let js = connection.jetstream(connection.connect("levee redrive").await?)?;
        let stream = js.get_stream(&self.stream).await.with_context(|| format!("stream {}", self.stream))?;
        let mut tally = RedriveCounts::default();
        let done = self.walk(&js, &stream, &mut tally, [&mut interrupt, &mut terminate]).await;
        println!("{}", self.summary(&tally));
        if tally.skipped > 0 {
            println!("what was left alone is still there: nats stream view {}", self.stream);
        }
        let Err(error) = done else { return Ok(()) };
        Err(error.context(format!("stopped behind sequence {}; the same command goes on there", tally.last)))
    }

    async fn walk(
        &self,
        js: &Context,
        stream: &Stream,
        tally: &mut RedriveCounts,
        signals: [&mut Signal; 2],
    ) -> anyhow::Result<()> {
        let info = stream.cached_info();
        let newest = info.state.last_sequence;
        let last = self.last.map_or(newest, |last| last.min(newest));
        // A stream that is created again under the same name has letters of its own.
        let origin = format!("levee.redrive.{}.{}", self.stream, info.created.unix_timestamp_nanos());
        let [interrupt, terminate] = signals;
        let mut told = Instant::now();
        let mut origins = Origins::default();
        let mut next = self.first.max(1);
        while next <= last {
            let letter = tokio::select! {
                biased;
                _ = interrupt.recv() => bail!("interrupted"),
                _ = terminate.recv() => bail!("interrupted"),
                letter = stream.get_first_raw_message_by_subject(&self.filter, next) => letter,
            };
            let letter = match letter {
                Ok(letter) => letter,
                Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => break,
                Err(error) => return Err(error).with_context(|| format!("read from sequence {next}")),
            };
            if letter.sequence > last {
                break;
            }
            let sequence = letter.sequence;
            let context = || format!("letter {sequence}");
            let home = origins.of(js, &letter.headers).await.with_context(context)?;
            let left = self.one(js, (stream, home), letter, &origin, tally).await.with_context(context)?;
            if let Some(why) = left {
                eprintln!("{sequence}: left alone, {why}");
                tally.skipped += 1;
            }
            tally.last = sequence;
            next = sequence + 1;
            if told.elapsed() >= PROGRESS_INTERVAL {
                told = Instant::now();
                eprintln!("{sequence} of {last}: {}", self.summary(tally));
            }
        }
        Ok(())
    }

    /// Redrives a dead letter to `home`, its original stream. Returns the reason if it is skipped.
    async fn one(
        &self,
        js: &Context,
        (stream, home): (&Stream, Option<&Stream>),
        letter: StreamMessage,
        origin: &str,
        tally: &mut RedriveCounts,
    ) -> anyhow::Result<Option<String>> {
        if let Some(home) = home
            && let Some(consumer) = missing_consumer(home, &letter.headers).await?
        {
            return Ok(Some(match letter.headers.get(TRIGGER) {
                Some(_) => {
                    format!("only its trigger would take it, and consumer '{consumer}' does not exist")
                }
                None => format!("its stream would not keep it without consumer '{consumer}'"),
            }));
        }
        let Some(subject) = letter.headers.get(ORIGIN).map(|subject| subject.as_str().to_owned()) else {
            return Ok(Some(format!("it has no {ORIGIN}")));
        };
        if self.dry_run {
            println!("{} -> {subject}", letter.sequence);
            tally.published += 1;
            return Ok(None);
        }
        let mut headers = original_headers(&letter.headers);
        headers.insert("Nats-Msg-Id", format!("{origin}.{}", letter.sequence));
        if let Some(home) = home {
            // Its subject there may have been made by a transform, or be that of a stream from which it was copied.
            headers.insert("Nats-Expected-Stream", home.cached_info().config.name.as_str());
        }
        let ack = js.publish_with_headers(subject.clone(), headers, letter.payload).await?.await;
        let ack = match ack {
            Ok(ack) => ack,
            Err(error) => match skip_reason(js, &subject, &error).await? {
                Some(why) => return Ok(Some(why)),
                None => return Err(error).with_context(|| format!("publish to {subject}")),
            },
        };
        if ack.duplicate {
            tally.duplicates += 1;
        } else {
            tally.published += 1;
        }
        if !self.keep {
            stream.delete_message(letter.sequence).await.context("delete it")?;
        }
        Ok(None)
    }

    fn summary(&self, tally: &RedriveCounts) -> String {
        let verb = if self.dry_run { "would be redriven" } else { "redriven" };
        format!(
            "{} {verb}, {} were there already, {} left alone",
            tally.published, tally.duplicates, tally.skipped
        )
    }
}

/// The streams that dead letters came from, if they still exist.
#[derive(Default)]
struct Origins(BTreeMap<String, Option<Stream>>);

impl Origins {
    async fn of(&mut self, js: &Context, letter: &HeaderMap) -> anyhow::Result<Option<&Stream>> {
        let Some(name) = letter.get(ORIGIN_STREAM) else { return Ok(None) };
        let stream = match self.0.entry(name.as_str().to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let stream = existing(js, new.key()).await?;
                new.insert(stream)
            }
        };
        Ok(stream.as_ref())
    }
}

async fn existing(js: &Context, name: &str) -> anyhow::Result<Option<Stream>> {
    let is_missing = |kind: GetStreamErrorKind| match kind {
        GetStreamErrorKind::JetStream(error) => error.error_code() == ErrorCode::STREAM_NOT_FOUND,
        _ => false,
    };
    match js.get_stream(name).await {
        Ok(stream) => Ok(Some(stream)),
        // Another one may capture its subjects by now.
        Err(error) if is_missing(error.kind()) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("get the info of stream {name}")),
    }
}

/// The consumer that dead-lettered a message, if it was deleted and the message needs it: a stream with
/// interest retention would ack the message without keeping it, and other triggers skip it.
async fn missing_consumer(home: &Stream, letter: &HeaderMap) -> anyhow::Result<Option<String>> {
    let keeps_for_consumers = home.cached_info().config.retention == RetentionPolicy::Interest;
    let is_needed = keeps_for_consumers || letter.get(TRIGGER).is_some();
    let Some(consumer) = letter.get(CONSUMER).filter(|_| is_needed) else { return Ok(None) };
    let consumer = consumer.as_str();
    match home.consumer_info(consumer).await {
        Ok(_) => Ok(None),
        Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => Ok(Some(consumer.to_owned())),
        Err(error) => Err(error).with_context(|| format!("get the info of consumer {consumer}")),
    }
}

/// The reason why this dead letter can't be redriven, if the error is specific to it. Other errors may affect
/// all of them.
async fn skip_reason(js: &Context, subject: &str, error: &PublishError) -> anyhow::Result<Option<String>> {
    if is_meant_for_another(error) {
        return Ok(Some(format!("another stream than its own captures '{subject}'")));
    }
    if error.kind() != PublishErrorKind::StreamNotFound {
        return Ok(None);
    }
    // A stream that has no leader at the moment does not answer either.
    match js.stream_by_subject(subject).await {
        Ok(_) => Ok(None),
        Err(error) if error.kind() == GetStreamByNameErrorKind::NotFound => {
            Ok(Some(format!("no stream captures '{subject}'")))
        }
        Err(error) => Err(error).with_context(|| format!("find the stream of {subject}")),
    }
}

/// Whether a stream rejected a message because it expects another stream.
fn is_meant_for_another(error: &PublishError) -> bool {
    let said = std::error::Error::source(error).and_then(|source| source.downcast_ref::<jetstream::Error>());
    said.is_some_and(|said| said.error_code() == ErrorCode::STREAM_NOT_MATCH)
}

/// The message's original headers.
fn original_headers(letter: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, values) in letter.iter() {
        let text = name.to_string();
        let is_ours = NOT_KEPT.iter().any(|prefix| text.to_ascii_lowercase().starts_with(prefix));
        for value in values.iter().filter(|_| !is_ours) {
            headers.append(name.clone(), value.clone());
        }
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stream_that_is_not_the_right_one_makes_a_letter_stay() {
        for (code, stays) in [(10060, true), (10071, false)] {
            let said = serde_json::json!({ "code": 400, "err_code": code, "description": "no" });
            let said: jetstream::Error = serde_json::from_value(said).unwrap();

            let error = PublishError::with_source(PublishErrorKind::Other, said);

            assert_eq!(is_meant_for_another(&error), stays, "{code}");
        }
        assert!(!is_meant_for_another(&PublishError::new(PublishErrorKind::TimedOut)));
    }

    #[test]
    fn a_message_goes_back_with_the_headers_it_had() {
        let mut letter = HeaderMap::new();
        letter.append("Trace", "a");
        letter.append("Trace", "b");
        letter.insert("Levee-Dead-Subject", "orders.1");
        letter.insert("Levee-Dead-Nats-Msg-Id", "mine");
        letter.insert("Nats-Msg-Id", "levee.dead.x");

        let headers = original_headers(&letter);

        let traces: Vec<&str> = headers.get_all("Trace").map(|value| value.as_str()).collect();
        assert_eq!((headers.len(), traces), (1, vec!["a", "b"]));
    }
}
