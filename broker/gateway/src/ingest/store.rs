//! Publishes messages to their stream, singly or as an atomic batch, and reads the PubAcks.

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use levee_events::Event;
use levee_events::codec::stored;
use levee_protocol::api::ApiError;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::local_client::{Request, Response};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{fresh_id, text};
use crate::access::{Client, TIMEOUT};
use crate::problem::Problem;

pub(crate) const MESSAGE_ID: &str = "Nats-Msg-Id";
/// The headers of W3C Trace Context.
const TRACE: [&str; 2] = ["traceparent", "tracestate"];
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
        Self::of_trace(|name| HeaderBlock(header).get_str(name).or_else(|| event.get(name)))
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
        for (name, seq) in self.expectations.iter().filter(|_| is_first) {
            header.push_number(name, *seq);
        }
    }
}

/// A message whose headers are not complete.
pub(crate) struct Draft {
    subject: Bytes,
    pub(crate) header: HeaderBuilder,
    payload: Bytes,
}

impl Draft {
    pub(crate) fn of_event(subject: String, event: &Event, id: &str) -> Self {
        let mut header = stored::headers(event);
        header.push(MESSAGE_ID, id);
        Self { subject: subject.into(), header, payload: event.data.clone() }
    }

    pub(crate) fn finish(self) -> Request {
        Request { subject: self.subject, header: self.header.finish().into(), payload: self.payload }
    }
}

pub(crate) fn check_size(client: &Client, message: &Request) -> Result<(), Problem> {
    let (size, max) = (message.header.len() + message.payload.len(), client.max_payload);
    if size > max {
        let detail = format!("the message has {size} bytes with its headers, and max_payload is {max}");
        return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    Ok(())
}

pub(crate) async fn one(client: &Client, message: Request) -> Result<Stored, Problem> {
    in_time(async { acknowledged(client.requester.send(Vec::new(), message).await).await }).await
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
        let duplicate = ApiError::atomic_duplicate_msg_id().err_code;
        match in_time(atomically(client, &drafts)).await {
            Err(problem) if problem.err_code == Some(duplicate) => {}
            outcome => return outcome,
        }
    }
    let messages: Vec<Request> = drafts.into_iter().map(Draft::finish).collect();
    messages.iter().try_for_each(|message| check_size(client, message))?;
    in_time(async {
        let (mut responses, mut stored) = (Vec::new(), Vec::new());
        for (at, message) in messages.into_iter().enumerate() {
            let response = client.requester.send(Vec::new(), message).await;
            if at == 0 && !carried.expectations.is_empty() {
                // The others must not be stored if the expectation fails.
                stored.push(acknowledged(response).await?);
            } else {
                responses.push(response);
            }
        }
        for response in responses {
            stored.push(acknowledged(response).await?);
        }
        Ok(stored)
    })
    .await
}

async fn atomically(client: &Client, drafts: &[Draft]) -> Result<Vec<Stored>, Problem> {
    let (id, count) = (fresh_id(), drafts.len() as u64);
    let mut messages = Vec::with_capacity(drafts.len());
    for (seq, draft) in (1..).zip(drafts) {
        let mut header = draft.header.clone();
        header.push("Nats-Batch-Id", &id).push_number("Nats-Batch-Sequence", seq);
        if seq == count {
            header.push("Nats-Batch-Commit", "1");
        }
        let message =
            Draft { subject: draft.subject.clone(), header, payload: draft.payload.clone() }.finish();
        // A refusal in the middle would leave the batch open on the leader.
        check_size(client, &message)?;
        client.require(&String::from_utf8_lossy(&message.subject))?;
        messages.push(message);
    }
    let commit = messages.pop().unwrap_or_default();
    let last = acknowledged(client.requester.send(messages, commit).await).await?;
    Ok((0..count)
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

async fn acknowledged(response: Response) -> Result<Stored, Problem> {
    #[derive(Deserialize)]
    struct PubAck {
        error: Option<ApiError>,
        stream: String,
        #[serde(default)]
        seq: u64,
        #[serde(default)]
        duplicate: bool,
    }
    let response = response.wait().await?;
    let ack: PubAck = serde_json::from_slice(&response.payload)
        .map_err(|_| Problem::unavailable("a subscriber of the subject responded before the stream did"))?;
    match ack.error {
        Some(error) => Err(error.into()),
        None => Ok(Stored { stream: ack.stream, seq: ack.seq, duplicate: ack.duplicate, dropped: false }),
    }
}
