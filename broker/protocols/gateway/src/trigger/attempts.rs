//! A dispatcher's count of attempts, the slots of the events that have failed, and the sink's pause.
//!
//! A consumer counts deliveries, and not each is an attempt: an event may go back untried, or wait in a dispatcher that stops.
//! So the delivery count is only where a new dispatcher starts from, less what is recorded as [untried](super::untried). After a
//! crash it may be too high, so it never by itself makes a dead letter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::consumer_policy::TRIGGER_EXTRA_SLOTS_MAX;
use levee_protocol::api::{ConsumerConfig, ConsumerInfo};
use levee_protocol::time::Timestamp;
use levee_runtime::tasks;
use tokio::sync::watch;

use super::Route;
use super::deliver::Failure;
use super::journal::Journal;
use super::status::Progress;
use super::untried::Untried;
use crate::gateway::Gateway;

/// More than a trigger holds. Only the counts of events that were deleted from the stream accumulate.
pub(super) const COUNTS_MAX: usize = TRIGGER_EXTRA_SLOTS_MAX + 4096;
/// During a longer pause, events wait in the stream instead of in memory.
const HELD_PAUSE_MAX: Duration = Duration::from_secs(30);

pub(super) struct Attempts {
    pub(super) journal: Arc<Journal>,
    is_loaded: bool,
    /// For the events that the consumer has delivered more than once, or will.
    counts: BTreeMap<u64, Count>,
    /// The unacknowledged events that are not in `counts`, because they are the last dispatcher's.
    inherited: usize,
    /// The events that had failed when the sink last accepted one, less those that are done. They take no slot from others.
    extra_slots: usize,
    /// The events in `counts` that wait because the sink is overloaded. They keep their slots, or a whole backlog would use up its
    /// retries at a rate limit.
    throttled: BTreeSet<u64>,
    /// What was left of the sink's pause at the last [`Self::check_pause`].
    pause: Option<Duration>,
    revision: u64,
    _writer: tasks::Scope,
}

/// Which of the consumer's slots an event takes while it waits for a retry.
#[derive(Clone, Copy)]
pub(super) enum Slot {
    /// Its own, because it waits for a sink that is overloaded.
    Kept,
    /// One that is added for it, once the sink accepts others.
    Extra,
}

#[derive(Default)]
struct Count {
    made: u64,
    /// The consumer's count when the event last went back, or was about to.
    deliveries: u64,
    /// When the event was stored. Absent until it goes back.
    time: Option<Timestamp>,
    /// Absent if another dispatcher made the last attempt.
    failure: Option<Arc<Failure>>,
}

impl Attempts {
    pub(super) fn new(
        gateway: &Arc<Gateway>,
        routes: &watch::Receiver<Arc<Route>>,
        progress: &Arc<Progress>,
    ) -> Self {
        let (journal, writer) = (Arc::<Journal>::default(), tasks::Scope::default());
        let writes =
            Arc::clone(&journal).write_changes(Arc::clone(gateway), routes.clone(), Arc::clone(progress));
        writer.spawn("trigger journal", writes);
        Self {
            journal,
            is_loaded: false,
            counts: BTreeMap::new(),
            inherited: 0,
            extra_slots: 0,
            throttled: BTreeSet::new(),
            pause: None,
            revision: routes.borrow().trigger.revision,
            _writer: writer,
        }
    }

    /// Takes over from the last dispatcher, at the first call. Returns whether this is that call.
    pub(super) fn take_over(&mut self, gateway: &Gateway, progress: &Progress, info: &ConsumerInfo) -> bool {
        if std::mem::replace(&mut self.is_loaded, true) {
            return false;
        }
        self.extra_slots = info.config.as_ref().map_or(0, ConsumerConfig::extra_slots);
        let loaded = self.journal.load(info);
        self.pause = self.journal.sink.remaining(gateway);
        let notice = match (loaded, self.pause) {
            (Err(error), _) => format!("the record of its attempts in its consumer is ignored: {error}"),
            (Ok(()), Some(wait)) => {
                format!("the sink has asked for a pause, which lasts {} s more", wait.as_secs())
            }
            (Ok(()), None) => return true,
        };
        progress.fail(gateway.sessions.now(), None, notice);
        true
    }

