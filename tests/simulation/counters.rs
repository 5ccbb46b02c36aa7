//! Counters: clients that increment them and retry, and readers that check the sums. A sum must include every
//! acknowledged increment, and may include any of the unacknowledged ones, each at most once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::publish::counter::{PendingSums, body};
use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::command::StreamCommand;
use levee_protocol::record::{BlockBuilder, RecordFlags};
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;
use parking_lot::Mutex;

use crate::clients::{ProposalOutcome, propose};
use crate::model::WORD_HEADER;
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// Number of counters in a run.
const COUNTERS: u64 = 3;

/// Increments by clients, per counter.
#[derive(Default)]
pub(crate) struct Increments(Mutex<BTreeMap<u64, Tally>>);

/// Increments of one counter, with positive and negative ones summed separately.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    sent: (i64, i64),
    acknowledged: (i64, i64),
}

impl Increments {
    fn of(&self, counter: u64) -> Tally {
        self.0.lock().get(&counter).copied().unwrap_or_default()
    }

    fn sends(&self, counter: u64, increment: i64) {
        add(&mut self.0.lock().entry(counter).or_default().sent, increment);
    }

    fn acknowledged(&self, counter: u64, increment: i64) {
        add(&mut self.0.lock().entry(counter).or_default().acknowledged, increment);
    }
}

fn add((up, down): &mut (i64, i64), increment: i64) {
    *up += increment.max(0);
    *down += increment.min(0);
}

/// Checks that a counter's value is possible, given the tallies before and after the read.
fn check(counter: u64, shown: i64, before: Tally, after: Tally) -> Result<(), String> {
    let least = before.acknowledged.0 + after.sent.1;
    let most = after.sent.0 + before.acknowledged.1;
    if shown < least || shown > most {
        return Err(format!("counter {counter} shows {shown}, and must be between {least} and {most}"));
    }
    Ok(())
}

/// One increment.
struct Item {
    counter: u64,
    increment: i64,
    /// Unique identifier.
    word: String,
    /// Whether it carries a message id. An increment without one is not retried when its outcome is unknown.
    id: bool,
    attempts: u32,
}

/// Adds to counters, a few increments at a time.
pub(crate) async fn adder(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("adder {number}"));
    let mut next = 0;
    loop {
        tokio::time::sleep(rng.millis(0, 200)).await;
        if world.is_closing() {
            return;
        }
        let mut items: Vec<Item> = (0..rng.pick(&[1, 1, 2, 4]))
            .map(|_| {
                next += 1;
                Item {
                    counter: rng.below(COUNTERS),
                    increment: rng.pick(&[1, 1, 7, 1000, -3]),
                    word: format!("a{number}-{next}"),
                    id: rng.percent(85),
                    attempts: 0,
                }
            })
            .collect();
        for item in &items {
            world.increments.sends(item.counter, item.increment);
        }
        while !items.is_empty() && world.oracle.violation().is_none() {
            attempt(&world, &mut rng, &mut items).await;
        }
    }
}

/// Sends increments once and removes those that need no retry.
async fn attempt(world: &World, rng: &mut Rng, items: &mut Vec<Item>) {
    let Some((host, process)) = world.target_of(StreamKind::Counters, rng) else {
        return tokio::time::sleep(rng.millis(20, 200)).await;
    };
    let stream = process.stream(StreamKind::Counters);
    let timeout = Duration::from_millis(rng.pick(&[150, 800, 4000]));
    let command = |now| written(world, stream, items, now);
    match propose(world, &host, stream, command, timeout).await {
        ProposalOutcome::Answer(reply) => {
            let Reply::Publish(replies) = *reply else {
                world.oracle.violated(format!("increments were answered with {reply:?}"));
                return items.clear();
            };
            let mut replies = replies.into_iter();
            items.retain(|item| match replies.next() {
                // The sum was computed from a stale value.
                Some(PublishReply::Outdated) => true,
                Some(PublishReply::Duplicate { .. }) if item.attempts == 0 => {
                    world.oracle.violated(format!("{} was never sent and is a duplicate", item.word));
                    false
                }
                Some(PublishReply::Stored { .. } | PublishReply::Duplicate { .. }) => {
                    world.increments.acknowledged(item.counter, item.increment);
                    false
                }
                other => {
                    world.oracle.violated(format!("{} was answered with {other:?}", item.word));
                    false
                }
            });
        }
        ProposalOutcome::NotTaken => tokio::time::sleep(rng.millis(5, 150)).await,
        ProposalOutcome::Nothing => {
            items.retain(|item| item.id);
            items.iter_mut().for_each(|item| item.attempts += 1);
            tokio::time::sleep(rng.millis(0, 100)).await;
        }
    }
}

