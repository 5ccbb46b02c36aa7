//! A bus's rules for entering events, in order: permissions, rate limits, schemas, the transform. Requests, hooks,
//! replies and other buses' triggers all pass here.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::StatusCode;
use levee_broker::runtime::clock;
use levee_events::codec::stored;
use levee_events::resource::SchemaMode;
use levee_events::{Event, Invalid};

use super::store::{self, Carried, Draft, Stored};
use crate::access::Client;
use crate::catalog::{BusNode, LiveBus};
use crate::problem::Problem;

const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Stores events and returns one outcome for each. Errors in a batch have the event's index in their pointer.
pub(crate) async fn publish(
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
    let drafts = if bus.rules.transform.is_some() {
        let node = Arc::clone(node);
        tokio::task::spawn_blocking(move || drafts(&node, events, is_batch))
            .await
            .map_err(Problem::unavailable)??
    } else {
        drafts(node, events, is_batch)?
    };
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

/// The message for each event; `None` where the transform drops it.
fn drafts(node: &BusNode, events: Vec<Event>, is_batch: bool) -> Result<Vec<Option<Draft>>, Problem> {
    let rules = &node.bus.value.rules;
    let draft = |(at, event): (usize, Event)| {
        let refuse = |errors: Vec<Invalid>| {
            let located = |error: Invalid| if is_batch { error.within(at) } else { error };
            Problem::of_fields(StatusCode::UNPROCESSABLE_ENTITY, errors.into_iter().map(located).collect())
        };
        check_schema(node, &event).map_err(refuse)?;
        // Of the event as it was sent, so that a resend is recognized whatever the transform does.
        let id = stored::message_id(&event);
        let failed =
            |error| refuse(vec![Invalid::new(format_args!("the transform of the bus failed: {error}"))]);
        let event = match &rules.transform {
            Some(transform) => transform.apply(&event).map_err(failed)?,
            None => Some(event),
        };
        Ok(event.map(|event| Draft::of_event(rules.template.subject(&event), &event, &id)))
    };
    events.into_iter().enumerate().map(draft).collect()
}

fn check_schema(node: &BusNode, event: &Event) -> Result<(), Vec<Invalid>> {
    let (bus, kind) = (&node.bus.value, node.types.get(event.kind()).map(|kind| &kind.value));
    if kind.is_some_and(|kind| kind.spec.deprecated) {
        bus.metrics.deprecated.increment(1);
    }
    let mode = bus.rules.spec.schema_mode;
    let violations = match (mode, kind) {
        (SchemaMode::Strict, None) => vec![Invalid::at("type", "this type is not registered on the bus")],
        (SchemaMode::Off, _) | (_, None) => return Ok(()),
        (_, Some(kind)) => kind.schema.as_ref().map(|schema| schema.violations(event)).unwrap_or_default(),
    };
    let Some(first) = violations.first() else { return Ok(()) };
    bus.metrics.violations.increment(1);
    if mode != SchemaMode::Warn {
        return Err(violations);
    }
    warn(bus, event, first);
    Ok(())
}

fn warn(bus: &LiveBus, event: &Event, violation: &Invalid) {
    let last = bus.warned_at.load(Ordering::Relaxed);
    if last == 0 || clock::since(last) >= WARNING_INTERVAL {
        bus.warned_at.store(clock::ticks().max(1), Ordering::Relaxed);
        let (kind, id, violation) = (event.kind(), event.id(), violation.to_string());
        tracing::warn!(
            "bus '{}': event {id:?} of type {kind:?} violates its schema: {violation:?}",
            bus.name
        );
    }
}
