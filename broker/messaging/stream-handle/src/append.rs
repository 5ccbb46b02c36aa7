//! Hot path: appends. The router copies a message once, into the chunk that reaches the stream. A single append allocates one
//! channel; a batch allocates nothing per message.
//!
//! An append returns when its messages are queued, with a future for the acknowledgments, so a caller can have many in flight.
//! Messages are published in the order in which they were queued. A failure does not stop the later ones: a caller that must
//! leave no gap uses an atomic batch, or an expected sequence.

use std::borrow::Cow;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use levee_protocol::api::PubAck;
use levee_protocol::ids::Seq;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::local_client::{Received, Refusal, RequestError, Response, Responses};
use levee_runtime::nuid;

use crate::{Error, Message, Streams};

impl Streams {
    /// Queues a message for the stream that captures its subject. Waits while the queue is full.
    pub async fn append(&self, message: Message) -> PendingAppend {
        PendingAppend(self.requester.send(Vec::new(), message).await)
    }

    /// Queues messages, which may be for several streams. Each is stored or rejected on its own.
    pub async fn append_batch(&self, messages: Vec<Message>) -> PendingBatch {
        PendingBatch(self.requester.send_all(messages).await)
    }

    /// Queues messages that one stream stores together or not at all. The acknowledgment is that of the last one.
    pub async fn append_atomic(
        &self,
        AtomicBatch(mut messages): AtomicBatch,
    ) -> Result<PendingAppend, Error> {
        // A refusal in the middle would leave the batch open on the leader.
        messages.iter().try_for_each(|message| self.check(message))?;
        let commit = messages.pop().expect("a batch is not empty");
        Ok(PendingAppend(self.requester.send(messages, commit).await))
    }

    /// Appends one message and waits for its acknowledgment, up to the handle's timeout.
    pub async fn store(&self, message: Message) -> Result<Appended, Error> {
        Appended::decode(&self.request(message).await?)
    }

    fn check(&self, Message { subject, header, payload }: &Message) -> Result<(), Error> {
        let refusal = if header.len() + payload.len() > self.user.max_payload {
            Refusal::MaxPayload
        } else if self.user.client.permissions.as_ref().is_some_and(|user| !user.may_publish(subject)) {
            Refusal::Subject
        } else {
            return Ok(());
        };
        Err(Error::of_request(refusal.into(), subject))
    }
}

/// A stream's acknowledgment of a message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Appended {
    /// UTF-8. A part of the response, so that it needs no allocation.
    stream: Bytes,
    /// The message's sequence; for a duplicate, that of the first message with its id.
    pub seq: Seq,
    /// Whether the stream already had a message with this id, and did not store this one.
    pub duplicate: bool,
}

impl Appended {
    /// The name of the stream.
    #[must_use]
    pub fn stream(&self) -> &str {
        str::from_utf8(&self.stream).expect("it was decoded as a string")
    }

    fn decode(response: &Received) -> Result<Self, Error> {
        let ack = PubAck::decode(&response.payload)?;
        let stream = match ack.stream {
            Cow::Borrowed(name) => response.payload.slice_ref(name.as_bytes()),
            Cow::Owned(name) => name.into(),
        };
        Ok(Self { stream, seq: ack.seq, duplicate: ack.duplicate })
    }

    fn of(outcome: Result<Received, RequestError>) -> Result<Self, Error> {
        Self::decode(&outcome?)
    }
}

/// The future acknowledgment of an append. It has no timeout, and dropping it does not withdraw the message.
#[must_use = "the message may have been rejected"]
pub struct PendingAppend(Response);

impl Future for PendingAppend {
    type Output = Result<Appended, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(Appended::of)
    }
}

/// Like [`PendingAppend`], with the outcome of each message of a batch, in their order.
#[must_use = "messages may have been rejected"]
pub struct PendingBatch(Responses);

impl Future for PendingBatch {
    type Output = Vec<Result<Appended, Error>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|outcomes| outcomes.into_iter().map(Appended::of).collect())
    }
}

/// A message whose headers are not complete.
#[derive(Clone)]
pub struct Draft {
    /// The subject.
    pub subject: Bytes,
    /// The headers so far.
    pub header: HeaderBuilder,
    /// The body.
    pub payload: Bytes,
}

impl Draft {
    /// The message with the headers that it has now.
    #[must_use]
    pub fn finish(self) -> Message {
        Message { subject: self.subject, header: self.header.finish().into(), payload: self.payload }
    }
}

/// Messages with the headers of one atomic batch. Their stream needs `allow_atomic`.
pub struct AtomicBatch(Vec<Message>);

impl AtomicBatch {
    /// Numbers the messages, and makes the last one commit them. `None` if there are none.
    pub fn new(drafts: impl ExactSizeIterator<Item = Draft>) -> Option<Self> {
        let (id, count) = (nuid::generate(22), drafts.len() as u64);
        let messages = drafts.zip(1..).map(|(mut draft, seq)| {
            draft.header.push("Nats-Batch-Id", &id).push_number("Nats-Batch-Sequence", seq);
            if seq == count {
                draft.header.push("Nats-Batch-Commit", "1");
            }
            draft.finish()
        });
        (count > 0).then(|| Self(messages.collect()))
    }

    /// The messages as they will be sent.
    #[must_use]
    pub fn messages(&self) -> &[Message] {
        &self.0
    }
}
