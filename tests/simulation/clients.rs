//! Clients of the stream: publishers that retry, an operator that deletes and reconfigures, and readers that
//! expect to see everything acknowledged before the read began.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::api::PurgeRequest;
use levee_protocol::command::{Encoded, StreamCommand};
use levee_protocol::ids::Seq;
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::{Nanos, Timestamp};
use levee_raft::ProposeError;
use levee_storage::kind::{BLOCK, INLINE};

use crate::consumers;
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::{Host, World};

/// The outcome of a proposal, as seen by its client.
pub(crate) enum ProposalOutcome {
    /// Committed, with this reply.
    Answer(Box<Reply>),
    /// Not accepted into the log.
    NotTaken,
    /// The outcome is unknown.
    Nothing,
}

/// Retries a command until it is committed.
pub(crate) async fn propose_until_committed(
    world: &World,
    which: StreamKind,
    command: impl Fn(Timestamp) -> StreamCommand,
) {
    let mut rng = Rng::new(world.seed, "insist");
    loop {
        if let Some((host, process)) = world.target_of(which, &mut rng)
            && let ProposalOutcome::Answer(_) =
                propose(world, &host, process.stream(which), &command, Duration::from_secs(5)).await
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Proposes a command to a stream's group and waits for the reply.
pub(crate) async fn propose(
    world: &World,
    host: &Host,
    stream: &Stream,
    command: impl Fn(Timestamp) -> StreamCommand,
    timeout: Duration,
) -> ProposalOutcome {
    let (kind, sent) = match command(world.stamp(host, stream)).encode() {
        Encoded::Block(bytes) => (BLOCK, bytes),
        Encoded::Inline(bytes) => (INLINE, bytes),
    };
    let proposal = stream.group.propose(kind, sent.clone());
    match tokio::time::timeout(timeout, proposal).await {
        Ok(Ok((index, reply))) => match reply.downcast::<Reply>() {
            Ok(reply) => {
                world.oracles[&stream.which].acknowledged_at(index, &sent, &reply);
                ProposalOutcome::Answer(reply)
            }
            Err(_) => {
                world.oracle.violated(format!("entry {index} was answered with something else than a reply"));
                ProposalOutcome::Nothing
            }
        },
        Ok(Err(ProposeError::NotLeader { .. } | ProposeError::Full | ProposeError::NoSpace)) => {
            ProposalOutcome::NotTaken
        }
        Ok(Err(ProposeError::Unknown { .. } | ProposeError::Stopped)) | Err(_) => ProposalOutcome::Nothing,
    }
}

/// Optional headers that request a TTL or a rollup.
const ASKS: [&str; 5] = [
    "Nats-TTL: 1s\r\n",
    "Nats-TTL: 3s\r\n",
    "Nats-TTL: 3s\r\n",
    "Nats-Rollup: sub\r\n",
    "Nats-Rollup: all\r\n",
];

/// One message of a publisher.
struct Item {
    /// Unique first word of its body.
    word: String,
    /// Whether it carries a message id. A message without one is not retried when its outcome is unknown.
    id: bool,
    expected_last: Option<u64>,
    subject: u64,
    filling: usize,
    /// An extra header line, including its CRLF.
    asks: &'static str,
    attempts: u32,
}

impl Item {
    fn push(&self, injected_bug: InjectedBug, block: &mut BlockBuilder) {
        let mut header = String::new();
        if self.id && (injected_bug != InjectedBug::RetryWithoutId || self.attempts == 0) {
            header.push_str(&format!("Nats-Msg-Id: {}\r\n", self.word));
        }
        if let Some(expected) = self.expected_last {
            header.push_str(&format!("Nats-Expected-Last-Sequence: {expected}\r\n"));
        }
        header.push_str(self.asks);
        if !header.is_empty() {
            header = format!("NATS/1.0\r\n{header}\r\n");
        }
        let payload = format!("{} {:0filling$}", self.word, 0, filling = self.filling);
        block.push(format!("sim.{}", self.subject).as_bytes(), header.as_bytes(), payload.as_bytes());
    }
}

/// Publishes batches one at a time, retrying each until it gets a reply.
pub(crate) async fn publisher(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("publisher {number}"));
    let mut next = 0;
    let mut last_known = 0;
    loop {
        tokio::time::sleep(rng.millis(0, world.plan.publish_pause_ms)).await;
        if world.is_closing() {
            return;
        }
        let size = rng.pick(&[1, 1, 2, 5, 20]);
        let mut batch: Vec<Item> = (0..size)
            .map(|_| {
                next += 1;
                Item {
                    word: format!("p{number}-{next}"),
                    id: rng.percent(80),
                    expected_last: rng.percent(5).then_some(last_known),
                    subject: rng.below(12),
                    filling: usize::try_from(rng.pick(&[0, 20, 300])).unwrap_or(0),
                    asks: if rng.percent(world.plan.asking) { rng.pick(&ASKS) } else { "" },
                    attempts: 0,
                }
            })
            .collect();
        while !batch.is_empty() {
            attempt(&world, &mut rng, &mut batch, &mut last_known).await;
            if world.oracle.violation().is_some() {
                return;
            }
        }
    }
}

/// Sends a batch once and removes the messages that need no retry.
async fn attempt(world: &World, rng: &mut Rng, batch: &mut Vec<Item>, last_known: &mut u64) {
    let Some((host, process)) = world.target(rng) else {
        return tokio::time::sleep(rng.millis(20, 200)).await;
    };
    let timeout = rng.pick(&[150, 800, 4000]);
    let command = |now| {
        let mut block = BlockBuilder::default();
        batch.iter().for_each(|item| item.push(world.plan.injected_bug, &mut block));
        StreamCommand::Publish(block.finish(now))
    };
    match propose(world, &host, process.stream(StreamKind::Origin), command, Duration::from_millis(timeout))
        .await
    {
        ProposalOutcome::Answer(reply) => {
            let Reply::Publish(replies) = *reply else {
                world.oracle.violated(format!("a publish was answered with {reply:?}"));
                return batch.clear();
            };
            for (item, reply) in batch.drain(..).zip(replies) {
                match reply {
                    PublishReply::Stored { seq, .. } if seq.0 <= *last_known => {
                        world
                            .oracle
                            .violated(format!("{} was stored as {seq}, after {last_known}", item.word));
                    }
                    PublishReply::Stored { seq, .. } => *last_known = seq.0,
                    PublishReply::Duplicate { seq } if item.attempts == 0 => {
                        world
                            .oracle
                            .violated(format!("{} was never sent and is a duplicate of {seq}", item.word));
                    }
                    PublishReply::Duplicate { .. }
                    | PublishReply::Outdated
                    | PublishReply::Skipped
                    | PublishReply::Rejected(_) => {}
                }
            }
        }
        ProposalOutcome::NotTaken => tokio::time::sleep(rng.millis(5, 150)).await,
        ProposalOutcome::Nothing => {
            batch.retain(|item| item.id);
            batch.iter_mut().for_each(|item| item.attempts += 1);
            tokio::time::sleep(rng.millis(0, 100)).await;
        }
    }
}

/// Deletes messages, purges, changes limits, pauses and updates consumers, and advances the stream's clock.
pub(crate) async fn operator(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "operator");
    let mut ordinary = world.plan.stream.clone();
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(20, 600)).await;
        let Some((host, process)) = world.target(&mut rng) else { continue };
        let (first, last) = process
            .stream(StreamKind::Origin)
            .replica
            .read(|machine, _| (machine.first_seq().0, machine.last_seq().0));
        let some_seq = rng.between(first.min(last), last + 1);
        let which = rng.below(100);
        let created = world.created();
        let command: Box<dyn Fn(Timestamp) -> StreamCommand + Send + Sync> = match which {
            0..50 => Box::new(move |now| StreamCommand::DeleteMessage { now, seq: Seq(some_seq) }),
            50..58 => {
                let request = match rng.below(4) {
                    0 => PurgeRequest { seq: some_seq, ..PurgeRequest::default() },
                    1 => PurgeRequest { keep: rng.between(1, 30), ..PurgeRequest::default() },
                    2 => PurgeRequest { filter: format!("sim.{}", rng.below(12)), ..PurgeRequest::default() },
                    _ => PurgeRequest::default(),
                };
                Box::new(move |now| StreamCommand::Purge { now, request: request.clone() })
            }
            58..62 => {
                ordinary.max_msgs = rng.pick(&[-1, 30, 200, world.plan.stream.max_msgs]);
                let config = ordinary.clone();
                Box::new(move |now| StreamCommand::Configure {
                    now,
                    created,
                    revision: 1,
                    config: Box::new(config.clone()),
                })
            }
            62..72 if !world.plan.consumers.is_empty() => {
                let at = usize::try_from(rng.below(world.plan.consumers.len() as u64)).unwrap_or(0);
                let config = world.plan.consumers[at].clone();
                let span = Nanos::from_millis(rng.pick(&[0, 200, 600, 2000]));
                let span = Some(span).filter(|span| *span > Nanos::ZERO);
                let bounds = (rng.pick(&[300, 1000, 4000]), rng.pick(&[1, 3, 10, 100]));
                if rng.percent(50) {
                    Box::new(move |now| consumers::pause(&config, span, now))
                } else {
                    Box::new(move |now| consumers::update(&config, bounds, now))
                }
            }
            _ => Box::new(|now| StreamCommand::Tick { now }),
        };
        propose(&world, &host, process.stream(StreamKind::Origin), command, Duration::from_secs(1)).await;
    }
}

/// Reads from a random node and checks that it sees everything acknowledged before the read.
pub(crate) async fn reader(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "reader");
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(5, 150)).await;
        let running = world.processes();
        if running.is_empty() {
            continue;
        }
        let at = usize::try_from(rng.below(running.len() as u64)).unwrap_or(0);
        let (host, process) = &running[at];
        let (_, acknowledged) = world.oracle.acknowledged();
        if world.plan.injected_bug != InjectedBug::ReadWithoutBarrier
            && process.stream(StreamKind::Origin).group.read_barrier().await.is_err()
        {
            continue;
        }
        let applied = process.stream(StreamKind::Origin).group.applied_next();
        if applied <= acknowledged {
            world.oracle.violated(format!(
                "{}: a read returned before entry {acknowledged}, which was acknowledged; the next there is {applied}",
                host.id
            ));
        }
    }
}

/// Renders a message's bytes for an error message.
pub(crate) fn shown(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
