//! Decides which messages of a backup come back.
//!
//! The stream's log of removals says what a purge or a delete has covered. But a purge also covers the sequences of messages that
//! were gone already: those that had expired, had been replaced, or were finished jobs.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use levee_client::republish::ROLLUP;
use levee_protocol::api::backup::CutHead;
use levee_protocol::api::removal_log::Removal;
use levee_protocol::api::{BucketKind, ConsumerConfig, ConsumerInfo, RetentionPolicy, StreamConfig};
use levee_protocol::feed::Runs;
use levee_protocol::record::RecordRef;
use levee_protocol::subject::{self, Trie};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{self, Compaction};
use levee_protocol::wire::headers::HeaderBlock;

use super::live::Live;
use super::message::{self, Origin};
use crate::erasures::Erased;
use crate::repository::records;
use crate::restore::saved::{Saved, is_expired};
use crate::restore::{Options, erased, histories, watchers};
use crate::{Error, Repository, format};

/// The most messages that one stream or partition gets back in a run. Their sequences and subjects are kept in memory.
const MESSAGES_MAX: u64 = 10_000_000;

/// What a merge adds to a stream or a partition.
#[derive(Default)]
pub(super) struct Selection {
    /// The messages, by their sequences in the backup.
    pub(super) seqs: Runs,
    /// The size of the largest, with the header that it gets.
    pub(super) largest: usize,
    /// How many others the stream lacks, by the reason why they stay out.
    pub(super) skipped: BTreeMap<Skipped, u64>,
    /// The names of the consumers whose filters match one of the messages.
    pub(super) consumers: BTreeSet<String>,
}

/// Why a message does not come back.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Skipped {
    Merged,
    Erased,
    Expired,
    Replaced,
    Deleted,
    Finished,
    Schedule,
    Sourced,
    MaybeReplaced,
    MaybeFinished,
    Unexplained,
    TooLarge,
}

impl Skipped {
    pub(super) const ALL: [Self; 12] = [
        Self::Merged,
        Self::Erased,
        Self::Expired,
        Self::Replaced,
        Self::Deleted,
        Self::Finished,
        Self::Schedule,
        Self::Sourced,
        Self::MaybeReplaced,
        Self::MaybeFinished,
        Self::Unexplained,
        Self::TooLarge,
    ];

    /// What the plan says before their number.
    pub(super) const fn describe(self) -> &'static str {
        match self {
            Self::Merged => "messages that the stream has got back already",
            Self::Erased => erased::NOTICE,
            Self::Expired => "messages that stay out because they have expired",
            Self::Replaced => "messages that stay out because their key has a newer value",
            Self::Deleted => "messages that stay out because their key was deleted before the backup",
            Self::Finished => {
                "jobs that stay out because a worker may have finished them; a copy with --as has them"
            }
            Self::Schedule => "schedules that stay out because they would fire again",
            Self::Sourced => {
                "messages that stay out because the new stream reads its sources again; a copy with --as has them"
            }
            Self::MaybeReplaced => {
                "values whose keys may have been changed or deleted after the backup, by writes that are gone too; --force adds them"
            }
            Self::MaybeFinished => {
                "jobs that a consumer may have finished before it was deleted, since none of the backup covers them; --force adds them"
            }
            Self::Unexplained => {
                "messages that a purge or a delete may have removed, of which the stream has no record; a copy with --as has them"
            }
            Self::TooLarge => {
                "messages that the added headers would take beyond max_msg_size; a copy with --as has them"
            }
        }
    }

    /// Whether the merge should have brought such a message back.
    pub(super) const fn is_loss(self) -> bool {
        matches!(self, Self::MaybeReplaced | Self::MaybeFinished | Self::Unexplained | Self::TooLarge)
    }
}

/// Recognizes the messages that replace, or stand for, all earlier ones of their subject.
pub(super) struct Keys {
    /// Whether each subject is a key. With a higher limit, the subjects of another stream are logs.
    are_subjects: bool,
    compaction: Option<Compaction>,
    rolls_up: bool,
}

impl Keys {
    pub(super) fn of(config: &StreamConfig) -> Self {
        let compaction = Compaction::of(config).ok().flatten();
        let are_subjects =
            config.max_msgs_per_subject == 1 || config.bucket_kind() == Some(BucketKind::KeyValue);
        Self { are_subjects, compaction, rolls_up: config.allow_rollup_hdrs }
    }

