//! The stream that the broker serves end to end, from a publish at the router to the reply. Replies to
//! publishers must be accurate, and direct gets must be linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::meta::MetaReply;
use levee_broker_core::stream::{MessageView, StreamMachine};
use levee_jetstream::{JetStream, api};
use levee_protocol::api::{AccountLimits, ApiError};
use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::ids::{AccountName, GroupId, NodeId, Seq};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_raft::Group;
use levee_router::local_client::LocalClient;
use levee_router::{Inbound, MessageRef};
use parking_lot::Mutex;
use serde_json::Value;

use crate::oracle::rows;
use crate::plan::{self, InjectedBug};
use crate::rng::Rng;
use crate::world::{Process, World};

/// The group that meta assigns to the first stream. The simulation's own streams begin at 20: meta must not
/// get that far, or the broker treats them as deleted and removes them.
const STREAM: GroupId = GroupId::FIRST_STREAM;

/// Timeout for a reply from the meta group.
const META_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a reader waits before it sends its next get. Short, so that it meets a deposed leader several
/// times.
const GET_TIMEOUT: Duration = Duration::from_millis(300);

/// The replies that publishers received.
#[derive(Default)]
pub(crate) struct Acks {
    /// Acknowledged sequences, by each message's unique word.
    stored: Mutex<BTreeMap<String, Seq>>,
    /// The header blocks of attempts that were reported as not stored. Each attempt has its own.
    refused: Mutex<BTreeSet<Vec<u8>>>,
}

/// The outcome of a publish, as seen by the publisher.
enum Answer {
    /// It is in the stream.
    Stored { seq: Seq },
    /// It is not stored, and never will be.
    NotStored,
    /// There was no reply, or the reply said that the outcome is unknown.
    Silence,
}

/// Registers all nodes with the meta group and creates the stream.
pub(crate) async fn bootstrap(world: &World) {
    for node in nodes(world) {
        decide(world, |now| MetaCommand::RegisterNode { now, node: node.identity().registration() }).await;
    }
    let alive: Vec<NodeId> = world.voters().into_iter().collect();
    let create = |now| MetaCommand::CreateStream {
        now,
        account: AccountName::global(),
        config: Box::new(plan::served()),
        alive: alive.clone(),
        limits: AccountLimits::default(),
        restoring: false,
    };
    decide(world, create).await;
}

