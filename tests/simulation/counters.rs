//! Counters: clients that increment them and retry, and readers that check the sums. A sum must include every
//! acknowledged increment, and may include any of the unacknowledged ones, each at most once.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::api::{GetRequest, call};
use levee_protocol::subject::Filter;
use parking_lot::Mutex;

use crate::connection::Client;
use crate::injected_bug::InjectedBug;
use crate::model::WORD_HEADER;
use crate::publishing::{Answer, Publish, publish};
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

/// Adds to counters, a few increments at a time.
pub(crate) async fn adder(world: Arc<World>, number: u64) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, &format!("adder {number}")));
    while !world.is_closing() {
        let (counter, increment) = (rng.below(COUNTERS), rng.pick(&[1, 1, 7, 1000, -3]));
        let new = |has_id| {
            let word = format!("a{}", world.next_id());
            let headers = format!("{WORD_HEADER}: {word}\r\nNats-Incr: {increment}\r\n");
            Publish { subject: subject(counter), word, has_id, headers, payload: String::new(), attempts: 0 }
        };
        let batch: Vec<_> = (0..rng.pick(&[1, 1, 2, 4])).map(|_| new(rng.percent(85))).collect();
        batch.iter().for_each(|_| world.increments.sends(counter, increment));
        publish(&client, StreamKind::Counters, &mut rng, batch, |message, answer| match answer {
            Answer::Stored { .. } => world.increments.acknowledged(counter, increment),
            Answer::Rejected(error) => {
                world.oracle.violated(format!("{} is rejected: {error}", message.word))
            }
            Answer::Unknown if world.plan.injected_bug == InjectedBug::RetriesCountAgain => {
                *message = new(true)
            }
            Answer::Unknown | Answer::Unavailable => {}
        })
        .await;
        tokio::time::sleep(world.plan.pause(&mut rng, 400)).await;
    }
}

/// Gets the sums, and checks them.
pub(crate) async fn summer(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "summer"));
    while !world.is_closing() {
        tokio::time::sleep(world.plan.pause(&mut rng, 300)).await;
        let counter = rng.below(COUNTERS);
        let before = world.increments.of(counter);
        let request = GetRequest { last_by_subj: subject(counter), ..GetRequest::default() };
        let sum = match client.call(&call::message_get(StreamKind::Counters.name(), &request)).await {
            Ok(message) => shown(&message.payload).expect("a counter has a sum"),
            Err(error) if error.is_not_found() => 0,
            Err(_) => continue,
        };
        if let Err(what) = check(counter, sum, before, world.increments.of(counter)) {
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
