//! The consumer of a trigger, and the stream of a bus's dead letters.

use std::sync::Arc;
use std::time::Duration;

use levee_events::Invalid;
use levee_events::resource::{Order, Start, Trigger};
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::api::{
    AckPolicy, ApiError, ConsumerConfig, ConsumerCreateRequest, ConsumerInfo, DeliverPolicy, call, code,
};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{KEY_HEADER, event_key};

use crate::access::Client;
use crate::catalog::LiveBus;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::read::page::Source;
use crate::{bus_streams, owned_streams};

/// After a crash of the leader, deliveries that were in flight are repeated this much later. Longer ones report progress.
pub(super) const ACK_WAIT: Duration = Duration::from_secs(5);
/// Messages that a trigger may hold beyond `max_in_flight`: those that wait for a retry, and those next in line. So a sink
/// that is down uses up the retries of only that many events at a time, and the rest wait in the stream. While the sink
/// accepts others, retries get extra slots.
const PREFETCH: u32 = 256;
/// The start of the year 2200.
pub(super) const PAUSED_UNTIL: Timestamp = Timestamp(Nanos::from_secs(7_258_118_400).0);
const KEY: (&str, &str) = ("levee.key", "header:ce-partitionkey");

/// Names of buses and triggers have no colons, so no two triggers share a name.
pub(crate) fn name(bus: &LiveBus, trigger: &str) -> String {
    format!("{TRIGGER_PREFIX}{}:{trigger}", bus.name)
}

/// Creates or updates a trigger's consumer. Returns whether it is paused.
pub(crate) async fn provide(
    gateway: &Gateway,
    client: &Client,
    bus: &LiveBus,
    name: &str,
    trigger: &Trigger,
    author: &Client,
) -> Result<bool, Problem> {
    let (stream, consumer) = (&bus.rules.stream, self::name(bus, name));
    if trigger.dead_letter_sink.is_none() {
        provide_dead_letters(gateway, client, bus).await?;
    }
    let subjects = bus.subjects_for(author, &consumer);
    let is_keyed = trigger.spec.order == Order::Key;
    let info = client.streams.call_if_exists(&call::consumer_info(stream, &consumer)).await?;
    let is_paused = info.as_ref().is_some_and(|info| info.paused);
    let existing = info.map(config_of).transpose()?;
    let mut config = match &existing {
        Some(config) if config.metadata.contains_key(KEY.0) != is_keyed => {
            return Err(Problem::conflict(Invalid::at(
                "order",
                "the order can not be changed; delete the trigger and create it again",
            )));
        }
        Some(config) => config.clone(),
        None => {
            let mut config = ConsumerConfig {
                durable_name: consumer,
                description: "A trigger of the event gateway".to_owned(),
                ack_policy: AckPolicy::Explicit,
                ack_wait: Nanos(ACK_WAIT.as_nanos() as i64),
                metadata: is_keyed.then(|| (KEY.0.to_owned(), KEY.1.to_owned())).into_iter().collect(),
                ..ConsumerConfig::default()
            };
            if is_keyed && bus.rules.spec.bindings {
                config.metadata.insert(event_key::CONSUMER_MARK.to_owned(), "true".to_owned());
                // A topic's partitions follow its records' keys, and it refuses a consumer that names another header.
                if subjects[0].split('.').take(2).eq(["kafka", stream.as_str()]) {
                    config.metadata.insert(KEY.0.to_owned(), format!("header:{KEY_HEADER}"));
                }
            }
            if gateway.jetstream.server.directory().partitions(client.account(), stream).is_some() {
                // The API refuses a start that needs one sequence.
                (config.deliver_policy, config.opt_start_seq, config.opt_start_time) = match trigger.start {
                    Start::All => (DeliverPolicy::All, 0, None),
                    Start::New => (DeliverPolicy::New, 0, None),
                    Start::Last => (DeliverPolicy::Last, 0, None),
                    Start::Sequence(seq) => (DeliverPolicy::ByStartSequence, seq, None),
                    Start::Time(time) => (DeliverPolicy::ByStartTime, 0, Some(time)),
                };
            } else if trigger.start != Start::All {
                let source = Source {
                    jetstream: Arc::clone(&gateway.jetstream),
                    account: client.account().clone(),
                    stream: stream.clone(),
                };
                config.deliver_policy = DeliverPolicy::ByStartSequence;
                config.opt_start_seq = source.resolve(trigger.start).await?;
            }
            config
        }
    };
    // A trigger of an earlier release gets no other events unless its bus asks for them.
    if existing.is_none() || bus.rules.spec.bindings || !config.filter_subjects.is_empty() {
        (config.filter_subject, config.filter_subjects) = match subjects {
            [only] => (only.clone(), Vec::new()),
            several => (String::new(), several.to_vec()),
        };
    }
    config.max_ack_pending = (trigger.max_in_flight + PREFETCH).into();
    if existing.as_ref() != Some(&config) {
        let request = ConsumerCreateRequest { stream_name: stream.clone(), config, ..Default::default() };
        write(client, &request).await?;
    }
    Ok(is_paused)
}

