//! Each trigger's outcome for an event. The consumer says whether the event waits, and the record says how it ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use levee_events::Event;
use levee_events::budget::{Budget, Exhausted};
use levee_events::filter::Candidate;
use levee_events::resource::{Start, Trigger};
use levee_protocol::api::call;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::time::Timestamp;
use levee_stream_handle::redrive::skip_after_return;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::search::{EVENTS_MAX, Search, Wanted};
use super::{Ending, Line, Position, RecordedAttempt, stream_of};
use crate::access::Caller;
use crate::catalog::{self, BusNode, Entry};
use crate::filters::Evaluation;
use crate::gateway::Gateway;
use crate::manage::triggers;
use crate::problem::Problem;
use crate::read::messages::reserve_page;
use crate::trigger::consumer;

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Options {
    /// The event's id.
    id: String,
    /// Its source, if several use that id.
    source: Option<String>,
    /// Search the bus backwards from this RFC 3339 time.
    before: Option<String>,
}

/// The newest events with an id.
#[derive(Serialize, ToSchema)]
pub(crate) struct Trace {
    events: Vec<TracedEvent>,
    /// Whether the bus records attempts.
    recording: bool,
    /// Whether a limit ended the search, so that older events or attempts may be missing.
    truncated: bool,
}

#[derive(Serialize, ToSchema)]
struct TracedEvent {
    source: String,
    /// Absent if the event is no longer stored.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    stream: String,
    position: Position,
    /// The triggers that the user may manage, by name.
    triggers: BTreeMap<String, TracedTrigger>,
}

#[derive(Serialize, ToSchema)]
struct TracedTrigger {
    outcome: TriggerOutcome,
    sink: String,
    /// Oldest first.
    attempts: Vec<RecordedAttempt>,
}

/// `unrecorded` means that the trigger does not have the event, and no record says how it ended.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum TriggerOutcome {
    Filtered,
    Waiting,
    Delivered,
    Dead,
    Unrecorded,
}

/// Show what each trigger did with an event.
#[utoipa::path(get, path = "/v1/buses/{bus}/trace", tag = "triggers", operation_id = "trace_event",
    params(("bus" = String, Path), Options), responses(
    (status = 200, description = "The events that were found, if any", body = Trace),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
    Query(options): Query<Options>,
) -> Result<Json<Trace>, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    client.require_api(Endpoint::MessageGet, &[&node.bus.value.rules.stream])?;
    let before = options.before.as_deref().map(Timestamp::parse).transpose();
    let before = before.map_err(|_| Problem::bad_request("before: expected an RFC 3339 time"))?;
    let _permit = reserve_page(&gateway, &client).await?;
    let search = Search { gateway: &gateway, client: &client, bus: &node.bus.value };
    let wanted = Wanted { id: &options.id, source: options.source.as_deref() };
    let (lines, has_all_attempts) = search.attempts(&wanted).await?;
    let mut positions: BTreeSet<Position> = lines.iter().map(|line| line.position).collect();
    positions.retain(|position| before.is_none_or(|before| position.time < before));
    let mut has_all_events = positions.len() <= EVENTS_MAX;
    if positions.is_empty() {
        (positions, has_all_events) =
            search.positions(&wanted, before.map_or(Start::New, Start::Time)).await?;
    }
    let mut events = Vec::new();
    for position in positions.into_iter().rev().take(EVENTS_MAX) {
        events.push(describe(&search, node, position, &lines).await?);
    }
    let recording = node.bus.value.rules.spec.attempts.is_some();
    Ok(Json(Trace { events, recording, truncated: !(has_all_attempts && has_all_events) }))
}

async fn describe(
    search: &Search<'_>,
    node: &BusNode,
    position: Position,
    lines: &[Line<'static>],
) -> Result<TracedEvent, Problem> {
    let lines: Vec<_> = lines.iter().filter(|line| line.position == position).collect();
    let (stored, mut traced) = (search.event_at(position).await?, BTreeMap::new());
    for (name, trigger) in &node.triggers {
        if triggers::require(search.client, node, name).is_err() {
            continue;
        }
        let attempts: Vec<RecordedAttempt> = lines
            .iter()
            .filter(|line| line.trigger == name.as_str())
            .map(|line| line.attempt.clone())
            .collect();
        let is_match = match &stored {
            Some((event, subject)) => Some(matches(search, trigger, event, subject).await),
            None => None,
        };
        let is_waiting = is_match == Some(true) && is_open(search, name, position).await?;
        let outcome = match attempts.last().map(|attempt| attempt.result) {
            _ if is_waiting => TriggerOutcome::Waiting,
            Some(Ending::Delivered) => TriggerOutcome::Delivered,
            Some(Ending::Dead) => TriggerOutcome::Dead,
            Some(Ending::Dropped) => TriggerOutcome::Filtered,
            Some(Ending::Failed) | None if is_match == Some(false) => TriggerOutcome::Filtered,
            Some(Ending::Failed) | None => TriggerOutcome::Unrecorded,
        };
        traced
            .insert(name.clone(), TracedTrigger { outcome, sink: trigger.value.sink.to_string(), attempts });
    }
    let (source, kind) = match &stored {
        Some((event, _)) => (event.source().to_owned(), Some(event.kind().to_owned())),
        None => (lines.first().map(|line| line.source.to_string()).unwrap_or_default(), None),
    };
    Ok(TracedEvent {
        source,
        kind,
        stream: stream_of(search.bus, position.partition),
        position,
        triggers: traced,
    })
}

/// Whether the trigger's consumer has the event, or is going to get it.
async fn is_open(search: &Search<'_>, trigger: &str, position: Position) -> Result<bool, Problem> {
    let (stream, consumer) = (stream_of(search.bus, position.partition), consumer::name(search.bus, trigger));
    let own = search.gateway.settings().access.own_client(search.client.account());
    let check = call::consumer_return_check(&stream, &consumer, position.original());
    match own.streams.call(&check).await.map_err(Problem::from) {
        Ok(returned) => Ok(returned.duplicate),
        Err(problem) if problem.err_code.and_then(|code| skip_after_return(code, "")).is_some() => Ok(false),
        Err(problem) => Err(problem),
    }
}

/// Applies the trigger's present filter. An event that is too costly for it counts as a match, because it gets an attempt.
pub(super) async fn matches(
    search: &Search<'_>,
    trigger: &Arc<Entry<Trigger>>,
    event: &Event,
    subject: &str,
) -> bool {
    let subject = search.bus.filtered_subject(event, subject).into_owned();
    let test = FilterTest { trigger: Arc::clone(trigger), event: event.clone(), subject, is_match: true };
    search.gateway.filters.run(search.client.account(), test).await.0.is_match
}

struct FilterTest {
    trigger: Arc<Entry<Trigger>>,
    event: Event,
    subject: String,
    is_match: bool,
}

impl Evaluation for FilterTest {
    fn resume(&mut self, budget: &Budget) -> Result<(), Exhausted> {
        self.is_match =
            self.trigger.value.filter.evaluate(&Candidate::new(&self.event, &self.subject), budget)?;
        Ok(())
    }

    fn data_bytes(&self) -> usize {
        self.event.data.len()
    }
}
