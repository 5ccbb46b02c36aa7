//! Publishes the events of schedules, on the server that leads the bus's stream or its first partition.
//!
//! A schedule's next occurrence is in the metadata of a consumer that matches no message. So it follows the stream into other
//! sites and backups, and no reader or limit of the stream meets it (broker/design/event-gateway.md).
//!
//! A schedule fires only while its author could write it again. One that was written through an import has no author.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use levee_events::codec::stored;
use levee_events::resource::Schedule;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, MessageSelector, call, fsync,
};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_reports::problemz;
use levee_runtime::tasks;
use parking_lot::Mutex;

use crate::access::{Client, author};
use crate::catalog::{Entry, LiveBus};
use crate::gateway::Gateway;
use crate::ingest::store;
use crate::problem::Problem;
use crate::trigger;

/// The keys of the consumer's metadata: the pattern with its time zone, and its next occurrence if it has one. They are stored.
const PATTERN: &str = "gateway.schedule";
const NEXT: &str = "gateway.next";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A wait is cut into steps of this length, because the clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FAILURES_PER_WARNING: u64 = 60;
/// Fewer failures in a row may be those of a leader change.
const FAILING_AFTER: u64 = 3;

/// The problems of the schedules that run on this server.
pub(crate) type Problems = Mutex<Vec<problemz::Problem>>;

/// Runs the schedules of the streams that this server leads. Runs until dropped.
pub(crate) async fn supervise(gateway: Arc<Gateway>) {
    // By the revisions of the bus and the schedule.
    let mut running: HashMap<(u64, u64), (Arc<Timer>, tasks::Scope)> = HashMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (catalog, mut before) = (gateway.catalog.snapshot(), std::mem::take(&mut running));
        for (account, resources) in &catalog.0 {
            for node in resources.buses.values().filter(|node| !node.schedules.is_empty()) {
                if !matches!(
                    trigger::leads(&gateway, account, &node.bus.value).first(),
                    Some((None | Some(0), _))
                ) {
                    continue;
                }
                for (name, schedule) in &node.schedules {
                    let key = (node.bus.revision, schedule.revision);
                    let task = before.remove(&key).unwrap_or_else(|| {
                        let timer = Arc::new(Timer {
                            gateway: Arc::clone(&gateway),
                            account: account.clone(),
                            bus: Arc::clone(&node.bus),
                            name: name.clone(),
                            schedule: Arc::clone(schedule),
                            problem: Mutex::default(),
                        });
                        let task = tasks::Scope::default();
                        task.spawn("schedule", Arc::clone(&timer).run());
                        (timer, task)
                    });
                    running.insert(key, task);
                }
            }
        }
        let problems = running.values().filter_map(|(timer, _)| timer.problem.lock().clone()).collect();
        *gateway.schedule_problems.lock() = problems;
    }
}

struct Timer {
    gateway: Arc<Gateway>,
    account: AccountName,
    bus: Arc<Entry<LiveBus>>,
    name: String,
    schedule: Arc<Entry<Schedule>>,
    problem: Mutex<Option<problemz::Problem>>,
}