/// Retries a command until the meta group commits it.
async fn decide(world: &World, command: impl Fn(Timestamp) -> MetaCommand) {
    loop {
        for node in nodes(world) {
            let command = command(node.clock().now());
            match tokio::time::timeout(META_TIMEOUT, node.meta().propose(&command)).await {
                Ok(Ok(MetaReply::Rejected(error))) => {
                    return world.oracle.violated(format!("meta refuses {command:?}: {error:?}"));
                }
                Ok(Ok(_)) => return,
                Ok(Err(_)) | Err(_) => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Publishes messages one at a time, retrying each until it is acknowledged.
pub(crate) async fn publisher(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("publisher of what is served {number}"));
    for next in 1_u64.. {
        tokio::time::sleep(rng.millis(0, world.plan.publish_pause_ms)).await;
        if world.is_closing() {
            return;
        }
        let word = format!("v{number}-{next}");
        for attempt in (1..).take_while(|_| world.oracle.violation().is_none()) {
            // The node resends messages that may already be stored, so a duplicate ack proves nothing about
            // earlier attempts.
            let header = format!("NATS/1.0\r\nNats-Msg-Id: {word}\r\nAttempt: {attempt}\r\n\r\n");
            match publish(&world, &mut rng, &word, &header).await {
                Answer::Stored { seq } => {
                    world.trace.note(format_args!("{word} is acknowledged as {seq}"));
                    world.acks.stored.lock().insert(word, seq);
                    break;
                }
                Answer::NotStored => {
                    world.acks.refused.lock().insert(header.into_bytes());
                }
                Answer::Silence => {}
            }
            tokio::time::sleep(rng.millis(5, 150)).await;
        }
    }
}

/// Publishes a message once, as a client connected to some node. Only a leader can accept it.
async fn publish(world: &World, rng: &mut Rng, word: &str, header: &str) -> Answer {
    let leads =
        |process: &Process| process.jetstream().is_some_and(|node| node.local_leader(STREAM).is_some());
    let Some((host, process)) = world.target_where(leads, rng) else { return Answer::NotStored };
    let Some(router) = process.jetstream().map(|node| Arc::clone(node.router())) else {
        return Answer::NotStored;
    };
    // Holding an ended process would keep its groups alive, and they would go on sending heartbeats.
    let connection = Arc::downgrade(&process);
    drop(process);
    let account = AccountName::global();
    let reply = format!("_INBOX.{word}.{}", rng.draw());
    let subject = format!("served.{}", rng.below(12));
    let mut inbox = LocalClient::subscribe(&router, &account, reply.as_bytes(), 1 << 20);
    let message = MessageRef {
        subject: subject.as_bytes(),
        reply: reply.as_bytes(),
        header: header.as_bytes(),
        payload: word.as_bytes(),
    };
    if router.publish_one(&account, message) == 0 {
        // A freshly started node does not know the stream yet.
        return Answer::NotStored;
    }
    let timeout = Duration::from_millis(rng.pick(&[150, 800, 4000]));
    let answer = async {
        loop {
            match inbox.next() {
                Some(answer) => return answer,
                None => inbox.arrival().await,
            }
        }
    };
    let answer = tokio::time::timeout(timeout, answer).await;
    // Connections end with their process, even if parts of it linger in the simulation.
    let is_connected = host.process().is_some_and(|running| Arc::downgrade(&running).ptr_eq(&connection));
    let Some(answer) = answer.ok().filter(|_| is_connected) else { return Answer::Silence };
    // A no-responders status has no body.
    let Ok(ack) = serde_json::from_slice::<Value>(&answer.payload) else { return Answer::NotStored };
    match ack["seq"].as_u64().filter(|seq| *seq > 0) {
        Some(seq) => Answer::Stored { seq: Seq(seq) },
        None if ack["error"]["err_code"] == ApiError::publish_outcome_unknown().err_code => Answer::Silence,
        None => Answer::NotStored,
    }
}

/// Gets the last message from any node that believes it leads. The result must include every message that was
/// acknowledged before the get was sent.
pub(crate) async fn reader(world: Arc<World>, number: u64) {
    let mut rng = Rng::new(world.seed, &format!("reader of what is served {number}"));
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(5, 150)).await;
        let acknowledged = world.acks.stored.lock().values().max().copied().unwrap_or(Seq::NONE);
        if let Some((node, last)) = get_last(&world, &mut rng).await
            && last < acknowledged
        {
            world.oracle.violated(format!(
                "{node}: a direct get returned {last} as the last message after {acknowledged} was acknowledged"
            ));
        }
    }
}

/// The queried node and the sequence that it returned. `None` if the get was refused or timed out.
async fn get_last(world: &World, rng: &mut Rng) -> Option<(NodeId, Seq)> {
    let leads =
        |process: &Process| process.jetstream().is_some_and(|node| node.local_leader(STREAM).is_some());
    // The process is not kept while the get waits; see `publish`.
    let (node, mut inbox) = {
        let (host, process) = world.target_where(leads, rng)?;
        let jetstream = process.jetstream()?;
        if world.plan.injected_bug == InjectedBug::LeaderReadsAlone {
            return Some((
                host.id,
                jetstream.local_leader(STREAM)?.replica.read(|machine, _| machine.last_seq()),
            ));
        }
        let (account, reply) = (AccountName::global(), format!("_INBOX.get.{}", rng.draw()));
        let inbox = LocalClient::subscribe(jetstream.router(), &account, reply.as_bytes(), 1 << 20);
        let get = MessageRef {
            subject: b"$JS.API.DIRECT.GET.SERVED",
            reply: reply.as_bytes(),
            header: b"",
            payload: br#"{"last_by_subj":"served.>"}"#,
        };
        api::stream_requests(jetstream, &account, &Inbound::one(get), None);
        (host.id, inbox)
    };
    let answer = async {
        loop {
            match inbox.next() {
                Some(answer) => return answer,
                None => inbox.arrival().await,
            }
        }
    };
    let answer = tokio::time::timeout(GET_TIMEOUT, answer).await.ok()?;
    if answer.header.starts_with(b"NATS/1.0 404") {
        return Some((node, Seq::NONE));
    }
    Some((node, Seq(HeaderBlock(&answer.header).get_str("Nats-Sequence")?.parse().ok()?)))
}

/// Commits a tick, because followers learn that an entry is committed only when another follows it.
pub(crate) async fn nudge(world: &World) {
    loop {
        for node in nodes(world) {
            let Some(led) = node.local_leader(STREAM) else { continue };
            let now = led.replica.now(node.clock());
            if led.replica.propose(&StreamCommand::Tick { now }).await.is_ok() {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A node that believes it leads the stream.
pub(crate) fn leader(world: &World) -> Option<NodeId> {
    nodes(world).iter().find(|node| node.local_leader(STREAM).is_some()).map(|node| node.node())
}

/// Whether one node leads the stream, all have applied the same entries, and all have caught up with meta.
pub(crate) fn has_converged(world: &World) -> bool {
    let nodes = nodes(world);
    let applied = |node: &Arc<JetStream>| Some(node.replica(STREAM)?.group().applied_next());
    let applied: Option<BTreeSet<u64>> = nodes.iter().map(applied).collect();
    nodes.len() == world.hosts.len()
        && nodes.iter().all(|node| has_caught_up(node))
        && nodes.iter().filter(|node| node.local_leader(STREAM).is_some()).count() == 1
        && applied.is_some_and(|applied| applied.len() == 1)
}

/// Checks that replicas are identical, with each message stored once and at its acknowledged sequence.
pub(crate) fn inspect(world: &World) -> Result<(), String> {
    let acks = world.acks.stored.lock();
    if acks.is_empty() {
        return Err("nothing was acknowledged".to_owned());
    }
    let refused = world.acks.refused.lock();
    let mut state = None;
    for node in nodes(world) {
        let of = node.node();
        let Some(replica) = node.replica(STREAM) else { return Err(format!("{of} has no replica")) };
        let (digest, words) = replica.read(|machine, view| (rows(machine), words(machine, view, &refused)));
        if *state.get_or_insert(digest) != digest {
            return Err(format!("{of} holds another state than node 1"));
        }
        let words = words.map_err(|problem| format!("{of}: {problem}"))?;
        if let Some((word, seq)) = acks.iter().find(|(word, seq)| words.get(*word) != Some(*seq)) {
            let found = words.get(word);
            return Err(format!("{of}: {word} was acknowledged as {seq}, and is at {found:?}"));
        }
    }
    Ok(())
}

/// Each message's sequence, by its word. Fails if one is stored twice, or by an attempt that was refused.
fn words(
    machine: &StreamMachine,
    messages: &dyn MessageView,
    refused: &BTreeSet<Vec<u8>>,
) -> Result<BTreeMap<String, Seq>, String> {
    let (mut words, mut wrong) = (BTreeMap::new(), None);
    let scanned = messages.scan(Seq(1), &mut |seq, record| {
        let word = String::from_utf8_lossy(record.payload).into_owned();
        if refused.contains(record.header) {
            wrong = Some(format!("{word} is stored as {seq}, and its publisher was told that it is not"));
        }
        if machine.is_live(seq)
            && let Some(before) = words.insert(word.clone(), seq)
        {
            wrong = Some(format!("{word} is stored as {before} and as {seq}"));
        }
        ControlFlow::Continue(())
    });
    scanned.map_err(|error| error.to_string())?;
    let stored = machine.state().messages;
    match wrong {
        Some(wrong) => Err(wrong),
        None if words.len() as u64 != stored => {
            Err(format!("{} of {stored} messages are there", words.len()))
        }
        None => Ok(words),
    }
}

/// A node's meta and stream groups, with labels for a failure message.
pub(crate) fn groups(node: &JetStream) -> Vec<(&'static str, Group)> {
    let name = if has_caught_up(node) { "META" } else { "META, not caught up with," };
    let meta = node.meta().group().map(|group| (name, group.clone()));
    let stream = node.replica(STREAM).map(|replica| ("SERVED", replica.group().clone()));
    meta.into_iter().chain(stream).collect()
}

fn has_caught_up(node: &JetStream) -> bool {
    *node.meta().caught_up().borrow()
}

/// The JetStream layers of all running processes.
fn nodes(world: &World) -> Vec<Arc<JetStream>> {
    world.processes().iter().filter_map(|(_, process)| process.jetstream().cloned()).collect()
}
