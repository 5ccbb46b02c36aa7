//! The task of a partition's leader. It compares all parts with their definitions when it starts and whenever the partition is
//! configured, which covers crashes, growth, promotions and restores. On the first partition it also propagates each change.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_meta::unavailable;
use levee_protocol::api::site::Role;
use levee_protocol::api::{ApiError, RetentionPolicy, SpanState};
use levee_protocol::ids::{ConsumerName, GroupId};
use levee_replica::stream::duty::Duty;
use levee_replica::stream::{Leader, LeaderHandle, Replica, StreamHost, adoption};
use levee_runtime::backoff::Backoff;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::coordinator::{self, Round};
use super::copying;
use super::parts::{self, Operation, Partitioned};
use crate::JetStream;

/// The pause after a failed round doubles between these.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));
/// How long a request waits for its round.
const ROUND_TIMEOUT: Duration = Duration::from_millis(3500);

/// Makes the leader of every partition keep its parts up to date.
pub(crate) fn register_duty(jetstream: &Arc<JetStream>) {
    let weak = Arc::downgrade(jetstream);
    jetstream.host.duties().register(move || SpanningDuty {
        jetstream: Weak::clone(&weak),
        work: Arc::default(),
        copying: tokio::sync::Mutex::new(()),
        is_started: AtomicBool::new(false),
        is_first: AtomicBool::new(false),
        tasks: tasks::Scope::default(),
    });
}

pub(super) struct SpanningDuty {
    jetstream: Weak<JetStream>,
    work: Arc<Work>,
    /// Held from fetching definitions until the parts match them.
    pub(super) copying: tokio::sync::Mutex<()>,
    is_started: AtomicBool,
    is_first: AtomicBool,
    tasks: tasks::Scope,
}

#[derive(Default)]
struct Work {
    due: Mutex<Due>,
    added: Notify,
}

/// The work of the next round. It is bounded by the stream's consumers and the API's concurrent requests.
#[derive(Default)]
struct Due {
    is_all: bool,
    changed: BTreeSet<ConsumerName>,
    inactive: BTreeSet<ConsumerName>,
    waiting: Vec<(ConsumerName, oneshot::Sender<Result<(), ApiError>>)>,
}

impl Work {
    fn add(&self, change: impl FnOnce(&mut Due)) {
        change(&mut self.due.lock());
        self.added.notify_one();
    }
}

pub(super) fn of(led: &LeaderHandle) -> &SpanningDuty {
    led.leader.duty()
}

/// Returns when all partitions have followed a definition. After an error they still will.
pub(super) async fn propagate(led: &LeaderHandle, name: &ConsumerName) -> Result<(), ApiError> {
    let (done, outcome) = oneshot::channel();
    of(led).work.add(|due| {
        due.changed.insert(name.clone());
        due.waiting.push((name.clone(), done));
    });
    let failed = |cause: &str| {
        unavailable::because(format_args!("copying consumer '{name}' to its partitions"), cause)
    };
    match tokio::time::timeout(ROUND_TIMEOUT, outcome).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => Err(failed("the leader stepped down")),
        Err(_) => Err(failed("not all of them responded in time")),
    }
}

pub(super) fn propagate_later(led: &LeaderHandle, names: Vec<ConsumerName>) {
    of(led).work.add(|due| due.changed.extend(names));
}

impl SpanningDuty {
    /// A partition that was added later may lack consumers until it has stored its first message. The original ones cannot: a
    /// create is answered only when all that exist have it. A restored one has messages, and gets no consumers while the first
    /// partition is missing. It cannot be told from an added one later, so with interest retention, which drops what no consumer
    /// wants, both are always held.
    fn hold_if_new(&self, replica: &Replica, leader: &Leader) {
        let own = replica.assignment();
        let stream = self.jetstream.upgrade().and_then(|jetstream| Partitioned::of(&jetstream, &own));
        let Some(stream) = stream.filter(|stream| stream.last_original < Some(own.group)) else { return };
        let is_empty = replica.read(|machine, _| machine.last_seq().0 < own.config.first_seq.max(1));
        if is_empty || stream.first().is_none() || own.config.retention == RetentionPolicy::Interest {
            leader.ingest.hold();
        }
    }
}

impl Duty for SpanningDuty {
    fn start(&self, replica: &Arc<Replica>, leader: &Leader) {
        self.hold_if_new(replica, leader);
    }

    fn configure(&self, _: &Arc<StreamHost>, replica: &Arc<Replica>, leader: &Leader) {
        let own = replica.assignment();
        let Some(partition) = own.partition() else {
            return leader.ingest.open();
        };
        match replica.read(|machine, _| machine.site().role()) {
            // These refuse publishes with their own reasons.
            role if role == Role::Fenced || own.config.standby_of().is_some() => leader.ingest.open(),
            // Meta has promoted it, perhaps before its consumers arrived from the other site.
            Role::Standby => self.hold_if_new(replica, leader),
            _ => {}
        }
        self.is_first.store(partition.index == 0, Ordering::Release);
        self.work.add(|due| due.is_all = true);
        if !self.is_started.swap(true, Ordering::AcqRel) {
            self.tasks.spawn(
                "spanning consumers",
                run(Weak::clone(&self.jetstream), own.group, Arc::clone(&self.work)),
            );
        }
    }

