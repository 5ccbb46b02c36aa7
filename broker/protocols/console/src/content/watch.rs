//! `/watch`: a subscription to core subjects, which a page polls. A task takes each message as it arrives and keeps the newest,
//! so a browser that reads slowly does not hold up publishers (broker/design/operations.md).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;
use levee_router::local_client::{LocalClient, Received};
use levee_runtime::clock::{self, Clock};
use levee_runtime::tasks::{self, Stop};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::FOLLOW_WAIT;
use super::message::{Message, PREVIEW_BYTES};
use crate::access::User;
use crate::console::{Console, forbidden};
use crate::input::{self, LIMIT_MAX, Params};
use crate::slots::{Slot, Slots};

const BODY_BYTES_MAX: usize = 4 << 10;
const PER_ACCOUNT_MAX: usize = 8;
/// A watch that is not polled for this long ends.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// The bytes that may wait for the task. Beyond that the router cuts the subscription off, and the watch ends.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// The messages that the task takes before it lets other tasks run.
const PASS_MESSAGES_MAX: usize = 4096;

/// The watches of this server, by id.
pub(crate) struct Watches {
    open: Mutex<HashMap<String, Arc<Watch>>>,
    slots: Slots,
}

struct Watch {
    /// The client that started it.
    owner: Arc<Client>,
    filter: Filter,
    backlog: Mutex<Backlog>,
    changed: Notify,
    stop: Stop,
}

/// The newest messages. They are numbered from 1, so a poll whose response was lost can be repeated.
struct Backlog {
    messages: VecDeque<Kept>,
    received: u64,
    polled: Instant,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Subscribe {
    subject: String,
}

#[derive(Deserialize)]
pub(crate) struct Poll {
    id: String,
    #[serde(default)]
    after: u64,
}

#[derive(Serialize)]
pub(crate) struct Arrivals {
    messages: Vec<Message>,
    /// The number of the last message, which is the `after` of the next poll.
    received: u64,
    /// The messages that newer ones had displaced before this poll.
    skipped: u64,
}

impl Default for Watches {
    fn default() -> Self {
        Self { open: Mutex::default(), slots: Slots::new("watches", PER_ACCOUNT_MAX) }
    }
}

pub(crate) async fn begin(
    State(console): State<Arc<Console>>,
    User(client): User,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let Subscribe { subject } = input::json(body, BODY_BYTES_MAX).await?;
    let filter =
        Filter::parse(&subject).map_err(|error| Problem::bad_request(format_args!("subject: {error}")))?;
    authorize(&console, &client, &filter)?;
    let slot = console.watches.slots.take(client.account())?;
    let router = console.monitor.sessions.router();
    let subscriber = LocalClient::subscribe(router, client.account(), filter.as_bytes(), PENDING_BYTES_MAX);
    let backlog = Backlog { messages: VecDeque::new(), received: 0, polled: clock::monotonic() };
    let watch = Arc::new(Watch {
        owner: client,
        filter,
        backlog: Mutex::new(backlog),
        changed: Notify::new(),
        stop: Stop::new(),
    });
    let id = format!("{:032x}", rand::random::<u128>());
    console.watches.open.lock().insert(id.clone(), Arc::clone(&watch));

    // The task must not keep the node's components alive.
    let (weak, key, clock) = (Arc::downgrade(&console), id.clone(), console.monitor.clock.clone());
    tasks::spawn("console watch", async move {
        watch.receive(subscriber, &clock, slot).await;
        if let Some(console) = weak.upgrade() {
            console.watches.open.lock().remove(&key);
        }
    });
    Ok(Json(json!({ "id": id })))
}

pub(crate) async fn poll(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(Poll { id, after }): Params<Poll>,
) -> Result<Json<Arrivals>, Problem> {
    let watch = find(&console, &client, &id)?;
    // The mode and the user's permissions may have changed since the watch began.
    let allowed = console.require_read_write().and_then(|()| authorize(&console, &client, &watch.filter));
    allowed.inspect_err(|_| watch.stop.stop())?;
    let _follower = console.follow()?;
    // `notify_waiters` reaches this future from its creation on.
    let changed = watch.changed.notified();
    let mut arrivals = watch.after(after);
    if arrivals.received <= after && tokio::time::timeout(FOLLOW_WAIT, changed).await.is_ok() {
        arrivals = watch.after(after);
    }
    arrivals.messages.retain(|message| !client.is_denied(message.subject.as_bytes()));
    Ok(Json(arrivals))
}

pub(crate) async fn end(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(Poll { id, .. }): Params<Poll>,
) -> Result<StatusCode, Problem> {
    find(&console, &client, &id)?.stop.stop();
    Ok(StatusCode::NO_CONTENT)
}

/// Applies the rules for a NATS client's subscription.
fn authorize(console: &Console, client: &Client, filter: &Filter) -> Result<(), Problem> {
    let permissions = client.identity.permissions.as_ref();
    if !permissions.is_none_or(|permissions| permissions.may_subscribe(filter.as_bytes(), b"")) {
        return Err(forbidden(&format!("the user may not subscribe to {}", filter.as_str())));
    }
    let tokens_max = console.config().max_subscription_tokens.filter(|max| *max > 0);
    match tokens_max.filter(|max| filter.tokens().count() as u64 > *max) {
        Some(max) => Err(forbidden(&format!("a subscription has at most {max} tokens on this server"))),
        None => Ok(()),
    }
}

fn find(console: &Console, client: &Client, id: &str) -> Result<Arc<Watch>, Problem> {
    let watch = console.watches.open.lock().get(id).cloned();
    let is_own = |watch: &Arc<Watch>| {
        (watch.owner.account(), &watch.owner.identity.user) == (client.account(), &client.identity.user)
    };
    let watch = watch.filter(|watch| is_own(watch) && !watch.stop.is_stopped());
    watch.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "the watch has ended"))
}

