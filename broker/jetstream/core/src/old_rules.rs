//! The apply rules of old feature levels, and the steps that raise a stream out of them.
//!
//! No server serves below [`FeatureLevel::FLOOR`], but an old store's log is replayed by the rules under which it was written. One
//! changed verdict would shift every later sequence, and replicas with different checkpoints would diverge. So these rules never
//! change, and each has a test that fails without it. Code that runs only on a serving leader needs none of them.

use std::borrow::Cow;

use levee_protocol::api::bucket::CONNECTORS_DESCRIPTION;
use levee_protocol::api::confirmation::BUS_MARK;
use levee_protocol::api::{ApiError, BucketKind, ConsumerConfig, RetentionPolicy, StreamConfig};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::topic::Partition;
use levee_protocol::transaction;

use crate::meta::MetaMachine;
use crate::stream::site::SiteMut;
use crate::stream::topic::LogStart;

// Level n is that of release 0.n.0. Level 1, the default, has none of the rules below.
const V2: FeatureLevel = FeatureLevel(2);
const V3: FeatureLevel = FeatureLevel(3);
const V4: FeatureLevel = FeatureLevel(4);
const V5: FeatureLevel = FeatureLevel(5);
const V6: FeatureLevel = FeatureLevel(6);
const V7: FeatureLevel = FeatureLevel(7);
const V8: FeatureLevel = FeatureLevel(8);

/// The most messages that a keyed consumer defers below level 8.
pub(crate) const DEFERRED_MAX: usize = 4096;
/// Up to this many deferred messages are stored one by one, as below level 8. That covers those and all returned ones.
pub(crate) const LISTED_DEFERRED_MAX: usize = 16_384;

