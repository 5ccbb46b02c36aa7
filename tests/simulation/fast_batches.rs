//! Fast batches: publishers that respect flow control, ping when they get no response, and continue in a new
//! batch when one ends early. Every response is checked against the stream, even if the publisher then
//! drops it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::publish::fast::FastResponse;
use levee_protocol::api::fast_batch::Gap;
use levee_protocol::ids::Seq;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::connection::{Client, Subscription};
use crate::injected_bug::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// The subject of all fast-batch messages.
const SUBJECT: &[u8] = b"batch.fast";
/// A header that the stream does not allow: any message that carries it is rejected.
const SPOILS: &str = "Nats-TTL: 1s\r\n";
/// How long a publisher waits for a response before it pings.
const PING_AFTER: Duration = Duration::from_millis(300);

/// Leaders' responses, per batch.
#[derive(Default)]
pub(crate) struct Responses(Mutex<BTreeMap<Bytes, Batch>>);

/// One batch, according to its leader's responses.
#[derive(Clone, Debug)]
struct Batch {
    /// The job that its messages belong to.
    job: String,
    /// The number of this attempt at the job.
    attempt: u64,
    /// The position in the job just before the batch's first message.
    base: u64,
    gap: Gap,
    /// Messages up to here are stored, unless reported as missing or rejected.
    acked: u64,
    /// The final message count, and the stream sequence of the last stored message.
    ended: Option<(u64, Seq)>,
    /// Messages reported as missing or rejected.
    missing: BTreeSet<u64>,
}

impl Responses {
    /// Records a leader's response about a batch.
    fn said(&self, id: &Bytes, said: &FastResponse) {
        let mut batches = self.0.lock();
        let batch = batches.get_mut(id).expect("a batch is begun before something is said of it");
        match said {
            FastResponse::Ack { seq, .. } => batch.acked = batch.acked.max(*seq),
            FastResponse::Gap { expected, seq } => batch.missing.extend(*expected..*seq),
            FastResponse::Error { seq, .. } => drop(batch.missing.insert(*seq)),
            // A duplicate was stored by an earlier batch.
            FastResponse::Ended { count, duplicate: true, .. } => batch.acked = *count,
            FastResponse::Ended { seq, count, .. } => {
                batch.acked = *count;
                batch.ended = Some((*count, *seq));
            }
            FastResponse::Refused(_) => {}
        }
    }
}

/// A series of messages that a publisher wants to store.
struct Job {
    /// Unique prefix of the body of each of its messages.
    word: String,
    /// How many messages it has.
    size: u64,
    gap: Gap,
    /// Whether its messages have ids. Without ids, messages with an unknown outcome are not retried.
    ids: bool,
    /// Maximum messages between two acks.
    flow: u16,
    /// Maximum outstanding acks before the publisher waits.
    outstanding: u64,
    /// Whether the last message commits the batch.
    commits: bool,
    /// Messages up to here are done.
    done: u64,
    attempts: u64,
}

/// Publishes jobs one at a time.
pub(crate) async fn publisher(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("publisher of fast batches {number}"));
    let client = Client::new(&world);
    let mut next = 0;
    loop {
        tokio::time::sleep(world.plan.pause(&mut rng, 800)).await;
        if world.is_closing() {
            return;
        }
        next += 1;
        let mut job = Job {
            word: format!("f{number}-{next}"),
            size: rng.pick(&[1, 2, 5, 12, 40]),
            gap: if rng.percent(50) { Gap::Fail } else { Gap::Ok },
            ids: rng.percent(70),
            flow: rng.pick(&[1, 2, 5, 20]),
            outstanding: rng.between(1, 2),
            commits: rng.percent(50),
            done: 0,
            attempts: 0,
        };
        while job.attempt(&client, &mut rng).await {
            tokio::time::sleep(rng.millis(5, 300)).await;
        }
    }
}

impl Job {
    /// Publishes the remaining messages in one batch. Returns whether another attempt is needed.
    async fn attempt(&mut self, client: &Client, rng: &mut Rng) -> bool {
        let world = &client.world;
        self.attempts += 1;
        let id = Bytes::from(format!("{}-{}", self.word, self.attempts));
        let batch = Batch {
            job: self.word.clone(),
            attempt: self.attempts,
            base: self.done,
            gap: self.gap,
            acked: 0,
            ended: None,
            missing: BTreeSet::new(),
        };
        world.responses.0.lock().insert(id.clone(), batch);
        let mut sending = Sending {
            client,
            rng: Rng::new(rng.draw(), "losses"),
            job: self,
            inbox: client.subscribe(&format!("{}.>", shown(&id))),
            id,
            sent: 0,
            acked: None,
            flow: 0,
            gives_up: (!world.is_closing()).then(|| rng.millis(500, 4000)),
        };
        let ended = sending.publish(rng).await;
        let acked = sending.acked.unwrap_or(0);

        match ended {
            Ended::After(count) if self.gap == Gap::Fail => self.done += count,
            // Missing messages are not resent.
            Ended::After(_) => return false,
            Ended::Unknown if self.ids => self.done += acked,
            Ended::Unknown => return false,
        }
        self.done < self.size
    }
}

