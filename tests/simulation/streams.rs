//! The streams that have an oracle, and access to a replica for the checks.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures::FutureExt as _;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_replica::consumer::host::StreamReplica as _;
use levee_replica::stream::Replica;
use levee_storage::Storage;
use levee_storage::kind::INLINE;

use crate::faults::FaultKind;
use crate::model::Message;
use crate::node::Process;
use crate::world::World;

/// Identifies a stream of the run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum StreamKind {
    /// The stream that clients publish to and consumers read.
    Origin,
    /// The stream for consumers' dead letters.
    Dead,
    /// A mirror of the origin.
    Mirror,
    /// A stream that sources the origin and the dead letters.
    Sourced,
    /// A stream restored from an archive of the origin.
    Restored,
    /// A stream of counter increments.
    Counters,
    /// A stream that accepts atomic and fast batches.
    Batches,
    /// A stream that allows scheduled messages.
    Schedules,
    /// A stream that is read by direct gets.
    Served,
}

impl StreamKind {
    /// Its name.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Origin => "SIM",
            Self::Dead => "DEAD",
            Self::Mirror => "MIRROR",
            Self::Sourced => "SOURCED",
            Self::Restored => "RESTORED",
            Self::Counters => "COUNTERS",
            Self::Batches => "BATCHES",
            Self::Schedules => "SCHEDULES",
            Self::Served => "SERVED",
        }
    }

    /// Whether all its messages come from other streams.
    pub(crate) fn is_copy(self) -> bool {
        match self {
            Self::Origin | Self::Dead | Self::Counters | Self::Batches | Self::Schedules | Self::Served => {
                false
            }
            Self::Mirror | Self::Sourced | Self::Restored => true,
        }
    }

    /// The streams that it copies, if they exist.
    pub(crate) fn may_copy(self) -> &'static [Self] {
        match self {
            Self::Origin
            | Self::Dead
            | Self::Restored
            | Self::Counters
            | Self::Batches
            | Self::Schedules
            | Self::Served => &[],
            Self::Mirror => &[Self::Origin],
            Self::Sourced => &[Self::Origin, Self::Dead],
        }
    }
}

/// A stream on one server. It must not be held while time passes, because the server may need to reopen the replica.
pub(crate) struct Stream {
    pub(crate) process: Arc<Process>,
    pub(crate) replica: Arc<Replica>,
}

impl Stream {
    /// Whether it claims to lead.
    pub(crate) fn leads(&self) -> bool {
        self.replica.leader().is_some()
    }

    pub(crate) fn may_fail(&self, world: &World) -> bool {
        may_fail(world, self.process.jetstream.server.storage(), &self.replica)
    }

    /// Proposes a tick at its host's time, which may lie before that of earlier entries.
    pub(crate) fn tick(&self) {
        let (group, tick) =
            (self.replica.group().clone(), StreamCommand::Tick { now: self.process.host.now() });
        self.process
            .executor
            .handle
            .spawn(async move { group.propose(INLINE, tick.encode().into_bytes()).await.is_ok() });
    }

    /// Passes a read barrier. `None` if that fails, or the replica closes.
    pub(crate) async fn after_barrier(self) -> Option<Self> {
        let Self { process, replica } = self;
        let (group, weak) = (replica.group().clone(), Arc::downgrade(&replica));
        drop(replica);
        process.run(async move { group.read_barrier().await.ok() }).await??;
        let process = process.host.process().filter(|running| Arc::ptr_eq(running, &process))?;
        Some(Self { process, replica: weak.upgrade()? })
    }

    /// Its live messages.
    pub(crate) fn messages(&self) -> Result<BTreeMap<Seq, Message>, String> {
        let mut held = BTreeMap::new();
        let scanned = self.replica.read(|machine, view| {
            view.scan(machine.first_seq().max(Seq(1)), &mut |seq, record| {
                if machine.stored().contains(seq) {
                    held.insert(seq, Message::of(&record));
                }
                ControlFlow::Continue(())
            })
        });
        scanned.map(|()| held).map_err(|error| format!("scanning failed: {error}"))
    }

    /// Starts to fetch its tiered messages, and fails until all are cached.
    pub(crate) fn fetch_tiered(&self) -> Result<(), String> {
        let _runtime = self.process.executor.handle.enter();
        let missing: Vec<Seq> = self.replica.read(|machine, view| {
            let firsts = machine
                .tier()
                .objects()
                .values()
                .filter_map(|object| machine.stored().first_from(object.first));
            firsts.filter(|seq| view.record(*seq).is_err()).collect()
        });
        for seq in &missing {
            self.replica.fetched(*seq).now_or_never();
        }
        missing
            .first()
            .map_or(Ok(()), |seq| Err(format!("{self} can not fetch message {seq} from the object store")))
    }

    /// Whether a consumer of this leader has delivered and settled everything, and the log has recorded that.
    pub(crate) fn is_drained(&self, name: &ConsumerName) -> bool {
        let _runtime = self.process.executor.handle.enter();
        let info = || self.replica.leader()?.driver(name)?.info(&self.replica);
        self.replica.read(|machine, _| {
            machine.consumer(name).is_some_and(|ledger| ledger.ack_state().num_unacked() == 0)
        }) && info().is_some_and(|info| info.num_ack_pending == 0 && info.num_pending == 0)
    }
}

impl fmt::Display for Stream {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} on {}", self.replica.assignment().config.name, self.process.host)
    }
}

/// Whether a replica's reads may fail, because its store has met an injected fault.
pub(crate) fn may_fail(world: &World, storage: &Storage, replica: &Replica) -> bool {
    storage.failed().is_some()
        || (world.plan.injects(FaultKind::BitRot) && storage.is_corrupt(replica.group_id()))
}
