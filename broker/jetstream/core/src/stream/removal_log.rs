//! Records when clients purged the stream or deleted a message, so that a restore to a time can repeat that
//! (broker/design/backups.md). Feature level 7.
//!
//! No rule reads the log. Its sequences follow from replicated state, of which the progress of sweeps is a part, so all replicas
//! have the same log.

use levee_protocol::api::PurgeRequest;
use levee_protocol::api::removal_log::{Removal, RemovalLog};
use levee_protocol::subject::Filter;

use super::StreamMachine;
use super::messages::Removals;
use super::recent::{ENTRY_BYTES, Entry, Recent};
use crate::old_rules::Rules;

/// A longer filter matches no subject. It is part of the apply rules.
const FILTER_BYTES_MAX: usize = u16::MAX as usize;

/// The latest purges and deletes.
pub(super) type RecentRemovals = Recent<Removal>;

impl Entry for Removal {
    const KEY_PREFIX: &'static [u8] = b"removal";

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.filter.len()
    }
}

impl StreamMachine {
    /// Records a purge that has just run. `first` and `last` are the stream's bounds before it.
    pub(super) fn log_purge(
        &mut self,
        request: &PurgeRequest,
        removals: &Removals,
        (first, last): (u64, u64),
    ) {
        if !may_match(&request.filter) {
            return;
        }
        let last = if request.keep == 0 {
            request.seq.checked_sub(1).map_or(last, |end| end.min(last))
        } else {
            // A restore could not count the kept messages, because some of them may be in no backup.
            let removed = removals.runs.iter().map(|(_, last)| *last);
            removed.chain(self.messages.sweeps.end_of_current()).max().unwrap_or(0)
        };
        self.log_removal(Removal {
            last,
            filter: request.filter.clone(),
            stream_first: first,
            ..Removal::default()
        });
    }

    /// Records the deletion of a message. `first` is the stream's first sequence before it.
    pub(super) fn log_deletion(&mut self, seq: u64, first: u64) {
        self.log_removal(Removal { first: seq, last: seq, stream_first: first, ..Removal::default() });
    }

    fn log_removal(&mut self, removal: Removal) {
        if self.level.logs_removals() {
            self.recent_removals.push(Removal { at: self.clock.0, ..removal });
        }
    }
}

impl RecentRemovals {
    /// The log as a backup gets it.
    pub(super) fn to_log(&self) -> RemovalLog {
        RemovalLog { start: self.numbers().start, entries: self.entries.values().cloned().collect() }
    }
}

fn may_match(filter: &str) -> bool {
    filter.is_empty() || (filter.len() <= FILTER_BYTES_MAX && Filter::parse(filter).is_ok())
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::recent::BYTES_MAX;
    use crate::testing::Bench;

    /// A stream with the messages 1 to 5.
    fn stream(level: FeatureLevel) -> Bench {
        let (mut bench, mut block, now) = (Bench::default(), BlockBuilder::default(), Timestamp(1));
        let config = Box::new(StreamConfig { subjects: vec!["*".into()], ..StreamConfig::default() });
        bench.apply(&StreamCommand::RaiseLevel { level });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        (0..5).for_each(|_| block.push(b"a", b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        bench
    }

    fn purge(bench: &mut Bench, filter: &str, seq: u64) {
        let request = PurgeRequest { filter: filter.into(), seq, keep: 0 };
        bench.apply(&StreamCommand::Purge { now: Timestamp(3), request });
    }

    fn in_backup(bench: &Bench) -> Option<RemovalLog> {
        RemovalLog::from_response(
            &bench.machine.backup_draft(None, &bench.view).unwrap().finish().pages.remove(0).into(),
        )
        .unwrap()
    }

    #[test]
    fn a_backup_gets_the_accepted_purges_and_deletes_from_level_7_on() {
        let [earlier, present] = [FeatureLevel(6), FeatureLevel(7)].map(|level| {
            let mut bench = stream(level);
            for seq in [1, 1, 9] {
                bench.apply(&StreamCommand::DeleteMessage { now: Timestamp(2), seq: Seq(seq) });
            }
            purge(&mut bench, "a..", 0);
            purge(&mut bench, "a", 4);
            bench
        });

        let deleted = Removal { at: 2, first: 1, last: 1, stream_first: 1, ..Removal::default() };
        let purged = Removal { at: 3, last: 3, filter: "a".into(), stream_first: 2, ..Removal::default() };
        assert_eq!(in_backup(&present), Some(RemovalLog { start: 0, entries: vec![deleted, purged] }));
        assert_eq!(earlier.machine.recent_removals.to_log().entries, []);
    }

    #[test]
    fn a_purge_that_keeps_messages_is_recorded_with_its_end_whatever_the_step() {
        for (filter, keep, last) in [("", 20, 25), ("a", 20, 25), ("*", 1, 44), ("a", 45, 0), ("b", 1, 0)] {
            for step in [1, 1000] {
                let (mut bench, mut block) = (stream(FeatureLevel(7)), BlockBuilder::default());
                bench.machine.set_sweep_step(step);
                (0..40).for_each(|_| block.push(b"a", b"", b"x"));
                bench.apply(&StreamCommand::Publish(block.finish(Timestamp(2))));

                let request = PurgeRequest { filter: filter.into(), seq: 0, keep };
                bench.apply(&StreamCommand::Purge { now: Timestamp(3), request });

                let purged =
                    Removal { at: 3, last, filter: filter.into(), stream_first: 1, ..Removal::default() };
                assert_eq!(bench.machine.recent_removals.to_log().entries, [purged], "step {step}");
            }
        }
    }

    #[test]
    fn the_oldest_entries_are_dropped_with_their_rows_and_a_later_log_shows_that() {
        let (mut bench, filter) = (stream(FeatureLevel(7)), "x".repeat(BYTES_MAX / 8 - ENTRY_BYTES));
        let mut logs = Vec::new();

        for count in [3, 8, 9] {
            (0..count).for_each(|_| purge(&mut bench, &filter, 0));
            bench.checkpoint();
            assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
            bench.machine = bench.loaded();
            logs.extend(in_backup(&bench));
        }

        assert_eq!(
            Vec::from_iter(logs.iter().map(|log| (log.start, log.entries.len()))),
            [(0, 3), (3, 8), (12, 8)]
        );
        assert!(logs[1].continues(&logs[0]) && !logs[2].continues(&logs[1]));
    }
}
