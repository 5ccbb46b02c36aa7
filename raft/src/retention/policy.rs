//! The rule for how much of each log a node keeps. It has no clock and does no I/O.
//!
//! A log has a *spare* part, which no member needs, and after it a *held* part, which some member lacks. Each
//! kind has one budget for the whole node.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use crate::config::Config;

/// A purge that the machine asks for waits only for members that have made progress within this time.
const WAITED_FOR: Duration = Duration::from_secs(10);

/// One group's log on this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    /// The first index that is not purged.
    pub(super) first: u64,
    /// The last index that a written checkpoint covers. That entry stays unless the machine wants it purged: a
    /// leader needs an entry with which to probe its followers.
    pub(super) checkpointed: u64,
    /// The bytes from `first` until `checkpointed`.
    pub(super) bytes: u64,
    /// The approximate size of a snapshot.
    pub(super) snapshot_bytes: u64,
    /// The machine wants the entries before this index purged, for a secure delete or for tiering.
    pub(super) unwanted_before: u64,
    pub(super) members: Vec<Member>,
}

/// Another member of the group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Member {
    /// `None` if it has not reported since this node opened the group. It may then need the whole log.
    pub(super) position: Option<Position>,
    /// The bytes from its position until the checkpoint.
    pub(super) missing_bytes: u64,
    /// The bytes that were written while it received a snapshot, until it has caught up on them.
    pub(super) backlog_bytes: u64,
    /// How long it has been unreachable, or behind without any progress.
    pub(super) stalled_for: Duration,
}

/// Bounds on the first entry that a member lacks.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Position {
    /// It has all entries before this index.
    pub(super) next: u64,
    /// It has none from this index on.
    pub(super) end: u64,
}

/// What to do with the logs.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Plan {
    /// The first index to keep of each log.
    pub(super) keep_from: Vec<u64>,
    /// The bytes that are kept because members lack them.
    pub(super) held_bytes: u64,
}

/// Decides what to purge, given the free disk space above the reserve.
pub(super) fn plan(logs: &[Log], headroom_bytes: u64, config: &Config) -> Plan {
    let mut holds: Vec<Hold<'_>> = logs.iter().map(|log| Hold::new(log, config.keep_lagging_for)).collect();
    // Healthy followers lag a little too, and must not need snapshots because the disk is nearly full.
    fit(&mut holds, config.keep_lagging_bytes, headroom_bytes.max(config.keep_bytes));
    let mut keep_from: Vec<u64> = holds.iter().map(|hold| hold.keep_from(config)).collect();

    let mut largest: Vec<usize> = (0..holds.len()).collect();
    largest.sort_by_key(|at| Reverse(holds[*at].spare_bytes()));
    let mut spare_bytes: u64 = holds.iter().map(Hold::spare_bytes).sum();
    for at in largest {
        if spare_bytes <= config.keep_bytes.min(headroom_bytes) {
            break;
        }
        spare_bytes -= holds[at].spare_bytes();
        keep_from[at] = keep_from[at].max(holds[at].needed_from());
    }
    Plan { keep_from, held_bytes: holds.iter().map(Hold::bytes).sum() }
}

/// Gives up on members until the holds fit both limits, first on those for which a snapshot saves the most.
fn fit(holds: &mut [Hold<'_>], excess_bytes_max: u64, bytes_max: u64) {
    let mut excess_bytes: u64 = holds.iter().map(Hold::excess_bytes).sum();
    let mut bytes: u64 = holds.iter().map(Hold::bytes).sum();
    let rank = |at: usize, hold: &Hold<'_>| (hold.excess_bytes(), hold.bytes(), at);
    let mut costliest: BinaryHeap<_> = holds.iter().enumerate().map(|(at, hold)| rank(at, hold)).collect();
    while (excess_bytes > excess_bytes_max || bytes > bytes_max)
        && let Some((excess_before, bytes_before, at)) = costliest.pop()
    {
        let hold = &mut holds[at];
        hold.members.pop();
        excess_bytes = excess_bytes - excess_before + hold.excess_bytes();
        bytes = bytes - bytes_before + hold.bytes();
        costliest.push(rank(at, hold));
    }
}

/// A log, and the members for which it is kept.
struct Hold<'a> {
    log: &'a Log,
    /// The one that is furthest behind comes last.
    members: Vec<Member>,
}

impl<'a> Hold<'a> {
    fn new(log: &'a Log, stalled_max: Duration) -> Self {
        // A member whose log ends before this one begins needs a snapshot in any case.
        let can_continue = |member: &Member| member.position.is_none_or(|position| position.end >= log.first);
        let mut members = log.members.clone();
        members.retain(|member| member.stalled_for <= stalled_max && can_continue(member));
        members.sort_by_key(|member| Reverse(member.next()));
        Self { log, members }
    }

    fn bytes(&self) -> u64 {
        self.members.last().map_or(0, |member| member.missing_bytes)
    }

    /// The bytes beyond a snapshot's size. Up to that size the entries may be the live messages, which are
    /// stored anyway, and sending them costs no more than a whole snapshot.
    fn excess_bytes(&self) -> u64 {
        // Otherwise a busy group would follow each slow snapshot with the next.
        let granted = self.members.last().map_or(0, |member| 2 * member.backlog_bytes);
        self.bytes().saturating_sub(self.log.snapshot_bytes).saturating_sub(granted)
    }

    fn spare_bytes(&self) -> u64 {
        self.log.bytes.saturating_sub(self.bytes())
    }

    fn needed_from(&self) -> u64 {
        self.members.last().map_or(u64::MAX, Member::next).min(self.log.checkpointed)
    }

