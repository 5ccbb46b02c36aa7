//! One stream as the backups have it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use levee_protocol::api::consumer_policy::DEFAULT_DEAD_LETTER;
use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::publish::Ttl;
use levee_protocol::api::site::terms::Terms;
use levee_protocol::api::site::{SUSPENDED_SYNC_SITE_KEY, SYNC_SITE_KEY, localized};
use levee_protocol::api::{PublishIntent, RetentionPolicy, StreamConfig};
use levee_protocol::feed::{Lineage, Runs, SourcePosition, Sweep};
use levee_protocol::record::RecordRef;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{CONFIG_PREFIX, KEY_RULE_KEY};
use serde_json::{Value, json};

use super::bucket::Renaming;
use super::held::NeededLimits;
use super::removals::Removed;
use crate::format::{self, List, Segment, StreamIndex};
use crate::repository::{Batch, records};
use crate::{Error, Repository};

/// In the name of a stream that keeps a mirror's last messages: what follows the mirror's name, and precedes a sequence.
pub(super) const REST_INFIX: &str = "_AFTER_";
const CLEANUP_POLICY: &str = "cleanup.policy";

/// A stream or a partition.
#[derive(Clone, Default)]
pub(super) struct Saved {
    /// The cut that gives the consumers and all else but the messages. It has no segments.
    pub(super) cut: StreamIndex,
    /// With the name that it is to have in the cluster.
    pub(super) config: StreamConfig,
    /// By ascending sequence.
    pub(super) pieces: Vec<Piece>,
    pub(super) last_seq: u64,
    /// Those of the cut that has its last sequence.
    pub(super) terms: Terms,
    pub(super) messages: u64,
    /// Their average size in the cluster.
    pub(super) message_bytes: u64,
    /// How many of them are past their age or their TTL.
    pub(super) expired: u64,
    /// Their sequences. Only of a mirror and of a mirror's origin.
    pub(super) live: Runs,
    /// What became of the messages that were removed between its backups.
    pub(super) removed: Removed,
    /// The erasures whose messages it lacks, and how many of those its backups have.
    pub(super) erasures: Vec<Erasure>,
    pub(super) erased: u64,
    /// The names of its consumers, and their highest `max_ack_pending`.
    pub(super) consumers: BTreeSet<String>,
    pub(super) ack_pending_max: i64,
    pub(super) backups: Backups,
    /// The limits that it has from another backup than its state, because they are higher there.
    pub(super) raised: BTreeSet<&'static str>,
    /// The limits that keep what a transaction has held back, and how its own were raised for that.
    pub(super) needed: NeededLimits,
    pub(super) raised_for_held: Option<String>,
    /// The settings that a later backup has otherwise than its state.
    pub(super) changed: BTreeSet<String>,
    /// Its positions in its sources in the later backups.
    pub(super) later_sources: Vec<SourcePosition>,
    /// Otherwise it is only the origin of a stream that is selected.
    pub(super) is_selected: bool,
    /// It is a partition, and its stream is selected as a whole.
    pub(super) is_part_of_whole: bool,
    /// It gets another name, and does nothing by itself.
    pub(super) is_copy: bool,
    /// Of the copy of a bucket: how it is renamed, or the prefix that its name lacks for that.
    pub(super) bucket: Option<Result<Renaming, &'static str>>,
    /// Why its parts cannot be read.
    pub(super) damage: Option<String>,
    /// What it lacks because of `--skip-damaged`.
    pub(super) skipped: Vec<String>,
}

/// Where a stream comes from. The numbers are positions in [`Point::manifests`](super::point::Point::manifests).
#[derive(Clone, Default)]
pub(super) struct Backups {
    /// The id of the backup that gives its state.
    pub(super) id: String,
    /// Whether the stream had been through that state by the time.
    pub(super) is_base: bool,
    /// They all show it as it was before the time, so it may lack messages.
    pub(super) end_early: bool,
    /// The chosen backup could not read it, and has the state of an earlier one.
    pub(super) is_outdated: bool,
    /// The position of that backup; 0 for an earlier one.
    pub(super) state: usize,
    /// The last one that has a stream of its name.
    pub(super) last: usize,
    /// The first that has its history, if an earlier one has another under that name.
    pub(super) replacing: Option<usize>,
}