/// Computes and writes the sums on the leader, as the broker's composer does.
fn written(world: &World, stream: &Stream, items: &[Item], now: Timestamp) -> StreamCommand {
    let mut block = BlockBuilder::default();
    let mut pending = PendingSums::new();
    stream.replica.read(|machine, view| {
        for item in items {
            let subject = subject(item.counter).into_bytes();
            let is_another = world.plan.injected_bug == InjectedBug::RetriesCountAgain && item.attempts > 0;
            let word =
                if is_another { format!("{}+{}", item.word, item.attempts) } else { item.word.clone() };
            let id = if item.id { format!("Nats-Msg-Id: {word}\r\n") } else { String::new() };
            let increment = item.increment.to_string();
            let header = format!("NATS/1.0\r\n{id}{WORD_HEADER}: {word}\r\nNats-Incr: {increment}\r\n\r\n");
            let sum = match machine.next_sum(&subject, &increment, &pending, view) {
                Ok(Ok(sum)) => sum,
                other => return world.oracle.violated(format!("{word} can't be added: {other:?}")),
            };
            block.push_flagged(RecordFlags::COUNTED, &subject, header.as_bytes(), &body(&sum));
            pending.insert(subject.into(), sum);
        }
    });
    StreamCommand::Publish(block.finish(now))
}

/// Checks the counters on a random node, after a read barrier.
pub(crate) async fn summer(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "summer");
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(20, 300)).await;
        let Some((_, process)) = world.target_of(StreamKind::Counters, &mut rng) else { continue };
        let stream = process.stream(StreamKind::Counters);
        let counter = rng.below(COUNTERS);
        let before = world.increments.of(counter);
        if stream.group.read_barrier().await.is_err() || !stream.replica.is_alive() {
            continue;
        }
        if let Err(what) = look(&world, stream, counter, before) {
            world.oracle.violated(what);
        }
    }
}

fn look(world: &World, stream: &Stream, counter: u64, before: Tally) -> Result<(), String> {
    let filter = Filter::parse(&subject(counter)).map_err(|error| error.to_string())?;
    let last = stream.replica.read(|machine, view| match machine.last_for(&filter) {
        Some(seq) => view.record(seq),
        None => Ok(None),
    });
    let last = last.map_err(|error| error.to_string())?;
    let shown = last.map_or(Some(0), |record| shown(&record.payload));
    let shown = shown.ok_or_else(|| format!("counter {counter} shows no sum"))?;
    check(counter, shown, before, world.increments.of(counter))
}

/// Checks a replica's counters at the end of a run.
pub(crate) fn inspect(world: &World, stream: &Stream) -> Result<(), String> {
    (0..COUNTERS).try_for_each(|counter| look(world, stream, counter, world.increments.of(counter)))
}

/// The sum in a message.
pub(crate) fn shown(payload: &[u8]) -> Option<i64> {
    let value: serde_json::Value = serde_json::from_slice(payload).ok()?;
    value.get("val")?.as_str()?.parse().ok()
}

fn subject(counter: u64) -> String {
    format!("count.{counter}")
}
