//! Builds the tallies of very many subjects, and releases the stream's lock after each step (broker/design/reads.md).

use levee_broker_core::stream::{StreamMachine, WantedTally};
use levee_protocol::api::DeliverPolicy;
use levee_protocol::command::StreamCommand;
use levee_runtime::blocking::run_blocking;

use crate::stream::Replica;

/// A reader runs again after this many steps, and may then find that it is no longer needed.
const STEPS_PER_ROUND: usize = 64;
/// After this many rounds, which suffice for billions of subjects, they are examined in one piece.
pub(super) const ROUNDS_MAX: usize = 1 << 14;
/// The same happens once a read has completed this many tallies: it asks about a sequence that keeps moving.
pub(super) const COMPLETED_MAX: usize = 4;

impl Replica {
    /// Builds the tally that applying a command needs. The leader does so before it proposes, because later entries would wait.
    pub(super) fn tally_before(&self, command: &StreamCommand) {
        if let StreamCommand::CreateConsumer { name, config, .. }
        | StreamCommand::CopyConsumer { name, config, .. } = command
            && matches!(config.deliver_policy, DeliverPolicy::Last | DeliverPolicy::LastPerSubject)
        {
            self.complete_tally(|machine| machine.tally_for_start(name, config));
        } else if let StreamCommand::Purge { request, .. } = command {
            self.complete_tally(|machine| machine.tally_for_purge(request));
        }
    }

    fn complete_tally(&self, lacking: impl Fn(&StreamMachine) -> Option<WantedTally>) {
        let Some(wanted) = self.read(|machine, _| lacking(machine)) else { return };
        for _ in 0..ROUNDS_MAX {
            if self.tally_round(&wanted) {
                return;
            }
        }
    }

    /// Takes some steps towards a tally. Returns whether it is complete.
    pub(super) fn tally_round(&self, wanted: &WantedTally) -> bool {
        run_blocking(|| {
            (0..STEPS_PER_ROUND).any(|_| {
                let _turn = self.tally_turn.lock();
                self.read_lock().tally_step(wanted)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{ConsumerConfig, MessageSelector, PurgeRequest, StreamConfig};
    use levee_protocol::ids::{ConsumerName, Seq};
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::reads::find_with_expired;
    use crate::stream::testing::{Logged, create_consumer};

    #[test]
    fn gets_new_watchers_and_sparse_purges_tally_many_subjects_first() {
        let (name, subjects, now) = ("S".into(), vec!["*.*".into()], Timestamp(2));
        let mut stream = Logged::new(StreamConfig { name, subjects, ..StreamConfig::default() });
        for first in (1..70_000).step_by(2000) {
            let mut block = BlockBuilder::default();
            (first..first + 2000).for_each(|n| block.push(format!("s.{n}").as_bytes(), b"", b"x"));
            stream.apply(&StreamCommand::Publish(block.finish(now)));
        }
        let name = ConsumerName::parse("C").unwrap();
        let watcher = |filter: &str| ConsumerConfig {
            deliver_policy: DeliverPolicy::LastPerSubject,
            filter_subject: filter.into(),
            ..ConsumerConfig::default()
        };
        let replica = &stream.replica;
        let lacks =
            |filter| replica.read(|machine, _| machine.tally_for_start(&name, &watcher(filter)).is_some());
        assert_eq!(["*.7", "s.*"].map(lacks), [true, true]);

        let found = replica.try_read_messages(|machine, view| {
            find_with_expired(machine, view, &MessageSelector::Last("*.7"))
        });
        replica.tally_before(&create_consumer(now, &name, watcher("s.*")));

        assert_eq!(found.unwrap().unwrap().seq, Seq(7));
        assert_eq!(["*.7", "s.*"].map(lacks), [false, false]);

        for (filter, needs_none) in [("*.8", false), ("s.>", true)] {
            let request = PurgeRequest { filter: filter.into(), seq: 0, keep: 0 };
            replica.tally_before(&StreamCommand::Purge { now, request });
            assert_eq!(lacks(filter), needs_none, "{filter}");
        }
    }
}
