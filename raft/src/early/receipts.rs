//! The pure rule by which a leader counts its voters' responses in a group with early entries.
//!
//! A voter's response counts for openraft once that voter has synced the entries, or all voters have received them. Any quorum
//! of such responses then means that a quorum has synced the entries, or that all have received them. Positions are exclusive.

use std::collections::VecDeque;
use std::time::Duration;

use levee_protocol::ids::NodeId;
use levee_storage::UNSYNCED_SPAN_MAX;
use tokio::time::Instant;

/// How much later than a quorum the other voters may respond. After that, the entries are synced instead.
pub(super) const SKEW_MAX: Duration = Duration::from_millis(25);
/// After a voter has been later than that, entries are not early for this long, so that few of them wait for it in vain.
const PAUSE: Duration = Duration::from_millis(500);

/// What one leader knows, from its first early entry on.
pub(super) struct Receipts {
    voters: Vec<Voter>,
    /// The leader's first entry that could be early.
    began: u64,
    /// The entries from here on are all early.
    early_from: u64,
    /// The numbers of messages of the newest early entries, which end at `appended`.
    messages: VecDeque<u32>,
    appended: u64,
    /// All voters had the entries before this at about the same time.
    received_by_all: u64,
    /// A position that a quorum has reached and another voter has not, and since when.
    pursued: Option<(u64, Instant)>,
    paused_until: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Voter {
    node: NodeId,
    received: u64,
    /// When the request was sent that showed that. `None` for the leader, which cannot lose a write and go on leading.
    asked_at: Option<Instant>,
    synced: u64,
}

/// A voter's report that it has the entries before `next`.
#[derive(Clone, Copy)]
pub(crate) struct Receipt {
    pub(crate) node: NodeId,
    pub(crate) next: u64,
    pub(crate) is_synced: bool,
    pub(crate) asked_at: Option<Instant>,
}

impl Receipts {
    /// `next` is the index of the leader's next entry. The entries before it commit only when they are synced.
    pub(super) fn new(next: u64) -> Self {
        Self {
            voters: Vec::new(),
            began: next,
            early_from: next,
            messages: VecDeque::new(),
            appended: next,
            received_by_all: 0,
            pursued: None,
            paused_until: None,
        }
    }

    /// Sets the voters of a committed membership. A quorum has synced all that precedes it.
    pub(super) fn set_voters(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let known = |node| self.voters.iter().find(|voter| voter.node == node).copied();
        let new = |node| Voter { node, received: 0, asked_at: None, synced: 0 };
        self.voters = nodes.map(|node| known(node).unwrap_or_else(|| new(node))).collect();
        (self.received_by_all, self.pursued) = (0, None);
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().map(|voter| voter.node)
    }

    /// Whether new entries can expect the receipts of all voters in time.
    pub(super) fn are_all_prompt(&self, now: Instant) -> bool {
        self.pursued.is_none_or(|(_, since)| now - since <= SKEW_MAX)
            && self.paused_until.is_none_or(|until| until <= now)
    }

