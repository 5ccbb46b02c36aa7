//! Scheduled messages: the clients that schedule them, the leader task that stores them when due, and their
//! model. A message is stored exactly once for each due time, and never early.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::api::PublishIntent;
use levee_protocol::command::StreamCommand;
use levee_protocol::record::{Block, BlockBuilder, RecordRef};
use levee_protocol::subject::Filter;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;
use levee_storage::kind::BLOCK;

use crate::clients::{ProposalOutcome, propose};
use crate::leader::Leader;
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;

/// Minimum and maximum interval between the leader's checks.
const LOOK: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(1000));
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
    /// Records a stored message. The newest message of a subject decides whether a schedule is active.
    pub(crate) fn stored(&mut self, subject: &Bytes, seq: u64, header: &[u8], at: Timestamp) {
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

/// Starts storing due messages, if the stream has schedules.
pub(crate) fn start(leader: &Arc<Leader>) {
    let forgets = leader.world.plan.injected_bug == InjectedBug::SchedulesAreForgotten;
    if leader.stream.which == StreamKind::Schedules && !forgets {
        leader.spawn(tick(Arc::clone(leader)));
    }
}

/// Advances the stream's time, as the broker's ticker does.
async fn tick(leader: Arc<Leader>) {
    let Leader { world, host, stream, .. } = &*leader;
    loop {
        while let Some(block) = due(&leader)
            && fires(&leader, &block).await
        {}
        let due = stream.replica.read(|machine, _| machine.next_tick());
        let wait = due.map_or(LOOK.1, |due| due.since(world.now(host)).max(Nanos::ZERO).to_std());
        tokio::time::sleep(wait.clamp(LOOK.0, LOOK.1)).await;
        if stream.replica.read(|machine, _| machine.next_tick()).is_some_and(|due| due <= world.now(host)) {
            let command = |now| StreamCommand::Tick { now };
            propose(world, host, stream, command, Duration::from_secs(5)).await;
        }
    }
}

fn due(leader: &Leader) -> Option<Block> {
    let Leader { world, host, stream, .. } = leader;
    let now = world.stamp(host, stream);
    match stream.replica.read(|machine, view| machine.due_schedules(now, view)) {
        Ok(block) => block,
        Err(error) => {
            if !stream.replica.may_fail() {
                world.oracle.violated(format!("schedules of {} can't be read: {error}", host.id));
            }
            None
        }
    }
}

async fn fires(leader: &Leader, block: &Block) -> bool {
    let proposal = leader.stream.group.propose(BLOCK, block.as_bytes().clone());
    let Ok((_, reply)) = proposal.await else { return false };
    let Ok(reply) = reply.downcast::<Reply>() else { return false };
    matches!(*reply, Reply::Publish(replies) if replies.iter().any(|it| *it != PublishReply::Outdated))
}

/// A message that a planner publishes to one of its subjects.
struct Plan {
    subject: String,
    word: String,
    /// The schedule pattern; `None` cancels the schedule.
    pattern: Option<String>,
    ttl: &'static str,
    attempts: u32,
}

impl Plan {
    fn repeats(&self) -> bool {
        self.pattern.as_ref().is_some_and(|pattern| pattern.starts_with("@every"))
    }

    fn header(&self) -> String {
        let mut header = format!("NATS/1.0\r\nNats-Msg-Id: {}\r\n", self.word);
        if let Some(pattern) = &self.pattern {
            let target = self.subject.replace("plan.", "fired.");
            header.push_str(&format!("Nats-Schedule: {pattern}\r\nNats-Schedule-Target: {target}\r\n"));
            header.push_str(self.ttl);
        }
        header.push_str("\r\n");
        header
    }
}

/// Creates, changes and cancels schedules. Cancels all recurring ones at the end.
pub(crate) async fn planner(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("planner {number}"));
    let mut next = 0;
    let mut repeating: BTreeMap<String, bool> = BTreeMap::new();
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(50, 1500)).await;
        let subject = format!("plan.{number}.{}", rng.below(PLANS));
        if rng.percent(10) {
            delete(&world, &mut rng, &subject).await;
            continue;
        }
        next += 1;
        let plan = Plan {
            pattern: draw_pattern(&world, &mut rng),
            word: format!("s{number}-{next}"),
            ttl: rng.pick(&["", "", "Nats-Schedule-TTL: 2s\r\n"]),
            subject: subject.clone(),
            attempts: 0,
        };
        repeating.insert(subject, plan.repeats());
        publish(&world, &mut rng, plan).await;
    }
    for (subject, _) in repeating.into_iter().filter(|(_, repeats)| *repeats) {
        next += 1;
        let word = format!("s{number}-{next}");
        publish(&world, &mut rng, Plan { subject, word, pattern: None, ttl: "", attempts: 0 }).await;
    }
}

fn draw_pattern(world: &World, rng: &mut Rng) -> Option<String> {
    match rng.below(100) {
        0..60 => {
            let soon = Nanos::from_millis(rng.pick(&[0, 100, 700, 3000]));
            let now = world.hosts.first().map_or(Timestamp::ZERO, |host| world.now(host));
            Some(format!("@at {}", now.plus(soon)))
        }
        60..85 => Some(format!("@every {}", rng.pick(&["1s", "1500ms", "4s"]))),
        _ => None,
    }
}

/// Retries a publish until it gets a reply.
async fn publish(world: &World, rng: &mut Rng, mut plan: Plan) {
    while world.oracle.violation().is_none() {
        let Some((host, process)) = world.target_of(StreamKind::Schedules, rng) else {
            tokio::time::sleep(rng.millis(20, 200)).await;
            continue;
        };
        let stream = process.stream(StreamKind::Schedules);
        let header = plan.header();
        let header = stream.replica.read(|machine, _| {
            let intent = PublishIntent::parse(header.as_bytes()).unwrap_or_default();
            let header = Cow::Borrowed(header.as_bytes());
            match machine.composition() {
                Some(composition) => composition.header(header, &intent).into_owned(),
                None => header.into_owned(),
            }
        });
        let command = |now| {
            let mut block = BlockBuilder::default();
            block.push(plan.subject.as_bytes(), &header, format!("{} planned", plan.word).as_bytes());
            StreamCommand::Publish(block.finish(now))
        };
        let timeout = Duration::from_millis(rng.pick(&[150, 800, 4000]));
        match propose(world, &host, stream, command, timeout).await {
            ProposalOutcome::Answer(reply) => match &*reply {
                Reply::Publish(replies)
                    if matches!(replies[..], [PublishReply::Stored { .. }])
                        || plan.attempts > 0 && matches!(replies[..], [PublishReply::Duplicate { .. }]) =>
                {
                    return;
                }
                other => world.oracle.violated(format!("{} was answered with {other:?}", plan.word)),
            },
            ProposalOutcome::NotTaken => tokio::time::sleep(rng.millis(5, 150)).await,
            ProposalOutcome::Nothing => {
                plan.attempts += 1;
                tokio::time::sleep(rng.millis(0, 100)).await;
            }
        }
    }
}

/// Removes the newest message of a subject.
async fn delete(world: &World, rng: &mut Rng, subject: &str) {
    let Some((host, process)) = world.target_of(StreamKind::Schedules, rng) else { return };
    let stream = process.stream(StreamKind::Schedules);
    let Ok(filter) = Filter::parse(subject) else { return };
    let Some(seq) = stream.replica.read(|machine, _| machine.last_for(&filter)) else { return };
    propose(world, &host, stream, |now| StreamCommand::DeleteMessage { now, seq }, Duration::from_secs(1))
        .await;
}