    pub(super) fn has_key(&self, record: RecordRef<'_>) -> bool {
        self.are_subjects
            || self
                .compaction
                .as_ref()
                .is_some_and(|rule| record.subject.starts_with(rule.key_prefix.as_bytes()))
            || (self.rolls_up && HeaderBlock(record.header).get(ROLLUP).is_some())
    }
}

/// The messages of one subject that may come back.
#[derive(Default)]
struct Group {
    seqs: Vec<u64>,
    bytes: u64,
    /// Whether the last one deletes its key.
    is_deleted: bool,
}

struct Selector<'a> {
    saved: &'a Saved,
    live: &'a Live,
    keys: Keys,
    erased: Erased<'a>,
    /// The sequence up to which the stream has the history of the backup.
    shared: u64,
    /// The ranges of the removals, by their filters.
    removals: Trie<(u64, u64)>,
    /// Those of the removals without a filter, ascending.
    ranges: Vec<(u64, u64)>,
    /// Whether the log may lack removals since the backup.
    has_hole: bool,
    consumers: Trie<&'a ConsumerInfo>,
    /// Whether a consumer that is gone may have finished jobs.
    has_lost_consumer: bool,
    /// Whether the stream has all messages that follow both the backup and its removals.
    has_all_later: bool,
    /// The first end of a removal that may have taken a message which was stored after the backup.
    blind_from: Option<u64>,
    /// Whether such a message may have ended with its TTL.
    has_blind_expiry: bool,
    /// Whether the messages in doubt come back.
    force: bool,
}

impl Selection {
    /// Fails if the stream's limits have no room for them.
    pub(super) async fn of(
        repository: &Repository,
        saved: &Saved,
        live: &Live,
        Options { subjects: filters, force, .. }: &Options,
    ) -> Result<Self, Error> {
        let (selector, mut selection) = (Selector::new(saved, live, *force), Self::default());
        let (mut groups, mut count) = (HashMap::<Box<[u8]>, Group>::new(), 0);
        let is_wanted = |record: &RecordRef<'_>| {
            filters.is_empty()
                || filters.iter().any(|filter| subject::matches(filter.as_bytes(), record.subject))
        };
        if saved.erased > 0 {
            selection.skip(Skipped::Erased, saved.erased);
        }
        let untouched = selector.untouched();
        for piece in &saved.pieces {
            let missing = piece.among(&repository.live(&piece.segment).await?).without(&untouched);
            if missing.is_empty() {
                continue;
            }
            let (batches, _) = repository.segment(&piece.segment).await?;
            for (seq, record) in records(&batches, &missing).filter(|(_, record)| is_wanted(record)) {
                let is_removed = selector.is_removed(seq, record.subject);
                let verdict = selector.judge(seq, record);
                match (is_removed, verdict) {
                    (true, Ok((bytes, framed))) => {
                        let group = groups.entry(record.subject.into()).or_default();
                        group.seqs.push(seq);
                        group.bytes += bytes;
                        group.is_deleted = selector.keys.has_key(record)
                            && (watchers::is_deletion(record) || topic::is_tombstone(&record));
                        (selection.largest, count) = (selection.largest.max(framed), count + 1);
                    }
                    (true, Err(why)) => selection.skip(why, 1),
                    (false, Ok(_)) if selector.has_hole => selection.skip(Skipped::Unexplained, 1),
                    (false, _) => {}
                }
            }
            if count > MESSAGES_MAX {
                return Err(Error::Refused(format!(
                    "more than {MESSAGES_MAX} messages would come back; merge them in parts with --subject"
                )));
            }
        }
        selection.add_groups(groups, &selector)?;
        Ok(selection)
    }

    fn skip(&mut self, why: Skipped, count: u64) {
        *self.skipped.entry(why).or_default() += count;
    }

    fn add_groups(
        &mut self,
        groups: HashMap<Box<[u8]>, Group>,
        selector: &Selector<'_>,
    ) -> Result<(), Error> {
        let Live { config, head, keys, .. } = selector.live;
        let (mut seqs, mut bytes, mut exceeded) = (Vec::new(), 0, None);
        for (subject, group) in groups {
            let count = group.seqs.len() as u64;
            if group.is_deleted {
                self.skip(Skipped::Deleted, count);
                continue;
            }
            let total = count + keys.get(&subject).map_or(0, |key| key.messages);
            if (1..total.cast_signed()).contains(&config.max_msgs_per_subject) {
                exceeded = Some("max_msgs_per_subject");
            }
            selector.consumers.for_each_match(&subject, |consumer| {
                if !self.consumers.contains(&consumer.name) {
                    self.consumers.insert(consumer.name.clone());
                }
            });
            seqs.extend(group.seqs.into_iter().map(|seq| (seq, seq)));
            bytes += group.bytes;
        }
        let count = seqs.len() as u64;
        let exceeded = exceeded.or_else(|| config.exceeded_limit(head.messages + count, head.bytes + bytes));
        if let Some(limit) = exceeded.filter(|_| count > 0) {
            return Err(Error::Refused(format!(
                "it is unchanged, because its {limit} leaves no room for {count} more messages; raise that, or select fewer \
                 with --subject"
            )));
        }
        self.seqs = seqs.into_iter().collect();
        Ok(())
    }
}