impl Timer {
    async fn run(self: Arc<Self>) {
        let (bus, mut failures) = (&self.bus.value, 0_u64);
        while self.is_current() {
            let Err(problem) = self.fire_next().await else {
                failures = 0;
                *self.problem.lock() = None;
                continue;
            };
            bus.metrics.count_refusal(problem.status);
            if failures.is_multiple_of(FAILURES_PER_WARNING) {
                tracing::warn!("bus '{}': schedule '{}' is delayed: {}", bus.name, self.name, problem.detail);
            }
            failures += 1;
            if failures >= FAILING_AFTER {
                let cause = format!("is delayed: {}", problem.detail);
                *self.problem.lock() =
                    Some(trigger::problems::of_schedule(&self.account, &bus.name, &self.name, cause));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// The supervisor notices a change only a moment later.
    fn is_current(&self) -> bool {
        let catalog = self.gateway.catalog.snapshot();
        let found = catalog
            .find_bus(&self.account, &self.bus.value.name)
            .and_then(|node| node.schedules.get(&self.name));
        found.is_some_and(|found| found.revision == self.schedule.revision)
    }

    /// If it fails halfway, the next call publishes the same event, which the stream takes for a duplicate.
    async fn fire_next(&self) -> Result<(), Problem> {
        let (bus, schedule, name) = (&self.bus.value, &self.schedule.value, self.name.as_str());
        let (client, sessions) =
            (self.gateway.settings().access.own_client(&self.account), &self.gateway.sessions);
        let config = provide(&client, bus, name, schedule, sessions.now()).await?;
        let due = config.metadata.get(NEXT).and_then(|text| Timestamp::parse(text).ok());
        let Some(due) = due else {
            *self.problem.lock() = None;
            return std::future::pending().await;
        };
        self.wait_until(due).await;
        if !self.is_current() {
            return Ok(());
        }
        if !is_in_stream(&self.gateway, &client, bus, name).await? {
            let mut event = schedule.event(&format!("{name}-{}", due.millis()))?;
            event.annotate("time", &due.to_string());
            let mut draft =
                store::draft(bus.rules.template.subject(&event), &event, &stored::message_id(&event));
            // `levee site republish` leaves it out, because the other site runs the schedule too.
            draft.header.push("Levee-Schedule", name).push(fsync::HEADER, fsync::ALWAYS);
            store::one(&client, draft.finish()).await?;
        }
        let next = schedule.times()?.next(due, sessions.now());
        write(&client, bus, config, next, ConsumerCreateAction::Update).await.map(drop)
    }

    /// Waits until an occurrence is due and the author has access.
    async fn wait_until(&self, due: Timestamp) {
        let (bus, mut was_suspended) = (&self.bus.value, false);
        loop {
            let reason = suspension(&self.gateway, &self.account, bus, &self.name, &self.schedule).await;
            let now = self.gateway.sessions.now();
            // The problem of a publish that has failed stays until one succeeds.
            if reason.is_some() || was_suspended || now < due {
                *self.problem.lock() = reason.as_ref().map(|reason| {
                    trigger::problems::of_suspended_schedule(&self.account, &bus.name, &self.name, reason)
                });
            }
            if let Some(reason) = reason.as_ref().filter(|_| !was_suspended) {
                tracing::warn!("bus '{}': schedule '{}' is suspended: {reason}", bus.name, self.name);
            }
            was_suspended = reason.is_some();
            let wait = match reason {
                Some(_) => RETRY_INTERVAL,
                None if now < due => due.since(now).to_std().min(SLEEP_MAX),
                None => return,
            };
            tokio::time::sleep(wait).await;
        }
    }
}

/// Fails unless the user may write this schedule.
pub(crate) fn require(client: &Client, bus: &LiveBus, name: &str) -> Result<(), Problem> {
    client.require_api(Endpoint::StreamUpdate, &[&bus.rules.stream])?;
    client.require(&Schedule::subject(&bus.name, name))
}

/// Why a schedule may not fire. Release 0.6 did not record its author's JWT, so the permissions in that are not checked.
pub(crate) async fn suspension(
    gateway: &Gateway,
    account: &AccountName,
    bus: &LiveBus,
    name: &str,
    schedule: &Entry<Schedule>,
) -> Option<String> {
    if schedule.document.user.is_empty() && schedule.document.login.is_unrecorded() {
        return None;
    }
    let cause = match gateway.settings().access.author(account, schedule).await {
        Ok(author) => require(author.client.as_deref()?, bus, name).err()?.detail,
        Err(rejection) => rejection.to_string(),
    };
    Some(author::suspension(&schedule.document, &cause))
}

/// Creates a schedule's consumer, or starts it anew if the pattern has changed.
pub(crate) async fn provide(
    client: &Client,
    bus: &LiveBus,
    name: &str,
    schedule: &Schedule,
    now: Timestamp,
) -> Result<ConsumerConfig, Problem> {
    let durable_name = consumer_name(bus, name);
    let info = client.streams.call_if_exists(&call::consumer_info(&bus.rules.stream, &durable_name)).await?;
    let mut config = info.and_then(|info| info.config).unwrap_or_else(|| ConsumerConfig {
        durable_name,
        description: "A schedule of the event gateway".to_owned(),
        ack_policy: AckPolicy::Explicit,
        filter_subject: Schedule::subject(&bus.name, name),
        ..ConsumerConfig::default()
    });
    let pattern = format!("{} {}", schedule.schedule, schedule.time_zone.as_deref().unwrap_or("UTC"));
    if config.metadata.get(PATTERN) == Some(&pattern) {
        return Ok(config);
    }
    config.metadata.insert(PATTERN.to_owned(), pattern);
    let first = schedule.times()?.first(now);
    write(client, bus, config, first, ConsumerCreateAction::default()).await
}

pub(crate) async fn delete_consumer(client: &Client, bus: &LiveBus, name: &str) -> Result<(), Problem> {
    client
        .streams
        .call_if_exists(&call::consumer_delete(&bus.rules.stream, &consumer_name(bus, name)))
        .await?;
    Ok(())
}

/// Whether the stream has the schedule as a message, which `levee apply` of release 0.5 stores. The stream then fires it.
pub(crate) async fn is_in_stream(
    gateway: &Gateway,
    client: &Client,
    bus: &LiveBus,
    name: &str,
) -> Result<bool, Problem> {
    let stream = StreamName::parse(&bus.rules.stream).map_err(Problem::bad_request)?;
    let may_have_it = gateway.jetstream.nodes.meta().read(|meta| {
        meta.stream(client.account(), &stream).is_some_and(|found| found.config.allow_msg_schedules)
    });
    if !may_have_it {
        return Ok(false);
    }
    let subject = Schedule::subject(&bus.name, name);
    let last = client.streams.get(stream.as_str(), MessageSelector::Last(&subject)).await?;
    Ok(last.is_some_and(|last| HeaderBlock(&last.header).get("Nats-Schedule").is_some()))
}

/// With the prefix of triggers, it gets none of the stream's defaults and is not exported. No trigger's name has a colon.
fn consumer_name(bus: &LiveBus, name: &str) -> String {
    format!("{TRIGGER_PREFIX}{}:schedule:{name}", bus.name)
}

async fn write(
    client: &Client,
    bus: &LiveBus,
    mut config: ConsumerConfig,
    next: Option<Timestamp>,
    action: ConsumerCreateAction,
) -> Result<ConsumerConfig, Problem> {
    config.metadata.insert(NEXT.to_owned(), next.map_or_else(|| "never".to_owned(), |next| next.to_string()));
    let request =
        ConsumerCreateRequest { stream_name: bus.rules.stream.clone(), config, action, pedantic: false };
    trigger::consumer::write(client, &request).await?;
    Ok(request.config)
}
