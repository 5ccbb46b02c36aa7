//! Bit rot in stored blocks and relocated records, which the real repair code must mend.
//!
//! One node at a time is corrupted, so every committed message has a good copy. The nodes run without read
//! caches, so that consumers, followers and the apply loop meet the corruption. The oracle checks the bytes
//! of reads, and at the end each disk must verify and each replica must match the model.

use std::sync::Arc;

use levee_raft::{Groups, RepairOutcome};
use levee_storage::{Options, Table, VerifyPosition};
use parking_lot::Mutex;

use crate::host::Host;
use crate::node::Process;
use crate::rng::Rng;
use crate::world::World;

/// The host whose disk may be corrupt.
#[derive(Default)]
pub(crate) struct BitRot(Mutex<Option<Arc<Host>>>);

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

/// Flips a few bits on `host`, or on the previously corrupted one if that is not intact yet.
pub(crate) fn inject(world: &World, host: &Arc<Host>, rng: &mut Rng) {
    let mut corrupted = world.bit_rot.0.lock();
    let is_intact = |host: &Host| host.process().is_some_and(|process| verify(&process).is_ok());
    corrupted.take_if(|previous| previous.ip != host.ip && is_intact(previous));
    let host = corrupted.get_or_insert_with(|| Arc::clone(host));
    let flip =
        |_: &u64| host.disk().flip_bit(rng.pick(&[Table::Blocks, Table::Blocks, Table::Kept]), rng.draw());
    let flipped = (0..12).filter(flip).count();
    world.trace.note(format_args!("{flipped} bits flip on {host}"));
}

pub(crate) fn count_repairs(world: &World, groups: &Groups) {
    let trace = Arc::clone(&world.trace);
    groups.on_repair(Box::new(move |event| {
        if matches!(event.outcome, RepairOutcome::Repaired(_)) {
            trace.count("repairs");
        }
    }));
}

/// Verifies all streams of a process, which starts the repair of what is corrupt. Fails unless all are intact and running.
pub(crate) fn verify(process: &Process) -> Result<(), String> {
    let _runtime = process.executor.handle.enter();
    let (jetstream, storage) = (&process.jetstream, process.jetstream.server.storage());
    let assigned: Vec<_> = jetstream.nodes.meta().read(|meta| {
        meta.all_streams()
            .filter(|stream| stream.replicas.contains(&jetstream.nodes.node()))
            .map(|stream| stream.group)
            .collect()
    });
    let mut result = if *jetstream.nodes.meta().caught_up().borrow() {
        Ok(())
    } else {
        Err(format!("{} is starting", process.host))
    };
    for group in assigned {
        let is_intact = jetstream.host.replica(group).is_some_and(|replica| {
            storage.verify(group, VerifyPosition::default(), u64::MAX).is_ok()
                && !storage.is_corrupt(group)
                && !replica.group().has_stopped()
                && !replica.group().is_below_vote_floor()
        });
        if !is_intact {
            result = Err(format!(
                "group {group} on {} is not repaired: {:?}",
                process.host,
                storage.findings(group)
            ));
        }
    }
    result
}
