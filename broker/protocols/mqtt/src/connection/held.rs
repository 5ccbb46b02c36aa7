//! The publishes that must be stored before their subscribers get them, and whatever follows those.
//!
//! A held message passes three queues, in each of which it may wait for writes. It skips a queue that is empty and has no write for
//! it, so nothing overtakes it. A message that is [refused](crate::refusal) gets no further.
//!
//! | queue | write | why it comes first |
//! |---|---|---|
//! | [`SESSION`] | a QoS 2 message or its receipt, under its packet id | a repeated PUBLISH must get the same message id |
//! | [`STREAMS`] | a copy for each [stream that confirms it](crate::confirm) | the stream may refuse it |
//! | [`RETAINED`] | the retained message | a new subscription either finds it there, or is in time for its delivery |

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use levee_frontend::client::Reservation;
use levee_protocol::api::PubAck;
use levee_router::local_client::{Request, Response};
use levee_router::publisher::ConfirmingStream;
use prost::Message as _;
use tokio::time::Instant;

use super::{Connection, Then};
use crate::confirm::{Confirmation, check_stored};
use crate::headers::Flags;
use crate::message::Message;
use crate::refusal::Refusal;
use crate::store::{Store, StoreError};
use crate::writes::Writes;

const SESSION: usize = 0;
const STREAMS: usize = 1;
const RETAINED: usize = 2;

/// A connection's queues.
pub(super) struct Held {
    queues: [Writes<Entry, Response>; 3],
    /// For each queue, why its next message is refused.
    refusals: [Option<Refusal>; 3],
}

enum Entry {
    /// It precedes its message, which has this QoS.
    Confirm(Box<Confirmation>, u8),
    Publish(Box<HeldPublish>),
    /// A write or an acknowledgment, which keeps its order with those of the messages.
    Write(Option<Request>, Then),
}

/// A message, and the writes that it still waits for.
pub(super) struct HeldPublish {
    pub(super) message: Message,
    pub(super) session_write: Option<Request>,
    pub(super) streams: Vec<ConfirmingStream>,
    pub(super) retained_write: Option<Request>,
    pub(super) next: Next,
}

/// What follows those writes.
pub(super) enum Next {
    Publish(Reservation),
    /// It stays in the session until the PUBREL with this packet id.
    AwaitRelease(u16),
}

impl Held {
    pub(super) fn new() -> Self {
        Self { queues: std::array::from_fn(|_| Writes::new()), refusals: Default::default() }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.iter().all(Writes::is_empty)
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.queues.iter().any(Writes::is_full)
    }

