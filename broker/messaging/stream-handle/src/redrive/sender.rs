//! Takes the steps of a redrive for one dead letter at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::call::{self, Call};
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::{
    MessageDeleteRequest, MessageSelector, NamesRequest, StreamConfig, StreamInfo, code,
};
use levee_protocol::ids::{Seq, StreamName};
use levee_runtime::clock;
use tokio::time::Instant;

use super::{DeadLetter, ID_PREFIX, Return, Skip, Unfinished, may_remove_unfinished, skip_after_return};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the configuration of an original stream is used. Its limits decide whether a dead letter may be deleted.
const ORIGIN_AGE_MAX: Duration = Duration::from_secs(1);

/// Where a dead letter goes. A trigger's original is returned in either case.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Destination {
    /// A copy is published, which every consumer of its subject gets.
    Subject,
    /// The consumer that failed delivers the stored original again.
    #[default]
    FailedConsumer,
}

/// The requests of a redrive, as its user sends them.
pub trait Access {
    /// Why a request failed.
    type Error;

    /// JetStream's error code, if that is the cause of an error, and the cause in words.
    fn cause(error: &Self::Error) -> (Option<u16>, String);

    /// The size limit of a message with its headers.
    fn max_payload(&self) -> usize;

    /// Sends a management request. `step` says what it is for.
    fn call<R>(&self, call: Call<R>, step: &str) -> impl Future<Output = Result<R, Self::Error>>;

    /// Why the trigger of this dead letter would skip its event, which would then be lost with the letter.
    fn check_trigger(
        &mut self,
        stream: &str,
        seq: Seq,
    ) -> impl Future<Output = Result<Option<String>, Self::Error>>;

    /// `None` if the return is optional, and the user may not request it.
    fn send_return(&mut self, job: &Return) -> impl Future<Output = Result<Option<Returned>, Self::Error>>;

    /// Publishes to the letter's subject, and waits for the PubAck.
    fn publish(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: Option<&StreamConfig>,
        header: Vec<u8>,
        payload: Bytes,
    ) -> impl Future<Output = Result<Published<Self::Error>, Self::Error>>;
}

/// The result of a publish.
pub enum Published<E> {
    /// A stream has stored the message.
    Stored,
    /// The earlier copy has this stream and sequence.
    Duplicate(String, Seq),
    /// No stream has responded. This is the error if one captures the subject.
    NoResponders(E),
    /// It was not sent.
    Skipped(Skip),
}

/// What became of a dead letter.
#[derive(Debug, Eq, PartialEq)]
pub enum Outcome {
    /// It has reached its destination.
    Sent,
    /// The destination had it already.
    Duplicate,
    /// It stays in its stream, for this reason. The redrive continues with the next one.
    Skipped(String),
}

/// What was done with one dead letter.
pub struct Redriven {
    /// Whether it was sent back.
    pub outcome: Outcome,
    /// Set if the letter must stay until [a worker has finished](Sender::wait_for_worker) this job.
    pub awaited: Option<Return>,
    /// Whether a trigger's letter went to all readers of its bus, because the original could not be returned.
    pub is_on_bus: bool,
}

impl From<Outcome> for Redriven {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, awaited: None, is_on_bus: false }
    }
}

/// Sends the dead letters of one redrive back.
pub struct Sender<A> {
    access: A,
    to: Destination,
    /// Whether the dead letters are deleted afterward.
    deletes: bool,
    /// How long the whole redrive waits for triggers that still have the events of their dead letters.
    patience: Duration,
    first_ahead: Option<Instant>,
    /// The streams that dead letters came from, with the time of each request. `None` if a stream does not exist.
    origins: BTreeMap<StreamName, (Instant, Option<Arc<StreamConfig>>)>,
}

impl<A: Access> Sender<A> {
    /// `deletes` says whether the dead letters are deleted afterward. `patience` bounds the wait for triggers.
    pub const fn new(access: A, to: Destination, deletes: bool, patience: Duration) -> Self {
        Self { access, to, deletes, patience, first_ahead: None, origins: BTreeMap::new() }
    }