    /// Corrects the counts by the consumer's, while the dispatcher holds no event. The stream may have removed some.
    pub(super) fn observe(&mut self, info: &ConsumerInfo) {
        let unacked = info.num_ack_pending as usize;
        if unacked == 0 {
            self.counts.clear();
            self.throttled.clear();
            self.journal.replies.clear();
        }
        self.inherited = unacked.saturating_sub(self.counts.len());
        self.extra_slots = self.extra_slots.min(unacked);
        self.journal.set_extra_slots(self.extra_slots);
    }

    /// The events that have gone back to the consumer, or are being retried.
    pub(super) fn returned(&self) -> impl Iterator<Item = u64> {
        self.counts.keys().copied()
    }

    /// Those that have gone back, oldest first, and when each was stored.
    pub(super) fn returned_with_times(&self) -> impl Iterator<Item = (u64, Timestamp)> {
        self.counts.iter().filter_map(|(seq, count)| Some((*seq, count.time?)))
    }

    /// The number of the next attempt on an event that the consumer has delivered, and how the last one failed.
    pub(super) fn next(
        &mut self,
        seq: u64,
        deliveries: u64,
        untried: impl FnOnce() -> u64,
    ) -> (u64, Option<Arc<Failure>>) {
        if deliveries <= 1 {
            // The consumer may have been reset.
            self.forget(seq);
            self.journal.set_mark(seq, None);
            return (1, None);
        }
        let count = self.counts.entry(seq).or_insert_with(|| {
            self.inherited = self.inherited.saturating_sub(1);
            Count { made: (deliveries - 1).saturating_sub(untried()), ..Count::default() }
        });
        (count.made + 1, count.failure.clone())
    }

    pub(super) fn forget(&mut self, seq: u64) {
        if self.counts.remove(&seq).is_some() && !self.throttled.remove(&seq) {
            self.extra_slots = self.extra_slots.saturating_sub(1);
        }
        self.journal.set_extra_slots(self.extra_slots);
        self.journal.replies.remove(seq);
    }

    /// Notes that an event goes back to the consumer after so many deliveries.
    pub(super) fn note_return(&mut self, seq: u64, deliveries: u64, time: Timestamp) {
        let count = self.counts.entry(seq).or_default();
        (count.deliveries, count.time) = (deliveries, Some(time));
    }

    pub(super) fn untried(&self) -> Untried {
        let counts = self.counts.iter().filter(|(_, count)| count.deliveries > count.made);
        counts.map(|(seq, count)| (*seq, count.deliveries - count.made)).collect()
    }

    /// Notes that an event was not delivered, and whether that has used up an attempt.
    pub(super) fn note_failure(&mut self, seq: u64, counted: Option<Arc<Failure>>, slot: Slot) {
        let count = self.counts.entry(seq).or_default();
        if counted.is_some() {
            (count.made, count.failure) = (count.made + 1, counted);
        }
        match slot {
            Slot::Kept => self.throttled.insert(seq),
            Slot::Extra => self.throttled.remove(&seq),
        };
        while self.counts.len() > COUNTS_MAX
            && let Some((oldest, _)) = self.counts.pop_first()
        {
            self.throttled.remove(&oldest);
        }
    }

    /// Adds a slot for each event that has failed so far.
    pub(super) fn add_slots(&mut self) {
        let failing = self.counts.len().saturating_sub(self.throttled.len());
        self.extra_slots = (failing + self.inherited).min(TRIGGER_EXTRA_SLOTS_MAX);
        self.journal.set_extra_slots(self.extra_slots);
    }

    /// Finds out whether the sink is paused. A change of the trigger ends a pause.
    pub(super) fn check_pause(&mut self, gateway: &Gateway, route: &Route) {
        if std::mem::replace(&mut self.revision, route.trigger.revision) != route.trigger.revision {
            self.journal.resume_sinks();
        }
        self.pause = self.journal.sink.remaining(gateway);
    }

    pub(super) fn pause(&self) -> Option<Duration> {
        self.pause
    }

    pub(super) fn is_paused_for_long(&self) -> bool {
        self.pause.is_some_and(|wait| wait > HELD_PAUSE_MAX)
    }

    /// Resolves when the sink's pause is over, and never without one. Cancel safe.
    pub(super) async fn pause_end(&self) {
        match self.pause {
            Some(wait) => tokio::time::sleep(wait).await,
            None => std::future::pending().await,
        }
    }
}
