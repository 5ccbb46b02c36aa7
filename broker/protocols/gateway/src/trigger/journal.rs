//! What the next dispatcher of a trigger must know, and the consumer's delivery counts do not say: until when the sink is paused,
//! and which last attempts are in progress. It is kept in the consumer's metadata, so it moves with the consumer
//! (broker/design/event-gateway.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use http::StatusCode;
use levee_events::Event;
use levee_protocol::api::consumer_policy::TRIGGER_EXTRA_SLOTS;
use levee_protocol::api::consumer_span::PART_PREFIX;
use levee_protocol::api::{ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, ConsumerInfo, call};
use levee_protocol::time::{Nanos, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use super::per_event::PerEvent;
use super::status::Progress;
use super::{Route, consumer};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// Keys that start with `levee.` are options of the consumer, and unknown ones are refused.
const KEY: &str = "gateway.attempts";
/// The pause after a write, and after one that failed.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter pause is over before another server can take the trigger over, so it is not written.
const WRITTEN_PAUSE_MIN: Duration = Duration::from_secs(2);
/// More than a trigger holds. Only the marks of events that were deleted from the stream accumulate.
const MARKS_MAX: usize = 2048;
/// A smaller change of the extra slots is not written. It is well below what a consumer prefetches.
const EXTRA_SLOTS_STEP: usize = 64;

/// How far an attempt without retries left has come. The numbers are stored.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Mark {
    /// It is about to start. The dispatcher may stop before it does, so this alone proves no attempt.
    Announced = 1,
    /// Its request is in progress, or it was announced twice.
    Begun = 2,
}

/// Shared by a dispatcher and its attempts. An attempt that has retries left only reads atomics.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) sink: Pause,
    /// Not written, because it costs the dead-letter sink only a few requests to say it again.
    pub(super) dead_letter_sink: Pause,
    /// The replies that the bus has not taken yet. They are not written, so the next dispatcher calls the sink again.
    pub(super) replies: PerEvent<Event>,
    /// The value of [`TRIGGER_EXTRA_SLOTS`].
    extra_slots: AtomicUsize,
    marks: Mutex<BTreeMap<u64, Mark>>,
    has_marks: AtomicBool,
    /// The number of changes, and how many of them a write was tried for.
    changes: watch::Sender<u64>,
    written: watch::Sender<u64>,
}

/// The value of [`KEY`]. The field names are stored.
#[derive(Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct Document {
    /// In nanoseconds since the epoch, or 0.
    paused_until: i64,
    marks: BTreeMap<u64, u8>,
}