macro_rules! rules {
    ($($(#[$old_rule:meta])+ $since:ident $name:ident;)+) => {
        /// Whether a level has one of today's rules. Each comment says what the levels before it did.
        pub(crate) trait Rules: Copy {
            $($(#[$old_rule])+ fn $name(self) -> bool;)+
        }

        impl Rules for FeatureLevel {
            $(#[inline] fn $name(self) -> bool { self >= $since })+
        }
    };
}

rules! {
    // The meta group.

    /// Nodes had no numbers.
    V3 numbers_nodes;
    /// The count of partitions was ordinary metadata.
    V3 has_partitions;
    /// A partitioned stream had no row, and so nothing but what its partitions imply.
    V4 stores_partitioned_streams;
    /// A partition was created and updated singly, with any configuration.
    V4 partitions_share_config;
    /// A partition was promoted and rejoined singly.
    V4 partitions_share_role;
    /// A source that named a partitioned stream was not replaced by its partitions.
    V4 expands_sources;
    /// A new partitioned stream did not record when its topic was born.
    V5 stamps_new_topics;
    /// The change of a protected name was applied as that of a resource.
    V5 has_protected_names;
    /// The change of a site record was applied as that of a resource.
    V6 has_site_records;
    /// Placement ignored the tag of a last resort.
    V7 spares_last_resorts;
    /// Every count of replicas was taken for a choice, so no stream grew by itself, and no update kept the count by omitting it.
    V8 has_default_replicas;
    /// An evacuated node got new replicas.
    V8 drains_last;
    /// An account had at most 10,000 resources, which left no room for a bus beside as many triggers.
    V8 has_room_for_triggers;

    // Publishes.

    /// A message from another subject's schedule ended the schedule of its own subject.
    V3 schedule_survives_other_schedules;
    /// The copied end of a schedule removed all messages of its subject.
    V3 ends_only_the_copied_schedule;
    /// `Nats-Expected-Stream` had to name the partition, and not its stream.
    V4 expects_the_whole_stream;
    /// Only the last message's id satisfied `Nats-Expected-Last-Msg-Id`.
    V6 expects_ids_in_the_window;
    /// A full stream that discards new messages refused a delete marker.
    V7 markers_exceed_limits;
    /// An object store was an ordinary stream, which took the description of an incomplete object.
    V7 guards_objects;
    /// The name alone made a stream an object store, whatever its subjects.
    V8 object_stores_have_subjects;
    /// The rollup of a subject with a wildcard took that subject literally.
    V8 rolls_up_wildcards;
    /// The chunks of a listed object could be purged, unless it had replaced a version whose chunks remained.
    V8 protects_listed_objects;
    /// The connectors' bucket was known by its description, and the mark was ordinary metadata.
    V8 marks_connector_buckets;

    // Retention and tiering.

    /// A work queue took the consumer of a mirror or source for a worker.
    V2 keeps_work_for_copies;
    /// The local retention was ordinary metadata.
    V2 has_tiering;
    /// A stream with sources stayed local.
    V3 tiers_streams_with_sources;
    /// The store had no subject spans.
    V4 has_subject_spans;
    /// A message with a TTL expired at the end of its slot.
    V6 expires_exactly;
    /// Only a tick removed expired messages, so they still decided a write.
    V6 expires_before_a_write;
    /// One command carried out a removal of any size, and dropped the subjects' history with their limit.
    V6 has_sweeps;
    /// A large purge or rollup took effect step by step, and a lower size limit waited for it.
    V7 purges_at_once;
    /// Purges and deletes were not logged.
    V7 logs_removals;
    /// Limits removed the messages that a trigger had not finished.
    V8 limits_wait_for_triggers;
    /// An erasure was refused, and a standby ignored those of its origin.
    V8 has_erasures;

    // Consumers.

    /// Filters that overlap were refused.
    V3 allows_overlapping_filters;
    /// The mark of a spanning consumer's part was ordinary metadata.
    V4 has_spanning_consumers;
    /// Each checkpoint rewrote a changed ledger, however large.
    V4 stores_progress_rows;
    /// A return was refused, and a restored consumer forgot its returned messages.
    V5 has_returns;
    /// A return left no receipt.
    V6 keeps_receipts;
    /// The reset of a trigger's consumer dropped its returned messages.
    V6 trigger_keeps_returns;
    /// A stream's defaults for its consumers were ordinary metadata.
    V6 has_consumer_defaults;
    /// Dead letters needed the consumer's own subject: they blocked an update without one, and a restore dropped them.
    V6 keeps_dead_without_a_subject;
    /// A consumer of an interest stream or a work queue could not ask for fewer replicas than its stream had.
    V8 allows_fewer_consumer_replicas;
    /// Only `levee.key` deferred messages, up to [`DEFERRED_MAX`], and any change of filters was accepted and kept them. A restore ignored lanes.
    V8 has_lanes;
    /// Triggers shared the default limit of 1000 consumers with all others.
    V8 counts_triggers_apart;

    // Mirrors and sources.

    /// A position had only the last fork of its history, and one that was handed over had neither history nor witness.
    V4 stores_whole_histories;
    /// A claim without messages had to advance the position.
    V4 takes_empty_claims;
    /// A source forgot the position that it gave up.
    V5 keeps_earlier_positions;
    /// A reader did not record the terms of its origin.
    V5 records_origin_terms;
    /// Each update searched the stream again for the sources that had never delivered.
    V6 searches_a_source_once;

    // Topics and transactions.

    /// The start of the log was not stored.
    V3 stores_log_start;
    /// The times that producers gave their records were not indexed.
    V3 indexes_record_times;
    /// A producer could not continue behind batches that a failover had lost.
    V4 allows_producer_gaps;
    /// Transactions were refused.
    V4 has_transactions;
    /// The steps in which the start of the log advances were not stored.
    V5 stores_log_start_steps;
    /// Retention and purges removed messages that an open transaction still hid.
    V5 holds_hidden_messages;
    /// Readers waited until the last record of an aborted transaction was removed.
    V5 reads_past_aborts;
    /// A producer whose epoch had ended a transaction could still write outside of one.
    V5 fences_ended_epochs;
    /// Open transactions had an eighth of the ranges.
    V5 has_more_ranges;
    /// A full stream refused a free run too.
    V5 has_free_runs;
    /// The sequences that were skipped at the end were not stored.
    V7 stores_last_used;
    /// A transaction counted the growth of the stream as its bytes, and not the size of its records.
    V7 counts_bytes_of_records;
    /// A stream with `levee.fsync=background` took transactions.
    V7 early_acks_exclude_transactions;

    // Sites.

    /// The key of a standby was ordinary metadata.
    V2 has_standbys;
    /// A standby ignored cuts, because its origin held the removals back.
    V3 has_cuts;
    /// A recovery began no history, and a standby dropped its origin's marks of one.
    V3 marks_rollbacks;
    /// Secure deletes did not reach a standby.
    V3 replicates_erasures;
    /// A standby ignored how far its origin had fired its schedules.
    V3 follows_schedule_marks;
    /// A standby did not learn the batches of producers from their records.
    V3 follows_producers;
    /// A promotion restored consumers as from an archive, without their identities, and dropped those that it could not restore.
    V3 promotes_every_consumer;
    /// A cut had neither a promotion point nor a state, so a promotion kept all that had arrived.
    V4 has_promotion_points;
    /// A stream recorded no home, no zero-loss mode, and not what a promotion had lost or left open.
    V4 records_succession;
    /// A standby learned neither the batches nor the last id of removed messages.
    V4 follows_removed_messages;
    /// A standby had no position in a mirrored stream but that in its own origin, and lost that when it became a mirror.
    V4 hands_over_mirror_positions;
    /// A staged stream that took the name of another was set aside, like any renamed one.
    V4 has_staged_restores;
    /// A standby that was set aside kept its own consumers.
    V4 parks_consumers_when_set_aside;
    /// A new history left the consumers of mirrors and sources running.
    V4 restarts_readers;
    /// Standbys had no leases.
    V5 has_leases;
    /// No terms were recorded.
    V5 has_terms;
    /// A promotion could be dated before the last message.
    V5 promotes_after_the_last_message;
    /// A promoted stream did not record what it had inherited.
    V5 records_inheritance;
    /// A promotion left no gap.
    V6 leaves_gaps;
    /// A standby's log began at its first message, even behind a gap.
    V6 starts_log_before_gaps;
    /// A standby took a lower size limit at once.
    V6 defers_lower_limits;
    /// A standby registered its own origin as a standby.
    V7 never_registers_its_origin;
    /// Only durable consumers moved to another site.
    V7 carries_lasting_consumers;
    /// The end of a promotion's gap followed from its epoch, and no fork recorded it. A standby's log began behind the leading
    /// gap of a restore.
    V8 records_gap_ends;
    /// A recovery left no gap.
    V8 recovers_with_gaps;
    /// A possible loss replaced the record of the one before.
    V8 keeps_earlier_losses;
    /// A standby ignored its origin's unfinished sweeps, so it showed the purged messages until their removals arrived.
    V8 carries_sweeps;
}

/// Migrates a stream whose level is about to rise to `to`.
pub(crate) fn migrate(stream: &mut SiteMut<'_>, to: FeatureLevel) {
    let from = stream.level;
    let begins = |rule: fn(FeatureLevel) -> bool| !rule(from) && rule(to);
    // Replicas may differ in what was not stored, so each such value starts from one that they share.
    if begins(Rules::stores_log_start) {
        stream.messages.log_start = LogStart::at(stream.messages.first);
    }
    if begins(Rules::indexes_record_times) {
        stream.messages.times.is_enabled = true;
    }
    if begins(Rules::stores_log_start_steps) {
        stream.messages.log_start.align_steps(stream.clock);
    }
    if begins(Rules::holds_hidden_messages) {
        stream.messages.transactions.holds.is_enabled = true;
    }
    if begins(Rules::has_leases) {
        stream.grant_leases();
    }
    if begins(Rules::stores_last_used) {
        stream.messages.derive_last_used();
    }
}

/// Migrates an assignment whose level is about to rise to `to`.
pub(crate) fn migrate_assignment(meta: &MetaMachine, stream: &mut StreamAssignment, to: FeatureLevel) {
    let begins_marks = !stream.level.marks_connector_buckets() && to.marks_connector_buckets();
    // Connectors never created partitions, which share one configuration. A restore must end with the one that it began with.
    let is_fixed = stream.partition().is_some() || stream.restoring;
    let lacks_mark =
        stream.config.description == CONNECTORS_DESCRIPTION && !stream.config.is_connector_bucket();
    if begins_marks && lacks_mark && !is_fixed {
        stream.config.set_connector_bucket(true);
        stream.revision += 1;
    }
    if !stream.level.has_default_replicas() && to.has_default_replicas() {
        stream.has_default_replicas = has_count_of_levee(meta, stream);
    }
}

/// Whether Levee created a stream for itself, and no bus asks for fewer than three replicas. A standby has the count of its rule.
fn has_count_of_levee(meta: &MetaMachine, stream: &StreamAssignment) -> bool {
    let config = &stream.config;
    let leaves_count = |bus: &String| {
        let bus = meta.resource(&stream.account, &["buses".to_owned(), bus.clone()]);
        let document = bus.and_then(|bus| serde_json::from_str::<serde_json::Value>(&bus.body).ok());
        document.is_some_and(|bus| bus["spec"]["replicas"].as_u64().is_none_or(|count| count >= 3))
    };
    let is_own = config.is_levees_own() || config.metadata.get(BUS_MARK).is_some_and(leaves_count);
    is_own && config.standby_of().is_none()
}

/// Whether a consumer may ask for fewer replicas than its stream has. It gets those of the stream anyway.
pub(crate) fn takes_fewer_replicas(stream: &StreamConfig, level: FeatureLevel) -> bool {
    level.allows_fewer_consumer_replicas() || stream.retention == RetentionPolicy::Limits
}

/// The configuration with the mark of the connectors' bucket exactly if this level takes the stream for one.
pub(crate) fn with_connector_mark(config: &StreamConfig, level: FeatureLevel) -> Cow<'_, StreamConfig> {
    let (mut config, is_described) = (Cow::Borrowed(config), config.description == CONNECTORS_DESCRIPTION);
    if !level.marks_connector_buckets() && config.is_connector_bucket() != is_described {
        config.to_mut().set_connector_bucket(is_described);
    }
    config
}

/// The kind of bucket for the rules of objects. `origin` is the configuration of a standby's origin, or else the stream's own.
pub(crate) fn bucket_kind(
    own: &StreamConfig,
    origin: Option<&StreamConfig>,
    level: FeatureLevel,
) -> Option<BucketKind> {
    if level.object_stores_have_subjects() { origin?.bucket_kind() } else { BucketKind::of_name(&own.name) }
}

/// Which partition a stream is, in a meta group of any level.
pub(crate) fn partition_of(stream: &StreamAssignment) -> Option<Partition<'_>> {
    stream.partition().filter(|_| stream.level.has_partitions())
}

/// Whether a consumer moves to another site with its stream.
pub(crate) fn is_carried(consumer: &ConsumerConfig, level: FeatureLevel) -> bool {
    if level.carries_lasting_consumers() { consumer.is_lasting() } else { consumer.is_durable() }
}

/// Fails if a stream with this configuration takes no transactions.
pub(crate) fn check_transactional(config: &StreamConfig, level: FeatureLevel) -> Result<(), ApiError> {
    if level.early_acks_exclude_transactions() {
        transaction::check(&with_connector_mark(config, level))
    } else {
        transaction::check_undoable(config)
    }
}

/// Refuses the options of a consumer that the level's release did not know. A restore or a promotion can bring them.
pub(crate) fn check_options(consumer: &ConsumerConfig, level: FeatureLevel) -> Result<(), ApiError> {
    let options = [
        ("levee.disconnect_grace", V5),
        ("levee.fair", V8),
        ("levee.keep_options", V5),
        ("levee.max_deliver", V6),
        ("levee.nak_delays", V6),
        ("levee.nak_uses_backoff", V5),
        ("levee.priority", V8),
    ];
    match options.into_iter().find(|(key, since)| level < *since && consumer.metadata.contains_key(*key)) {
        Some((key, since)) => Err(ApiError::feature_level_too_low(key, since, level)),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests;
