//! Bit rot in stored blocks and relocated records, which the real repair code must mend.
//!
//! One node at a time is corrupted, so every committed message has a good copy. The nodes run without read
//! caches, so that consumers, followers and the apply loop meet the corruption. [`Contents`] checks the bytes
//! of every read, and at the end each disk must verify and each replica must match the model.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{NodeId, Seq};
use levee_protocol::record::{Block, RecordRef};
use levee_raft::{RepairEvent, RepairOutcome};
use levee_storage::{Options, Table, VerifyPosition};
use parking_lot::Mutex;

use crate::rng::Rng;
use crate::world::{Host, Process, World};

/// How long the repairs may take after the faults have ended.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// The bit rot of a run.
#[derive(Default)]
pub(crate) struct BitRot(Mutex<State>);

#[derive(Default)]
struct State {
    /// The node whose disk may be corrupt.
    corrupted: Option<Arc<Host>>,
    flipped: usize,
    repaired: usize,
}

impl BitRot {
    /// A summary for the run's result.
    pub(crate) fn summary(&self) -> String {
        let state = self.0.lock();
        format!("{} bits flipped, {} items repaired", state.flipped, state.repaired)
    }
}

/// The options of a store whose reads go to its disk.
pub(crate) fn uncached() -> Options {
    Options {
        tail_bytes: 0,
        read_cache_bytes: 0,
        summary_cache_bytes: 0,
        offset_cache_bytes: 0,
        ..Options::default()
    }
}

/// Flips a few bits on `host`, or on the previously corrupted node if a scrub does not find that one intact.
pub(crate) fn inject(world: &World, host: &Arc<Host>, rng: &mut Rng) {
    let previous = world.bit_rot.0.lock().corrupted.clone();
    let is_intact = |host: &Host| host.process().is_some_and(|process| scrub(&process));
    let host = previous
        .filter(|previous| previous.id == host.id || !is_intact(previous))
        .unwrap_or_else(|| Arc::clone(host));
    let flip =
        |_: &u64| host.disk.flip_bit(rng.pick(&[Table::Blocks, Table::Blocks, Table::Kept]), rng.draw());
    let flipped = (0..12).filter(flip).count();
    world.trace.note(format_args!("{flipped} bits flip on {}", host.id));
    let mut state = world.bit_rot.0.lock();
    state.flipped += flipped;
    state.corrupted = Some(host);
}

/// Traces and counts the progress of a node's repairs.
pub(crate) fn on_repair(world: &World, node: NodeId, event: &RepairEvent) {
    let items: Vec<_> = event.findings.iter().map(|finding| finding.item).collect();
    world
        .trace
        .note(format_args!("{node}: repair of {items:?} of group {}: {:?}", event.group, event.outcome));
    if matches!(event.outcome, RepairOutcome::Repaired(_)) {
        world.bit_rot.0.lock().repaired += items.len();
    }
}

/// Scrubs all nodes until they are intact.
pub(crate) async fn wait_for_repairs(world: &World) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + REPAIR_TIMEOUT;
    loop {
        let is_corrupt = |host: &&Arc<Host>| !host.process().is_some_and(|process| scrub(&process));
        let corrupt: Vec<_> = world.hosts.iter().filter(is_corrupt).collect();
        let Some(host) = corrupt.first() else { return Ok(()) };
        if tokio::time::Instant::now() >= deadline {
            let storage = host.started().map(|process| Arc::clone(&process.storage));
            let findings = storage.map(|storage| {
                let groups = storage.corrupt_groups().into_keys();
                groups.map(|group| (group, storage.findings(group))).collect::<Vec<_>>()
            });
            return Err(format!("{} is not repaired after everything healed: {findings:?}", host.id));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Verifies all streams of a process, which starts the repair of what is corrupt. Returns whether all are
/// intact and running.
fn scrub(process: &Process) -> bool {
    let mut is_intact = true;
    for stream in process.streams() {
        let group = stream.which.group();
        let verified = process.storage.verify(group, VerifyPosition::default(), u64::MAX);
        is_intact &= verified.is_ok()
            && !process.storage.is_corrupt(group)
            && stream.replica.is_alive()
            && !stream.group.has_stopped()
            && !stream.group.is_below_vote_floor();
    }
    is_intact
}

/// A digest of each message of a stream, taken when it was first applied.
#[derive(Default)]
pub(crate) struct Contents(Mutex<BTreeMap<Seq, u64>>);

impl Contents {
    /// Records the messages of a block, except those at `holes`.
    pub(crate) fn stored(&self, block: &Block, first_seq: Seq, holes: &[u32]) {
        let mut digests = self.0.lock();
        let positions = (0..block.count()).filter(|position| !holes.contains(position));
        for (seq, position) in (first_seq.0..).map(Seq).zip(positions) {
            digests.entry(seq).or_insert_with(|| digest(&block.record(position)));
        }
    }

    /// Whether a record that was read is the one that was stored.
    pub(crate) fn is_intact(&self, seq: Seq, record: &RecordRef<'_>) -> bool {
        self.0.lock().get(&seq) == Some(&digest(record))
    }
}

fn digest(record: &RecordRef<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (record.timestamp.0, record.subject, record.header, record.payload).hash(&mut hasher);
    hasher.finish()
}
