//! Remembers when an origin stored nothing. A standby with a message from such a time has followed another copy of the store.
//!
//! This serves below feature level 5, which has neither [terms](super::terms) nor [leases](super::leases). It is not stored, because that
//! would be a new format.

use levee_protocol::api::site::Role;
use levee_protocol::command::StreamCommand;
use levee_protocol::feed::MessageStamp;
use levee_protocol::time::Nanos;

use super::{Site, SiteMut};

/// A shorter pause is remembered only at a change of the leader.
const PAUSE_MIN: Nanos = Nanos::from_secs(1);
/// So many of the latest pauses are kept, and as many of the longest before them.
const KEPT: usize = 16;

/// No message after `after_seq` is earlier than `to`. Every write keeps that true, whatever the clock does.
#[derive(Debug)]
struct Pause {
    after_seq: u64,
    from: i64,
    to: i64,
}

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// Oldest first.
    list: Vec<Pause>,
    /// That of the last write.
    raft_term: u64,
}

impl Pauses {
    fn on_write(&mut self, pause: Pause, raft_term: u64) {
        // A block may have an earlier time than the one before it in the log.
        for known in self.list.iter_mut().rev().take_while(|known| known.to > pause.to) {
            known.to = pause.to;
        }
        let length = |pause: &Pause| pause.to.saturating_sub(pause.from);
        if std::mem::replace(&mut self.raft_term, raft_term) == raft_term && length(&pause) < PAUSE_MIN.0 {
            return;
        }
        if self.list.len() >= 2 * KEPT
            && let Some(shortest) = (0..=KEPT).min_by_key(|at| length(&self.list[*at]))
        {
            self.list.remove(shortest);
        }
        self.list.push(pause);
    }

    fn exclude(&self, seq: u64, at: i64) -> bool {
        self.list.iter().any(|pause| seq > pause.after_seq && at < pause.to)
    }
}

impl Site<'_> {
    /// Whether this origin certainly never stored that message, whatever it has removed since.
    pub(crate) fn never_stored(self, stamp: MessageStamp) -> bool {
        self.state.pauses.exclude(stamp.seq, stamp.at)
            || self.state.common.leases.iter().any(|lease| lease.excludes(stamp))
    }
}

impl SiteMut<'_> {
    /// Notes a command that has assigned sequences. `before` has the stream's last sequence and time until then.
    pub(in crate::stream) fn note_write(
        &mut self,
        before: (u64, i64),
        command: &StreamCommand,
        raft_term: u64,
    ) {
        if self.read().role() == Role::Origin
            && matches!(command, StreamCommand::Publish(block) if !block.is_timed())
        {
            let (after_seq, from) = before;
            self.state.pauses.on_write(Pause { after_seq, from, to: command.now().0 }, raft_term);
        } else {
            // These messages have times of their own.
            self.state.pauses.list.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn a_long_pause_within_a_term_excludes_only_messages_that_were_not_stored() {
        // The fourth write is out of order, and many short pauses follow it.
        let seconds = [1, 2, 100, 99].into_iter().chain(101..1000);
        let writes: Vec<(u64, i64)> = (1..).zip(seconds.map(|second: i64| second * SECOND)).collect();
        let (mut pauses, mut from) = (Pauses::default(), 0_i64);

        for &(seq, to) in &writes {
            pauses.on_write(Pause { after_seq: seq - 1, from, to }, 1);
            from = from.max(to);
        }

        assert_eq!(pauses.list.len(), 2 * KEPT);
        assert!(writes.iter().all(|&(seq, at)| !pauses.exclude(seq, at)));
        assert!(pauses.exclude(3, 50 * SECOND));
    }
}
