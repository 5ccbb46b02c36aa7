//! Offsets and leader epochs as positions in a partition's history (broker/design/kafka.md).
//!
//! An offset counts the records before it, so it is also the sequence of the last one.

use levee_protocol::feed::Lineage;
use levee_protocol::history::{Fork, History, Verdict};

use crate::records::Epoch;

/// What is known of a partition.
#[derive(Clone, Copy)]
pub struct PartitionLog<'a> {
    /// Its histories.
    pub lineage: &'a Lineage,
    /// The offset behind its last record, if it is a standby.
    pub standby_end: Option<i64>,
    /// The offset behind the records that it has restored from an archive, and so shares with the stream before it.
    pub restored_end: i64,
}

/// The history in which a group has read the records before its offset. The default is the first one.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ReadIn {
    pub(crate) last_fork: Epoch,
    /// `None` for the first history, and where only `last_fork` is known.
    pub(crate) history: Option<History>,
    /// [`Lineage::born`], or 0 if it is unknown. It stands for the identity, which changes when a stream becomes the first of
    /// its partitions.
    pub(crate) born: i64,
}

impl ReadIn {
    /// The history with this leader epoch, or else the present one.
    pub(crate) fn of(lineage: &Lineage, leader_epoch: Option<i32>) -> Self {
        let history = lineage.history_in_epoch(leader_epoch.map_or(u64::MAX, epoch));
        let history = History { identity: String::new(), ..history };
        let last_fork = Epoch::from(history.last_fork());
        Self { last_fork, history: (!history.forks.is_empty()).then_some(history), born: lineage.born }
    }

    /// For a partition whose lineage is unknown.
    pub(crate) fn ending_in(last_fork: Epoch) -> Self {
        Self { last_fork, ..Self::default() }
    }

    /// Where a group continues that has committed `offset`. Behind a fork, the offsets belong to other records.
    #[must_use]
    pub fn resume_at(&self, offset: i64, log: PartitionLog<'_>) -> i64 {
        let Ok(seq) = u64::try_from(offset) else { return offset };
        let position = if self.born == 0 || self.born == log.lineage.born {
            self.history
                .clone()
                .unwrap_or_else(|| log.lineage.history_ending_in(self.last_fork.into()))
                .at(seq)
        } else {
            // A single partition was created again, which does not change the topic's id.
            History::default().at(seq.min(log.restored_end.cast_unsigned()))
        };
        let valid = log.lineage.locate(&position).resume_after(position.seq).cast_signed();
        // A standby may be promoted where it ends now, and a consumer fetches its offset only once.
        log.standby_end.map_or(valid, |end| end.min(valid))
    }
}

/// The leader epoch of the history with this epoch. A Raft term could go backwards across sites.
#[must_use]
pub fn leader_epoch(epoch: u64) -> i32 {
    i32::try_from(epoch.saturating_sub(1)).unwrap_or(i32::MAX)
}

fn epoch(leader_epoch: i32) -> u64 {
    u64::try_from(leader_epoch).unwrap_or(0) + 1
}

/// The offset behind the last record that a leader epoch shares with the present history. `None` if it has not ended.
#[must_use]
pub fn end_of_epoch(lineage: &Lineage, leader_epoch: i32) -> Option<i64> {
    match lineage.locate(&lineage.history_in_epoch(epoch(leader_epoch)).at(u64::MAX)) {
        Verdict::GoBack { seq, .. } if leader_epoch >= 0 => Some(seq.cast_signed()),
        Verdict::GoBack { .. } | Verdict::Valid | Verdict::Unrelated => None,
    }
}

impl From<Fork> for Epoch {
    fn from(fork: Fork) -> Self {
        let start_offset = fork.after_seq.cast_signed();
        Self { number: leader_epoch(fork.epoch), began_at: fork.nonce, start_offset }
    }
}

impl From<Epoch> for Fork {
    fn from(fork: Epoch) -> Self {
        let after_seq = fork.start_offset.cast_unsigned();
        Self { epoch: epoch(fork.number), nonce: fork.began_at, after_seq, removed: 0 }
    }
}