    /// The first index to keep while the node has little spare log.
    fn keep_from(&self, config: &Config) -> u64 {
        let log = self.log;
        let unneeded = self.needed_from().min(log.checkpointed.saturating_sub(config.keep_entries));
        let is_batch = unneeded.saturating_sub(log.first) >= config.purge_batch;
        let active = self.members.iter().filter(|member| member.stalled_for < WAITED_FOR);
        let received = active.filter_map(|member| member.position).map(|position| position.next);
        let unwanted = received.fold(log.unwanted_before.min(log.checkpointed + 1), u64::min);
        unwanted.max(if is_batch { unneeded } else { log.first })
    }
}

impl Member {
    fn next(&self) -> u64 {
        self.position.map_or(0, |position| position.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const ROOMY: u64 = 1 << 50;

    /// A log from index 100 to `checkpointed`, with entries of 1 MiB, and members at these positions.
    fn log(checkpointed: u64, positions: &[u64]) -> Log {
        let member = |next: &u64| Member {
            position: Some(Position { next: *next, end: *next }),
            missing_bytes: checkpointed.saturating_sub(100.max(*next)) * MIB,
            ..Member::default()
        };
        let members = positions.iter().map(member).collect();
        Log { first: 100, checkpointed, bytes: (checkpointed - 100) * MIB, members, ..Log::default() }
    }

    fn live(mib: u64, log: Log) -> Log {
        Log { snapshot_bytes: mib * MIB, ..log }
    }

    fn stalled(seconds: u64, mut log: Log) -> Log {
        log.members[0].stalled_for = Duration::from_secs(seconds);
        log
    }

    fn kept(logs: &[Log], headroom_bytes: u64) -> Vec<u64> {
        plan(logs, headroom_bytes, &Config::default()).keep_from
    }

    #[test]
    fn the_log_is_kept_for_an_absent_member_until_it_has_been_away_for_too_long() {
        let away = |seconds| plan(&[stalled(seconds, log(900, &[200, 901]))], ROOMY, &Config::default());

        assert_eq!(away(600), Plan { keep_from: vec![200], held_bytes: 700 * MIB });
        assert_eq!(away(1801), Plan { keep_from: vec![900], held_bytes: 0 });
    }

    #[test]
    fn live_messages_do_not_count_against_the_budget() {
        let stream = live(10_000, log(9100, &[100]));
        let bucket = live(3, log(900, &[100]));

        assert_eq!(kept(&[stream, bucket], ROOMY), [100, 100]);
    }

    #[test]
    fn the_budget_is_shared_and_the_log_that_exceeds_its_snapshot_most_goes_first() {
        let logs = [log(500, &[100]), log(800, &[100]), live(5000, log(5300, &[100]))];

        assert_eq!(kept(&logs, ROOMY), [100, 800, 100]);
    }

    #[test]
    fn giving_up_on_one_member_keeps_the_log_for_the_next() {
        assert_eq!(kept(&[log(2000, &[1900, 100, 2001])], ROOMY), [1900]);
    }

    #[test]
    fn what_was_written_during_a_snapshot_is_kept_unless_the_member_falls_much_further_behind() {
        let after_snapshot = |checkpointed| {
            let mut log = log(checkpointed, &[100]);
            log.members[0].backlog_bytes = 2000 * MIB;
            kept(&[log], ROOMY)
        };

        assert_eq!([after_snapshot(5100), after_snapshot(5200)], [[100], [5200]]);
    }

    #[test]
    fn no_more_is_held_than_the_disk_has_free_except_for_a_slight_lag() {
        let logs = [live(10_000, log(600, &[100])), live(10_000, log(110, &[105]))];

        assert_eq!(kept(&logs, 505 * MIB), [100, 100]);
        assert_eq!(kept(&logs, 504 * MIB), [600, 100]);
        assert_eq!(kept(&logs, 0), [600, 105]);
    }

    #[test]
    fn nothing_is_kept_for_a_member_that_needs_a_snapshot_anyway() {
        assert_eq!(kept(&[log(900, &[99])], ROOMY), [900]);
    }

    #[test]
    fn everything_is_kept_for_a_member_that_may_continue_anywhere() {
        let (mut unknown, mut restarted) = (log(500, &[0]), log(500, &[0]));
        unknown.members[0].position = None;
        restarted.members[0].position = Some(Position { next: 90, end: 300 });

        assert_eq!(kept(&[unknown, restarted], ROOMY), [100, 100]);
    }

    #[test]
    fn the_largest_spare_logs_are_purged_until_the_rest_fits_the_budget() {
        let logs = [log(120, &[121]), log(130, &[]), log(110, &[111, 111])];

        assert_eq!(kept(&logs, ROOMY), [100, 130, 100]);
        assert_eq!(kept(&vec![log(102, &[]); 200], ROOMY).iter().filter(|from| **from == 100).count(), 16);
    }

    #[test]
    fn small_entries_are_purged_in_batches_behind_a_margin() {
        let small = |checkpointed| Log { bytes: 1000, ..log(checkpointed, &[]) };

        assert_eq!(kept(&[small(1635), small(1636)], ROOMY), [100, 612]);
    }

    #[test]
    fn a_secure_delete_waits_for_active_members_only() {
        let erasing = |seconds| Log { unwanted_before: 108, ..stalled(seconds, log(110, &[104, 111])) };
        let mut unknown = erasing(0);
        unknown.members[0].position = None;
        let unwritten = Log { unwanted_before: 500, ..log(110, &[]) };

        assert_eq!(kept(&[erasing(9), erasing(10), unknown, unwritten], ROOMY), [104, 108, 108, 111]);
    }
}
