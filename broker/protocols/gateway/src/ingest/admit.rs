//! A bus's rules for entering events, in order: permissions, rate limits, schemas, the transform. Requests, hooks,
//! replies and other buses' triggers all pass here, so subscribers of the subject get only what the transform has made. Each event
//! gets a [seal](super::seal), without which the stream's leader would apply the [rules](super::rules) again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::StatusCode;
use levee_events::codec::stored;
use levee_events::resource::SchemaMode;
use levee_events::{Event, Invalid};
use levee_runtime::clock;
use levee_stream_handle::Draft;

use super::BATCH_BYTES_MAX;
use super::seal::Sealer;
use super::store::{self, Carried, Stored};
use crate::access::Client;
use crate::catalog::{BusNode, LiveBus};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::shares::budget::Permit;
use crate::shares::counted_bytes;

const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Stores events and returns one outcome for each. Errors in a batch have the event's index in their pointer.
pub(crate) async fn publish(
    gateway: &Gateway,
    client: &Client,
    node: &Arc<BusNode>,
    events: Vec<Event>,
    carried: &Carried,
    is_batch: bool,
) -> Result<Vec<Stored>, Problem> {
    let bus = &node.bus.value;
    if client.identity.permissions.is_some() {
        events.iter().try_for_each(|event| client.require(&bus.rules.template.subject(event)))?;
    }
    if let Some(site) = &node.standby_of {
        return Err(Problem::standby(&format!("the bus {}", bus.name), site));
    }
    let (count, bytes) = (events.len() as u64, events.iter().map(|event| event.data.len() as u64).sum());
    client.throttle.try_take(count, bytes)?;
    bus.buckets.try_take(count, bytes)?;
    let mut transformed = gateway.shares.bodies.of(client.account()).nothing();
    let mut drafts = drafts(node, events, carried, is_batch, client.max_payload, &mut transformed).await?;
    if let Some(sealer) = Sealer::of(&gateway.jetstream.nodes, client.account(), &node.bus).await? {
        drafts.iter_mut().flatten().for_each(|draft| sealer.seal(&mut draft.header, &draft.payload));
    }
    let is_kept: Vec<bool> = drafts.iter().map(Option::is_some).collect();
    let mut stored = store::all(client, drafts.into_iter().flatten().collect(), carried).await?.into_iter();
    bus.metrics.bytes.increment(bytes);
    let outcome = |is_kept: bool| {
        let stored = is_kept.then(|| stored.next()).flatten();
        let stored = stored.unwrap_or_else(|| Stored {
            stream: bus.rules.stream.clone(),
            seq: 0,
            duplicate: false,
            dropped: true,
        });
        match stored {
            Stored { dropped: true, .. } => bus.metrics.dropped.increment(1),
            Stored { duplicate: true, .. } => bus.metrics.duplicate.increment(1),
            Stored { .. } => bus.metrics.stored.increment(1),
        }
        stored
    };
    Ok(is_kept.into_iter().map(outcome).collect())
}

