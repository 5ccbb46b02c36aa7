//! Which streams belong to a bus. A stream of the right name may be another user's, so a bus marks those that it creates.

use levee_events::resource::Bus;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{StreamConfig, call};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::time::Timestamp;

use crate::access::Client;
use crate::bus_streams::{MARK, attempts_name, dead_letter_filter};
use crate::catalog::BusNode;
use crate::gateway::Gateway;
use crate::problem::Problem;

pub(crate) fn is_marked(config: &StreamConfig, bus: &str) -> bool {
    config.metadata.get(MARK).is_some_and(|owner| owner == bus)
}

/// Whether the stream of a bus's attempts exists, and is the bus's own.
pub(crate) fn has_attempts(gateway: &Gateway, account: &AccountName, bus: &str) -> bool {
    find(gateway, account, &attempts_name(bus)).is_some_and(|(config, _)| is_marked(&config, bus))
}

/// The `num_replicas` with which a new stream follows the stream `events` of its bus, also when that one grows.
pub(crate) async fn replicas_like(gateway: &Gateway, client: &Client, events: &str) -> Result<i32, Problem> {
    let count = client.streams.call(&call::stream_info(events)).await?.config.num_replicas;
    let is_default =
        gateway.jetstream.nodes.meta().read(|meta| meta.has_default_replicas(client.account(), events));
    Ok(if is_default { 0 } else { count })
}

/// Gives the dead letters and the attempts the count that the stream `events` is about to get, if they have its present one.
pub(crate) async fn follow_replicas(
    gateway: &Gateway,
    client: &Client,
    name: &str,
    bus: &Bus,
    events: &StreamConfig,
    num_replicas: i32,
) -> Result<(), Problem> {
    for stream in [bus.dead_letter_stream.clone(), attempts_name(name)] {
        if let Some((config, _)) = find(gateway, client.account(), &stream)
            && is_marked(&config, name)
            && config.num_replicas == events.num_replicas
            && config.num_replicas != num_replicas
        {
            client.streams.call(&call::stream_update(&StreamConfig { num_replicas, ..config })).await?;
        }
    }
    Ok(())
}

/// The streams that a bus created, for `user` to delete.
pub(crate) fn created_by(gateway: &Gateway, node: &BusNode, user: &Client) -> Vec<String> {
    let (name, bus) = (&node.bus.value.name, &node.bus.value.rules);
    let predates_marks = !node.bus.document.marks_streams;
    let events = find(gateway, user.account(), &bus.stream);
    let dead_letters = find(gateway, user.account(), &bus.dead_letter_stream);
    // Release 0.2 marked nothing, so the circumstances decide, and the user must be able to delete the stream anyway.
    let has_likely_created = |config: &StreamConfig, created: Timestamp| {
        config.subjects == [dead_letter_filter(bus)]
            && node.triggers.values().any(|trigger| trigger.value.dead_letter_sink.is_none())
            && events.as_ref().is_none_or(|(_, first)| *first <= created)
            && user.require_api(Endpoint::StreamDelete, &[&bus.dead_letter_stream]).is_ok()
    };
    let owns_dead_letters = dead_letters.is_some_and(|(config, created)| {
        is_marked(&config, name) || (predates_marks && has_likely_created(&config, created))
    });
    let owns_events = bus.spec.stream.is_none()
        && events.is_some_and(|(config, _)| predates_marks || is_marked(&config, name));
    let attempts = attempts_name(name);
    // The events go first, which stops the triggers, so that they do not create the other stream again.
    let streams = [
        (owns_events, &bus.stream),
        (owns_dead_letters, &bus.dead_letter_stream),
        (has_attempts(gateway, user.account(), name), &attempts),
    ];
    streams.into_iter().filter(|(is_own, _)| *is_own).map(|(_, stream)| stream.clone()).collect()
}

/// Fails if a trigger's dead letters would go to a stream that is not the bus's, and to which `user` may not publish.
pub(crate) fn check_dead_letters(
    gateway: &Gateway,
    node: &BusNode,
    trigger: &str,
    user: &Client,
) -> Result<(), Problem> {
    let (name, bus) = (&node.bus.value.name, &node.bus.value.rules);
    let existing = find(gateway, user.account(), &bus.dead_letter_stream);
    if !node.bus.document.marks_streams || existing.is_none_or(|(config, _)| is_marked(&config, name)) {
        return Ok(());
    }
    user.require(&format!("{}.{trigger}", bus.dead_letter_prefix)).map_err(|mut problem| {
        problem.detail = format!("the bus did not create {}, so {}", bus.dead_letter_stream, problem.detail);
        problem
    })
}

/// The configuration of a stream, and when it was created. The meta state has them also while the stream has no leader.
fn find(gateway: &Gateway, account: &AccountName, stream: &str) -> Option<(StreamConfig, Timestamp)> {
    let name = StreamName::parse(stream).ok()?;
    gateway
        .jetstream
        .nodes
        .meta()
        .read(|meta| meta.stream(account, &name).map(|one| (StreamConfig::clone(&one.config), one.created)))
}
