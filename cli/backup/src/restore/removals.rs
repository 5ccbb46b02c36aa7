//! Takes the messages out of a restore to a time that were removed before that time (broker/design/backups.md).
//!
//! A message that the backup after the time still has was live, and always stays. The others are *in doubt*. One of them goes if
//! a recorded purge or delete, a restored rollup or a limit removed it by then. So the stream is imported in its final state.

use std::collections::HashMap;

use levee_protocol::api::publish::Ttl;
use levee_protocol::api::removal_log::Removal;
use levee_protocol::api::{DiscardPolicy, PublishIntent, RetentionPolicy, Rollup, StorageType};
use levee_protocol::feed::{Runs, gap};
use levee_protocol::record::RecordRef;
use levee_protocol::subject::Trie;
use levee_protocol::time::Timestamp;

use super::saved::{Piece, Saved};
use crate::error::readable;
use crate::flow::has_keys;
use crate::format::{self, StreamIndex};
use crate::repository::records;
use crate::{Error, Repository};

/// What the later backups show of the removals.
pub(super) struct Evidence<'a> {
    /// The cut after the time, and the last sequence that it shares with the restored history.
    pub(super) after: Option<(&'a StreamIndex, u64)>,
    /// The purges and deletes before the time, oldest first.
    pub(super) removals: Vec<&'a Removal>,
    /// Whether those are all since the base.
    pub(super) is_complete: bool,
    /// Whether the stream has carried out rollups.
    pub(super) rolls_up: bool,
    /// The time.
    pub(super) until: Timestamp,
}

/// Counts of the messages in doubt.
#[derive(Clone, Copy, Default)]
pub(super) struct Removed {
    /// Those that are left out.
    pub(super) count: u64,
    /// Those that come back, although they may have been removed before the time.
    pub(super) unknown: u64,
    /// Those that are left out for lack of room, although they may have been live.
    pub(super) displaced: u64,
}

/// Visits the messages from the newest to the oldest, and finds those in doubt that later messages or purges have removed.
#[derive(Default)]
struct Replay {
    /// The last sequences of the purges, by their filters.
    purges: Trie<u64>,
    rolls_up: bool,
    per_subject: Option<usize>,
    max_bytes: Option<u64>,
    storage: StorageType,
    /// The time, if a message whose TTL had ended by then could take the room of an older one.
    expired_by: Option<Timestamp>,
    /// Whether such a message is left out. It may have evicted older ones first.
    has_expired: bool,
    /// How many are left out only because others in doubt fill their subject.
    crowded_out: u64,
    has_stream_rollup: bool,
    /// With a limit per subject all that were visited, and otherwise those with a rollup.
    subjects: HashMap<Box<[u8]>, Subject>,
    /// Runs of sequences, in any order.
    removed: Vec<(u64, u64)>,
    live_bytes: u64,
    /// With `max_bytes`: the sequences and sizes of the messages in doubt that stay, newest first, as far as they might fit.
    sizes: Vec<(u64, u64)>,
    sizes_sum: u64,
}

/// The newer messages of a subject.
#[derive(Default)]
struct Subject {
    has_rollup: bool,
    /// How many of them stay.
    count: usize,
    /// Those of them that are in doubt, newest first.
    doubtful: Vec<u64>,
}

impl Saved {
    /// The sequences after its base, apart from gaps, and how many of them have a message in no backup.
    pub(super) fn sequences_after_base(&self) -> (u64, u64) {
        let head = &self.cut.head;
        let skipped = gap::skipped(&head.lineage, self.last_seq, head.last_seq, self.last_seq);
        let sequences = self.last_seq.saturating_sub(head.last_seq + skipped);
        let of_base = self.pieces.iter().filter(|piece| piece.from <= head.last_seq);
        let purged: u64 = of_base.map(|piece| piece.purged.count()).sum();
        let added = (self.messages + self.removed.count + self.erased + purged).checked_sub(head.messages);
        (sequences, added.map_or(0, |added| sequences.saturating_sub(added)))
    }

