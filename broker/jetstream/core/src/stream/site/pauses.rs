//! Remembers when an origin stored nothing. A standby with a message from such a time has followed another copy of the store.
//!
//! This serves where [terms](super::terms) show nothing: below feature level 5, and after a server has resumed from a snapshot of its
//! memory, and so within its term. Each replica keeps a list in memory, which needs no feature level. From level 5 on, an origin
//! with standbys also stores one, which survives a restart.

use levee_protocol::api::site::Role;
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::MessageStamp;
use levee_protocol::time::Nanos;
use serde::{Deserialize, Serialize};

use crate::stream::StreamMachine;

/// A shorter pause is remembered only at a change of the leader.
const PAUSE_MIN: Nanos = Nanos::from_secs(1);
/// So many of the latest pauses are kept, and as many of the longest before them.
const KEPT: usize = 16;

/// No message after `after_seq` is earlier than `to`. Every write keeps that true, whatever the clock does.
/// Field names are persisted.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
struct Pause {
    after_seq: u64,
    from: i64,
    to: i64,
}

/// Oldest first.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Pauses(Vec<Pause>);

/// The pauses that a replica has seen since it started.
#[derive(Debug, Default)]
pub(super) struct SeenPauses {
    pauses: Pauses,
    /// That of the last write.
    raft_term: u64,
}

impl Pauses {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the pause before a write, or forgets all if there is none to record. True if the list has changed.
    fn on_write(&mut self, pause: Option<Pause>, is_new_leader: bool) -> bool {
        let Some(pause) = pause else { return !std::mem::take(&mut self.0).is_empty() };
        let mut has_changed = false;
        // A block may have an earlier time than the one before it in the log.
        for known in self.0.iter_mut().rev().take_while(|known| known.to > pause.to) {
            (known.to, has_changed) = (pause.to, true);
        }
        let length = |pause: &Pause| pause.to.saturating_sub(pause.from);
        if !is_new_leader && length(&pause) < PAUSE_MIN.0 {
            return has_changed;
        }
        if self.0.len() >= 2 * KEPT
            && let Some(shortest) = (0..=KEPT).min_by_key(|at| length(&self.0[*at]))
        {
            self.0.remove(shortest);
        }
        self.0.push(pause);
        true
    }

    fn exclude(&self, seq: u64, at: i64) -> bool {
        self.0.iter().any(|pause| seq > pause.after_seq && at < pause.to)
    }
}

impl StreamMachine {
    /// Notes a command that has assigned sequences. `before` has the stream's last sequence and time until then.
    pub(super) fn note_write(&mut self, before: (u64, i64), command: &StreamCommand, raft_term: u64) {
        // Other messages have times of their own.
        let is_published = self.role() == Role::Origin
            && matches!(command, StreamCommand::Publish(block) if !block.is_timed());
        let (after_seq, from) = before;
        let pause = is_published.then(|| Pause { after_seq, from, to: command.now().0 });
        let site = &mut self.site;
        let is_new_leader = std::mem::replace(&mut site.seen.raft_term, raft_term) != raft_term;
        site.seen.pauses.on_write(pause, is_new_leader);
        // At that level, a term records each new leader.
        let is_stored = self.level >= FeatureLevel::V5 && !site.state.standbys.is_empty();
        site.is_dirty |= site.state.pauses.on_write(pause.filter(|_| is_stored), false);
    }

    /// Whether this origin certainly never stored that message, whatever it has removed since.
    pub(crate) fn never_stored(&self, MessageStamp { seq, at }: MessageStamp) -> bool {
        self.site.seen.pauses.exclude(seq, at) || self.site.state.pauses.exclude(seq, at)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::site::{RemoteStream, SiteCommand};
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::testing::Bench;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn a_long_pause_within_a_term_excludes_only_messages_that_were_not_stored() {
        // The fourth write is out of order, and many short pauses follow it.
        let seconds = [1, 2, 100, 99].into_iter().chain(101..1000);
        let writes: Vec<(u64, i64)> = (1..).zip(seconds.map(|second: i64| second * SECOND)).collect();
        let (mut pauses, mut from) = (Pauses::default(), 0_i64);

        for &(seq, to) in &writes {
            pauses.on_write(Some(Pause { after_seq: seq - 1, from, to }), false);
            from = from.max(to);
        }

        assert_eq!(pauses.0.len(), 2 * KEPT);
        assert!(writes.iter().all(|&(seq, at)| !pauses.exclude(seq, at)));
        assert!(pauses.exclude(3, 50 * SECOND));
    }

    #[test]
    fn a_pause_survives_a_restart_from_level_5_on() {
        for (level, survives) in [(FeatureLevel::V4, false), (FeatureLevel::V5, true)] {
            let (mut bench, now) = (Bench::default(), Timestamp(SECOND));
            let config = Box::new(StreamConfig { subjects: vec!["a".into()], ..StreamConfig::default() });
            bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
            bench.machine.level = level;
            bench.apply(&StreamCommand::Site {
                now,
                command: SiteCommand::AddStandby(RemoteStream::default()),
            });

            for (index, second) in [(3, 2), (4, 100)] {
                let mut block = BlockBuilder::default();
                block.push(b"a", b"", b"x");
                let command = StreamCommand::Publish(block.finish(Timestamp(second * SECOND)));
                bench.machine.apply_in_term((index, 1), &command, &bench.view).unwrap();
                bench.checkpoint();
            }

            let stamp = |second: i64| MessageStamp { seq: 2, at: second * SECOND };
            assert!(bench.machine.never_stored(stamp(50)));
            assert_eq!(bench.loaded().never_stored(stamp(50)), survives);
            assert!(!bench.loaded().never_stored(stamp(100)));
        }
    }
}
