//! Which of an origin's removals one standby has yet to be sent.

use levee_protocol::feed::{Removals, Runs, StandbyPosition};
use levee_protocol::ids::Seq;

use crate::stream::StreamMachine;
use crate::stream::site::journal::RunLog;
use crate::threshold::Threshold;

/// Runs of removed messages of each kind in one update. Applying each may cost the standby a read.
const RUNS_MAX: Threshold<usize> = Threshold::new("feed.removals", if cfg!(test) { 4 } else { 8192 }, 2);

/// A position in the origin's [journal](crate::stream::site::Journal). Its methods take `next_seq`, the first sequence that the
/// standby has not been sent: the standby gets later removals as gaps.
#[derive(Debug)]
pub(super) struct RemovalTracker {
    first_seq: u64,
    acked_position: u64,
    removed_position: u64,
    /// Sequences whose removals the journal does not cover.
    rescan: Option<(u64, u64)>,
}

impl RemovalTracker {
    pub(super) fn new(machine: &StreamMachine, position: &StandbyPosition) -> Self {
        let common = machine.messages() - machine.messages_from(Seq(position.last_seq + 1));
        let journal = machine.site().journal();
        Self {
            first_seq: 0,
            acked_position: journal.acked.end(),
            removed_position: journal.removed.end(),
            // A standby removes only what its origin has removed, so equal counts mean equal sets.
            rescan: (common != position.messages).then_some((1, position.last_seq)),
        }
    }

    /// The next messages that consumers have settled.
    pub(super) fn acked(&mut self, machine: &StreamMachine, next_seq: u64) -> Runs {
        let runs = take(&machine.site().journal().acked, &mut self.acked_position, (0, next_seq));
        Runs::from_iter(self.or_rescan(runs, next_seq))
    }

    /// The next of the other removals.
    pub(super) fn removed(&mut self, machine: &StreamMachine, next_seq: u64) -> Option<Removals> {
        let below = machine.first_seq().0;
        let runs = take(&machine.site().journal().removed, &mut self.removed_position, (below, next_seq));
        let mut runs = self.or_rescan(runs, next_seq);
        if let Some((first, last)) = self.rescan {
            let found: Vec<_> = machine.removed_runs(first, last).take(RUNS_MAX.get()).collect();
            let end = found.last().filter(|_| found.len() == RUNS_MAX.get()).map(|(_, end)| *end);
            self.rescan = end.filter(|end| *end < last).map(|end| (end + 1, last));
            runs.extend(found);
        }
        let has_moved = std::mem::replace(&mut self.first_seq, below) != below && below > 1;
        (has_moved || !runs.is_empty()).then(|| Removals { below, runs: Runs::from_iter(runs) })
    }

    /// Whether [`acked`](Self::acked) has more.
    pub(super) fn has_acked(&self, machine: &StreamMachine) -> bool {
        self.acked_position < machine.site().journal().acked.end()
    }

    /// Whether [`removed`](Self::removed) has more.
    pub(super) fn has_removed(&self, machine: &StreamMachine) -> bool {
        self.rescan.is_some()
            || self.removed_position < machine.site().journal().removed.end()
            || self.first_seq != machine.first_seq().0
    }

    /// Whether they may need more than one update.
    pub(super) fn exceed_update(&self, machine: &StreamMachine, next_seq: u64) -> bool {
        let journal = machine.site().journal();
        exceeds_update(&journal.acked, self.acked_position, (0, next_seq))
            || exceeds_update(&journal.removed, self.removed_position, (machine.first_seq().0, next_seq))
            || self
                .rescan
                .is_some_and(|(first, last)| machine.removed_runs(first, last).nth(RUNS_MAX.get()).is_some())
    }

    fn or_rescan(&mut self, runs: Option<Vec<(u64, u64)>>, next_seq: u64) -> Vec<(u64, u64)> {
        if runs.is_none() {
            self.rescan = Some((1, next_seq - 1));
        }
        runs.unwrap_or_default()
    }
}

/// The next runs that overlap `from..until`. `None` if the log has dropped some.
fn take(log: &RunLog, position: &mut u64, (from, until): (u64, u64)) -> Option<Vec<(u64, u64)>> {
    let Some(recent) = log.since(*position) else {
        *position = log.end();
        return None;
    };
    let runs = recent.inspect(|_| *position += 1).filter(|(first, last)| *first < until && *last >= from);
    Some(runs.take(RUNS_MAX.get()).collect())
}

/// Whether [`take`] would leave some of those runs, or miss them.
fn exceeds_update(log: &RunLog, mut position: u64, range: (u64, u64)) -> bool {
    log.end().saturating_sub(position) > RUNS_MAX.get() as u64
        && (take(log, &mut position, range).is_none() || position < log.end())
}