/// How a batch ended, as far as its publisher knows.
enum Ended {
    /// It ended after this many messages.
    After(u64),
    /// The outcome is unknown.
    Unknown,
}

/// A batch that is being published.
struct Sending<'a> {
    client: &'a Client,
    rng: Rng,
    job: &'a Job,
    id: Bytes,
    inbox: Subscription,
    /// The last message that was sent.
    sent: u64,
    /// The last acked message; `None` until the batch is known to have begun.
    acked: Option<u64>,
    /// Messages between two acks.
    flow: u64,
    /// How long to wait for a response. `None` if the batch began after message loss stopped: it must then
    /// complete.
    gives_up: Option<Duration>,
}

impl Sending<'_> {
    async fn publish(&mut self, rng: &mut Rng) -> Ended {
        let count = self.job.size - self.job.done;
        for position in 1..=count {
            if rng.percent(20) {
                tokio::time::sleep(rng.millis(0, 20)).await;
            }
            let op = match position {
                _ if position == count && self.job.commits => 2,
                1 => 0,
                _ => 1,
            };
            self.sent = position;
            self.send(op, rng.percent(8));
            if op != 2
                && let Some(ended) = self.hear(Self::may_go_on).await
            {
                return ended;
            }
        }
        if !self.job.commits {
            self.sent += 1;
            self.send(3, false);
        }
        self.hear(|_| false).await.unwrap_or(Ended::Unknown)
    }

    /// Whether the outstanding acks are below the limit.
    fn may_go_on(&self) -> bool {
        self.acked.is_some_and(|acked| acked + self.flow * self.job.outstanding > self.sent)
    }

    /// Processes responses until `is_enough` holds, and pings when none arrive. Returns how the batch ended,
    /// if it did.
    async fn hear(&mut self, is_enough: impl Fn(&Self) -> bool) -> Option<Ended> {
        let began = Instant::now();
        while !is_enough(self) {
            let Some(message) = self.inbox.next(PING_AFTER).await else {
                if self.inbox.has_ended() || self.gives_up.is_some_and(|timeout| began.elapsed() > timeout) {
                    return Some(Ended::Unknown);
                }
                self.send(4, false);
                continue;
            };
            let world = &self.client.world;
            world.trace.note(format_args!("{}: {}", shown(&message.subject), shown(&message.payload)));
            let Some(response) = decode(&message.payload) else { return Some(Ended::Unknown) };
            world.responses.said(&self.id, &response);
            match response {
                _ if world.client_drops(&mut self.rng) => {}
                FastResponse::Ack { seq, msgs } => {
                    self.acked = self.acked.max(Some(seq));
                    self.flow = u64::from(msgs);
                }
                FastResponse::Ended { count, .. } => return Some(Ended::After(count)),
                FastResponse::Refused(_) => return Some(Ended::Unknown),
                FastResponse::Gap { .. } | FastResponse::Error { .. } => {}
            }
        }
        None
    }

    /// Sends a message, a commit or a ping. Messages arrive in order or not at all.
    fn send(&mut self, op: u8, spoiled: bool) {
        let world = &self.client.world;
        let (id, sent, Job { word, flow, .. }) = (shown(&self.id), self.sent, self.job);
        let gap = if self.job.gap == Gap::Ok || world.plan.injected_bug == InjectedBug::ChainsAreLoose {
            "ok"
        } else {
            "fail"
        };
        let position = self.job.done + sent;
        let mut header = String::new();
        if self.job.ids && op < 3 {
            header.push_str(&format!("Nats-Msg-Id: {word}:{position}\r\n"));
        }
        if spoiled {
            header.push_str(SPOILS);
        }
        if world.plan.injected_bug == InjectedBug::OutcomesAreAssumed && op < 3 {
            world.responses.said(&self.id, &FastResponse::Ack { seq: sent, msgs: *flow });
        }
        if !world.client_drops(&mut self.rng) {
            let body = format!("{word}:{position} attempt {}", self.job.attempts);
            self.client.publish(
                SUBJECT,
                &format!("{id}.{id}.{flow}.{gap}.{sent}.{op}.$FI"),
                &header,
                body.as_bytes(),
            );
        }
    }
}

