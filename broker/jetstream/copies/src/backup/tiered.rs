//! The tiered messages that an archive has yet to read.
//!
//! A removal can't copy them, because apply never waits for the object store. The archive instead keeps their objects, which the
//! leader does not delete while an archive is in progress, and notes which of them were removed since it began.

use std::collections::BTreeMap;

use levee_broker_core::stream::StreamMachine;
use levee_protocol::command::tier::TierObject;
use levee_protocol::ids::Seq;
use levee_replica::stream::tier_reads::Objects;

#[derive(Default)]
pub(super) struct TieredPart {
    directory: String,
    objects: BTreeMap<u64, TierObject>,
    last: Seq,
    /// The first sequence of each removed range, by its last one.
    removed: BTreeMap<Seq, Seq>,
}

impl TieredPart {
    /// Adds the objects that were uploaded since the last call. A rewritten one is ignored, because it lacks removed messages.
    pub(super) fn follow(&mut self, machine: &StreamMachine) {
        let current = Objects::of(machine);
        if current.last > self.last {
            let added = current.by_last.range(self.last.next().0..);
            self.objects.extend(added.map(|(last, object)| (*last, object.clone())));
            (self.directory, self.last) = (current.directory.to_owned(), current.last);
        }
    }

    pub(super) fn objects(&self) -> Objects<'_> {
        Objects { directory: &self.directory, by_last: &self.objects, last: self.last }
    }

    /// Records that these live, tiered messages are being removed.
    pub(super) fn on_removed(&mut self, first: Seq, last: Seq) {
        let first = self.removed.remove(&first.previous()).unwrap_or(first);
        self.removed.insert(last, first);
    }

    /// The number of removed ranges in memory.
    pub(super) fn removed_ranges(&self) -> usize {
        self.removed.len()
    }

    /// Drops the removed ranges that the archive has passed.
    pub(super) fn advance(&mut self, next: Seq) {
        self.removed = self.removed.split_off(&next);
    }

    /// Whether a tiered message was removed after the archive began.
    pub(super) fn was_removed(&self, seq: Seq) -> bool {
        self.next_removed(seq) == Some(seq)
    }

    /// The first message from a sequence on that is live, or [was removed](Self::was_removed).
    pub(super) fn next_wanted(&self, machine: &StreamMachine, from: Seq) -> Option<Seq> {
        machine.stored().first_from(from).into_iter().chain(self.next_removed(from)).min()
    }

    fn next_removed(&self, from: Seq) -> Option<Seq> {
        self.removed.range(from..).next().map(|(_, first)| from.max(*first))
    }
}
