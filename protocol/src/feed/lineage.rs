//! A stream's histories as its log records them, and which of two writable copies yields. [`history`](crate::history) locates
//! positions in them.

use prost::Message;
use serde::{Deserialize, Serialize};

use super::gap;
use crate::api::stream_source::short_hash;
use crate::history::Fork;
use crate::time::Timestamp;

/// A stream's identity across sites, and the beginnings of its histories. A standby adopts its origin's.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Lineage {
    /// Tells the stream from others of the same name.
    #[prost(string, tag = "1")]
    pub identity: String,
    /// When it was first created, in nanoseconds since the epoch.
    #[prost(sint64, tag = "2")]
    pub born: i64,
    /// Oldest first.
    #[prost(message, repeated, tag = "3")]
    pub promotions: Vec<Promotion>,
}

/// The beginning of a history, at a promotion, a recovery or a restore.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Promotion {
    /// The history's number.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The last sequence of the histories before.
    #[prost(uint64, tag = "2")]
    pub after_seq: u64,
    /// How many messages the stream had then.
    #[prost(uint64, tag = "3")]
    pub messages: u64,
    /// When, in nanoseconds since the epoch. It is the nonce in the id of the history.
    #[prost(sint64, tag = "4")]
    pub at: i64,
    /// The stream did not change sites. It went back to an earlier state, as in a recovery. Feature level 3.
    #[prost(bool, tag = "5")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rollback: bool,
    /// After a recovery, when the stream's last message was stored. Otherwise 0. A copy with a later message has another
    /// history, even below `after_seq`: a recovery may commit the log of a deposed leader. Feature level 3.
    #[prost(sint64, tag = "6")]
    #[serde(default, skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub last_time: i64,
    /// The stream had every write that its predecessor acknowledged, as after a switchover. Feature level 4.
    #[prost(bool, tag = "7")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lossless: bool,
    /// The first record of the transactions that were open, or 0. Feature level 4.
    #[prost(uint64, tag = "8")]
    #[serde(default, skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub open_from: u64,
    /// If any were open: when the stream had last committed one. Otherwise 0. Feature level 4.
    #[prost(sint64, tag = "9")]
    #[serde(default, skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub committed_at: i64,
    /// The last sequence of the [gap] that the fork has left, or 0. Feature level 8.
    #[prost(uint64, tag = "10")]
    #[serde(default, skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub gap_end: u64,
}

impl Promotion {
    /// What a position records of it.
    #[must_use]
    pub fn fork(self) -> Fork {
        let Self { epoch, at, after_seq, messages, .. } = self;
        Fork { epoch, nonce: at, after_seq, removed: after_seq.saturating_sub(messages) }
    }

    /// Whether this is the promotion that ends a restore, and `mark` the fork before it. A restore adds two rollbacks, at one
    /// sequence or around a gap, which unlike those of a recovery have no `last_time` and no `gap_end`.
    #[must_use]
    pub fn completes_restore(&self, mark: &Self) -> bool {
        let width = self.after_seq.checked_sub(mark.after_seq);
        [self, mark].iter().all(|fork| fork.is_rollback && fork.last_time == 0 && fork.gap_end == 0)
            && width.is_some_and(|width| width == 0 || width >= gap::WIDTH_MIN)
    }
}

type Rank = (u64, i64, u64, u64);

impl Lineage {
    /// The lineage of a stream that was created under this name at this time.
    #[must_use]
    pub fn new(name: &str, created: Timestamp) -> Self {
        let identity = short_hash(&format!("{name} {}", created.0));
        Self { identity, born: created.0, promotions: Vec::new() }
    }