impl<'a> Selector<'a> {
    fn new(saved: &'a Saved, live: &'a Live, force: bool) -> Self {
        let (Live { head, log, .. }, then) = (live, &saved.cut.head);
        let (mut removals, mut consumers) = (Trie::new(), Trie::new());
        for removal in log.entries.iter().filter(|removal| !removal.filter.is_empty()) {
            removals.insert(removal.filter.as_bytes(), range(removal));
        }
        let ranges: Runs =
            log.entries.iter().filter(|removal| removal.filter.is_empty()).map(range).collect();
        for consumer in &live.consumers {
            let mut filters: Vec<&str> = consumer.config.iter().flat_map(ConsumerConfig::filters).collect();
            filters.extend(filters.is_empty().then_some(">"));
            filters.iter().for_each(|filter| consumers.insert(filter.as_bytes(), consumer));
        }
        let lasting = live.consumers.iter().filter(|consumer| !is_after_backup(saved, consumer.created.0));
        let lasting: BTreeSet<&String> = lasting.map(|consumer| &consumer.name).collect();
        let removed_to = log.entries.iter().map(|removal| removal.last).fold(saved.last_seq, u64::max);
        let is_recreated = live.is_recreated(saved);
        let has_lost_later = |through: u64| !is_recreated && live.lacks_any(saved.last_seq, through);
        let mut ends: Vec<u64> = log.entries.iter().map(|removal| removal.last).collect();
        ends.sort_unstable();
        Self {
            saved,
            live,
            keys: Keys::of(&live.config),
            erased: Erased::new(&live.erasures, &then.lineage),
            shared: if is_recreated {
                0
            } else {
                histories::shared_seq(&CutHead { last_seq: saved.last_seq, ..then.clone() }, &head.lineage)
            },
            removals,
            ranges: ranges.iter().collect(),
            has_hole: head.lineage.history().id() != then.lineage.history().id()
                || (log.start > 0
                    && log.entries.first().is_none_or(|first| is_after_backup(saved, first.at))),
            consumers,
            has_lost_consumer: is_recreated || saved.consumers.iter().any(|name| !lasting.contains(name)),
            has_all_later: !live.lacks_any(removed_to, head.last_seq),
            blind_from: ends.get(ends.partition_point(|end| !has_lost_later(*end))).copied(),
            has_blind_expiry: live.config.allow_msg_ttl && has_lost_later(head.last_seq),
            force,
        }
    }

    /// The sequences whose messages need not be read: the stream has them, or no removal can have covered them.
    fn untouched(&self) -> Runs {
        let present = format::within(&self.live.seqs, 0, self.shared);
        if self.has_hole || self.live.is_recreated(self.saved) {
            return present;
        }
        let reached: Runs = self.live.log.entries.iter().map(range).collect();
        let all: Runs = std::iter::once((1, self.saved.last_seq)).collect();
        all.without(&reached).iter().chain(present.iter()).collect()
    }

