//! A stream that is restored from another's archive during faults: it either completes or never becomes
//! visible. The client aborts when a reply is missing, as the broker does when the leader is lost.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::Reply;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use parking_lot::Mutex;

use crate::clients::{ProposalOutcome, propose};
use crate::model::Message;
use crate::plan::InjectedBug;
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

/// Timeout for a reply.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Messages per block.
const BLOCK_MESSAGES: usize = 20;

/// Placeholder for a sequence without a message.
const ABSENT: RecordRef<'_> =
    RecordRef { timestamp: Timestamp::ZERO, subject: b"", header: b"", payload: b"" };

/// The archive and the progress of its restore.
#[derive(Default)]
pub(crate) struct Restore(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    messages: BTreeMap<Seq, Message>,
    first: Seq,
    last: Seq,
    last_time: Timestamp,
    stage: Stage,
}

/// The restore's progress, as known to its client.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Stage {
    /// Incomplete: the stream must not be visible.
    #[default]
    Part,
    /// The final command was proposed, and its outcome is unknown.
    Unknown,
    /// Completion was acknowledged to the client.
    Whole,
}

/// Restores an archive of the origin stream once.
pub(crate) async fn restorer(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "restorer");
    tokio::time::sleep(rng.millis(2000, 12_000)).await;
    while !world.is_closing() {
        if world.leading(StreamKind::Restored).is_some() && take_down(&world) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if !world.is_closing() {
        restore(&world, &mut rng).await;
    }
}

/// Takes a point-in-time archive of the origin stream.
fn take_down(world: &World) -> bool {
    let Some((_, process)) = world.leading(StreamKind::Origin) else { return false };
    let mut archive = Progress::default();
    let read = process.stream(StreamKind::Origin).replica.read(|machine, view| {
        let state = machine.state();
        (archive.first, archive.last) = (state.first_seq, state.last_seq);
        archive.last_time = machine.clock();
        view.scan(state.first_seq.max(Seq(1)), &mut |seq, record| {
            if machine.is_live(seq) {
                archive.messages.insert(seq, Message::of(&record));
            }
            ControlFlow::Continue(())
        })
    });
    let is_read = read.is_ok() && !archive.messages.is_empty();
    if is_read {
        *world.restore.0.lock() = archive;
    }
    is_read
}

async fn restore(world: &World, rng: &mut Rng) {
    let (first, last, last_time, messages) = {
        let archive = world.restore.0.lock();
        (archive.first, archive.last, archive.last_time, archive.messages.clone())
    };
    world.trace.note(format_args!("restores {} messages, {first} to {last}", messages.len()));
    if !decide(world, |now| StreamCommand::RestoreBegin { now, first }).await {
        return;
    }
    let messages: Vec<(Seq, Message)> = messages.into_iter().collect();
    for (number, run) in messages.chunks(BLOCK_MESSAGES).enumerate() {
        if world.plan.injected_bug == InjectedBug::RestoreLeavesOut && number == 1 {
            continue;
        }
        if !decide(world, |now| StreamCommand::Restore(block(run, now))).await {
            return;
        }
        if rng.percent(10) {
            interfere(world).await;
        }
        tokio::time::sleep(rng.millis(0, 40)).await;
    }
    world.restore.0.lock().stage = Stage::Unknown;
    if decide(world, |now| StreamCommand::RestoreEnd { now, last, last_time }).await {
        world.restore.0.lock().stage = Stage::Whole;
        world.trace.note(format_args!("the restore is whole"));
    }
}

/// Builds a block of messages in sequence order, with a placeholder for each missing sequence.
fn block(run: &[(Seq, Message)], now: Timestamp) -> Block {
    let first = run.first().map_or(Seq::NONE, |(seq, _)| *seq);
    let mut block = BlockBuilder::placed(first, 0);
    let mut next = first;
    for (seq, message) in run {
        while next < *seq {
            block.push_timed(RecordFlags::PUBLISHED, &ABSENT);
            next = next.next();
        }
        let record = RecordRef {
            timestamp: message.at,
            subject: &message.subject,
            header: &message.header,
            payload: &message.payload,
        };
        block.push_timed(RecordFlags::PUBLISHED, &record);
        next = next.next();
    }
    block.finish(now)
}

/// Proposes a command. Returns whether it was committed and not rejected.
async fn decide(world: &World, command: impl Fn(Timestamp) -> StreamCommand) -> bool {
    let Some((host, process)) = world.leading(StreamKind::Restored) else { return false };
    let outcome = propose(world, &host, process.stream(StreamKind::Restored), command, TIMEOUT).await;
    match outcome {
        ProposalOutcome::Answer(reply) if matches!(*reply, Reply::Rejected(_)) => {
            world.oracle.violated(format!("a step of a restore was answered with {reply:?}"));
            false
        }
        ProposalOutcome::Answer(_) => true,
        ProposalOutcome::NotTaken | ProposalOutcome::Nothing => false,
    }
}

/// Attempts a purge during the restore, which must be rejected.
async fn interfere(world: &World) {
    let Some((host, process)) = world.leading(StreamKind::Restored) else { return };
    let purge = |now| StreamCommand::Purge { now, request: Default::default() };
    let outcome = propose(world, &host, process.stream(StreamKind::Restored), purge, TIMEOUT).await;
    if let ProposalOutcome::Answer(reply) = outcome
        && !matches!(*reply, Reply::Rejected(_))
    {
        world.oracle.violated(format!("a purge of a stream that is being restored gave {reply:?}"));
    }
}

/// Checks that a replica either holds exactly the archive or is not visible.
pub(crate) fn inspect(world: &World, stream: &Stream) -> Result<(), String> {
    let archive = world.restore.0.lock();
    let mut held = BTreeMap::new();
    let (is_seen, state, scanned) = stream.replica.read(|machine, view| {
        let scanned = view.scan(Seq(1), &mut |seq, record| {
            if machine.is_live(seq) {
                held.insert(seq, Message::of(&record));
            }
            ControlFlow::Continue(())
        });
        (!machine.is_restoring(), machine.state(), scanned)
    });
    scanned.map_err(|error| error.to_string())?;
    if archive.stage == Stage::Whole && !is_seen {
        return Err("the restore was whole, and the stream is not to be seen".to_owned());
    }
    if archive.stage == Stage::Part && is_seen && state.last_seq > Seq::NONE {
        return Err(format!("it is to be seen up to {}, and its restore was not whole", state.last_seq));
    }
    if archive.stage == Stage::Part || !is_seen {
        return Ok(());
    }
    if let Some((seq, _)) = archive.messages.iter().find(|(seq, message)| held.get(seq) != Some(message)) {
        return Err(format!("{seq} of the archive is not there, or is another"));
    }
    if held.len() != archive.messages.len() || state.last_seq != archive.last {
        return Err(format!(
            "it has {} messages up to {}, the archive {} up to {}",
            held.len(),
            state.last_seq,
            archive.messages.len(),
            archive.last
        ));
    }
    Ok(())
}
