//! A member's pull requests to the consumer of a shared subscription. It has one at a time, because the consumer serves the
//! waiting requests in turn.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{AckReply, PullRequest};
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::MessageRef;
use levee_router::local_client::{LocalClient, LocalSubscription, Received, Request, SubscribeHandle};
use levee_runtime::{clock, nuid, tasks};
use tokio::time::{Instant, timeout_at};

use crate::account::Account;
use crate::consumer;
use crate::store::{INBOX, MESSAGES, Store};

/// The limit on the messages of a request, unless it is for a single one.
pub(crate) const BYTES_MAX: usize = 512 << 10;
const EXPIRES: Nanos = Nanos::from_secs(5);
/// A request that has not ended after this long counts as lost.
const TIMEOUT: Duration = Duration::from_secs(7);
/// How often a member without room keeps its consumer from expiring.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Puller {
    subject: String,
    /// The start of the reply subjects, each of which ends with the number of its request.
    inbox: String,
    _subscription: LocalSubscription,
    batch_max: usize,
    requests: u64,
    state: State,
    /// When the state ends.
    due: Instant,
    has_backlog: bool,
    /// Whether the next message may exceed [`BYTES_MAX`].
    expects_large: bool,
}

#[derive(Clone, Copy)]
enum State {
    Ready,
    /// What is left of the request.
    Waiting {
        messages: usize,
        bytes: usize,
    },
    Paused,
}

/// What a status says of the consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    Usable,
    /// It was deleted or changed.
    Stale,
}

impl Puller {
    /// Messages and statuses arrive at `subscriber` with `number`.
    pub(crate) fn new(store: &Store, consumer: &str, subscriber: &SubscribeHandle, number: u64) -> Self {
        let inbox = format!("{INBOX}.{}.", nuid::generate(22));
        Self {
            subject: Endpoint::ConsumerNext.target(&[MESSAGES.name, consumer]).subject(),
            _subscription: subscriber.subscribe(&store.account, format!("{inbox}*").as_bytes(), b"", number),
            inbox,
            batch_max: usize::MAX,
            requests: 0,
            state: State::Ready,
            due: clock::monotonic() + KEEP_ALIVE,
            has_backlog: false,
            expects_large: false,
        }
    }

    /// 0 is no limit.
    pub(crate) fn limit_batch(&mut self, max: i64) {
        self.batch_max = usize::try_from(max).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
    }

    pub(crate) fn due(&self) -> Instant {
        self.due
    }

    /// Whether the consumer had further messages at its last delivery.
    pub(crate) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Stages a request for up to `room` messages, unless one is waiting.
    pub(crate) fn pull(&mut self, publisher: &mut LocalClient, room: usize, now: Instant) {
        if now < self.due && (room == 0 || !matches!(self.state, State::Ready)) {
            return;
        }
        let (messages, bytes) = match room {
            // No message fits, but the request counts as a use of the consumer.
            0 => (1, 1),
            _ if self.expects_large => (1, usize::MAX),
            _ => (room.min(self.batch_max), BYTES_MAX),
        };
        let request = PullRequest {
            batch: i64::try_from(messages).unwrap_or(1),
            max_bytes: i64::try_from(bytes).unwrap_or(0),
            expires: if room == 0 { Nanos::ZERO } else { EXPIRES },
            no_wait: room == 0,
            ..PullRequest::default()
        };
        self.requests += 1;
        (self.state, self.due) = (State::Waiting { messages, bytes }, now + TIMEOUT);
        let (subject, reply, payload) = (self.subject.as_bytes(), self.reply(), request.encode());
        // A refused request is repeated like a lost one.
        let _ = publisher.publish(MessageRef {
            subject,
            reply: reply.as_bytes(),
            header: &[],
            payload: &payload,
        });
    }

    /// Counts a message as the consumer does, because a request that is used up gets no status.
    pub(crate) fn on_delivery(&mut self, message: &Received, pending: u64) {
        let size = message.subject.len() + message.reply.len() + message.header.len() + message.payload.len();
        (self.has_backlog, self.expects_large) = (pending > 0, size > BYTES_MAX);
        match self.state {
            State::Waiting { messages, bytes } if messages > 1 && bytes > size => {
                self.state = State::Waiting { messages: messages - 1, bytes: bytes - size };
            }
            State::Waiting { .. } => self.enter(State::Ready, KEEP_ALIVE),
            State::Ready | State::Paused => {}
        }
    }

    pub(crate) fn on_status(&mut self, status: &Received) -> Verdict {
        if !matches!(self.state, State::Waiting { .. }) || status.subject != self.reply().as_bytes() {
            return Verdict::Usable;
        }
        let header = HeaderBlock(&status.header);
        match header.status() {
            Some((404 | 408, _)) => self.has_backlog = false,
            Some((409, b"Message Size Exceeds MaxBytes")) => self.expects_large = true,
            _ => {
                self.enter(State::Paused, RETRY_PAUSE);
                // Only a request that was accepted has a remainder, as when its stream has no leader.
                let was_accepted = header.get("Nats-Pending-Messages").is_some();
                return if was_accepted { Verdict::Usable } else { Verdict::Stale };
            }
        }
        self.enter(State::Ready, KEEP_ALIVE);
        Verdict::Usable
    }

    /// A task returns what still arrives for a waiting request, which would otherwise wait for `ack_wait`.
    pub(crate) fn close(self, account: &Arc<Account>) {
        if matches!(self.state, State::Waiting { .. }) {
            let store = &account.store;
            // The request's limits bound it.
            let inbox =
                LocalClient::subscribe(store.router(), &store.account, self.reply().as_bytes(), usize::MAX);
            tasks::spawn("MQTT abandoned pull", timeout_at(self.due, return_all(Arc::clone(account), inbox)));
        }
    }

    fn enter(&mut self, state: State, duration: Duration) {
        (self.state, self.due) = (state, clock::monotonic() + duration);
    }

    fn reply(&self) -> String {
        format!("{}{}", self.inbox, self.requests)
    }
}

/// Naks the deliveries of a request, until a status ends it.
async fn return_all(account: Arc<Account>, mut inbox: LocalClient) {
    loop {
        inbox.arrival().await;
        for message in inbox.by_ref() {
            if AckReply::parse(&message.reply).is_none() {
                return;
            }
            let nak = Request { subject: message.reply, header: Bytes::new(), payload: consumer::NAK };
            account.store.streams.requester().publish(nak).await;
        }
    }
}