    fn on_inactive_part(&self, consumer: &ConsumerName) {
        if self.is_first.load(Ordering::Acquire) {
            self.work.add(|due| due.inactive.extend([consumer.clone()]));
        }
    }

    fn stop(&self) {
        self.is_started.store(true, Ordering::Release);
        self.tasks.stop();
        self.work.due.lock().waiting.clear();
    }
}

async fn run(jetstream: Weak<JetStream>, group: GroupId, work: Arc<Work>) {
    let mut retry: Option<Backoff> = None;
    loop {
        match &mut retry {
            Some(backoff) => drop(tokio::time::timeout(backoff.next_delay(), work.added.notified()).await),
            None => work.added.notified().await,
        }
        let Some(jetstream) = jetstream.upgrade() else { return };
        // The log may get its configuration only after the leader has started.
        let is_done = match jetstream.host.local_leader(group).filter(parts::is_ready) {
            // Boxed, because every partition's leader has one of these tasks, mostly idle.
            Some(led) => Box::pin(round(&jetstream, &led, &work)).await,
            None => false,
        };
        retry = (!is_done).then(|| retry.unwrap_or(BACKOFF));
    }
}

/// Does what is due. Returns false if some of it is due again.
async fn round(jetstream: &JetStream, led: &LeaderHandle, work: &Work) -> bool {
    let Due { is_all, mut changed, inactive, waiting } = std::mem::take(&mut *work.due.lock());
    let round = if let Err(error) = parts::check_writable(led) {
        // A promotion configures the partition again.
        for (_, done) in waiting {
            let _ = done.send(Err(error.clone()));
        }
        return true;
    } else if of(led).is_first.load(Ordering::Acquire) {
        if !inactive.is_empty() {
            changed.extend(coordinator::expire(jetstream, led, inactive).await);
        }
        if !is_all && changed.is_empty() {
            return true;
        }
        coordinator::propagate(jetstream, led, (!is_all).then(|| changed.iter().cloned().collect())).await
    } else if is_all {
        join(jetstream, led).await
    } else {
        return true;
    };
    for (name, error) in &round.rejected {
        let stream = led.replica.assignment();
        tracing::warn!(
            "consumer '{name}' differs between the partitions of '{} > {}'; delete it and create it again: {}",
            stream.account,
            stream.config.name,
            error.description
        );
    }
    for (name, done) in waiting {
        let error = round.rejected.get(&name).or(round.failure.as_ref());
        let _ = done.send(error.cloned().map_or(Ok(()), Err));
    }
    let mut is_done = round.failure.is_none();
    if led.leader.ingest.is_held() && is_all && (is_done || round.has_compared) {
        // Streams that source this one must not miss its first messages either.
        let keeps_all = !led.replica.read(|machine, _| machine.acks_remove());
        if has_parts_of_oldest(jetstream, led).await
            && (keeps_all || adoption::preregister_readers(&jetstream.server, &led.replica).await)
        {
            led.leader.ingest.open();
        } else {
            is_done = false;
        }
    }
    let mut due = work.due.lock();
    if !is_done {
        due.is_all |= is_all;
        due.changed.append(&mut changed);
    }
    due.changed.extend(round.adopted.iter().cloned());
    is_done && round.adopted.is_empty()
}

/// Whether this partition has the consumers of the oldest one. That is usually the first, from which it has just copied them. But
/// a first partition that is missing, or was created again, lacks definitions until it has adopted them.
async fn has_parts_of_oldest(jetstream: &JetStream, led: &LeaderHandle) -> bool {
    let own = led.replica.assignment();
    let Some(stream) = Partitioned::of(jetstream, &own) else { return true };
    let oldest = stream.groups().min().unwrap_or(own.group);
    // A work queue keeps messages for later consumers, and its parts can exclude each other.
    let is_work_queue = stream.config.retention == RetentionPolicy::WorkQueue;
    if is_work_queue || oldest == own.group || Some(oldest) == stream.first() {
        return true;
    }
    let Ok(names) = parts::call::<parts::Names>(jetstream, oldest, &Operation::Names).await else {
        return false;
    };
    let present = parts::part_names(led);
    names.parts.iter().all(|(name, state)| *state == SpanState::Deleting || present.contains(name))
}

/// Copies all definitions, and reports the parts that have none.
async fn join(jetstream: &JetStream, led: &LeaderHandle) -> Round {
    // A first partition that is created again asks the others itself.
    let Some(first) = Partitioned::of(jetstream, &led.replica.assignment()).and_then(|stream| stream.first())
    else {
        return Round::default();
    };
    let copied = match copying::copy(jetstream, led, None).await {
        Ok(copied) => copied,
        Err(error) => return Round { failure: Some(error), ..Round::default() },
    };
    let mut round = Round { rejected: copied.rejected.into_iter().collect(), ..Round::default() };
    if !copied.orphans.is_empty() {
        round.failure = parts::call::<()>(jetstream, first, &Operation::Adopt(copied.orphans)).await.err();
    }
    round
}
