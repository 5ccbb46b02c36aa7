//! The model carries out a purge or a rollup at once, however small the stream's steps are. Only the stream's counts may lag: they
//! include the purged messages that it has yet to remove.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use levee_protocol::ids::Seq;

use super::unfinished::Applied;
use super::{Expected, Model};

#[derive(Default)]
pub(super) struct Purged {
    /// The sizes of the purged messages that the stream still counts.
    pub(super) counted: BTreeMap<u64, u64>,
    /// Whether a purge or a rollup had a sweep after the last entry.
    pub(super) has_sweeps: bool,
    /// After how many entries that was so.
    entries_with_sweeps: u64,
    /// The possible counts of the purges that have a sweep, by their log indexes.
    running: BTreeMap<u64, RangeInclusive<u64>>,
    /// The same for those that have ended.
    ended: BTreeMap<u64, RangeInclusive<u64>>,
}

impl Model {
    /// Whether a purge after `index` has ended with this count.
    pub(crate) fn has_purged(&self, index: u64, count: u64) -> bool {
        self.purged.ended.range(index + 1..).any(|(_, counts)| counts.contains(&count))
    }

    /// Grows with each entry after which the stream's counts may include purged messages.
    pub(crate) fn entries_with_sweeps(&self) -> u64 {
        self.purged.entries_with_sweeps
    }

    /// Takes messages away for a purge or a rollup, and returns its possible counts. One of all subjects may remove what earlier
    /// sweeps have left without reading it, and then counts that in their place.
    pub(super) fn take(&mut self, seqs: &[u64], has_all_subjects: bool) -> RangeInclusive<u64> {
        let (count, mut earlier) = (seqs.len() as u64, 0);
        if has_all_subjects {
            earlier = self.purged.counted.len() as u64;
            for counts in self.purged.running.values_mut() {
                *counts = counts.start().saturating_sub(earlier)..=*counts.end();
            }
        }
        for seq in seqs {
            self.purged.counted.insert(*seq, self.live[seq].bytes);
            self.remove(*seq);
        }
        count..=count + earlier
    }

    /// Records the counts of a purge, and returns the reply to its entry.
    pub(super) fn note_purge(&mut self, counts: RangeInclusive<u64>, applied: &Applied<'_>) -> Expected {
        if applied.has_sweep_of(applied.index) {
            self.purged.running.insert(applied.index, counts);
            self.unfinished.events.push("sweeps of purges");
            return Expected::Purged(0..=0);
        }
        self.purged.ended.insert(applied.index, counts.clone());
        Expected::Purged(counts)
    }

    /// Follows the removal of purged messages, and checks that the stream hides exactly those that are left.
    pub(super) fn compare_purged(&mut self, applied: &Applied<'_>) -> Result<(), String> {
        let (machine, purged) = (applied.machine, &mut self.purged);
        if purged.counted.extract_if(.., |seq, _| !applied.has(*seq)).count() > 0 {
            self.empty_first = self.last + 1;
        }
        for (index, counts) in purged.running.extract_if(.., |index, _| !applied.has_sweep_of(*index)) {
            let count = machine.swept_by(index).unwrap_or_default();
            if !counts.contains(&count) {
                return Err(format!("the purge of entry {index} counts {count}, and the model {counts:?}"));
            }
            purged.ended.insert(index, counts);
        }
        purged.has_sweeps = machine.counts_purged();
        purged.entries_with_sweeps += u64::from(purged.has_sweeps);
        let is_hidden = |seq: &u64| machine.stored().is_purged(Seq(*seq), &self.ever[seq].subject);
        if let Some(seq) = purged.counted.keys().find(|seq| !is_hidden(seq)) {
            return Err(format!("the model has purged {seq}, and readers find it"));
        }
        if !purged.has_sweeps {
            return Ok(());
        }
        if let Some(seq) = self.live.keys().find(|seq| is_hidden(seq)) {
            return Err(format!("the model has {seq}, and readers do not find it"));
        }
        let lasts: BTreeMap<&Bytes, Seq> =
            self.live.iter().map(|(seq, it)| (&it.subject, Seq(*seq))).collect();
        let (mut lasts, found) = (lasts.into_values().collect::<Vec<_>>(), machine.last_per_subject(&[]));
        lasts.sort_unstable();
        if lasts == found {
            Ok(())
        } else {
            Err(format!("the subjects end at {found:?}, and in the model at {lasts:?}"))
        }
    }
}
