//! Which history a stream had at a point in time, and what each backup has of it. No I/O.
//!
//! A restore adds two rollbacks to a lineage. The command's *mark* has the time that the stream went back to, and the
//! promotion that follows has the time at which it did. A mark has no flag, because released servers would drop it and released
//! backups lack it. No other rollback is without a `last_time`, except the recovery of a stream that never had a message.

use levee_protocol::api::backup::CutHead;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::feed::{Lineage, Promotion};
use levee_protocol::history::{History, Position, Verdict};

use super::saved::Saved;

/// A promotion, a recovery or a restore.
struct Operation<'a> {
    mark: Option<&'a Promotion>,
    promotion: &'a Promotion,
}

fn operations(lineage: &Lineage) -> impl Iterator<Item = Operation<'_>> {
    let mut rest = lineage.promotions.iter().peekable();
    std::iter::from_fn(move || {
        let first = rest.next()?;
        let second =
            rest.next_if(|next| next.epoch == first.epoch.saturating_add(1) && next.completes_restore(first));
        Some(Operation { mark: second.map(|_| first), promotion: second.unwrap_or(first) })
    })
}

/// The lineage with the mark of a restore to the time `at`. `replaced` is the epoch of the stream that it replaces, or 0.
/// `lost_at` is the present time if the cluster no longer has the saved stream.
pub(super) fn marked(saved: &Saved, at: i64, replaced: u64, lost_at: Option<i64>) -> Lineage {
    let mut lineage = saved.cut.head.lineage.clone();
    // No position depends on the number. But Kafka's clients know a history only by it, and ignore one that is lower than
    // they have seen. The last epoch of a lost stream is unknown, so its age in seconds stands in: that exceeds its
    // promotions, and grows from one restore to the next.
    let age = lost_at
        .and_then(|now| u64::try_from(now.saturating_sub(lineage.born) / 1_000_000_000).ok())
        .unwrap_or(0);
    let epoch = lineage.epoch().max(replaced).max(1 + age).saturating_add(1);
    let (after_seq, messages) = (saved.last_seq, saved.messages);
    let committed_at = saved.cut.head.transactions.as_ref().map_or(0, |summary| summary.committed_at);
    let (open_from, committed_at) =
        saved.uncommitted().iter().next().map_or((0, 0), |(first, _)| (first, committed_at));
    lineage.promotions.push(Promotion {
        epoch,
        after_seq,
        messages,
        at,
        is_rollback: true,
        open_from,
        committed_at,
        ..Promotion::default()
    });
    lineage
}

/// The mark of a restore of `saved` to the time `at`, and whether it is the last fork.
pub(super) fn find_mark(lineage: &Lineage, saved: &Saved, at: i64) -> Option<(Promotion, bool)> {
    let is_same = lineage.identity == saved.cut.head.lineage.identity;
    let position = lineage.promotions.iter().rposition(|promotion| is_same && promotion.at == at)?;
    Some((lineage.promotions[position], position + 1 == lineage.promotions.len()))
}

/// Whether the stream was promoted before the restore with this mark had filled it. Earlier releases allow that.
pub(super) fn is_cut_short(lineage: &Lineage, mark: &Promotion) -> bool {
    let next = lineage.promotions.iter().find(|one| one.epoch > mark.epoch);
    next.is_some_and(|next| next.after_seq < mark.after_seq)
}

/// Removes the forks that were recorded after `time` for messages from before it. A start from an older disk is noticed only when
/// a standby connects. Until then, its messages belonged to the earlier history, and only their terms set them apart.
pub(super) fn drop_late_forks(cut: &mut CutHead, time: i64) {
    let terms = Terms::among(&cut.sources);
    let Some(term) = terms.as_slice().iter().rfind(|term| term.at <= time) else { return };
    let late: Vec<Promotion> = operations(&cut.lineage)
        .filter_map(|one| one.mark.is_none().then_some(*one.promotion))
        .filter(|fork| fork.is_rollback && fork.at > time && fork.after_seq <= term.after_seq)
        .collect();
    cut.lineage.promotions.retain(|fork| !late.contains(fork));
}

/// The lineage that a stream had at `time`, and the first of `lineages` that shows it. `None` if it did not exist.
///
/// The lineages are those of one name in successive backups. Of the histories in them, it is the last to begin by then.
pub(super) fn current_at<'a>(
    lineages: impl Iterator<Item = &'a Lineage>,
    time: i64,
) -> Option<(usize, Lineage)> {
    let existing = lineages.enumerate().filter(|(_, lineage)| lineage.born <= time);
    let candidates = existing.map(|(at, lineage)| {
        let (mut began, mut forks) = (lineage.born, 0);
        for Operation { mark, promotion } in operations(lineage).take_while(|one| one.promotion.at <= time) {
            // The clock of another site may be behind, but a history never begins before its parent.
            began = began.max(promotion.at);
            forks += 1 + usize::from(mark.is_some());
        }
        ((began, forks, std::cmp::Reverse(at)), lineage)
    });
    let ((_, forks, first), lineage) = candidates.max_by_key(|(rank, _)| *rank)?;
    Some((first.0, Lineage { promotions: lineage.promotions[..forks].to_vec(), ..lineage.clone() }))
}

/// Whether a cut is of this stream. Its identity would not tell: that changes when it becomes the first of its partitions.
pub(super) fn is_of(cut: &CutHead, lineage: &Lineage) -> bool {
    cut.lineage.born == lineage.born
}

