//! Atomic batches: publishers that retry, and readers that must see all of a batch or none of it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use levee_protocol::api::ApiError;
use levee_protocol::ids::Seq;

use crate::connection::Client;
use crate::injected_bug::InjectedBug;
use crate::publishing::{ATTEMPT_HEADER, Answer, Publish, draw_timeout};
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// A header that the stream does not allow: any message that carries it is rejected.
const SPOILS: &str = "Nats-TTL: 1s\r\n";

/// One batch.
struct Batch {
    /// Unique prefix of the body of each of its messages.
    word: String,
    size: usize,
    /// Whether its messages have ids. A batch without ids is not retried when its outcome is unknown.
    ids: bool,
    /// Index of the message that must be rejected.
    spoiled: Option<usize>,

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

            attempts: 0,
        }
    }

    /// Sends the batch once, with single messages between its own. Returns whether to retry it.
    async fn attempt(&mut self, client: &Client, rng: &mut Rng) -> bool {
        let (world, timeout) = (&client.world, draw_timeout(rng));
        self.attempts += 1;
        let last = if world.plan.injected_bug == InjectedBug::BatchesAreTorn {
            self.size / 2
        } else {
            self.size - 1
        };
        let word = |at: usize| format!("{}:{at}:{}", self.word, self.size);
        for at in 0..last {
            client.publish(format!("batch.{}", at % 3), "", &self.headers(at), word(at).as_bytes());
            if rng.percent(10) {
                drop(
                    Publish::new("batch.single".to_owned(), format!("single{}", world.next_id()), rng)
                        .send(client, timeout),
                );
            }
            if rng.percent(10) {
                tokio::time::sleep(rng.millis(0, 30)).await;
            }
        }
        let headers = self.headers(last) + "Nats-Batch-Commit: 1\r\n";
        let answer =
            Answer::of(client.request(b"batch.last", &headers, word(last).as_bytes(), timeout).await);
        world.oracles[&StreamKind::Batches].answered(&word(last), self.attempts, &answer);
        let is_interrupted =
            |error: &ApiError| error.err_code == ApiError::atomic_incomplete().err_code || error.code == 429;
        let problem = match answer {
            Answer::Stored { .. } if self.spoiled.is_some() => "it is stored, and part of it must not be",
            Answer::Rejected(error) if self.spoiled.is_none() && is_interrupted(&error) => return true,
            Answer::Rejected(_) if self.spoiled.is_none() && self.attempts == 1 => {
                "it is refused without a reason"
            }
            Answer::Stored { .. } | Answer::Rejected(_) => return false,
            Answer::Unavailable => return true,
            Answer::Unknown => return self.ids,
        };
        world.oracle.violated(format!("batch {}: {problem}", self.word));
        false
    }

    fn headers(&self, at: usize) -> String {
        let Self { word, attempts, .. } = self;
        let mut headers = format!("Nats-Batch-Id: {word}-{attempts}\r\nNats-Batch-Sequence: {}\r\n", at + 1);
        headers += &format!("{ATTEMPT_HEADER}: {attempts}\r\n");
        if self.ids {
            headers += &format!("Nats-Msg-Id: {word}:{at}\r\n");
        }
        if self.spoiled == Some(at) {
            headers += SPOILS;
        }
        headers
    }
}

/// Publishes batches one at a time, retrying each until it gets a reply.
pub(crate) async fn batcher(world: Arc<World>, number: u64) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, &format!("batcher {number}")));
    while !world.is_closing() {
        let mut batch = Batch::draw(&mut rng, format!("b{}", world.next_id()));
        while batch.attempt(&client, &mut rng).await {
            client.disconnect();
            tokio::time::sleep(rng.millis(5, 300)).await;
        }
        tokio::time::sleep(world.plan.pause(&mut rng, 600)).await;
    }
}

/// Reads a random node's whole replica at random times.
pub(crate) async fn reader(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "reader of batches");
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(20, 1000)).await;
        let Some(stream) = world.any_replica(StreamKind::Batches, &mut rng) else { continue };
        if let Err(what) = inspect(&stream)
            && !stream.may_fail(&world)
        {
            world.oracle.violated(format!("{stream}: {what}"));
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
            if machine.stored().contains(seq)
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
