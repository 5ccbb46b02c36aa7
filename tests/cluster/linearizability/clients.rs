//! Key-value clients that record their operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_nats::jetstream::kv::{Store, UpdateErrorKind};
use futures::FutureExt as _;
use levee_tests::history::{Action, Operation, Written};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

/// Short, so that clients keep sending requests to a server that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of keys in use at a time.
const KEYS: usize = 3;
/// A new key replaces the oldest after this many operations, so that creates keep succeeding.
const OPERATIONS_PER_KEY: usize = 60;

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

    /// Makes the clients return after their current operation.
    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(super) fn into_history(self) -> Vec<Operation> {
        self.history.into_inner()
    }

    /// Runs one client until the recorder is stopped. `write_share` is the probability of a write.
    pub(super) async fn run_client(&self, client: usize, store: Store, write_share: f64, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed ^ ((client as u64) << 32));
        // The last revision of each key that this client has seen.
        let mut revisions = BTreeMap::new();
        for number in (0_u64..).take_while(|_| !self.is_stopped.get()) {
            sleep(Duration::from_millis(rng.random_range(0..20))).await;
            let oldest = self.history.borrow().len() / OPERATIONS_PER_KEY;
            let key = format!("k{}", oldest + rng.random_range(0..KEYS));
            let is_write = rng.random_bool(write_share);
            // Most writers read first, as applications do. The others mostly cause conflicts.
            if !is_write || rng.random_bool(0.6) {
                let Some(action) = self.record(client, &key, get(&store, &key)).await else { continue };
                revisions.extend(revision(&action).map(|revision| (key.clone(), revision)));
            }
            if is_write {
                let write = write(&store, &key, format!("{client}-{number}"), revisions.get(&key).copied());
                let action = self.record(client, &key, write.map(Some)).await;
                revisions.extend(action.as_ref().and_then(revision).map(|revision| (key.clone(), revision)));
            }
        }
    }

    /// Reads every key that was used, so that the check covers the last writes. False if a get failed.
    pub(super) async fn read_all(&self, client: usize, store: &Store) -> bool {
        let keys = self.history.borrow().len() / OPERATIONS_PER_KEY + KEYS;
        for key in (0..keys).map(|number| format!("k{number}")) {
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
        let operation =
            Operation { client, key: key.to_owned(), action: action.clone(), called, returned: self.now() };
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

async fn get(store: &Store, key: &str) -> Option<Action> {
    let entry = timeout(REQUEST_TIMEOUT, store.entry(key)).await.ok()?.ok()?;
    Some(Action::Get(entry.map(|entry| (String::from_utf8_lossy(&entry.value).into_owned(), entry.revision))))
}

/// Updates the key if the client has seen a revision of it, and otherwise creates it.
async fn write(store: &Store, key: &str, value: String, seen: Option<u64>) -> Action {
    // A create is an update that expects revision 0. `Store::create` sends just that, but follows any failure
    // with a get, and so reports "already exists" for its own write if that timed out.
    let update = store.update(key, value.clone().into(), seen.unwrap_or(0));
    let written = match timeout(REQUEST_TIMEOUT, update).await {
        Ok(Ok(revision)) => Written::Revision(revision),
        Ok(Err(error)) if error.kind() == UpdateErrorKind::WrongLastRevision => Written::Conflict,
        Ok(Err(_)) | Err(_) => Written::Unknown,
    };
    match seen {
        Some(expected) => Action::Update(value, expected, written),
        None => Action::Create(value, written),
    }
}
