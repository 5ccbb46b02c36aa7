//! A [gap](levee_protocol::feed::gap): sequences that a stream skips because an earlier history may have used them. Feature
//! level 6.
//!
//! This module leaves gaps and finds them. Whether a history needs one, and where it ends, is for the caller to decide.

use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Lineage, gap};
use levee_protocol::ids::Seq;

use super::messages::Messages;
use super::{Event, SEQ_MAX};
use crate::old_rules::Rules;

/// Skips the sequences up to `end`, and returns the event that tells the consumers. `None` if the stream has reached `end`, or
/// would have no sequence left.
pub(super) fn leave(messages: &mut Messages, end: u64) -> Option<Event> {
    let first = messages.last + 1;
    if !(first..SEQ_MAX).contains(&end) {
        return None;
    }
    messages.skip_to(end);
    Some(Event::Removed { first: Seq(first), last: Seq(end) })
}

/// Whether a sequence is in the gap behind one of the lineage's forks.
pub(super) fn contains(messages: &Messages, lineage: &Lineage, Seq(seq): Seq) -> bool {
    gap::skipped(lineage, messages.last, seq.saturating_sub(1), seq) > 0 && !messages.is_live(seq)
}

/// The first sequence, or the start of the gaps that directly precede it. A reader in those has missed nothing.
pub(super) fn first_with_gaps(messages: &Messages, lineage: &Lineage, level: FeatureLevel) -> u64 {
    let mut first = messages.first;
    if level.records_gap_ends() {
        return gap::last_before_gaps(lineage, first.saturating_sub(1)) + 1;
    }
    for fork in lineage.promotions.iter().rev() {
        if gap::end_by_epoch(lineage, fork).checked_add(1) == Some(first) {
            first = fork.after_seq + 1;
        }
    }
    first
}

/// The gaps behind the first message, each with the removed sequences next to it. They are found by their width, because a
/// mirror or a restored archive has them without the lineage.
pub(super) fn wide_runs(messages: &Messages) -> impl Iterator<Item = (u64, u64)> {
    let (deleted, mut probe) = (&messages.deleted, messages.first);
    let runs = std::iter::from_fn(move || {
        probe = probe.checked_add(gap::WIDTH_MIN).filter(|seq| *seq <= messages.last)?;
        let before = deleted.previous_outside(probe);
        probe = deleted.next_outside(probe);
        Some((before + 1, probe - 1))
    });
    runs.filter(|(first, last)| is_wide(*first, *last))
}

/// The number of sequences in those runs.
pub(super) fn wide_seqs(messages: &Messages) -> u64 {
    wide_runs(messages).map(|(first, last)| last - first + 1).sum()
}

/// Whether an inclusive run of removed sequences counts as a gap.
pub(super) const fn is_wide(first: u64, last: u64) -> bool {
    (last + 1).saturating_sub(first) >= gap::WIDTH_MIN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::invariants::tests::{check, valid};

    #[test]
    fn a_stream_without_a_lineage_leaves_a_gap_and_finds_it_again() {
        let mut stream = valid();
        let first = stream.messages.last + 1;
        let end = first + gap::WIDTH_MIN;

        let event = leave(&mut stream.messages, end);

        assert_eq!(event, Some(Event::Removed { first: Seq(first), last: Seq(end) }));
        assert_eq!(stream.last_seq(), Seq(end));
        assert_eq!(wide_runs(&stream.messages).collect::<Vec<_>>(), [(first, end)]);
        assert_eq!(check(&stream), Ok(()));
    }

    #[test]
    fn a_gap_neither_goes_back_nor_takes_the_last_sequence() {
        let mut stream = valid();
        let last = stream.messages.last;

        let events = [last, SEQ_MAX].map(|end| leave(&mut stream.messages, end));

        assert_eq!((events, stream.messages.last), ([None, None], last));
    }
}