/// The live and committed messages of a segment within a range of sequences.
#[derive(Clone, Default)]
pub(super) struct Piece {
    pub(super) segment: Segment,
    pub(super) from: u64,
    pub(super) to: u64,
    /// Those that no backup shows as committed.
    pub(super) uncommitted: Runs,
    /// Those that a purge or a rollup had taken at their cut, and that its sweep had yet to remove.
    pub(super) purged: Runs,
    /// Those that were removed before the time, or erased at any time.
    pub(super) removed: Runs,
}

impl Saved {
    /// The name of what it replaces: its own, or that of its partitioned stream.
    pub(super) fn unit(&self) -> &str {
        if self.is_part_of_whole { self.config.whole_name() } else { &self.config.name }
    }

    /// The stream of its account and cluster that it mirrors.
    pub(super) fn mirrored(&self, domain: &str) -> Option<&str> {
        self.config.mirror.as_ref().filter(|origin| origin.is_near(domain)).map(|origin| origin.name.as_str())
    }

    /// Makes it a copy under another name. It must not take the original's messages, repeat what that does, or remove what that
    /// would. With an `index`, it becomes that partition of the copy. `time` is its birth.
    pub(super) fn make_copy(&mut self, name: &str, index: Option<u32>, time: i64) {
        self.config = StreamConfig {
            name: name.to_owned(),
            subjects: vec![name.to_owned()],
            mirror: None,
            mirror_direct: false,
            sources: Vec::new(),
            subject_transform: None,
            republish: None,
            allow_msg_schedules: false,
            max_age: Nanos::ZERO,
            allow_msg_ttl: false,
            subject_delete_marker_ttl: Nanos::ZERO,
            // The consumers that it does not get may be the only ones with an interest.
            retention: match self.config.retention {
                RetentionPolicy::Interest => RetentionPolicy::Limits,
                other => other,
            },
            ..self.config.clone()
        };
        // A failure in the copy must not appear among the dead letters of the original.
        self.config.metadata.remove(DEFAULT_DEAD_LETTER);
        self.config.set_topic_born(None);
        match index {
            Some(index) => self.config = self.config.of_partition(index),
            None => self.config.set_partition_count(1),
        }
        self.cut.head.origin_site.clear();
        self.cut.head.lineage = Lineage::new(&self.config.name, Timestamp(time));
        (self.is_copy, self.expired) = (true, 0);
        self.changed.clear();
        self.erasures.clear();
        self.raised.retain(|limit| !matches!(*limit, "max_age" | "retention"));
    }

    /// No backup shows when a limit was changed between two of them. The lower one could remove messages that the stream had.
    pub(super) fn raise_limits(&mut self, other: &StreamConfig) {
        let limits = |config: &StreamConfig| {
            [
                ("max_age", config.max_age.0.max(0)),
                ("max_bytes", config.max_bytes.max(0)),
                ("max_msgs", config.max_msgs.max(0)),
                ("max_msgs_per_subject", config.max_msgs_per_subject.max(0)),
                ("retention", i64::from(config.retention == RetentionPolicy::Limits)),
                (CLEANUP_POLICY, i64::from(config.is_compacted())),
            ]
        };
        let (before, config) = (limits(&self.config), &mut self.config);
        config.extend_retention(other);
        config.discard_new_per_subject &= config.max_msgs_per_subject > 0;
        if config.is_compacted() && !other.is_compacted() {
            config.metadata.remove(&format!("{CONFIG_PREFIX}{CLEANUP_POLICY}"));
        }
        let changed = before.into_iter().zip(limits(config)).filter(|(old, new)| old != new);
        self.raised.extend(changed.map(|((name, _), _)| name));
    }

