//! Scheduled messages: the clients that schedule them, and their model.
//! A message is stored exactly once for each due time, and never early.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::{GetRequest, MessageDeleteRequest, call};
use levee_protocol::record::RecordRef;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use crate::clock;
use crate::connection::Client;
use crate::injected_bug::InjectedBug;
use crate::publishing::{Publish, store};
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;

const STREAM: StreamKind = StreamKind::Schedules;
/// Subjects of one planner.
const PLANS: u64 = 3;
const SECOND: i64 = 1_000_000_000;

/// The expected active schedules, by subject.
#[derive(Default)]
pub(crate) struct Timetable(BTreeMap<Bytes, Waiting>);

/// A schedule that waits for its time.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    seq: u64,
    next: Timestamp,
    /// The repeat interval; `None` for a one-time schedule.
    every: Option<Nanos>,
}

/// The record that precedes a scheduled message in its block.
#[derive(Clone, Copy, Debug)]
struct Claim {
    seq: u64,
    due: Timestamp,
    next: Option<Timestamp>,
}

impl Claim {
    fn read(body: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(i64::from_le_bytes(body.get(at * 8..at * 8 + 8)?.try_into().ok()?));
        let next = Timestamp(number(2)?);
        Some(Self {
            seq: number(0)?.cast_unsigned(),
            due: Timestamp(number(1)?),
            next: (next != Timestamp::ZERO).then_some(next),
        })
    }
}

impl Timetable {
    /// Records a stored message. A client's newest message on a subject decides whether a schedule is active.
    pub(crate) fn stored(&mut self, subject: &Bytes, seq: u64, header: &[u8], at: Timestamp) {
        if HeaderBlock(header).get("Nats-Scheduler").is_some() {
            return;
        }
        self.0.remove(subject);
        let Some(pattern) = HeaderBlock(header).get_str("Nats-Schedule") else { return };
        let waiting = match pattern.split_once(' ') {
            Some(("@at", time)) => {
                let next = Timestamp::parse(time).unwrap_or(Timestamp::ZERO);
                Waiting { seq, next, every: None }
            }
            Some(("@every", span)) => {
                let every = levee_protocol::api::duration_text::parse_duration(span).unwrap_or(Nanos::ZERO);
                Waiting { seq, next: whole_second(at).plus(every), every: Some(every) }
            }
            _ => return,
        };
        self.0.insert(subject.clone(), waiting);
    }

    /// Checks a leader's claim that a schedule is due. Returns the message to remove if this was the last
    /// occurrence, or `None` if the schedule is not active or this time was already claimed.
    pub(crate) fn claimed(
        &mut self,
        claim: &RecordRef<'_>,
        now: Timestamp,
        is_live: impl Fn(u64) -> bool,
    ) -> Result<Option<Option<u64>>, String> {
        let subject = Bytes::copy_from_slice(claim.subject);
        let Some(claim) = Claim::read(claim.payload) else { return Ok(None) };
        let Some(waiting) = self.0.get(&subject).copied().filter(|waiting| waiting.seq == claim.seq) else {
            return Ok(None);
        };
        if !is_live(waiting.seq) || claim.due < waiting.next {
            return Ok(None);
        }
        let wrong = |what: &str| Err(format!("{claim:?} of {waiting:?} at {now} {what}"));
        if claim.due > waiting.next {
            return wrong("leaves out a time");
        }
        if claim.due > now {
            return wrong("comes too early");
        }
        let next = waiting.every.map(|every| {
            let next = claim.due.plus(every);
            if next > now { next } else { whole_second(now).plus(every) }
        });
        if claim.next != next {
            return wrong("goes on at another time");
        }
        match next {
            Some(next) => {
                self.0.insert(subject, Waiting { next, ..waiting });
                Ok(Some(None))
            }
            None => {
                self.0.remove(&subject);
                Ok(Some(Some(waiting.seq)))
            }
        }
    }

    /// Whether no active schedule has a live message.
    pub(crate) fn is_done(&self, is_live: impl Fn(u64) -> bool) -> bool {
        !self.0.values().any(|waiting| is_live(waiting.seq))
    }
}

/// Rounds to the nearest second.
fn whole_second(time: Timestamp) -> Timestamp {
    let time = time.0 + SECOND / 2;
    Timestamp(time - time.rem_euclid(SECOND))
}

/// Whether nothing is scheduled any more.
pub(crate) fn have_fired(world: &World) -> Result<(), String> {
    if world.oracles.get(&STREAM).is_some_and(|oracle| !oracle.model().nothing_is_scheduled()) {
        return Err("nothing comes of what is scheduled".to_owned());
    }
    Ok(())
}

/// Creates, changes and cancels schedules. Cancels all recurring ones at the end.
pub(crate) async fn planner(world: Arc<World>, number: u64) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, &format!("planner {number}")));
    let subject = |slot: u64| format!("plan.{number}.{}", slot % PLANS);
    let mut repeating = BTreeMap::new();
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(50, 1000)).await;
        let slot = rng.below(PLANS);
        if rng.percent(10) {
            delete_last(&client, subject(slot)).await;
            continue;
        }
        let mut message = Publish::new(subject(slot), format!("s{}", world.next_id()), &mut rng);
        if let Some(pattern) = draw_pattern(&world, &mut rng) {
            // Some deliver to the subject of another schedule, which must stay active.
            let target = if rng.percent(40) { subject(slot + 1) } else { format!("fired.{number}.{slot}") };
            let ttl = rng.pick(&["", "", "Nats-Schedule-TTL: 2s\r\n"]);
            message.headers = format!("Nats-Schedule: {pattern}\r\nNats-Schedule-Target: {target}\r\n{ttl}");
        }
        repeating.insert(slot, message.headers.contains("@every"));
        store(&client, STREAM, &mut rng, message).await;
    }
    repeating.retain(|_, repeats| *repeats);
    for slot in repeating.into_keys() {
        let message = Publish::new(subject(slot), format!("s{}", world.next_id()), &mut rng);
        store(&client, STREAM, &mut rng, message).await;
    }
}

/// `None` cancels the schedule.
fn draw_pattern(world: &World, rng: &mut Rng) -> Option<String> {
    let is_forgotten = world.plan.injected_bug == InjectedBug::SchedulesAreForgotten;
    let delay = Nanos::from_millis(if is_forgotten { 3_600_000 } else { rng.pick(&[0, 100, 700, 3000]) });
    match rng.below(100) {
        0..60 => Some(format!("@at {}", clock::wall().plus(delay))),
        60..85 => Some(format!("@every {}", rng.pick(&["1s", "1500ms", "4s"]))),
        _ => None,
    }
}

async fn delete_last(client: &Client, last_by_subj: String) {
    if let Ok(last) = client
        .call(&call::message_get(STREAM.name(), &GetRequest { last_by_subj, ..GetRequest::default() }))
        .await
    {
        let _ = client
            .call(&call::message_delete(
                STREAM.name(),
                &MessageDeleteRequest { seq: last.seq.0, no_erase: true },
            ))
            .await;
    }
}