/// The message for each event; `None` where the transform drops it. The permit grows by what the transform makes.
async fn drafts(
    node: &BusNode,
    events: Vec<Event>,
    carried: &Carried,
    is_batch: bool,
    max_payload: usize,
    transformed: &mut Permit,
) -> Result<Vec<Option<Draft>>, Problem> {
    let bus = &node.bus.value;
    let refuse = |at: usize, errors: Vec<Invalid>| {
        let located = |error: Invalid| if is_batch { error.within(at) } else { error };
        Problem::of_fields(StatusCode::UNPROCESSABLE_ENTITY, errors.into_iter().map(located).collect())
    };
    let failed = |at: usize, problem: Problem| {
        if problem.is(StatusCode::UNPROCESSABLE_ENTITY) {
            refuse(at, vec![Invalid::new(problem.detail)])
        } else {
            problem
        }
    };
    check_schemas(node, &events).await.map_err(|(at, refusal)| match refusal {
        Refusal::Violations(violations) => refuse(at, violations),
        Refusal::Failed(problem) => failed(at, problem),
    })?;
    // The id is of the event as it was sent, so that a resend is recognized whatever the transform does.
    let draft = |sent: &Event, event: &Event| {
        store::draft(bus.rules.template.subject(event), event, &carried.id_or(|| stored::message_id(sent)))
    };
    let Some(transform) = &node.bus.program else {
        return Ok(events.iter().map(|event| Some(draft(event, event))).collect());
    };
    let outputs: Vec<_> = events.iter().map(|event| transform.apply(event)).collect();
    let (mut drafts, mut bytes) = (Vec::new(), 0);
    let bytes_max = max_payload.max(BATCH_BYTES_MAX);
    for (at, (sent, output)) in events.iter().zip(outputs).enumerate() {
        let output = output.await.map_err(|failure| {
            failed(at, failure.of_event(format_args!("the transform of the bus {}", bus.name)))
        })?;
        bytes += output.as_ref().map_or(0, |event| event.data.len());
        if bytes > bytes_max {
            let detail = format_args!(
                "the transform of the bus {} made more than {bytes_max} bytes of data",
                bus.name
            );
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        transformed.try_grow(output.as_ref().map_or(0, counted_bytes))?;
        drafts.push(output.map(|event| draft(sent, &event)));
    }
    Ok(drafts)
}

/// Why an event did not pass its schema.
pub(super) enum Refusal {
    Violations(Vec<Invalid>),
    Failed(Problem),
}

/// The error has the index of the first event that the bus refuses.
pub(super) async fn check_schemas(node: &BusNode, events: &[Event]) -> Result<(), (usize, Refusal)> {
    let (bus, mode) = (&node.bus.value, node.bus.value.rules.spec.schema_mode);
    // All are queued first, so that they reach a worker together. An unregistered type has no check.
    let mut checks = Vec::new();
    for (at, event) in events.iter().enumerate() {
        let kind = node.types.get(event.kind());
        if kind.is_some_and(|kind| kind.value.deprecated) {
            bus.metrics.deprecated.increment(1);
        }
        match (mode, kind) {
            (SchemaMode::Strict, None) => checks.push((at, None)),
            (SchemaMode::Off, _) | (_, None) => {}
            (_, Some(kind)) => {
                checks.extend(kind.program.as_ref().map(|schema| (at, Some(schema.violations(event)))))
            }
        }
    }
    for (at, check) in checks {
        let violations = match check {
            Some(check) => check.await,
            None => Ok(vec![Invalid::at("type", "this type is not registered on the bus")]),
        };
        let refusal = match violations {
            Ok(violations) if violations.is_empty() => continue,
            Ok(violations) => {
                bus.metrics.violations.increment(1);
                Refusal::Violations(violations)
            }
            Err(failure) => Refusal::Failed(
                failure.of_event(format_args!("the schema of the type {:?}", events[at].kind())),
            ),
        };
        if mode != SchemaMode::Warn {
            return Err((at, refusal));
        }
        warn(bus, &events[at], &refusal);
    }
    Ok(())
}

fn warn(bus: &LiveBus, event: &Event, refusal: &Refusal) {
    let last = bus.warned_at.load(Ordering::Relaxed);
    if last == 0 || clock::since(last) >= WARNING_INTERVAL {
        bus.warned_at.store(clock::ticks().max(1), Ordering::Relaxed);
        let (verdict, reason) = match refusal {
            Refusal::Violations(violations) => ("violates its schema", violations[0].to_string()),
            Refusal::Failed(problem) => ("was not validated", problem.detail.clone()),
        };
        tracing::warn!(
            "bus '{}': event {:?} of type {:?} {verdict}: {reason:?}",
            bus.name,
            event.id(),
            event.kind()
        );
    }
}