    /// When the oldest write was sent.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.queues.iter().filter_map(Writes::oldest).min()
    }

    pub(super) fn is_overdue(&mut self, timeout: Duration) -> bool {
        self.queues.iter_mut().any(|queue| queue.is_overdue(timeout))
    }

    /// Resolves when [`Connection::advance_held`] has work. Cancel safe.
    pub(super) async fn done(&mut self) {
        poll_fn(|context| {
            let is_done = self.queues.iter_mut().any(|queue| queue.poll_first(context).is_ready());
            if is_done { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sends the staged writes. Waits while the streams exert backpressure.
    #[expect(clippy::async_yields_async, reason = "the queue awaits the response, so that requests overlap")]
    pub(super) async fn send(&mut self, store: &Store) {
        for queue in &mut self.queues {
            queue
                .send_by(|request, entry| {
                    let requester = match entry {
                        Entry::Confirm(confirmation, _) => store.confirmations(&confirmation.account),
                        Entry::Publish(_) | Entry::Write(..) => store.streams.requester().clone(),
                    };
                    async move { requester.send(Vec::new(), request).await }
                })
                .await;
        }
    }

    /// Frees the memory of a busy period.
    pub(super) fn shrink(&mut self) {
        self.queues.iter_mut().for_each(Writes::shrink);
    }
}

impl Connection {
    pub(super) fn hold(&mut self, publish: HeldPublish) {
        self.hold_from(SESSION, Box::new(publish));
    }

    /// Stages a write or an acknowledgment behind those of all earlier publishes.
    #[inline]
    pub(super) fn stage(&mut self, request: Option<Request>, then: Then) {
        self.stage_from(SESSION, request, then);
    }

    /// Passes on the messages whose writes have ended, and what has waited for them.
    pub(super) fn advance_held(&mut self) -> Result<(), StoreError> {
        for at in [RETAINED, STREAMS, SESSION] {
            if let Err(error) = self.advance_queue(at) {
                // Nothing may follow a failed write. The client repeats what is not acknowledged.
                self.held.queues[..=at].fill_with(Writes::new);
                return Err(error);
            }
        }
        Ok(())
    }

    fn advance_queue(&mut self, at: usize) -> Result<(), StoreError> {
        // All are taken before the first is published, which refreshes the routes: these must be newer than the commits.
        let done: Vec<_> = std::iter::from_fn(|| self.held.queues[at].take_done()).collect();
        for (response, mut entry) in done {
            if let (RETAINED, Some(Ok(response)), Entry::Publish(publish)) = (at, &response, &mut entry)
                && let Ok(stored) = PubAck::decode(&response.payload)
            {
                let Message { header, payload, .. } = &mut publish.message;
                let bytes_max = self.client.limits().max_payload.saturating_sub(payload.len());
                self.account.store.retained_position(stored.seq.0).put(header, bytes_max);
            }
            let outcome = response.map(|response| match &entry {
                Entry::Confirm(confirmation, _) => confirmation.end(&self.account.store, response),
                Entry::Publish(_) | Entry::Write(..) => check_stored(response).map_err(StoreError::from),
            });
            match outcome {
                Some(Ok(())) if at == STREAMS => self.account.request_failure.clear(),
                Some(Err(error)) => match Refusal::of(&error) {
                    Some(refusal) => self.held.refusals[at] = Some(refusal),
                    // With QoS 0 a stream may miss a message.
                    None if matches!(entry, Entry::Confirm(_, 0)) => {}
                    None => return Err(error),
                },
                Some(Ok(())) | None => {}
            }
            match entry {
                Entry::Confirm(..) => {}
                Entry::Publish(publish) => match self.held.refusals[at].take() {
                    Some(refusal) => self.drop_held(at + 1, &publish, &refusal),
                    None => self.hold_from(at + 1, publish),
                },
                Entry::Write(request, then) => self.stage_from(at + 1, request, then),
            }
        }
        Ok(())
    }

    fn hold_from(&mut self, first: usize, mut publish: Box<HeldPublish>) {
        for (at, queue) in self.held.queues.iter_mut().enumerate().skip(first) {
            if at == STREAMS && !publish.message.is_confirmed {
                let qos = Flags::parse(&publish.message.header).qos;
                for (index, stream) in publish.streams.iter().enumerate() {
                    let (write, confirmation) = Confirmation::begin(&publish.message, stream, index);
                    queue.stage(Some(write), Entry::Confirm(Box::new(confirmation), qos));
                }
            }
            let write = match at {
                SESSION => publish.session_write.take(),
                RETAINED => publish.retained_write.take(),
                _ => None,
            };
            if write.is_some() || !queue.is_empty() {
                let bytes = publish.message.encoded_len();
                return queue.stage_sized(write, Entry::Publish(publish), bytes);
            }
        }
        let HeldPublish { message, streams, next, .. } = *publish;
        match next {
            Next::Publish(reservation) => {
                self.client.publish_held(message.borrowed(), reservation, &streams);
                self.stage_writes(message.borrowed(), &Flags::parse(&message.header), Some(&message.id));
            }
            Next::AwaitRelease(id) => self.record_confirmation(id, &message.id),
        }
    }

    #[inline]
    fn stage_from(&mut self, first: usize, request: Option<Request>, then: Then) {
        let kept_bytes = if let Then::Keep(original, _) = &then { original.payload.len() } else { 0 };
        match self.held.queues[first..].iter_mut().find(|queue| !queue.is_empty()) {
            Some(queue) => {
                let bytes = kept_bytes + request.as_ref().map_or(0, |request| request.payload.len());
                queue.stage_sized(None, Entry::Write(request, then), bytes);
            }
            None => self.writes.stage_sized(request, then, kept_bytes),
        }
    }

    fn drop_held(&mut self, first: usize, publish: &HeldPublish, refusal: &Refusal) {
        self.report(refusal);
        let deletion = match publish.next {
            Next::AwaitRelease(id) => Some(self.session.state_write(&id.to_string(), Vec::new())),
            Next::Publish(_) => None,
        };
        let Message { subject, header, payload, .. } = &publish.message;
        let qos = Flags::parse(header).qos;
        if let Some(mut original) = self.original(qos, subject, || Bytes::copy_from_slice(payload)) {
            original.is_unmasked = refusal.is_unmasked;
            self.stage_from(first, None, Then::Keep(original, refusal.cause.clone()));
        }
        if qos > 0 {
            self.stage_from(first, deletion, Then::Refuse(refusal.code));
        }
    }
}