/// The sequence up to which a cut of this stream has the messages of the lineage's history.
pub(super) fn shared_seq(cut: &CutHead, lineage: &Lineage) -> u64 {
    lineage.locate(&position(cut)).resume_after(cut.last_seq)
}

/// Whether the stream of `later` has had all messages of `earlier`.
pub(crate) fn has_passed(later: &CutHead, earlier: &CutHead) -> bool {
    is_of(earlier, &later.lineage)
        && shared_seq(earlier, &later.lineage).min(later.last_seq) >= earlier.last_seq
}

/// Whether the lineage's history continues from a cut of this stream, in a backup that ended at `finished`.
pub(super) fn continues_from(cut: &CutHead, finished: i64, lineage: &Lineage) -> bool {
    let removed = cut.last_seq.saturating_sub(cut.messages);
    // A restore from an earlier backup has also undone changes of consumers and settings, which no position counts.
    let undoes = |mark: &Promotion| {
        mark.at < finished && !cut.lineage.promotions.iter().any(|own| own.fork().id() == mark.fork().id())
    };
    lineage.locate(&Position { removed, ..position(cut) }) == Verdict::Valid
        && !operations(lineage).filter_map(|one| one.mark).any(undoes)
}

/// Whether the history of `lineage` is an ancestor of `later` or the same, and has not been undone to before `time`.
pub(super) fn lasts_until(later: &Lineage, lineage: &Lineage, time: i64) -> bool {
    let mut forks = later.promotions.iter();
    lineage.promotions.last().is_none_or(|last| forks.any(|one| one.fork().id() == last.fork().id()))
        && forks.next().is_none_or(|next| next.at >= time)
}

/// Whether a stream that ends at `last_seq` has the messages which follow those of `saved` in their history.
pub(super) fn goes_beyond(lineage: &Lineage, last_seq: u64, saved: &Saved) -> bool {
    let (head, seq) = (&saved.cut.head, saved.last_seq.saturating_add(1));
    is_of(head, lineage)
        && last_seq >= seq
        && lineage.locate(&Position { seq, ..position(head) }) == Verdict::Valid
}

fn position(cut: &CutHead) -> Position {
    History { identity: String::new(), ..cut.lineage.history() }.at(cut.last_seq)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(born: i64) -> Lineage {
        Lineage { identity: born.to_string(), born, promotions: Vec::new() }
    }

    fn promoted(parent: &Lineage, at: i64, after_seq: u64) -> Lineage {
        let (mut lineage, epoch) = (parent.clone(), parent.epoch() + 1);
        lineage.promotions.push(Promotion {
            epoch,
            after_seq,
            messages: after_seq,
            at,
            ..Promotion::default()
        });
        lineage
    }

    /// Restored at the time `at` from a backup of the time `to`.
    fn restored(parent: &Lineage, to: i64, at: i64, after_seq: u64) -> Lineage {
        let mut lineage = promoted(&promoted(parent, to, after_seq), at, after_seq);
        lineage.promotions.iter_mut().rev().take(2).for_each(|promotion| promotion.is_rollback = true);
        lineage
    }

    fn cut(lineage: &Lineage, last_seq: u64, messages: u64) -> CutHead {
        CutHead { lineage: lineage.clone(), last_seq, messages, ..CutHead::default() }
    }

    #[test]
    fn the_history_of_a_time_is_the_last_that_had_begun() {
        let (old, again) = (first(10), first(50));
        let (moved, back) = (promoted(&old, 30, 5), restored(&old, 20, 70, 3));
        let (skewed, twice) = (promoted(&moved, 25, 6), restored(&back, 75, 90, 4));

        for (before, after, time, expected) in [
            (&old, &moved, 5, None),
            (&old, &moved, 29, Some((0, &old))),
            (&old, &moved, 30, Some((1, &moved))),
            (&moved, &skewed, 40, Some((1, &skewed))),
            (&moved, &back, 69, Some((0, &moved))),
            (&moved, &back, 70, Some((1, &back))),
            (&old, &twice, 80, Some((1, &back))),
            (&old, &again, 49, Some((0, &old))),
            (&old, &promoted(&again, 60, 1), 55, Some((1, &again))),
            (&again, &back, 69, Some((0, &again))),
            (&again, &back, 70, Some((1, &back))),
        ] {
            let found = current_at([before, after].into_iter(), time);
            assert_eq!(found.as_ref().map(|(at, lineage)| (*at, lineage)), expected, "{after:?} at {time}");
        }
    }

    #[test]
    fn a_history_continues_only_from_a_state_that_it_had() {
        let old = first(10);
        let (moved, back) = (promoted(&old, 70, 100), restored(&old, 20, 70, 100));

        for (cut, finished, lineage, continues, shared) in [
            (cut(&old, 100, 100), 60, &moved, true, 100),
            (cut(&old, 101, 101), 60, &moved, false, 100),
            (cut(&old, 100, 0), 60, &moved, false, 100),
            (cut(&old, 100, 100), 20, &back, true, 100),
            (cut(&old, 100, 100), 60, &back, false, 100),
            (cut(&back, 120, 0), 80, &back, true, 120),
            (cut(&back, 120, 120), 80, &old, false, 100),
        ] {
            let found = (continues_from(&cut, finished, lineage), shared_seq(&cut, lineage));
            assert_eq!(found, (continues, shared), "{cut:?} in {lineage:?}");
        }
    }
}
