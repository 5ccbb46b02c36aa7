//! Shows the oracle each entry that the product's replicas apply, and each leader that they elect.

use std::collections::BTreeMap;
use std::sync::{Arc, Once, Weak};

use levee_broker_core::stream::ReadFailed;
use levee_jetstream::JetStream;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{NodeId, Seq};
use levee_raft::{CommittedEntry, ReplicatedMachine, Reply};
use levee_replica::stream::Replica;
use levee_replica::stream::probe::{ConsumerProbe, Probe};
use levee_storage::{Batch, Error, Storage};
use parking_lot::Mutex;

use crate::bit_rot;
use crate::dispatcher::CheckedConsumers;
use crate::generated::histories::RecordedMachine;
use crate::host::{Host, Site};
use crate::injected_bug::InjectedBug;
use crate::oracle::{Oracle, Seen};
use crate::rng::Rng;
use crate::streams::{StreamKind, may_fail};
use crate::world::World;

/// The probe of one process.
pub(crate) struct NodeProbe {
    world: Arc<World>,
    host: Arc<Host>,
    jetstream: Weak<JetStream>,
    watches_repairs: Once,
    /// For each open replica, its incarnation and the epoch of its last leadership.
    opened: Mutex<BTreeMap<StreamKind, (u64, Option<u64>)>>,
}

impl NodeProbe {
    pub(crate) fn new(world: &Arc<World>, host: &Arc<Host>, jetstream: &Arc<JetStream>) -> Self {
        Self {
            world: Arc::clone(world),
            host: Arc::clone(host),
            jetstream: Arc::downgrade(jetstream),
            watches_repairs: Once::new(),
            opened: Mutex::default(),
        }
    }

    fn oracle(&self, replica: &Replica) -> Option<(&StreamKind, &Arc<Oracle>)> {
        let found =
            self.world.oracles.iter().find(|(which, _)| which.name() == replica.assignment().config.name);
        found.filter(|(_, oracle)| self.host.is_in(Site::East) && oracle.follows(replica.group_id()))
    }
}

impl Probe for NodeProbe {
    fn machine(
        &self,
        replica: &Arc<Replica>,
        inner: Box<dyn ReplicatedMachine>,
    ) -> Box<dyn ReplicatedMachine> {
        if self.world.plan.topology.is_some() {
            return Box::new(RecordedMachine {
                inner,
                replica: Arc::clone(replica),
                world: Arc::clone(&self.world),
            });
        }
        let jetstream = self.jetstream.upgrade().expect("it is opening a replica");
        self.watches_repairs.call_once(|| bit_rot::count_repairs(&self.world, jetstream.server.groups()));
        let Some((which, oracle)) = self.oracle(replica) else { return inner };
        let incarnation = self.world.next_id();
        if self.opened.lock().insert(*which, (incarnation, None)).is_some() {
            self.world.trace.count("replicas reopened");
        }
        Box::new(CheckedMachine {
            inner,
            replica: Arc::clone(replica),
            storage: Arc::clone(jetstream.server.storage()),
            world: Arc::clone(&self.world),
            host: Arc::clone(&self.host),
            oracle: Arc::clone(oracle),
            incarnation,
            rng: Rng::new(self.world.seed, &format!("reads of {incarnation}")),
        })
    }

    fn leader(&self, replica: &Replica) -> Option<Box<dyn ConsumerProbe>> {
        let (which, oracle) = self.oracle(replica)?;
        let (leadership, node) = (*replica.group().leadership().borrow(), self.host.node());
        self.world.trace.note(format_args!(
            "{} leads term {} of {}",
            self.host,
            leadership.raft_term,
            which.name()
        ));
        let mut opened = self.opened.lock();
        let (incarnation, epoch) = opened.get_mut(which)?;
        oracle.leads(leadership.raft_term, node, *incarnation);
        // An accepted but unapplied entry is in doubt only if leadership, the group or the process ends.
        if epoch.replace(leadership.epoch) == Some(leadership.epoch) && !replica.group().has_stopped() {
            oracle.violated(format!("{} builds its leader state again without need", self.host));
        }
        if *which != StreamKind::Origin {
            return None;
        }
        Some(Box::new(CheckedConsumers::new(&self.world, node, leadership.raft_term)))
    }
}

/// The product's state machine, from the opening of its replica until that closes.
struct CheckedMachine {
    inner: Box<dyn ReplicatedMachine>,
    replica: Arc<Replica>,
    storage: Arc<Storage>,
    world: Arc<World>,
    host: Arc<Host>,
    oracle: Arc<Oracle>,
    incarnation: u64,
    rng: Rng,
}

impl CheckedMachine {
    /// Reads back one live, local message and checks it against the committed one.
    fn read_one_back(&mut self) {
        let read = self.replica.read(|machine, view| {
            let first = machine.first_seq().max(machine.tier().last().next());
            let seq = machine
                .stored()
                .first_from(Seq(self.rng.between(first.0, machine.last_seq().max(first).0)))?;
            Some(view.record(seq).and_then(|record| record.ok_or_else(|| ReadFailed::missing(seq))))
        });
        match read {
            Some(Ok(mut record)) => {
                if self.world.plan.injected_bug == InjectedBug::ChecksumsAreIgnored
                    && record.seq.0.is_multiple_of(7)
                {
                    record.timestamp.0 ^= 1;
                }
                self.oracle.read_back(self.host.node(), &record);
            }
            Some(Err(error)) => self.failed("reading a live message", &error),
            None => {}
        }
    }

    fn failed(&self, attempted: &str, error: &dyn std::error::Error) {
        if !may_fail(&self.world, &self.storage, &self.replica) {
            self.oracle.violated(format!("{}: {attempted} failed: {error}", self.host));
        }
    }
}

impl ReplicatedMachine for CheckedMachine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, Error> {
        if !self.host.is_in(Site::East) {
            return self.inner.apply(entry);
        }
        let (node, mut applied) = (self.host.node(), entry.clone());
        let command = StreamCommand::decode(entry.payload.clone()).expect("a committed entry decodes");
        if self.world.plan.injected_bug == InjectedBug::OneReplicaDiffers
            && node == NodeId(2)
            && let StreamCommand::DeleteMessage { now, seq } = command
        {
            applied.payload = StreamCommand::DeleteMessage { now, seq: seq.next() }.encode().into_bytes();
        }
        let reply = self.inner.apply(applied).inspect_err(|error| self.failed("applying", error))?;
        let seen = Seen { node, incarnation: self.incarnation, entry: &entry, command: &command };
        let outcome = reply.downcast_ref().expect("a stream answers with its own type");
        self.replica.read(|machine, _| self.oracle.applied(&seen, outcome, machine));
        Ok(reply)
    }

    fn routine_commands(&self) -> fn(&[u8]) -> bool {
        self.inner.routine_commands()
    }

    fn flushed(&mut self) {
        self.inner.flushed();
        if self.host.is_in(Site::East) {
            self.read_one_back();
        }
    }

    fn reload(&mut self) -> Result<(), Error> {
        self.inner.reload().inspect_err(|error| self.failed("loading a snapshot", error))?;
        self.replica.read(|machine, _| self.oracle.reloaded(self.host.node(), self.incarnation, machine));
        Ok(())
    }

    fn unwritten_rows(&self) -> usize {
        self.inner.unwritten_rows()
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error> {
        self.inner.checkpoint(batch)
    }

    fn purged(&mut self, index: u64) {
        self.inner.purged(index);
    }

    fn purge_wanted(&self) -> Option<u64> {
        self.inner.purge_wanted()
    }

    fn bytes(&self) -> u64 {
        self.inner.bytes()
    }
}
