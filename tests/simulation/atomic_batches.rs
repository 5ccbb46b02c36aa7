//! Atomic batches: publishers that retry, and readers that must see all of a batch or none of it.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::record::{BlockBuilder, RecordFlags};

use crate::clients::{ProposalOutcome, propose};
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// A header that the stream does not allow: any message that carries it is rejected.
const SPOILS: &str = "Nats-TTL: 1s\r\n";

/// One batch, with single messages around it in its block.
struct Batch {
    /// Unique prefix of the body of each of its messages.
    word: String,
    size: usize,
    /// Whether its messages have ids. A batch without ids is not retried when its outcome is unknown.
    ids: bool,
    /// Index of the message that must be rejected.
    spoiled: Option<usize>,
    before: usize,
    after: usize,
    attempts: u32,
}

impl Batch {
    fn draw(rng: &mut Rng, word: String) -> Self {
        let size = rng.pick(&[1, 2, 3, 8, 30]);
        let at = usize::try_from(rng.below(size)).unwrap_or(0);
        Self {
            word,
            size: usize::try_from(size).unwrap_or(1),
            ids: rng.percent(80),
            spoiled: rng.percent(15).then_some(at),
            before: rng.pick(&[0, 0, 1, 3]),
            after: rng.pick(&[0, 0, 1, 3]),
            attempts: 0,
        }
    }

    /// The batch's positions in the block.
    fn positions(&self) -> RangeInclusive<usize> {
        self.before..=self.before + self.size - 1
    }

    fn write(&self, injected_bug: InjectedBug, block: &mut BlockBuilder) {
        for at in 0..self.before {
            self.write_single(&format!("{}<{at}", self.word), block);
        }
        for at in 0..self.size {
            let is_last = at + 1 == self.size;
            let mut header = format!("NATS/1.0\r\nNats-Batch-Id: {}-{}\r\n", self.word, self.attempts);
            header.push_str(&format!("Nats-Batch-Sequence: {}\r\n", at + 1));
            if is_last {
                header.push_str("Nats-Batch-Commit: 1\r\n");
            }
            if self.ids {
                header.push_str(&format!("Nats-Msg-Id: {}:{at}\r\n", self.word));
            }
            if self.spoiled == Some(at) {
                header.push_str(SPOILS);
            }
            header.push_str("\r\n");
            let is_torn = injected_bug == InjectedBug::BatchesAreTorn && at == self.size / 2;
            let ends = if is_last || is_torn { RecordFlags::ENDS_BATCH } else { RecordFlags::PUBLISHED };
            let body = format!("{}:{at}:{} of a batch", self.word, self.size);
            let subject = format!("batch.{}", at % 3);
            let flags = RecordFlags::IN_BATCH.and(ends);
            block.push_flagged(flags, subject.as_bytes(), header.as_bytes(), body.as_bytes());
        }
        for at in 0..self.after {
            self.write_single(&format!("{}>{at}", self.word), block);
        }
    }

    fn write_single(&self, word: &str, block: &mut BlockBuilder) {
        let header =
            if self.ids { format!("NATS/1.0\r\nNats-Msg-Id: {word}\r\n\r\n") } else { String::new() };
        block.push(b"batch.single", header.as_bytes(), format!("{word} alone").as_bytes());
    }

    /// Validates the replies to the whole block.
    fn check(&self, replies: &[PublishReply]) -> Result<(), String> {
        let is_stored = |reply: &&PublishReply| matches!(reply, PublishReply::Stored { .. });
        let own = replies.get(self.positions()).unwrap_or_default();
        let stored = own.iter().filter(is_stored).count();
        let wrong = |what: &str| Err(format!("batch {} of {}: {what}: {own:?}", self.word, self.size));
        if own.len() != self.size || stored != 0 && stored != self.size {
            return wrong("only part of it is stored");
        }
        if self.spoiled.is_some() && stored > 0 {
            return wrong("it is stored, and part of it must not be");
        }
        if self.spoiled.is_none() && stored == 0 && self.attempts == 0 {
            return wrong("it is refused without a reason");
        }
        Ok(())
    }
}

/// Publishes batches one at a time, retrying each until it gets a reply.
pub(crate) async fn batcher(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("batcher {number}"));
    let mut next = 0;
    loop {
        tokio::time::sleep(rng.millis(0, 300)).await;
        if world.is_closing() {
            return;
        }
        next += 1;
        let mut batch = Batch::draw(&mut rng, format!("b{number}-{next}"));
        while world.oracle.violation().is_none() && attempt(&world, &mut rng, &mut batch).await {}
    }
}

/// Sends a batch once. Returns whether to retry it.
async fn attempt(world: &World, rng: &mut Rng, batch: &mut Batch) -> bool {
    let Some((host, process)) = world.target_of(StreamKind::Batches, rng) else {
        tokio::time::sleep(rng.millis(20, 200)).await;
        return true;
    };
    let stream = process.stream(StreamKind::Batches);
    let timeout = Duration::from_millis(rng.pick(&[150, 800, 4000]));
    let command = |now| {
        let mut block = BlockBuilder::default();
        batch.write(world.plan.injected_bug, &mut block);
        StreamCommand::Publish(block.finish(now))
    };
    match propose(world, &host, stream, command, timeout).await {
        ProposalOutcome::Answer(reply) => {
            let checked = match &*reply {
                Reply::Publish(replies) => batch.check(replies),
                other => Err(format!("batch {} was answered with {other:?}", batch.word)),
            };
            if let Err(what) = checked {
                world.oracle.violated(what);
            }
            false
        }
        ProposalOutcome::NotTaken => {
            tokio::time::sleep(rng.millis(5, 150)).await;
            true
        }
        ProposalOutcome::Nothing => {
            batch.attempts += 1;
            tokio::time::sleep(rng.millis(0, 100)).await;
            batch.ids
        }
    }
}

/// Reads a random node's whole replica at random times.
pub(crate) async fn reader(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "reader of batches");
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(20, 400)).await;
        let running = world.processes();
        if running.is_empty() {
            continue;
        }
        let at = usize::try_from(rng.below(running.len() as u64)).unwrap_or(0);
        let (host, process) = &running[at];
        let stream = process.stream(StreamKind::Batches);
        if let Err(what) = inspect(stream)
            && !stream.replica.may_fail()
        {
            world.oracle.violated(format!("{}: {what}", host.id));
        }
    }
}

/// Checks that every batch on the replica is complete and contiguous.
pub(crate) fn inspect(stream: &Stream) -> Result<(), String> {
    let mut batches: BTreeMap<String, (u64, Vec<Seq>)> = BTreeMap::new();
    let scanned = stream.replica.read(|machine, view| {
        view.scan(Seq(1), &mut |seq, record| {
            let body = String::from_utf8_lossy(record.payload);
            let mut parts = body.split([':', ' ']);
            if machine.is_live(seq)
                && let (Some(word), Some(_), Some(size)) = (parts.next(), parts.next(), parts.next())
                && let Ok(size) = size.parse()
            {
                batches.entry(word.to_owned()).or_insert((size, Vec::new())).1.push(seq);
            }
            ControlFlow::Continue(())
        })
    });
    scanned.map_err(|error| error.to_string())?;
    for (word, (size, seqs)) in batches {
        let is_whole = seqs.len() as u64 == size;
        let in_one_piece = seqs.windows(2).all(|pair| pair[0].next() == pair[1]);
        if !is_whole || !in_one_piece {
            return Err(format!("only part of batch {word} of {size} is there: {seqs:?}"));
        }
    }
    Ok(())
}