/// `None` for a status without a body.
fn decode(payload: &[u8]) -> Option<FastResponse> {
    let body: Value = serde_json::from_slice(payload).ok()?;
    let number = |field: &str| body[field].as_u64().unwrap_or(0);
    let (seq, error) = (number("seq"), serde_json::from_value(body["error"].clone()).ok());
    Some(match (body["type"].as_str(), error) {
        (Some("ack"), _) => FastResponse::Ack { seq, msgs: number("msgs").try_into().ok()? },
        (Some("gap"), _) => FastResponse::Gap { expected: number("last_seq"), seq },
        (Some("err"), Some(error)) => FastResponse::Error { seq, error },
        (_, Some(error)) => FastResponse::Refused(error),
        (_, None) => FastResponse::Ended {
            seq: Seq(seq),
            count: number("count"),
            duplicate: body["duplicate"] == true,
        },
    })
}

/// Checks a random node after a read barrier.
pub(crate) async fn reader(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "reader of fast batches");
    while !world.is_closing() {
        tokio::time::sleep(world.plan.pause(&mut rng, 400)).await;
        let Some(stream) = world.any_replica(StreamKind::Batches, &mut rng) else { continue };
        let responses = world.responses.0.lock().clone();
        let Some(stream) = stream.after_barrier().await else { continue };
        if let Err(what) = look(&stream, &responses)
            && !stream.may_fail(&world)
        {
            world.oracle.violated(format!("{stream}: {what}"));
        }
    }
}

/// Checks a replica at the end of a run.
pub(crate) fn inspect(world: &World, stream: &Stream) -> Result<(), String> {
    look(stream, &world.responses.0.lock())
}

/// A stored message of a job.
#[derive(Debug)]
struct Held {
    position: u64,
    /// The attempt that stored it.
    attempt: u64,
    seq: Seq,
}

fn look(stream: &Stream, responses: &BTreeMap<Bytes, Batch>) -> Result<(), String> {
    let mut held: BTreeMap<String, Vec<Held>> = BTreeMap::new();
    let scanned = stream.replica.read(|machine, view| {
        view.scan(Seq(1), &mut |seq, record| {
            let body = String::from_utf8_lossy(record.payload);
            let mut parts = body.split([':', ' ']);
            if machine.stored().contains(seq)
                && record.subject == SUBJECT
                && let (Some(job), Some(position), Some(attempt)) = (parts.next(), parts.next(), parts.nth(1))
                && let (Ok(position), Ok(attempt)) = (position.parse(), attempt.parse())
            {
                held.entry(job.to_owned()).or_default().push(Held { position, attempt, seq });
            }
            ControlFlow::Continue(())
        })
    });
    scanned.map_err(|error| error.to_string())?;
    for (id, batch) in responses {
        let held = held.get(&batch.job).map(Vec::as_slice).unwrap_or_default();
        batch.check(held).map_err(|what| format!("fast batch {}: {what}: {batch:?}, {held:?}", shown(id)))?;
    }
    Ok(())
}

impl Batch {
    /// Validates the stored messages of the batch's job.
    fn check(&self, held: &[Held]) -> Result<(), &'static str> {
        let all: BTreeSet<u64> = held.iter().map(|held| held.position).collect();
        if all.len() < held.len() {
            return Err("a message is there twice");
        }
        let may_miss = |position| self.gap == Gap::Ok && self.missing.contains(&position);
        let is_there = |position: u64| all.contains(&(self.base + position));
        if !(1..=self.acked).all(|position| is_there(position) || may_miss(position)) {
            return Err("what was acknowledged is not there");
        }
        if self.gap == Gap::Fail && !held.iter().map(|held| held.position).eq(1..=held.len() as u64) {
            return Err("there is a hole in it");
        }
        let own: Vec<&Held> = held.iter().filter(|held| held.attempt == self.attempt).collect();
        if !own.is_sorted_by_key(|held| held.position) {
            return Err("it is not in order");
        }
        let Some((count, seq)) = self.ended else { return Ok(()) };
        if own.iter().any(|held| held.position > self.base + count) {
            return Err("more is there than was counted at its end");
        }
        if own.last().map_or(Seq::NONE, |held| held.seq) != seq {
            return Err("it ends at another sequence");
        }
        Ok(())
    }
}

fn shown(id: &Bytes) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(id)
}