/// Creates or updates the consumer of a trigger or a schedule.
pub(crate) async fn write(client: &Client, request: &ConsumerCreateRequest) -> Result<(), Problem> {
    client.streams.call(&call::consumer_create(request)).await.map(drop).map_err(|error| {
        let mut problem = Problem::from(error);
        if problem.err_code == Some(code::MAXIMUM_CONSUMERS_REACHED) {
            problem.detail = format!(
                "{}: each trigger and schedule needs a consumer of stream {}; delete some, use another bus, or raise \
                 max_consumers of the stream and of its account",
                problem.detail, request.stream_name
            );
        }
        problem
    })
}

pub(crate) async fn resume(client: &Client, bus: &LiveBus, trigger: &str) -> Result<(), Problem> {
    client.streams.call(&call::consumer_pause(&bus.rules.stream, &name(bus, trigger), None)).await?;
    Ok(())
}

pub(crate) async fn delete(client: &Client, bus: &LiveBus, trigger: &str) -> Result<(), Problem> {
    client.streams.call_if_exists(&call::consumer_delete(&bus.rules.stream, &name(bus, trigger))).await?;
    Ok(())
}

pub(super) async fn info(client: &Client, stream: &str, consumer: &str) -> Result<ConsumerInfo, Problem> {
    Ok(client.streams.call(&call::consumer_info(stream, consumer)).await?)
}

pub(super) fn config_of(info: ConsumerInfo) -> Result<ConsumerConfig, Problem> {
    info.config.ok_or_else(|| Problem::unavailable("the consumer's info has no configuration"))
}

/// The events in a long backoff, also those of earlier dispatchers. Reads this server's replica.
pub(super) fn delayed(gateway: &Gateway, route: &super::Route) -> Option<Vec<Seq>> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (replica, name) =
        (gateway.jetstream.host.replica(group)?, ConsumerName::parse(&route.consumer).ok()?);
    let now = gateway.sessions.now();
    replica.read(|machine, _| machine.consumer(&name).map(|ledger| ledger.ack_state().delayed(now)))
}

/// Reads this server's replica.
pub(super) fn is_paused(gateway: &Gateway, route: &super::Route) -> Option<bool> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (replica, name) =
        (gateway.jetstream.host.replica(group)?, ConsumerName::parse(&route.consumer).ok()?);
    let until =
        replica.read(|machine, _| machine.consumer(&name).map(|ledger| ledger.config().pause_until))?;
    Some(until.is_some_and(|until| until > gateway.sessions.now()))
}

/// Pauses a consumer until a user resumes it.
pub(super) async fn pause(client: &Client, stream: &str, consumer: &str) -> Result<(), Problem> {
    client.streams.call(&call::consumer_pause(stream, consumer, Some(PAUSED_UNTIL))).await?;
    Ok(())
}

/// Moves a consumer that has no unacknowledged message forward. Returns whether its deliver policy allows that.
pub(super) async fn skip_to(
    client: &Client,
    stream: &str,
    consumer: &str,
    seq: u64,
) -> Result<bool, Problem> {
    match client.streams.call(&call::consumer_reset(stream, consumer, seq)).await.map_err(Problem::from) {
        Ok(_) => Ok(true),
        Err(problem) if problem.err_code == Some(ApiError::invalid_reset("").err_code) => Ok(false),
        Err(problem) => Err(problem),
    }
}

/// Creates the dead-letter stream unless it exists, with the replicas of the bus's stream. It has no limits.
pub(super) async fn provide_dead_letters(
    gateway: &Gateway,
    client: &Client,
    bus: &LiveBus,
) -> Result<(), Problem> {
    let (owner, bus) = (&bus.name, &bus.rules);
    let name = &bus.dead_letter_stream;
    if client.streams.call_if_exists(&call::stream_info(name)).await?.is_some() {
        return Ok(());
    }
    let num_replicas = owned_streams::replicas_like(gateway, client, &bus.stream).await?;
    let config = bus_streams::dead_letters(owner, bus, num_replicas);
    let created = client.streams.call(&call::stream_create(&config)).await;
    created.map(drop).map_err(|error| {
        let mut problem = Problem::from(error);
        problem.detail = format!("the dead-letter stream {name} can not be created: {}", problem.detail);
        problem
    })
}