    /// Records that a receipt has not counted in time.
    pub(super) fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + PAUSE);
    }

    /// Adds early entries with these numbers of messages.
    pub(super) fn append_early(&mut self, first: u64, messages: impl Iterator<Item = u32>) {
        debug_assert_eq!(first, self.appended, "a leader's log only grows");
        let before = self.messages.len();
        self.messages.extend(messages);
        self.appended += (self.messages.len() - before) as u64;
    }

    /// Adds entries up to `next` that are not early.
    pub(super) fn append_other(&mut self, next: u64) {
        (self.early_from, self.appended) = (next, next);
        self.messages.clear();
    }

    /// The messages in a request for the entries `first..next`, if a follower may respond to it before its sync.
    pub(super) fn early_messages(&self, first: u64, next: u64) -> Option<u32> {
        if first == next {
            return (next > self.early_from).then_some(0);
        }
        let oldest = self.appended - self.messages.len() as u64;
        let range = usize::try_from(first.checked_sub(oldest)?).ok()?..usize::try_from(next - oldest).ok()?;
        (next <= self.appended)
            .then(|| self.messages.range(range).fold(0, |sum: u32, one| sum.saturating_add(*one)))
    }

    pub(super) fn record(&mut self, Receipt { node, next, is_synced, asked_at }: Receipt, now: Instant) {
        let Some(voter) = self.voters.iter_mut().find(|voter| voter.node == node) else { return };
        // A heartbeat may name an earlier position than the last append, and says nothing of the later one.
        if next >= voter.received {
            (voter.received, voter.asked_at) = (next, asked_at);
        }
        if is_synced {
            voter.synced = voter.synced.max(next);
        }
        let by_all = self.voters.iter().map(|voter| voter.received).min().unwrap_or(0);
        // A voter may have lost its power since an older receipt. Another power cut, however much later, would add to that.
        let is_valid = |voter: &Voter| {
            voter.synced >= by_all || voter.asked_at.is_none_or(|at| now - at <= UNSYNCED_SPAN_MAX)
        };
        if by_all > self.received_by_all && self.voters.iter().all(is_valid) {
            self.received_by_all = by_all;
            let unsent = usize::try_from(self.appended.saturating_sub(by_all)).unwrap_or(usize::MAX);
            self.messages.drain(..self.messages.len().saturating_sub(unsent));
        }
        if let Some((_, since)) = self.pursued.take_if(|(position, _)| by_all >= *position)
            && now - since > SKEW_MAX
        {
            self.pause(now);
        }
        let by_quorum = self.of_quorum(|voter| voter.received);
        if by_quorum > by_all {
            self.pursued.get_or_insert((by_quorum, now));
        }
    }

    /// Whether openraft may learn that this node has the entries before `next`.
    pub(super) fn counts(&self, node: NodeId, next: u64) -> bool {
        self.received_by_all >= next
            || self.voters.iter().any(|voter| voter.node == node && voter.synced >= next)
    }

    pub(super) fn received(&self, node: NodeId) -> u64 {
        self.voters.iter().find(|voter| voter.node == node).map_or(0, |voter| voter.received)
    }

    /// The end of the entries that may be committed, if a quorum is not known to have synced them. The last is the leader's own.
    pub(super) fn unsynced_commit(&self) -> Option<u64> {
        Some(self.received_by_all).filter(|next| *next > self.began && !self.is_synced_by_quorum(*next))
    }

    pub(super) fn is_synced_by_quorum(&self, next: u64) -> bool {
        self.of_quorum(|voter| voter.synced) >= next
    }

    /// The highest position that a quorum has reached.
    fn of_quorum(&self, position: impl Fn(&Voter) -> u64) -> u64 {
        let is_reached = |next: &u64| {
            2 * self.voters.iter().filter(|voter| position(voter) >= *next).count() > self.voters.len()
        };
        self.voters.iter().map(&position).filter(is_reached).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);
    const MILLISECOND: Duration = Duration::from_millis(1);

    /// Three voters, and the early entries 10 and 11, which the leader has written.
    fn appended(now: Instant) -> Receipts {
        let mut receipts = Receipts::new(10);
        receipts.set_voters((1..=3).map(NodeId));
        receipts.append_early(10, [5, 7].into_iter());
        receipts.record(Receipt { node: LEADER, next: 12, is_synced: false, asked_at: None }, now);
        receipts
    }

    fn receipt(node: u64, next: u64, asked_at: Instant) -> Receipt {
        Receipt { node: NodeId(node), next, is_synced: false, asked_at: Some(asked_at) }
    }

    fn counting(receipts: &Receipts, next: u64) -> [bool; 3] {
        [1, 2, 3].map(|node| receipts.counts(NodeId(node), next))
    }

    #[test]
    fn a_response_counts_when_all_have_received_the_entries_or_its_voter_has_synced_them() {
        let now = Instant::now();
        let mut receipts = appended(now);

        receipts.record(receipt(2, 12, now), now);
        assert_eq!(counting(&receipts, 11), [false; 3], "a quorum's receipts are not enough");
        receipts.record(receipt(3, 11, now), now);
        assert_eq!((counting(&receipts, 11), counting(&receipts, 12)), ([true; 3], [false; 3]));
        assert_eq!(receipts.unsynced_commit(), Some(11));
        receipts.record(Receipt { is_synced: true, ..receipt(2, 12, now) }, now);

        assert_eq!(counting(&receipts, 12), [false, true, false]);
        receipts.record(Receipt { is_synced: true, ..receipt(3, 11, now) }, now);
        assert_eq!(receipts.unsynced_commit(), None);
    }

    #[test]
    fn an_old_receipt_does_not_count_and_no_heartbeat_renews_it() {
        let start = Instant::now();
        let (mut receipts, later) = (appended(start), start + UNSYNCED_SPAN_MAX + MILLISECOND);
        receipts.record(receipt(2, 12, start), start);

        receipts.record(receipt(2, 10, later), later);
        receipts.record(receipt(3, 12, later), later);

        assert_eq!(counting(&receipts, 11), [false; 3]);
    }

    #[test]
    fn only_requests_without_an_entry_that_must_be_synced_are_early() {
        let mut receipts = appended(Instant::now());
        let requests = [(10, 12), (11, 12), (12, 12), (9, 12), (10, 10)];
        let early = |receipts: &Receipts| requests.map(|(first, next)| receipts.early_messages(first, next));

        assert_eq!(early(&receipts), [Some(12), Some(7), Some(0), None, None]);
        receipts.append_other(13);
        receipts.append_early(13, [1].into_iter());

        assert_eq!(early(&receipts), [None; 5]);
        assert_eq!((receipts.early_messages(12, 14), receipts.early_messages(13, 14)), (None, Some(1)));
    }

    #[test]
    fn entries_are_not_early_while_a_voter_is_late_nor_just_afterwards() {
        let start = Instant::now();
        let (mut receipts, late) = (appended(start), start + SKEW_MAX + MILLISECOND);
        assert!(receipts.are_all_prompt(late), "a quorum has yet to respond");

        receipts.record(receipt(2, 12, start), start);
        assert!(receipts.are_all_prompt(start + SKEW_MAX) && !receipts.are_all_prompt(late));
        receipts.record(receipt(3, 12, start), late);

        assert!(!receipts.are_all_prompt(late) && receipts.are_all_prompt(late + PAUSE));
    }
}
