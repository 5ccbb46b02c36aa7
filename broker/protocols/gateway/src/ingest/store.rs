//! Publishes messages to their stream, singly or as an atomic batch, and reads the PubAcks.

use http::{HeaderMap, StatusCode};
use levee_events::Event;
use levee_events::codec::stored;
use levee_protocol::api::{code, fsync};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_stream_handle::{Appended, AtomicBatch, Draft, Error, Message};
use serde::Serialize;
use utoipa::ToSchema;

use super::text;
use crate::access::{Client, TIMEOUT};
use crate::problem::Problem;

pub(crate) const MESSAGE_ID: &str = "Nats-Msg-Id";
/// The headers of W3C Trace Context.
pub(super) const TRACE: [&str; 2] = ["traceparent", "tracestate"];
const TRACE_BYTES_MAX: usize = 512;
const EXPECTATIONS: [&str; 2] = ["Nats-Expected-Last-Sequence", "Nats-Expected-Last-Subject-Sequence"];

/// The outcome for one event or message.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub(crate) struct Stored {
    /// Its stream.
    pub(crate) stream: String,
    /// Its sequence there; 0 if it was dropped.
    pub(crate) seq: u64,
    /// Whether it was stored before.
    pub(crate) duplicate: bool,
    /// Present if the transform of the bus dropped it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub(crate) dropped: bool,
}

/// The headers that go with an event besides its attributes.
#[derive(Clone, Default)]
pub(crate) struct Carried {
    pub(crate) trace: Vec<(&'static str, String)>,
    expectations: Vec<(&'static str, u64)>,
    /// What the destination deduplicates a trigger's event by, in place of its source and id.
    id: Option<String>,
    /// A trigger acknowledges the original afterwards, so the copy must be synced in any stream.
    is_synced: bool,
}

impl Carried {
    pub(crate) fn of_request(headers: &HeaderMap) -> Result<Self, Problem> {
        let mut carried = Self::of_trace(|name| headers.get(name)?.to_str().ok());
        for name in EXPECTATIONS {
            let Some(value) = text(headers, name)? else { continue };
            let seq = value
                .parse()
                .map_err(|_| Problem::bad_request(format_args!("the header {name} is not a sequence")))?;
            carried.expectations.push((name, seq));
        }
        Ok(carried)
    }

    /// The trace of a stored event: that of its request, or else that of its attributes.
    pub(crate) fn of_message(header: &[u8], event: &Event) -> Self {
        Self {
            is_synced: true,
            ..Self::of_trace(|name| HeaderBlock(header).get_str(name).or_else(|| event.get(name)))
        }
    }

    fn of_trace<'a>(find: impl Fn(&str) -> Option<&'a str>) -> Self {
        let is_valid = |value: &&str| {
            value.len() <= TRACE_BYTES_MAX && value.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        };
        let trace = TRACE.into_iter().map_while(|name| Some((name, find(name).filter(is_valid)?.to_owned())));
        Self { trace: trace.collect(), ..Self::default() }
    }

    /// The same headers, for one event with this id.
    pub(crate) fn with_id(&self, id: Option<String>) -> Self {
        Self { id, ..self.clone() }
    }

    pub(crate) fn id_or(&self, default: impl FnOnce() -> String) -> String {
        self.id.clone().unwrap_or_else(default)
    }

    /// Expectations are about the stream before a batch, so only its first message has them.
    pub(crate) fn add_to(&self, header: &mut HeaderBuilder, is_first: bool) {
        for (name, value) in &self.trace {
            header.push(name, value);
        }
        if self.is_synced {
            header.push(fsync::HEADER, fsync::ALWAYS);
        }
        for (name, seq) in self.expectations.iter().filter(|_| is_first) {
            header.push_number(name, *seq);
        }
    }
}

/// The message of an event, with this message id.
pub(crate) fn draft(subject: String, event: &Event, id: &str) -> Draft {
    let mut header = stored::headers(event);
    header.push(MESSAGE_ID, id);
    Draft { subject: subject.into(), header, payload: event.data.clone() }
}

pub(crate) fn check_size(client: &Client, message: &Message) -> Result<(), Problem> {
    let (size, max) = (message.header.len() + message.payload.len(), client.max_payload);
    if size > max {
        let detail = format!("the message has {size} bytes with its headers, and max_payload is {max}");
        return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    Ok(())
}

pub(crate) async fn one(client: &Client, message: Message) -> Result<Stored, Problem> {
    in_time(async { acknowledged(client.streams.append(message).await.await) }).await
}

/// Stores all messages or none. If some are duplicates, which an atomic batch can not have, they are published singly.
pub(crate) async fn all(
    client: &Client,
    mut drafts: Vec<Draft>,
    carried: &Carried,
) -> Result<Vec<Stored>, Problem> {
    for (at, draft) in drafts.iter_mut().enumerate() {
        carried.add_to(&mut draft.header, at == 0);
    }
    if drafts.len() > 1 {
        match in_time(atomically(client, &drafts)).await {
            Err(problem) if problem.err_code == Some(code::ATOMIC_DUPLICATE_MSG_ID) => {}
            outcome => return outcome,
        }
    }
    let mut messages: Vec<Message> = drafts.into_iter().map(Draft::finish).collect();
    messages.iter().try_for_each(|message| check_size(client, message))?;
    in_time(async {
        let mut stored = Vec::with_capacity(messages.len());
        // The others must not be stored if an expectation fails.
        if messages.len() == 1 || (!messages.is_empty() && !carried.expectations.is_empty()) {
            stored.push(acknowledged(client.streams.append(messages.remove(0)).await.await)?);
        }
        if !messages.is_empty() {
            for outcome in client.streams.append_batch(messages).await.await {
                stored.push(acknowledged(outcome)?);
            }
        }
        Ok(stored)
    })
    .await
}

async fn atomically(client: &Client, drafts: &[Draft]) -> Result<Vec<Stored>, Problem> {
    let Some(batch) = AtomicBatch::new(drafts.iter().cloned()) else { return Ok(Vec::new()) };
    batch.messages().iter().try_for_each(|message| check_size(client, message))?;
    let last = acknowledged(client.streams.append_atomic(batch).await?.await)?;
    Ok((0..drafts.len() as u64)
        .rev()
        .map(|before| Stored { seq: last.seq.saturating_sub(before), ..last.clone() })
        .collect())
}

async fn in_time<T>(work: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
    let timed_out = |_| {
        Problem::unavailable("the stream did not acknowledge in time; the message may or may not be stored")
    };
    tokio::time::timeout(TIMEOUT, work).await.map_err(timed_out)?
}

fn acknowledged(outcome: Result<Appended, Error>) -> Result<Stored, Problem> {
    match outcome {
        Ok(ack) => Ok(Stored {
            stream: ack.stream().to_owned(),
            seq: ack.seq.0,
            duplicate: ack.duplicate,
            dropped: false,
        }),
        Err(Error::Malformed(_)) => {
            Err(Problem::unavailable("a subscriber of the subject responded before the stream did"))
        }
        Err(error) => Err(error.into()),
    }
}
