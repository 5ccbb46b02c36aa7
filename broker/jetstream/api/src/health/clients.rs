//! What happens to the clients of a stream. Each problem concerns one application, so it is a warning, and `/healthz` ignores it.

use levee_broker_core::stream::Loss;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_replica::stream::Replica;
use levee_reports::problemz::{Affected, Problem, kinds, readers};

use crate::JetStream;

pub(super) fn add_stream(
    jetstream: &JetStream,
    replica: &Replica,
    stream: &Affected,
    found: &mut Vec<Problem>,
) {
    if let Some((count, reason)) = replica.recent_refusals() {
        let noun = if count == 1 { "publish" } else { "publishes" };
        found.push(
            kinds::PUBLISHES_REFUSED.of(stream.clone(), format!("has refused {count} {noun}: {reason}")),
        );
    }
    let now = replica.now(jetstream.server.clock());
    let losses = replica.read(|machine, _| machine.losses(now));
    let unread = losses.iter().filter(|loss| loss.unread.is_recent(now));
    found.extend(readers::unread_removed(
        stream,
        unread.map(|loss| (loss.unread.count, name(loss))).collect(),
    ));
    let dead = losses.iter().filter(|loss| loss.dead_letters.is_recent(now));
    found.extend(readers::dead_letters(
        stream,
        dead.map(|loss| (loss.dead_letters.count, name(loss))).collect(),
    ));
}

fn name(Loss { reader, is_consumer, .. }: &Loss) -> String {
    match reader.strip_prefix(TRIGGER_PREFIX).and_then(|rest| rest.split_once(':')) {
        _ if !is_consumer => format!("stream {reader}"),
        Some((bus, trigger)) => format!("trigger {trigger} of bus {bus}"),
        None => format!("consumer {reader}"),
    }
}
