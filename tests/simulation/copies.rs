//! Checks of the streams that mirror or source others.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::Seq;
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use crate::clock;
use crate::deliveries::Expiry;
use crate::model::{Message, Model};
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// No host's clock is ever further ahead.
const SKEW_MAX: Nanos = Nanos::from_secs(2);

/// The messages of an origin that its copy must have. A leader may skip those that have expired by its clock.
fn wanted(world: &World, copy: StreamKind, origin: StreamKind) -> BTreeSet<u64> {
    let oracle = &world.oracles[&origin];
    let acked =
        world.plan.source(copy, origin).consumer.map(|it| oracle.acked_by_flow(&it.name)).unwrap_or_default();
    let expiry = Expiry { now: clock::wall().plus(SKEW_MAX), max_age: world.plan.config(origin).max_age };
    let (handed_over, model) = (oracle.handed_over(copy), oracle.model());
    let due = model.live().keys().copied().chain(handed_over);
    due.filter(|seq| model.ever(*seq).is_some_and(|message| !expiry.covers(message))).chain(acked).collect()
}

/// Whether all copies have caught up with their origins.
pub(crate) fn have_caught_up(world: &World) -> Result<(), String> {
    for copy in world.plan.streams() {
        for origin in world.plan.origins(copy) {
            let key = if copy == StreamKind::Mirror {
                String::new()
            } else {
                world.plan.source(copy, origin).key()
            };
            let copied =
                world.leading(copy).map(|leader| leader.replica.read(|machine, _| machine.source(&key)).seq);
            if copied < wanted(world, copy, origin).pop_last() {
                return Err(format!("{} lags behind {}", copy.name(), origin.name()));
            }
        }
    }
    Ok(())
}

/// Checks one replica of a copy. A mirror holds messages under their origin sequences. A sourcing stream
/// holds each message once, in origin order. Both hold every message that is live in the origin, or that was
/// acked there because the copy stored it.
pub(crate) fn inspect(world: &World, which: StreamKind, stream: &Stream) -> Result<(), String> {
    let held = stream.messages()?;
    for origin in world.plan.origins(which) {
        let wanted = wanted(world, which, origin);
        let model = world.oracles[&origin].model();
        if which == StreamKind::Mirror {
            inspect_mirror(&held, &model, &wanted)?;
        } else {
            inspect_sourced(origin, &held, &model, &wanted)
                .map_err(|what| format!("of {}: {what}", origin.name()))?;
        }
    }
    Ok(())
}

/// The header block as stored in a copy, which drops the publisher's `Nats-Expected-*` headers.
fn without_expectations(header: &[u8]) -> Vec<u8> {
    let mut kept = HeaderBuilder::new();
    let mut is_empty = true;
    for (name, value) in HeaderBlock(header).iter().filter(|(name, _)| !name.starts_with(b"Nats-Expected-")) {
        is_empty = false;
        kept.push(&String::from_utf8_lossy(name), value);
    }
    if is_empty { Vec::new() } else { kept.finish() }
}

fn inspect_mirror(
    held: &BTreeMap<Seq, Message>,
    model: &Model,
    wanted: &BTreeSet<u64>,
) -> Result<(), String> {
    for (seq, message) in held {
        let stored = model.ever(seq.0);
        if stored.is_none_or(|stored| {
            !message.is_copy_of(stored)
                || message.header != without_expectations(&stored.header)
                || message.at != stored.at
        }) {
            return Err(format!("{seq} is {message:?}, and was {stored:?}"));
        }
    }
    match wanted.iter().find(|seq| !held.contains_key(&Seq(**seq))) {
        Some(seq) => Err(format!("{seq} is not there")),
        None => Ok(()),
    }
}

fn inspect_sourced(
    origin: StreamKind,
    held: &BTreeMap<Seq, Message>,
    model: &Model,
    wanted: &BTreeSet<u64>,
) -> Result<(), String> {
    let mut last = 0;
    let mut copied = BTreeMap::new();
    for (seq, message) in held {
        let source = HeaderBlock(&message.header)
            .get_str("Nats-Stream-Source")
            .ok_or_else(|| format!("{seq} names no source"))?;
        if !source.starts_with(origin.name()) {
            continue;
        }
        let stored: u64 = source
            .split(' ')
            .nth(1)
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| format!("{seq} is from {source}"))?;
        if stored <= last {
            return Err(format!("{stored} is stored as {seq}, after {last}"));
        }
        last = stored;
        if !model.ever(stored).is_some_and(|stored| message.is_copy_of(stored)) {
            return Err(format!("{stored} is {message:?}"));
        }
        copied.insert(stored, *seq);
    }
    match wanted.iter().find(|seq| !copied.contains_key(*seq)) {
        Some(seq) => Err(format!("{seq} is not there")),
        None => Ok(()),
    }
}