    /// Leaves out the messages that were removed before the time, and sets [`Self::removed`].
    pub(super) async fn apply_removals(
        &mut self,
        repository: &Repository,
        evidence: &Evidence<'_>,
    ) -> Result<(), Error> {
        let mut in_doubt = Vec::new();
        for piece in &self.pieces {
            in_doubt.push(in_doubt_of(piece, repository, evidence).await?);
        }
        let all: Runs = in_doubt.iter().flat_map(Runs::iter).collect();
        if all.is_empty() {
            return Ok(());
        }
        let (by_range, mut replay) = (removed_by_range(&evidence.removals), Replay::new(self, evidence));
        for (piece, own) in self.pieces.iter().zip(&in_doubt).rev() {
            let left = own.without(&by_range);
            if replay.needs_all() || !(left.is_empty() || replay.purges.is_empty()) {
                let (batches, live) = piece.read(repository).await?;
                replay.visit_all(records(&batches, &live.without(&own.without(&left))).collect(), &left);
            }
        }
        let unexplained =
            all.without(&by_range).without(&std::mem::take(&mut replay.removed).into_iter().collect());
        let room =
            self.size_limit(self.config.max_msgs).map(|max| max.saturating_sub(self.messages - all.count()));
        let first = replay
            .first_that_fits(&unexplained)
            .max(room.map_or(0, |room| first_of_newest(&unexplained, room)));
        let revived = format::within(&unexplained, first, u64::MAX);

        let may_be_evicted = replay.has_expired && self.config.discard == DiscardPolicy::Old;
        let (messages, is_exact) = (self.messages, self.shows_all_removals(evidence) && !may_be_evicted);
        let gone: Vec<(u64, u64)> = all.without(&revived).iter().collect();
        for piece in &mut self.pieces {
            let later = &gone[gone.partition_point(|(_, last)| *last < piece.segment.first)..];
            piece.removed =
                later.iter().take_while(|(first, _)| *first <= piece.segment.last).copied().collect();
        }
        self.count(repository).await?;
        debug_assert_eq!(
            messages - self.messages,
            all.count() - revived.count(),
            "only messages in doubt are left out"
        );
        // A removal that is in no log, such as an ack, may have made room for older messages.
        let has_unlogged = evidence.after.is_some()
            && (!evidence.is_complete
                || self.config.retention != RetentionPolicy::Limits
                || self.config.is_compacted());
        let crowded_out = if has_unlogged { replay.crowded_out } else { 0 };
        let were_oldest_gone = match self.config.discard {
            _ if has_unlogged => false,
            DiscardPolicy::Old => true,
            // Nothing is evicted, so any of them may have made the room.
            DiscardPolicy::New => is_exact && evidence.after.is_some(),
        };
        self.removed = Removed {
            count: messages - self.messages,
            unknown: if is_exact { 0 } else { revived.count() },
            displaced: crowded_out + if were_oldest_gone { 0 } else { unexplained.count() - revived.count() },
        };
        Ok(())
    }

    /// Whether every message in doubt that stays is known to have been live. Without a cut after the time, no removal is known.
    fn shows_all_removals(&self, evidence: &Evidence<'_>) -> bool {
        let config = &self.config;
        let is_limited = self.size_limit(config.max_msgs.max(config.max_bytes)).is_some();
        let evicts = has_keys(config) || (is_limited && config.discard == DiscardPolicy::Old);
        evidence.after.is_none()
            || (evidence.is_complete
                && config.retention == RetentionPolicy::Limits
                && !config.is_compacted()
                && !(evicts && self.sequences_after_base().1 > 0))
    }

    /// The limit, if there is one. One that a transaction has made the stream exceed is raised instead.
    fn size_limit(&self, limit: i64) -> Option<u64> {
        u64::try_from(limit).ok().filter(|limit| *limit > 0 && self.needed.unmet_by(&self.config).is_none())
    }
}

impl Replay {
    fn new(saved: &Saved, evidence: &Evidence<'_>) -> Self {
        let config = &saved.config;
        let is_limited = config.max_msgs > 0 || config.max_bytes > 0 || config.max_msgs_per_subject > 1;
        let mut replay = Self {
            expired_by: (config.allow_msg_ttl && is_limited).then_some(evidence.until),
            rolls_up: evidence.rolls_up,
            per_subject: usize::try_from(config.max_msgs_per_subject).ok().filter(|limit| *limit > 0),
            max_bytes: saved.size_limit(config.max_bytes),
            storage: config.storage,
            ..Self::default()
        };
        for purge in evidence.removals.iter().filter(|removal| !is_range(removal)) {
            replay.purges.insert(purge.filter.as_bytes(), purge.last);
        }
        replay
    }

    /// Whether the messages that are not in doubt matter too.
    const fn needs_all(&self) -> bool {
        self.rolls_up || self.per_subject.is_some() || self.max_bytes.is_some() || self.expired_by.is_some()
    }