    /// Notes how a later backup differs, apart from the settings that a failover changes, and the partition count, whose history
    /// is known.
    pub(super) fn note_changes(&mut self, later: &StreamIndex) -> Result<(), Error> {
        let (first, next) = (self.cut.config()?, later.config()?);
        // The rule for keys comes with the first partitions, and is restored with them.
        let is_split = first.partition().is_none() && next.partition().is_some();
        let settings = |config: StreamConfig| {
            let mut config = localized(config.whole().shown(), &first);
            config.set_partition_count(1);
            config.subjects.sort();
            let mut metadata = std::mem::take(&mut config.metadata);
            metadata.retain(|key, _| {
                !key.starts_with('_')
                    && key != SYNC_SITE_KEY
                    && key != SUSPENDED_SYNC_SITE_KEY
                    && !(is_split && key == KEY_RULE_KEY)
            });
            let mut fields = json!(config).as_object().cloned().unwrap_or_default();
            fields.extend(metadata.into_iter().map(|(key, value)| (format!("metadata {key}"), value.into())));
            fields
        };
        let (old, new) = (settings(first.clone()), settings(next));
        self.changed
            .extend(old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).cloned());
        self.later_sources.extend(later.head.sources.iter().cloned());
        Ok(())
    }

    /// Keeps only the messages within a range of sequences. It needs [`Self::live`].
    pub(super) fn restrict(&mut self, first: u64, last: u64) {
        self.trim(first, last);
        self.live = format::within(&self.live, first, last);
        self.messages = self.live.count();
        self.expired = self.expired.min(self.messages);
    }

    /// The messages up to its last sequence that are left out, because no backup shows them as committed.
    pub(super) fn uncommitted(&self) -> Runs {
        let within = |piece: &Piece| format::within(&piece.uncommitted, piece.from, piece.to);
        let in_each: Vec<Runs> = self.pieces.iter().map(within).collect();
        in_each.iter().flat_map(Runs::iter).collect()
    }

    fn trim(&mut self, first: u64, last: u64) {
        self.last_seq = self.last_seq.min(last);
        self.pieces.retain_mut(|piece| {
            (piece.from, piece.to) = (piece.from.max(first), piece.to.min(last));
            piece.segment.first.max(piece.from) <= piece.segment.last.min(piece.to)
        });
    }

    /// Leaves out the first message that is later than `until`, and all behind it.
    pub(super) async fn end_at_time(&mut self, repository: &Repository, until: i64) -> Result<(), Error> {
        for piece in self.pieces.iter().filter(|piece| piece.segment.newest > until) {
            let (batches, _) = repository.segment(&piece.segment).await?;
            let later = batches.iter().find_map(|batch| {
                let mut messages = format::sequences(&batch.seqs).zip(0..);
                messages.find(|(seq, at)| {
                    (piece.from..=piece.to).contains(seq) && batch.block.record(*at).timestamp.0 > until
                })
            });
            if let Some((seq, _)) = later {
                self.backups.end_early = false;
                self.trim(0, seq - 1);
                return self.count(repository).await;
            }
        }
        Ok(())
    }

    /// Leaves out what the sweeps of `cut` had taken, among the sequences that this cut supplies.
    pub(super) async fn leave_out_purged(
        &mut self,
        repository: &Repository,
        cut: &StreamIndex,
        own: RangeInclusive<u64>,
    ) -> Result<(), Error> {
        for piece in self.pieces.iter_mut().filter(|piece| own.contains(&piece.from)) {
            piece.purged = piece.taken_by(&cut.head.sweeps, repository).await?;
        }
        Ok(())
    }

    /// Sets [`Self::messages`].
    pub(super) async fn count(&mut self, repository: &Repository) -> Result<(), Error> {
        self.messages = 0;
        for piece in &self.pieces {
            self.messages += piece.count(repository).await?;
        }
        Ok(())
    }

    /// Sets [`Self::damage`], [`Self::expired`], [`Self::consumers`] and, for one that `is_aligned` with a mirror or its origin, [`Self::live`].
    pub(super) async fn inspect(
        &mut self,
        repository: &Repository,
        is_aligned: bool,
        now: i64,
    ) -> Result<(), Error> {
        let inspected = async {
            let mut live = Vec::new();
            for piece in self.pieces.iter().filter(|_| is_aligned) {
                live.extend(piece.among(&repository.live(&piece.segment).await?).iter());
            }
            self.live = live.into_iter().collect();
            if self.is_selected {
                let parts = self.segments().flat_map(Segment::parts).chain(self.cut.parts());
                repository.check_readable(parts).await?;
                self.expired = self.count_expired(repository, Timestamp(now)).await?;
                for part in &self.cut.consumers {
                    for consumer in repository.get::<List>(part).await?.consumers {
                        let document: Value = serde_json::from_slice(&consumer.document).unwrap_or_default();
                        let max = document["config"]["max_ack_pending"].as_i64().unwrap_or(0);
                        self.ack_pending_max = self.ack_pending_max.max(max);
                        self.consumers.insert(consumer.name);
                    }
                }
            }
            Ok::<_, Error>(())
        };
        match inspected.await {
            Err(error) if error.ends_command() => return Err(error),
            inspected => self.damage = inspected.err().map(|error| error.to_string()),
        }
        Ok(())
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.pieces.iter().map(|piece| &piece.segment)
    }

    /// Reads all segments if messages may have TTLs, and otherwise only the one in which `max_age` ends.
    async fn count_expired(&self, repository: &Repository, now: Timestamp) -> Result<u64, Error> {
        let (config, mut expired) = (&self.config, 0);
        for piece in self.pieces.iter().filter(|_| config.allow_msg_ttl || !config.max_age.is_zero()) {
            if !config.allow_msg_ttl && is_aged(config, Timestamp(piece.segment.newest), now) {
                expired += piece.count(repository).await?;
                continue;
            }
            let (batches, live) = piece.read(repository).await?;
            expired += records(&batches, &live)
                .filter(|(_, record)| is_expired(config, *record, record.timestamp, now))
                .count() as u64;
            if !config.allow_msg_ttl {
                break;
            }
        }
        Ok(expired)
    }
}