impl Journal {
    /// Continues from what the last dispatcher wrote.
    pub(super) fn load(&self, info: &ConsumerInfo) -> Result<(), serde_json::Error> {
        self.extra_slots
            .store(info.config.as_ref().map_or(0, ConsumerConfig::extra_slots), Ordering::Relaxed);
        let Some(text) = info.config.as_ref().and_then(|config| config.metadata.get(&key(config, KEY)))
        else {
            return Ok(());
        };
        let document: Document = serde_json::from_str(text)?;
        self.sink.until.store(document.paused_until, Ordering::Relaxed);
        let open = document.marks.into_iter().filter(|(seq, _)| *seq > info.ack_floor.stream_seq.0);
        let mark = |number| if number == Mark::Begun as u8 { Mark::Begun } else { Mark::Announced };
        let mut marks = self.marks.lock();
        *marks = open.take(MARKS_MAX).map(|(seq, number)| (seq, mark(number))).collect();
        self.has_marks.store(!marks.is_empty(), Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn pause_sink(&self, now: Timestamp, wait: Duration) {
        self.sink.extend(now, wait);
        if wait >= WRITTEN_PAUSE_MIN {
            self.touch();
        }
    }

    pub(super) fn resume_sinks(&self) {
        self.dead_letter_sink.until.store(0, Ordering::Relaxed);
        if self.sink.until.swap(0, Ordering::Relaxed) != 0 {
            self.touch();
        }
    }

    pub(super) fn set_extra_slots(&self, count: usize) {
        let before = self.extra_slots.load(Ordering::Relaxed);
        if before.abs_diff(count) >= EXTRA_SLOTS_STEP || (count == 0 && before > 0) {
            self.extra_slots.store(count, Ordering::Relaxed);
            self.touch();
        }
    }

    pub(super) fn mark_of(&self, seq: u64) -> Option<Mark> {
        self.marks.lock().get(&seq).copied()
    }

    /// Sets or removes a mark. It is written soon.
    pub(super) fn set_mark(&self, seq: u64, mark: Option<Mark>) {
        if mark.is_none() && !self.has_marks.load(Ordering::Relaxed) {
            return;
        }
        let mut marks = self.marks.lock();
        let before = match mark {
            Some(mark) => marks.insert(seq, mark),
            None => marks.remove(&seq),
        };
        if marks.len() > MARKS_MAX {
            marks.pop_first();
        }
        self.has_marks.store(!marks.is_empty(), Ordering::Relaxed);
        drop(marks);
        if before != mark {
            self.touch();
        }
    }

    /// Waits until the changes so far are written, or that has failed and was reported.
    pub(super) async fn flush(&self) {
        let changes = *self.changes.borrow();
        // This holds the sender, so the channel is open.
        drop(self.written.subscribe().wait_for(|written| *written >= changes).await);
    }

    /// Writes the changes, several at a time. Runs until dropped.
    pub(super) async fn write_changes(
        self: Arc<Self>,
        gateway: Arc<Gateway>,
        routes: watch::Receiver<Arc<Route>>,
        progress: Arc<Progress>,
    ) {
        let (mut changes, mut done) = (self.changes.subscribe(), 0);
        loop {
            let Ok(count) = changes.wait_for(|count| *count > done).await.map(|count| *count) else { return };
            let route = Arc::clone(&routes.borrow());
            let document = self.document(gateway.sessions.now());
            let text = (document != Document::default()).then(|| json!(document).to_string());
            let slots = self.extra_slots.load(Ordering::Relaxed);
            let change = |config: &mut ConsumerConfig, _: u64| {
                set(config, KEY, text);
                set(config, TRIGGER_EXTRA_SLOTS, (slots > 0).then(|| slots.to_string()));
            };
            let outcome = write(&route, change).await;
            self.written.send_replace(count);
            if !outcome.as_ref().is_err_and(|problem| problem.is(StatusCode::SERVICE_UNAVAILABLE)) {
                done = count;
            }
            if let Err(problem) = &outcome {
                let error = format!("its attempts were not recorded in its consumer: {}", problem.detail);
                progress.fail(gateway.sessions.now(), None, error);
            }
            tokio::time::sleep(if outcome.is_ok() { WRITE_INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }

    fn touch(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    fn document(&self, now: Timestamp) -> Document {
        let until = self.sink.until.load(Ordering::Relaxed);
        Document {
            paused_until: if until > now.0 { until } else { 0 },
            marks: self.marks.lock().iter().map(|(seq, mark)| (*seq, *mark as u8)).collect(),
        }
    }
}

/// The dispatchers of a partitioned stream each write to their own part of the consumer.
pub(super) fn key(config: &ConsumerConfig, name: &str) -> String {
    if config.span().is_some() { format!("{PART_PREFIX}{name}") } else { name.to_owned() }
}

/// Sets or removes a key of the consumer's metadata.
pub(super) fn set(config: &mut ConsumerConfig, name: &str, value: Option<String>) {
    let key = key(config, name);
    config.metadata.remove(&key);
    config.metadata.extend(value.map(|text| (key, text)));
}

/// Updates the consumer's metadata. `change` gets the current configuration and ack floor.
pub(super) async fn write(
    route: &Route,
    change: impl FnOnce(&mut ConsumerConfig, u64),
) -> Result<(), Problem> {
    let (client, stream) = (route.settings.access.own_client(&route.account), route.stream());
    let info = consumer::info(&client, stream, &route.consumer).await?;
    let (floor, mut config) = (info.ack_floor.stream_seq.0, consumer::config_of(info)?);
    let before = config.metadata.clone();
    change(&mut config, floor);
    if config.metadata == before {
        return Ok(());
    }
    // Only an update, so that the consumer of a deleted trigger is not created again.
    let action = ConsumerCreateAction::Update;
    let request = ConsumerCreateRequest { stream_name: stream.to_owned(), config, action, pedantic: false };
    client.streams.call(&call::consumer_create(&request)).await?;
    Ok(())
}

/// The time for which a sink has asked to get no requests.
#[derive(Default)]
pub(super) struct Pause {
    /// In nanoseconds since the epoch; 0 if it never has.
    until: AtomicI64,
    requests: AtomicU64,
}

impl Pause {
    pub(super) fn extend(&self, now: Timestamp, wait: Duration) {
        let wait = Nanos(i64::try_from(wait.as_nanos()).unwrap_or(i64::MAX));
        self.until.fetch_max(now.plus(wait).0, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn remaining(&self, gateway: &Gateway) -> Option<Duration> {
        let until = Some(self.until.load(Ordering::Relaxed)).filter(|until| *until != 0)?;
        Some(Timestamp(until).since(gateway.sessions.now()).to_std()).filter(|wait| !wait.is_zero())
    }

    /// How often the sink has asked.
    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }
}