    /// Takes ascending messages that precede all earlier ones.
    fn visit_all(&mut self, messages: Vec<(u64, RecordRef<'_>)>, in_doubt: &Runs) {
        let mut in_doubt: Vec<u64> = format::sequences(in_doubt).collect();
        for (seq, record) in messages.into_iter().rev() {
            self.visit(seq, record, in_doubt.pop_if(|last| *last == seq).is_some());
        }
    }

    fn visit(&mut self, seq: u64, record: RecordRef<'_>, is_in_doubt: bool) {
        let limit = self.per_subject.unwrap_or(usize::MAX);
        let newer = self.subjects.get(record.subject);
        // With a limit of one, any newer message proves that this one was gone.
        let is_evicted = |newer: &Subject| {
            newer.count >= limit && (limit == 1 || newer.count - newer.doubtful.len() >= limit)
        };
        let is_replaced =
            self.has_stream_rollup || newer.is_some_and(|newer| newer.has_rollup || is_evicted(newer));
        let is_full = newer.is_some_and(|newer| newer.count >= limit);
        let is_expired = is_in_doubt && self.was_expired(record);
        let is_covered = is_replaced || is_expired || self.is_purged(seq, record.subject);
        let stays = !((is_covered || is_full) && is_in_doubt);
        self.has_expired |= is_expired;
        self.crowded_out += u64::from(!stays && !is_covered);

        let intent = self.rolls_up.then(|| PublishIntent::parse(record.header).ok()).flatten();
        let rollup = intent.and_then(|intent| intent.rollup);
        self.has_stream_rollup |= rollup == Some(Rollup::All);
        if rollup == Some(Rollup::Subject) || (stays && self.per_subject.is_some()) {
            let subject = self.subjects.entry(record.subject.into()).or_default();
            subject.has_rollup |= rollup == Some(Rollup::Subject);
            if stays && subject.count >= limit {
                // A message in doubt must not evict this one.
                self.removed.extend(subject.doubtful.pop().map(|seq| (seq, seq)));
            } else if stays {
                subject.count += 1;
                subject.doubtful.extend(is_in_doubt.then_some(seq));
            }
        }

        let bytes = record.stored_bytes(self.storage);
        if !stays {
            match self.removed.last_mut() {
                Some((first, _)) if *first == seq + 1 => *first = seq,
                _ => self.removed.push((seq, seq)),
            }
        } else if !is_in_doubt {
            self.live_bytes += bytes;
        } else if self.max_bytes.is_some_and(|max| self.sizes_sum <= max) {
            self.sizes.push((seq, bytes));
            self.sizes_sum += bytes;
        }
    }

    fn was_expired(&self, record: RecordRef<'_>) -> bool {
        self.expired_by.is_some_and(|time| {
            let ttl = PublishIntent::parse(record.header).ok().and_then(|intent| intent.ttl);
            matches!(ttl, Some(Ttl::After(span)) if record.timestamp.plus(span) <= time)
        })
    }

    fn is_purged(&self, seq: u64, subject: &[u8]) -> bool {
        self.purges.find_match(subject, |last| seq <= *last).is_some()
    }

    /// The lowest sequence from which on the messages in `staying` fit within `max_bytes`, beside those that were live.
    fn first_that_fits(&self, staying: &Runs) -> u64 {
        let Some(max) = self.max_bytes else { return 0 };
        let (runs, mut bytes): (Vec<(u64, u64)>, _) = (staying.iter().collect(), self.live_bytes);
        let stays =
            |seq: u64| runs.get(runs.partition_point(|run| run.1 < seq)).is_some_and(|run| run.0 <= seq);
        let too_many = self.sizes.iter().filter(|(seq, _)| stays(*seq)).find(|(_, size)| {
            bytes += size;
            bytes > max
        });
        let last_listed = self.sizes.last().filter(|_| self.sizes_sum > max);
        too_many.map(|(seq, _)| seq + 1).or_else(|| Some(last_listed?.0)).unwrap_or(0)
    }
}

/// The messages of a piece that the cut after the time lacks, or has only until its sweeps remove them.
async fn in_doubt_of(piece: &Piece, repository: &Repository, evidence: &Evidence<'_>) -> Result<Runs, Error> {
    let own = &piece.segment;
    let (segments, shared) =
        evidence.after.map_or((&[][..], 0), |(after, shared)| (&after.segments[..], shared));
    let later = &segments[segments.partition_point(|segment| segment.last < own.first)..];
    let sweeps = evidence.after.map_or(&[][..], |(after, _)| &after.head.sweeps[..]);
    let purged = piece.taken_by(sweeps, repository).await?;
    if own.last <= shared && later.first() == Some(own) {
        return Ok(purged);
    }
    let mut in_doubt = piece.among(&repository.live(own).await?);
    for segment in later.iter().take_while(|segment| segment.first <= own.last) {
        let live = readable(repository.live(segment).await)?.unwrap_or_default();
        in_doubt = in_doubt.without(&format::within(&live, 0, shared));
    }
    Ok(in_doubt.iter().chain(purged.iter()).collect())
}

/// Whether a removal takes all sequences in its range.
const fn is_range(removal: &Removal) -> bool {
    removal.filter.is_empty()
}

/// The sequences that were gone after these removals, whatever their messages.
fn removed_by_range(removals: &[&Removal]) -> Runs {
    let ranges =
        removals.iter().filter(|removal| is_range(removal)).map(|removal| (removal.first, removal.last));
    let evicted = removals.iter().map(|removal| (1, removal.stream_first.saturating_sub(1)));
    ranges.chain(evicted).collect()
}

/// The lowest of the newest `count` sequences.
fn first_of_newest(runs: &Runs, count: u64) -> u64 {
    let mut surplus = runs.count().saturating_sub(count);
    for (first, last) in runs.iter() {
        if surplus <= last - first {
            return first + surplus;
        }
        surplus -= last - first + 1;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a message: its subject, `?` if it is in doubt, and `!` or `*` for a rollup of its subject or the stream.
    fn replay(mut replay: Replay, purges: &[(&str, u64)], messages: &str) -> (Vec<u64>, Replay) {
        for (filter, last) in purges {
            replay.purges.insert(filter.as_bytes(), *last);
        }
        let words: Vec<(u64, &str)> = (1..).zip(messages.split(' ')).collect();
        let records = words.iter().map(|(seq, word)| {
            let header: &[u8] = match word.chars().last() {
                Some('!') => b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n",
                Some('*') => b"NATS/1.0\r\nNats-Rollup: all\r\n\r\n",
                _ => b"",
            };
            (
                *seq,
                RecordRef { timestamp: Timestamp(0), subject: &word.as_bytes()[..1], header, payload: b"" },
            )
        });
        let in_doubt = words.iter().filter(|(_, word)| word.contains('?')).map(|(seq, _)| (*seq, *seq));
        replay.visit_all(records.collect(), &in_doubt.collect());
        (format::sequences(&replay.removed.iter().copied().collect()).collect(), replay)
    }

    #[test]
    fn a_rollup_removes_the_earlier_messages_in_doubt_if_the_stream_allows_it() {
        for (rolls_up, messages, removed) in [
            (true, "a? b? a?! a?", &[1][..]),
            (true, "a? b? c* a?", &[1, 2]),
            (true, "a a! b", &[]),
            (false, "a? a!", &[]),
        ] {
            assert_eq!(
                replay(Replay { rolls_up, ..Replay::default() }, &[], messages).0,
                removed,
                "{messages}"
            );
        }
    }

    #[test]
    fn a_purge_removes_its_matches_up_to_its_end() {
        let messages = "a? b? a? b? a a?";

        assert_eq!(replay(Replay::default(), &[("a", 5)], messages).0, [1, 3]);
        assert_eq!(replay(Replay::default(), &[("b", 5), (">", 1)], messages).0, [1, 2, 4]);
    }

    #[test]
    fn a_message_in_doubt_yields_to_the_limit_of_its_subject_and_evicts_no_live_one() {
        for (messages, removed) in [("a? b? a? a", &[1][..]), ("a a? a?", &[2]), ("a a? a", &[2])] {
            assert_eq!(
                replay(Replay { per_subject: Some(2), ..Replay::default() }, &[], messages).0,
                removed
            );
        }
    }

    #[test]
    fn the_newest_messages_in_doubt_get_the_room_that_the_live_ones_leave() {
        let staying: Runs = [(2, 3), (5, 6)].into_iter().collect();
        // Each message has 31 bytes.
        let first = |max_bytes| {
            let limited = Replay { max_bytes: Some(max_bytes), ..Replay::default() };
            replay(limited, &[], "a a? a? a a? a?").1.first_that_fits(&staying)
        };

        assert_eq!([62, 124, 185, 186].map(first), [7, 4, 3, 0]);
        assert_eq!([0, 1, 3, 9].map(|room| first_of_newest(&staying, room)), [u64::MAX, 6, 3, 2]);
    }
}