impl Piece {
    /// Its sequences, given the live ones of its segment.
    pub(super) fn among(&self, live: &Runs) -> Runs {
        let committed = format::within(live, self.from, self.to).without(&self.uncommitted);
        committed.without(&self.purged).without(&self.removed)
    }

    /// Its sequences whose messages these sweeps have taken. Reads its segment if they reach into that.
    pub(super) async fn taken_by(&self, sweeps: &[Sweep], repository: &Repository) -> Result<Runs, Error> {
        if sweeps.iter().all(|sweep| sweep.last < self.segment.first.max(self.from)) {
            return Ok(Runs::default());
        }
        let (batches, live) = self.read(repository).await?;
        let taken = records(&batches, &live)
            .filter(|(seq, record)| sweeps.iter().any(|sweep| sweep.has_taken(*seq, record.subject)));
        Ok(taken.map(|(seq, _)| (seq, seq)).collect())
    }

    /// The messages of its segment, and its own sequences.
    pub(super) async fn read(&self, repository: &Repository) -> Result<(Vec<Batch>, Runs), Error> {
        let (batches, live) = repository.segment(&self.segment).await?;
        Ok((batches, self.among(&live)))
    }

    async fn count(&self, repository: &Repository) -> Result<u64, Error> {
        let Self { segment, from, to, uncommitted, purged, removed } = self;
        let has_all = [uncommitted, purged, removed].into_iter().all(Runs::is_empty);
        if *from <= segment.first && segment.last <= *to && has_all {
            return Ok(segment.messages);
        }
        Ok(self.among(&repository.live(segment).await?).count())
    }
}

/// Whether a message is past its TTL, or past its age, which counts from `first_stored`.
pub(super) fn is_expired(
    config: &StreamConfig,
    record: RecordRef<'_>,
    first_stored: Timestamp,
    now: Timestamp,
) -> bool {
    let ttl = PublishIntent::parse(record.header).ok().and_then(|intent| intent.ttl);
    match ttl.filter(|_| config.allow_msg_ttl) {
        Some(Ttl::Never) => false,
        Some(Ttl::After(span)) if record.timestamp.plus(span) <= now => true,
        _ => is_aged(config, first_stored, now),
    }
}

fn is_aged(config: &StreamConfig, stored: Timestamp, now: Timestamp) -> bool {
    !config.max_age.is_zero() && stored.plus(config.max_age) <= now
}
