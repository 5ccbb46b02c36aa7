//! Key-value clients that record their operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_nats::HeaderMap;
use async_nats::jetstream::Context;
use async_nats::jetstream::context::PublishErrorKind;
use async_nats::jetstream::kv::Store;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use futures::FutureExt as _;
use levee_tests::history::{Action, Operation, Written};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

/// Short, so that clients keep sending requests to a server that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of keys in use at a time.
const KEYS: usize = 3;
/// A new key replaces the oldest after this many operations, so that creates keep succeeding.
const OPERATIONS_PER_KEY: usize = 60;
/// The keys whose values expire. They are in use throughout, so that they also expire during faults.
const LOCKS: [&str; 3] = ["lock0", "lock1", "lock2"];
const LOCK_TTL: Duration = Duration::from_secs(1);

/// The history of all clients.
pub(super) struct Recorder {
    start: Instant,
    history: RefCell<Vec<Operation>>,
    is_stopped: Cell<bool>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self { start: Instant::now(), history: RefCell::default(), is_stopped: Cell::new(false) }
    }

    /// The time in the history.
    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// The number of recorded operations that match.
    pub(super) fn count(&self, matches: impl Fn(&Operation) -> bool) -> usize {
        self.history.borrow().iter().filter(|operation| matches(operation)).count()
    }

    /// Whether a lock has expired and was created again.
    pub(super) fn has_takeover(&self) -> bool {
        let creates =
            |operation: &Operation| matches!(operation.action, Action::Create(_, Written::Revision(_)));
        LOCKS.iter().any(|lock| self.count(|operation| operation.key == *lock && creates(operation)) > 1)
    }

    /// Makes the clients return after their current operation.
    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(super) fn into_history(self) -> Vec<Operation> {
        self.history.into_inner()
    }

    /// Runs one client until the recorder is stopped. `write_share` is the probability of a write.
    pub(super) async fn run_client(
        &self,
        client: usize,
        (context, store): &(Context, Store),
        write_share: f64,
        seed: u64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed ^ ((client as u64) << 32));
        // The last revision of each key that this client has seen.
        let mut revisions = BTreeMap::new();
        for number in (0_u64..).take_while(|_| !self.is_stopped.get()) {
            sleep(Duration::from_millis(rng.random_range(0..20))).await;
            let oldest = self.history.borrow().len() / OPERATIONS_PER_KEY;
            let is_lock = rng.random_bool(0.3);
            let key = match is_lock {
                true => LOCKS[rng.random_range(0..LOCKS.len())].to_owned(),
                false => format!("k{}", oldest + rng.random_range(0..KEYS)),
            };
            let mut is_write = rng.random_bool(write_share);
            // Most writers read first, as applications do. The others mostly cause conflicts.
            if !is_write || is_lock || rng.random_bool(0.6) {
                let action = match rng.random_bool(0.7) {
                    true => self.record(client, &key, get(store, &key)).await,
                    false => self.record(client, &key, get_through_api(context, &key)).await,
                };
                let Some(action) = action else { continue };
                revisions.extend(revision(&action).map(|revision| (key.clone(), revision)));
                // A lock that is held is seldom renewed, or it would never expire.
                is_write &= !is_lock || revision(&action).is_none() || rng.random_bool(0.02);
            }
            if is_write {
                // An expired lock gets both creates and stale renewals.
                let seen = revisions.get(&key).copied().filter(|_| !is_lock || rng.random_bool(0.5));
                let write = write(context, &key, format!("{client}-{number}"), seen);
                let action = self.record(client, &key, write.map(Some)).await;
                revisions.extend(action.as_ref().and_then(revision).map(|revision| (key.clone(), revision)));
            }
        }
    }

    /// Reads every key that was used, so that the check covers the last writes. False if a get failed.
    pub(super) async fn read_all(&self, client: usize, store: &Store) -> bool {
        let keys = self.history.borrow().len() / OPERATIONS_PER_KEY + KEYS;
        for key in (0..keys).map(|number| format!("k{number}")).chain(LOCKS.map(str::to_owned)) {
            if self.record(client, &key, get(store, &key)).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Runs a request, and adds it to the history unless it returns `None`.
    async fn record(
        &self,
        client: usize,
        key: &str,
        request: impl Future<Output = Option<Action>>,
    ) -> Option<Action> {
        let called = self.now();
        let action = request.await?;
        let operation = Operation {
            client,
            key: key.to_owned(),
            action: action.clone(),
            ttl: ttl(key),
            called,
            returned: self.now(),
        };
        self.history.borrow_mut().push(operation);
        Some(action)
    }
}

/// The revision that a response shows.
pub(super) fn revision(action: &Action) -> Option<u64> {
    match action {
        Action::Get(entry) => entry.as_ref().map(|(_, revision)| *revision),
        Action::Create(_, written) | Action::Update(_, _, written) => match written {
            Written::Revision(revision) => Some(*revision),
            Written::Conflict | Written::Unknown => None,
        },
    }
}

fn ttl(key: &str) -> Duration {
    if LOCKS.contains(&key) { LOCK_TTL } else { Duration::ZERO }
}

async fn get(store: &Store, key: &str) -> Option<Action> {
    let entry = timeout(REQUEST_TIMEOUT, store.entry(key)).await.ok()?.ok()?;
    Some(Action::Get(entry.map(|entry| (String::from_utf8_lossy(&entry.value).into_owned(), entry.revision))))
}

/// A `STREAM.MSG.GET`, which reaches the leader by another path than a direct get.
async fn get_through_api(context: &Context, key: &str) -> Option<Action> {
    let (stream, subject) =
        (context.get_stream_no_info(super::STREAM).await.ok()?, format!("$KV.LINEAR.{key}"));
    match timeout(REQUEST_TIMEOUT, stream.get_last_raw_message_by_subject(&subject)).await.ok()? {
        Ok(message) => Some(Action::Get(Some((
            String::from_utf8_lossy(&message.payload).into_owned(),
            message.sequence,
        )))),
        Err(error) => (error.kind() == LastRawMessageErrorKind::NoMessageFound).then_some(Action::Get(None)),
    }
}

/// Updates the key if the client has seen a revision of it, and otherwise creates it.
async fn write(context: &Context, key: &str, value: String, seen: Option<u64>) -> Action {
    // `Store::update` takes no TTL. `Store::create` follows any failure with a get, and so reports "already exists" for its own
    // write if that timed out.
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Expected-Last-Subject-Sequence", seen.unwrap_or(0).to_string());
    if !ttl(key).is_zero() {
        headers.insert("Nats-TTL", format!("{}s", ttl(key).as_secs()));
    }
    let update = async {
        context.publish_with_headers(format!("$KV.LINEAR.{key}"), headers, value.clone().into()).await?.await
    };
    let written = match timeout(REQUEST_TIMEOUT, update).await {
        Ok(Ok(ack)) => Written::Revision(ack.sequence),
        Ok(Err(error)) if error.kind() == PublishErrorKind::WrongLastSequence => Written::Conflict,
        Ok(Err(_)) | Err(_) => Written::Unknown,
    };
    match seen {
        Some(expected) => Action::Update(value, expected, written),
        None => Action::Create(value, written),
    }
}