    /// The current epoch; 1 before the first promotion.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.promotions.last().map_or(1, |promotion| promotion.epoch)
    }

    /// The epoch in which a sequence was assigned.
    #[must_use]
    pub fn epoch_of(&self, seq: u64) -> u64 {
        self.promotions
            .iter()
            .rfind(|promotion| promotion.after_seq < seq)
            .map_or(1, |promotion| promotion.epoch)
    }

    /// The epoch that the last change of sites began; 1 if there was none.
    #[must_use]
    pub fn promoted_epoch(&self) -> u64 {
        self.rank().0.0
    }

    /// A value that changes whenever the stream may have lost acknowledged writes: the nonce of the last such fork, or else
    /// the time of its creation.
    #[must_use]
    pub fn last_loss(&self) -> i64 {
        self.promotions.iter().rfind(|promotion| !promotion.is_lossless).map_or(self.born, |fork| fork.at)
    }

    /// The sequence after which a copy has diverged, if it may have committed a transaction that was still open at a fork which
    /// it has not seen. A commit takes no sequence, so no position shows this. `committed_at` is the copy's last commit.
    #[must_use]
    pub(crate) fn before_missed_commits(&self, copy: &Self, last_seq: u64, committed_at: i64) -> Option<u64> {
        let unseen = self.promotions[self.shared_with(copy)..].iter();
        let missed = unseen
            .filter(|fork| (1..=last_seq).contains(&fork.open_from) && fork.committed_at < committed_at);
        missed.map(|fork| fork.open_from - 1).min()
    }

    /// Whether a copy with this lineage stays writable when it meets `other`. Of two different lineages exactly one does.
    #[must_use]
    pub fn outranks(&self, other: &Self) -> bool {
        self.rank() > other.rank()
    }

    /// Whether `other` has seen a change of sites that is later than all of this lineage's.
    #[must_use]
    pub fn is_behind(&self, other: &Self) -> bool {
        let unshared = &other.promotions[self.shared_with(other)..];
        unshared.iter().any(|new| !new.is_rollback && new.epoch > self.promoted_epoch())
    }

    /// Whether the stream was restored from a backup since `copy` last followed it.
    #[must_use]
    pub fn is_restored_since(&self, copy: &Self) -> bool {
        self.promotions[self.shared_with(copy)..].windows(2).any(|pair| pair[1].completes_restore(&pair[0]))
    }

    /// Whether the two have the same history. They may still differ in the fields that a lower feature level drops.
    #[must_use]
    pub fn has_history_of(&self, other: &Self) -> bool {
        self.history() == other.history()
    }

    /// How many promotions the two have in common.
    pub(super) fn shared_with(&self, other: &Self) -> usize {
        self.promotions
            .iter()
            .zip(&other.promotions)
            .take_while(|(own, other)| own.fork() == other.fork())
            .count()
    }

    /// Changes of sites count first, so that a recovered site never displaces the one that took over from it. Of two
    /// promotions to one epoch, the later wins.
    fn rank(&self) -> (Rank, Rank) {
        let of = |promotion: Option<&Promotion>| {
            promotion.map_or((1, 0, 0, 0), |new| (new.epoch, new.at, new.after_seq, new.messages))
        };
        (of(self.promotions.iter().rfind(|promotion| !promotion.is_rollback)), of(self.promotions.last()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage(promotions: &[(u64, u64)]) -> Lineage {
        let promotion =
            |&(epoch, after_seq): &(u64, u64)| Promotion { epoch, after_seq, ..Promotion::default() };
        Lineage { promotions: promotions.iter().map(promotion).collect(), ..Lineage::default() }
    }

    #[test]
    fn a_copy_diverges_before_the_open_records_of_a_fork_that_missed_its_last_commit() {
        let (copy, mut promoted) = (lineage(&[]), lineage(&[(2, 10), (3, 12)]));
        (promoted.promotions[0].open_from, promoted.promotions[0].committed_at) = (4, 100);

        assert_eq!(promoted.before_missed_commits(&copy, 10, 101), Some(3));
        assert_eq!(promoted.before_missed_commits(&copy, 10, 100), None);
        assert_eq!(promoted.before_missed_commits(&copy, 3, 101), None);
        assert_eq!(promoted.before_missed_commits(&promoted, 12, 101), None);
    }

    #[test]
    fn of_two_lineages_exactly_one_outranks_the_other_and_a_promotion_outranks_rollbacks() {
        let (promoted, mut later, mut recovered) =
            (lineage(&[(2, 10)]), lineage(&[(2, 10)]), lineage(&[(2, 10), (3, 12)]));
        later.promotions[0].at = 1;
        recovered.promotions.iter_mut().for_each(|promotion| promotion.is_rollback = true);
        let ascending = [lineage(&[]), recovered, promoted, later, lineage(&[(3, 5)])];

        for (one, other) in (0..5).flat_map(|one| (0..5).map(move |other| (one, other))) {
            assert_eq!(ascending[one].outranks(&ascending[other]), one > other, "{one} and {other}");
        }
    }
}