    /// Sends a message of this stream of dead letters back, and leaves it there.
    pub async fn send(
        &mut self,
        stream: &StreamInfo,
        seq: Seq,
        header: &[u8],
        payload: Bytes,
    ) -> Result<Redriven, A::Error> {
        let name = &stream.config.name;
        let letter = match DeadLetter::parse(header) {
            Ok(letter) => letter,
            Err(reason) => return Ok(Outcome::Skipped(reason.to_string()).into()),
        };
        let is_of_trigger = letter.trigger().is_some();
        if is_of_trigger && let Some(reason) = self.access.check_trigger(name, seq).await? {
            return Ok(Outcome::Skipped(reason).into());
        }
        let origin = self.origin_of(&letter).await?;
        let origin = origin.as_deref();
        let awaits_worker = self.deletes && origin.is_none_or(may_remove_unfinished);
        if let Some(request) = letter.to_return(origin, awaits_worker)
            && (self.to == Destination::FailedConsumer || request.is_optional)
            && let Some(outcome) = self.return_original(&request).await?
        {
            let awaited = (awaits_worker && !matches!(outcome, Outcome::Skipped(_))).then_some(request);
            return Ok(Redriven { awaited, ..outcome.into() });
        }
        // A stream that is created again uses the same sequences.
        let id = format!("{ID_PREFIX}{name}.{}.{}", stream.created.0, seq.0);
        let outcome = self.publish(&letter, origin, &id, payload).await?;
        Ok(Redriven { is_on_bus: is_of_trigger && outcome == Outcome::Sent, ..outcome.into() })
    }