impl Watch {
    /// Fills the backlog until the watch ends.
    async fn receive(&self, mut subscriber: LocalClient, clock: &Clock, _slot: Slot) {
        loop {
            let is_drained = self.take_arrivals(&mut subscriber, clock.now());
            let idle_at = self.backlog.lock().polled + IDLE_MAX;
            if self.stop.is_stopped() || subscriber.has_overflowed() || clock::monotonic() >= idle_at {
                break;
            }
            if is_drained {
                tokio::select! {
                    () = subscriber.arrival() => {}
                    () = tokio::time::sleep_until(idle_at) => {}
                    () = self.stop.stopped() => {}
                }
            }
            tokio::task::yield_now().await;
        }
        self.stop.stop();
        self.changed.notify_waiters();
    }

    /// Counts the messages that have arrived, and copies the newest. Returns false if more may be waiting.
    fn take_arrivals(&self, subscriber: &mut LocalClient, now: Timestamp) -> bool {
        let mut arrived: Vec<Received> = subscriber.by_ref().take(PASS_MESSAGES_MAX).collect();
        let is_drained = arrived.len() < PASS_MESSAGES_MAX;
        arrived.retain(|received| !self.owner.is_denied(&received.subject));
        if arrived.is_empty() {
            return is_drained;
        }
        let skipped = arrived.len().saturating_sub(LIMIT_MAX);
        let mut backlog = self.backlog.lock();
        backlog.received += arrived.len() as u64;
        for received in arrived.iter().skip(skipped) {
            if backlog.messages.len() == LIMIT_MAX {
                backlog.messages.pop_front();
            }
            backlog.messages.push_back(Kept::of(received, now));
        }
        drop(backlog);
        self.changed.notify_waiters();
        is_drained
    }

    /// The kept messages whose number is above `after`.
    fn after(&self, after: u64) -> Arrivals {
        let mut backlog = self.backlog.lock();
        backlog.polled = clock::monotonic();
        let (received, first) = (backlog.received, backlog.received + 1 - backlog.messages.len() as u64);
        let numbered = (first..).zip(backlog.messages.iter().cloned());
        let wanted: Vec<(u64, Kept)> = numbered.filter(|(number, _)| *number > after).collect();
        drop(backlog);
        let messages = wanted.iter().map(|(number, kept)| kept.message(*number)).collect();
        Arrivals { messages, received, skipped: (first - 1).saturating_sub(after) }
    }
}

/// A message, cut to size. It is a copy, because a received message keeps its whole buffer alive.
#[derive(Clone)]
struct Kept {
    time: Timestamp,
    subject: Bytes,
    reply: Bytes,
    header: Bytes,
    payload: Bytes,
    /// Of the whole payload.
    size: usize,
}

impl Kept {
    fn of(Received { subject, reply, header, payload, .. }: &Received, time: Timestamp) -> Self {
        let start = |bytes: &Bytes| Bytes::copy_from_slice(&bytes[..bytes.len().min(PREVIEW_BYTES)]);
        let (subject, size) = (Bytes::copy_from_slice(subject), payload.len());
        Self { time, subject, reply: start(reply), header: start(header), payload: start(payload), size }
    }

    fn message(&self, number: u64) -> Message {
        let Self { time, subject, reply, header, payload, size } = self.clone();
        let record = Record { seq: Seq(number), timestamp: time, subject, header, payload };
        Message::of_start(&record, size).with_reply(&reply)
    }
}
