//! The sequences that a stream stores, and that its totals count.

use levee_protocol::ids::Seq;

use super::StreamMachine;
use super::index::seq_set::SeqSet;

/// The messages that are not removed yet, including purged, aborted and expired ones. It is for copies of the store, such as
/// standbys, backups and tiers, and for bookkeeping that follows removals. What goes to a client comes from
/// [`Visible`](super::Visible).
#[derive(Clone, Copy)]
pub struct Stored<'a>(&'a StreamMachine);

impl StreamMachine {
    /// All that the stream stores, which is more than readers may see.
    #[inline]
    #[must_use]
    pub fn stored(&self) -> Stored<'_> {
        Stored(self)
    }
}

impl<'a> Stored<'a> {
    /// Whether the message is stored.
    #[inline]
    #[must_use]
    pub fn contains(self, seq: Seq) -> bool {
        self.0.messages.is_live(seq.0)
    }

    /// The first message at or after `from`.
    #[inline]
    #[must_use]
    pub fn first_from(self, from: Seq) -> Option<Seq> {
        self.0.messages.next_live(from.0).map(Seq)
    }

    /// The runs of messages within `first..=last`, in order.
    pub fn runs(self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> + use<'a> {
        self.0.messages.live_runs(first, last)
    }

    pub(crate) fn last(self) -> Option<Seq> {
        self.0.messages.last_live().map(Seq)
    }

    pub(crate) fn last_before(self, seq: Seq) -> Option<Seq> {
        self.0.messages.live_before(seq)
    }

    /// The last message up to `seq`, which may be beyond the stream's end.
    pub(crate) fn last_through(self, seq: u64) -> Option<Seq> {
        self.0.messages.live_through(seq)
    }

    /// The messages among `seqs`, from `from` on.
    pub(crate) fn among(self, seqs: &'a SeqSet, from: Seq) -> impl Iterator<Item = Seq> + use<'a> {
        let last = self.0.last_seq();
        seqs.outside(&self.0.messages.deleted, from.max(self.0.first_seq()))
            .take_while(move |seq| *seq <= last)
    }

    /// The number of messages among `seqs`.
    pub(crate) fn count_among(self, seqs: &SeqSet) -> u64 {
        let count_from = |from| seqs.count_outside(&self.0.messages.deleted, from);
        count_from(self.0.first_seq()) - count_from(self.0.last_seq().next())
    }

    /// The removed messages among `seqs` in an inclusive range, and where to go on if `max` limited the work.
    pub(crate) fn removed_among(
        self,
        seqs: &SeqSet,
        range: (Seq, Seq),
        max: usize,
    ) -> (Vec<Seq>, Option<Seq>) {
        seqs.removed(&self.0.messages.deleted, self.0.first_seq(), range, max)
    }

    /// Whether a purge or a rollup has taken the message, for a model that has no record of it.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn is_purged(self, seq: Seq, subject: &[u8]) -> bool {
        self.0.is_purged(seq, subject)
    }
}