    /// Waits until a worker has finished a returned job, and otherwise says why its dead letter must stay. Cancel safe.
    pub async fn wait_for_worker(
        &self,
        job: &Return,
        until: Instant,
    ) -> Result<Option<Unfinished>, A::Error> {
        loop {
            match self.access.call(job.check(), "check whether a returned job is done").await {
                Ok(Returned { finished: true, .. }) => return Ok(None),
                Ok(Returned { duplicate: false, .. }) => return Ok(Some(Unfinished::Unrecorded)),
                Ok(_) if clock::monotonic() >= until => return Ok(Some(Unfinished::Pending)),
                Ok(_) => {}
                Err(error) => {
                    // Without a response, each of the other checks would time out too.
                    let (Some(_), cause) = A::cause(&error) else { return Err(error) };
                    return Ok(Some(Unfinished::Unknown(cause)));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Deletes a dead letter.
    pub async fn delete(&self, stream: &str, seq: Seq) -> Result<(), A::Error> {
        let request = MessageDeleteRequest { seq: seq.0, no_erase: false };
        let step = "its message was sent back, but it could not be deleted";
        self.access.call(call::message_delete(stream, &request), step).await.map(drop)
    }

    /// The stream that a dead letter came from, if it still exists. Otherwise another stream may capture its subjects.
    async fn origin_of(&mut self, letter: &DeadLetter<'_>) -> Result<Option<Arc<StreamConfig>>, A::Error> {
        let Some(name) = letter.origin() else { return Ok(None) };
        if self.origins.get(&name).is_none_or(|(read, _)| read.elapsed() >= ORIGIN_AGE_MAX) {
            let step = format!("get the info of stream {name}");
            let info = self.find(call::stream_info(name.as_str()), &step).await?;
            self.origins.insert(name.clone(), (clock::monotonic(), info.map(|info| Arc::new(info.config))));
        }
        Ok(self.origins[&name].1.clone())
    }

    /// `None` if the letter has to be published instead.
    async fn return_original(&mut self, request: &Return) -> Result<Option<Outcome>, A::Error> {
        loop {
            match self.access.send_return(request).await {
                Ok(None) => return Ok(None),
                Ok(Some(Returned { duplicate: false, .. })) => return Ok(Some(Outcome::Sent)),
                // A trigger acknowledges an event after it has stored the letter, so an event that is still open may never be
                // delivered again.
                Ok(Some(Returned { finished: false, .. })) if request.is_optional => {}
                Ok(Some(_)) => return Ok(Some(Outcome::Duplicate)),
                Err(error) => {
                    let (err_code, cause) = A::cause(&error);
                    let reason = err_code.and_then(|code| skip_after_return(code, &cause)).ok_or(error)?;
                    return Ok((!request.is_optional).then(|| Outcome::Skipped(reason.to_string())));
                }
            }
            if self.first_ahead.get_or_insert_with(clock::monotonic).elapsed() >= self.patience {
                return Ok(Some(Outcome::Skipped(Skip::StillWithTrigger.to_string())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn publish(
        &mut self,
        letter: &DeadLetter<'_>,
        origin: Option<&StreamConfig>,
        id: &str,
        payload: Bytes,
    ) -> Result<Outcome, A::Error> {
        if let Some(origin) = origin
            && let Some((consumer, reason)) = letter.required_consumer(origin.retention)
        {
            let step = format!("get the info of consumer {consumer}");
            let info = self.find(call::consumer_info(&origin.name, consumer.as_str()), &step).await?;
            let Some(info) = info else { return Ok(Outcome::Skipped(reason.to_string())) };
            if info.config.is_some_and(|config| !letter.matches(&config)) {
                return Ok(Outcome::Skipped(Skip::FilteredOut(consumer).to_string()));
            }
        }
        let header = letter.header(id, origin);
        if header.len() + payload.len() > self.access.max_payload() {
            return Ok(Outcome::Skipped(Skip::TooLarge("max_payload").to_string()));
        }
        let skip = match self.access.publish(letter, origin, header, payload).await {
            Ok(Published::Stored) => return Ok(Outcome::Sent),
            // A stream remembers the id of a message that its limits have removed, so a duplicate does not prove that there is a copy.
            Ok(Published::Duplicate(stream, seq)) if origin.is_none_or(may_remove_unfinished) => {
                let get = call::message_get(&stream, &MessageSelector::Seq(seq).into());
                match self.find(get, "read its earlier copy").await {
                    Ok(Some(_)) => return Ok(Outcome::Duplicate),
                    Ok(None) => Skip::CopyIsGone,
                    // The user may lack the permission, which a redrive does not need otherwise.
                    Err(error) => Skip::CopyIsUnreadable(A::cause(&error).1),
                }
            }
            Ok(Published::Duplicate(..)) => return Ok(Outcome::Duplicate),
            // A stream that has no leader at the moment does not respond either.
            Ok(Published::NoResponders(error)) => {
                let request = NamesRequest { subject: letter.subject_text(), ..NamesRequest::default() };
                let names = self.access.call(call::stream_names(&request), "find its stream").await?;
                names.streams.is_empty().then_some(Skip::NoStream(request.subject)).ok_or(error)?
            }
            Ok(Published::Skipped(skip)) => skip,
            Err(error) => match A::cause(&error).0 {
                Some(code::STREAM_NOT_MATCH) => Skip::OtherStream(letter.subject_text()),
                Some(code::MESSAGE_EXCEEDS_MAXIMUM) => Skip::TooLarge("its stream's max_msg_size"),
                _ => return Err(error),
            },
        };
        Ok(Outcome::Skipped(skip.to_string()))
    }

    /// `None` if the stream, consumer or message does not exist.
    async fn find<R>(&self, call: Call<R>, step: &str) -> Result<Option<R>, A::Error> {
        self.access.call(call, step).await.map(Some).or_else(|error| match A::cause(&error).0 {
            Some(code::STREAM_NOT_FOUND | code::CONSUMER_NOT_FOUND | code::NO_MESSAGE_FOUND) => Ok(None),
            _ => Err(error),
        })
    }
}
