//! How a standby and a backup get each part of a stream's state.
//!
//! [`StreamMachine::carried`] names every field, so a new one does not compile until it has its place there.

use std::ops::RangeInclusive;

use levee_protocol::api::schedule::ScheduleMark;
use levee_protocol::feed::RemovedId;

use crate::stream::StreamMachine;
use crate::stream::erasures::Erasures;
use crate::stream::messages::Messages;
use crate::stream::mirror::Sources;
use crate::stream::publish::dedup::DuplicateWindow;
use crate::stream::removal_log::RecentRemovals;
use crate::stream::topic::Producers;

/// The state that outlives its messages, and so can not be rebuilt from them. Feeds and backups both send it.
pub(crate) struct Carried<'a> {
    window: &'a DuplicateWindow,
    producers: &'a Producers,
    pub(crate) sources: &'a Sources,
    pub(crate) last_msg_id: &'a str,
    pub(super) schedule_mark: Option<ScheduleMark>,
    pub(crate) erasures: &'a Erasures,
    /// Only backups get it.
    pub(super) recent_removals: &'a RecentRemovals,
}

impl StreamMachine {
    /// The state that a copy must be sent besides the configuration, the messages and the consumers.
    pub(crate) fn carried(&self) -> Carried<'_> {
        // Never add `..` to these patterns.
        let Self {
            window,
            producers,
            sources,
            last_msg_id,
            messages,
            site,
            erasures,
            recent_removals,
            // Sent as the configuration and the lineage.
            settings: _,
            created: _,
            // Durable consumers are sent as documents (`site/consumers.rs`).
            consumers: _,
            // Rebuilt at the promotion from the live messages, and for schedules from the origin's mark.
            expiries: _,
            schedules: _,
            has_foreign_subjects: _,
            // A standby records its own as it stores the descriptions. No upload outlasts a restore.
            replacements: _,
            // A standby keeps an expired message until its marker follows, so a promotion writes the marker itself. A backup
            // that is taken between the two lacks that marker.
            pending_markers: _,
            // Not sent, because it names the Raft groups of this site. Zero-loss mode covers the copies instead.
            unconfirmed_copies: _,
            // Each copy has its own.
            level: _,
            revision: _,
            clock: _,
            ticked: _,
            restoring: _,
            restored_to: _,
            possible_loss: _,
            earlier_losses: _,
            // Not replicated.
            losses: _,
            left_some_due: _,
            dirty: _,
            dirty_level: _,
        } = self;
        let Messages {
            // Sent as the live messages, the gaps between them, and removals.
            first: _,
            last: _,
            deleted: _,
            // The open ones are sent with each cut (`site/transactions.rs`). The ended ones only refuse this site's late batches.
            transactions: _,
            // Sent with each cut as their rules (`retention/sweep/copies.rs`), and their steps as removals.
            sweeps: _,
            // Derived from the consumers. A promotion or a restore finds the surplus of subjects and the overdue messages again.
            triggers: _,
            overdue: _,
            // Derived from the live messages.
            count: _,
            bytes: _,
            first_time: _,
            last_time: _,
            last_used: _,
            log_start: _,
            times: _,
            subjects: _,
            exempt: _,
            aged: _,
            aged_time: _,
            // Derived from the configuration.
            storage: _,
            keep_history: _,
            leaves_markers: _,
            // Each copy has its own.
            tier: _,
            // Not replicated.
            bloom_filters: _,
            departures: _,
            purged: _,
            count_before: _,
            bytes_before: _,
            first_time_unknown: _,
            last_unknown: _,
        } = messages;
        site.list_carried();
        Carried {
            window,
            producers,
            sources,
            last_msg_id,
            schedule_mark: self.schedule_mark(),
            erasures,
            recent_removals,
        }
    }
}

impl Carried<'_> {
    /// What a copy must know of the sequences in a range whose messages it does not get, in order. For the others, it reads the
    /// headers.
    pub(crate) fn removed_ids(
        &self,
        range: RangeInclusive<u64>,
        gets_message: impl Fn(u64) -> bool,
        with_batches: bool,
    ) -> Vec<RemovedId> {
        let ids = self.window.entries_from(*range.start()).take_while(|id| range.contains(&id.seq));
        let mut removed: Vec<RemovedId> = ids.filter(|id| !gets_message(id.seq)).collect();
        if with_batches {
            // A producer's records have no message ids, so no sequence is listed twice.
            let batches =
                self.producers.batches().filter(|(seq, _)| range.contains(seq) && !gets_message(*seq));
            removed.extend(batches.map(|(seq, batch)| RemovedId {
                seq,
                batch: Some(batch),
                ..RemovedId::default()
            }));
            removed.sort_by_key(|id| id.seq);
        }
        removed
    }
}