    /// Whether a purge or a delete has covered the message.
    fn is_removed(&self, seq: u64, subject: &[u8]) -> bool {
        let has = |(first, last): &(u64, u64)| (*first..=*last).contains(&seq);
        let range = self.ranges.get(self.ranges.partition_point(|(_, last)| *last < seq));
        self.live.is_recreated(self.saved)
            || (seq <= self.shared
                && (range.is_some_and(has) || self.removals.find_match(subject, has).is_some()))
    }

    /// The size of a message that may come back, in the stream and in a request.
    fn judge(&self, seq: u64, record: RecordRef<'_>) -> Result<(u64, usize), Skipped> {
        let (live, origin, has_key) = (self.live, Origin::of(seq, record), self.keys.has_key(record));
        let key = live.keys.get(record.subject).filter(|_| has_key);
        if self.erased.covers(seq, &record) {
            return Err(Skipped::Erased);
        }
        if live.merged.contains(&origin) {
            return Err(Skipped::Merged);
        }
        if is_expired(&live.config, record, Timestamp(origin.time), live.now) {
            return Err(Skipped::Expired);
        }
        if key.is_some_and(|key| key.newest > origin)
            || live.rollups.find_match(record.subject, |rollup| *rollup > origin).is_some()
        {
            return Err(Skipped::Replaced);
        }
        if self.may_be_finished(seq, record.subject) {
            return Err(Skipped::Finished);
        }
        if HeaderBlock(record.header).get("Nats-Schedule").is_some() {
            return Err(Skipped::Schedule);
        }
        if live.is_recreated(self.saved)
            && !live.config.sources.is_empty()
            && HeaderBlock(record.header).get("Nats-Stream-Source").is_some()
        {
            return Err(Skipped::Sourced);
        }
        if !self.force && has_key && self.may_be_replaced(record.subject) {
            return Err(Skipped::MaybeReplaced);
        }
        if !self.force && self.is_queue() && !self.has_lasting_consumer(record.subject) {
            return Err(Skipped::MaybeFinished);
        }
        // The longest expectation, because an earlier message of the key may come back too.
        let header = message::header(origin, record, live, has_key.then_some(u64::MAX));
        let size = (header.len() + record.payload.len()) as i64;
        if (1..size).contains(&i64::from(live.config.max_msg_size)) {
            return Err(Skipped::TooLarge);
        }
        let returned = RecordRef { header: &header, ..record };
        Ok((returned.stored_bytes(live.config.storage), returned.framed_bytes()))
    }

    /// Whether the key may have had a later value or deletion that is gone too. Nothing records the subjects of such messages.
    fn may_be_replaced(&self, subject: &[u8]) -> bool {
        let is_blind = |(_, last): &(u64, u64)| self.blind_from.is_some_and(|from| *last >= from);
        self.has_blind_expiry
            || self.ranges.last().is_some_and(is_blind)
            || self.removals.find_match(subject, is_blind).is_some()
    }

    fn is_queue(&self) -> bool {
        [&self.live.config, &self.saved.config]
            .iter()
            .any(|config| config.retention != RetentionPolicy::Limits)
    }

    /// Whether a consumer has covered the subject ever since the backup. Then no other can have finished its jobs alone.
    fn has_lasting_consumer(&self, subject: &[u8]) -> bool {
        self.consumers
            .find_match(subject, |consumer| !is_after_backup(self.saved, consumer.created.0))
            .is_some()
    }

    /// No log has the acks. So a job counts as unfinished only while no consumer has reached it, which also holds for the copy
    /// that an earlier merge has added.
    fn may_be_finished(&self, seq: u64, subject: &[u8]) -> bool {
        let retention = self.live.config.retention;
        if !self.is_queue() {
            return false;
        }
        let has_reached = |consumer: &&ConsumerInfo| consumer.delivered.stream_seq.0 >= seq;
        self.has_lost_consumer
            || self.consumers.find_match(subject, has_reached).is_some()
            || (!self.consumers.has_match(subject)
                && (retention == RetentionPolicy::Interest || !self.has_all_later))
    }
}

fn is_after_backup(saved: &Saved, time: i64) -> bool {
    format::id_at(time) > saved.backups.id
}

/// The sequences that a removal has covered, without those that the limits had evicted before.
fn range(removal: &Removal) -> (u64, u64) {
    (removal.first.max(removal.stream_first), removal.last)
}
