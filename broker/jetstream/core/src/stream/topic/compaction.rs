//! Compaction. The leader reads each message once, when it has become old enough, and proposes the removals.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::ops::ControlFlow;

use foldhash::fast::RandomState;
use levee_protocol::feed::Runs;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{Compaction, KeyRule, is_tombstone};

use crate::stream::index::shards::Shards;
use crate::stream::messages::{REMOVAL_CHUNK_BYTES, Removals};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::transactions::Hold;
use crate::stream::{MessageView, Outcome, ReadFailed, Reply, Scanned, StreamMachine};

/// The removals of one command. Each may cost a read while the stream is locked.
const REMOVALS_MAX: usize = 2048;
/// A new leader does not know which transaction has released a tombstone, and must not start its retention over.
const RELEASE_DELAY_MAX: Nanos = Nanos::from_secs(3600);

/// One leader's progress. It is rebuilt from the start of the stream, and must be dropped if a proposal fails.
#[derive(Debug)]
pub struct Compactor {
    policy: Compaction,
    key_rule: KeyRule,
    next: Seq,
    /// When the message at `next` was stored, if that is known.
    next_time: Timestamp,
    /// What the current step has read, including its failed attempts. Otherwise it would never end on uncached messages.
    step_bytes: u64,
    /// By the subject of its key, the message below `next` that was the newest when it was read.
    kept: Shards<(Box<[u8]>, u64)>,
    hasher: RandomState,
    /// The shards that the current eviction has yet to visit, one in each step. Nothing is read meanwhile.
    unswept: usize,
    /// How many keys were live when the others were last evicted.
    kept_live: usize,
    /// Those of them that are tombstones, with their times.
    tombstones: BTreeMap<u64, Timestamp>,
    /// The messages below `next` that have an [alias](Compaction::alias_of). They supersede each other only by their subjects, but
    /// a tombstone of the alias removes them, because its key would otherwise return when it expires.
    aliased: BTreeSet<(Box<[u8]>, u64)>,
    /// How many of them were live when the others were last evicted.
    aliased_live: usize,
    /// In the order in which they must be proposed.
    removals: Vec<u64>,
}

impl Compactor {
    /// A compactor that has read nothing.
    #[must_use]
    pub fn new(policy: Compaction) -> Self {
        let (key_rule, kept, kept_live, tombstones, aliased, aliased_live, removals) = Default::default();
        let (next, next_time) = (Seq::NONE, Timestamp::ZERO);
        Self {
            policy,
            key_rule,
            next,
            next_time,
            step_bytes: 0,
            kept,
            hasher: RandomState::default(),
            unswept: 0,
            kept_live,
            tombstones,
            aliased,
            aliased_live,
            removals,
        }
    }

    /// The settings that it was made for.
    #[must_use]
    pub fn policy(&self) -> &Compaction {
        &self.policy
    }

    /// Reads a little further, and returns the messages to remove. `None` if nothing is due. A step that fails can be repeated.
    pub fn step(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Option<Runs>, ReadFailed> {
        let key_rule = machine.config().map(KeyRule::of).unwrap_or_default();
        if key_rule != self.key_rule {
            *self = Self { key_rule, ..Self::new(self.policy.clone()) };
        }
        let Compaction { lag, tombstone_retention, .. } = &self.policy;
        let tombstone_age = Nanos(lag.0.saturating_add(tombstone_retention.0));
        if self.unswept == 0 && now.since(self.next_time) >= *lag {
            self.read(machine, view, now)?;
        }
        while self.removals.len() < REMOVALS_MAX
            && let Some(oldest) =
                self.tombstones.first_entry().filter(|oldest| now.since(*oldest.get()) >= tombstone_age)
            && !machine.messages.transactions.is_held(Hold::Brief, *oldest.key(), now)
            // Kafka never compacts its active segment, so readers count on getting the record before the end offset.
            && *oldest.key() < machine.log_end().min(machine.committed_seq()).0
        {
            self.removals.push(oldest.remove_entry().0);
        }
        let messages = &machine.messages;
        let live_max = self.kept_live.max(messages.subjects.len()).min(messages.count as usize);
        let was_sweeping = self.unswept > 0;
        if !was_sweeping && self.kept.len() > 2 * live_max {
            self.unswept = self.kept.shards().len();
        }
        if self.unswept > 0 {
            self.unswept -= 1;
            self.kept.retain_in(self.unswept, |(_, seq)| messages.is_live(*seq));
            self.kept_live = self.kept.len();
        }
        if self.aliased.len() > 2 * self.aliased_live {
            self.aliased.retain(|(_, seq)| messages.is_live(*seq));
            self.aliased_live = self.aliased.len();
        }
        let count = self.removals.len().min(REMOVALS_MAX);
        let has_read = std::mem::take(&mut self.step_bytes) > 0;
        let has_moved = has_read || count > 0 || was_sweeping || self.unswept > 0;
        Ok(has_moved.then(|| self.removals.drain(..count).map(|seq| (seq, seq)).collect()))
    }

    fn read(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<(), ReadFailed> {
        let mut buffer = Vec::new();
        let stable = machine.committed_seq();
        // Readers may have got a tombstone only when the last transaction ended, so its retention counts from then.
        let released = machine.last_commit().max(machine.messages.transactions.holds.released_at);
        let released = released.plus(Nanos(-self.policy.lag.0));
        let visible = machine.visible_with_expired();
        visible.scan(self.next, stable, view, |Scanned { seq, timestamp, bytes, record }| {
            self.next_time = timestamp;
            if now.since(timestamp) < self.policy.lag
                || self.step_bytes >= REMOVAL_CHUNK_BYTES
                || self.removals.len() >= REMOVALS_MAX
            {
                return ControlFlow::Break(());
            }
            self.next = seq.next();
            self.step_bytes += bytes as u64;
            let Some(record) = record else { return ControlFlow::Continue(()) };
            let alias = self.policy.alias_of(&self.key_rule, &record, &mut buffer);
            let has_alias = alias.is_some();
            self.aliased.extend(alias.map(|alias| (alias.into(), seq.0)));
            let Some(key) = self.policy.key_of(&record, &mut buffer) else {
                return ControlFlow::Continue(());
            };
            let is_tombstone = is_tombstone(&record);
            if is_tombstone && !has_alias {
                let of_key = (Box::from(key), 0)..(Box::from(key), seq.0);
                self.removals.extend(self.aliased.extract_if(of_key, |_| true).map(|(_, older)| older));
            }
            let hash = self.hasher.hash_one(key);
            if let Some((_, older)) = self.kept.remove(hash, |(other, _)| **other == *key) {
                self.tombstones.remove(&older);
                self.removals.push(older);
            }
            if key == record.subject
                && machine
                    .messages
                    .subjects
                    .get(key)
                    .is_some_and(|entry| entry.last > seq.0 && entry.last <= stable.0)
            {
                self.removals.push(seq.0);
            } else {
                self.kept
                    .insert_unique(hash, (key.into(), seq.0), |(other, _)| self.hasher.hash_one(&**other));
                let since = released.min(record.timestamp.plus(RELEASE_DELAY_MAX)).max(record.timestamp);
                self.tombstones.extend(is_tombstone.then_some((seq.0, since)));
            }
            ControlFlow::Continue(())
        })
    }
}

impl StreamMachine {
    pub(in crate::stream) fn compact(
        &mut self,
        settings: &Settings,
        runs: &Runs,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        // An update may have overtaken the proposal.
        if settings.is_frozen || !matches!(Compaction::of(&settings.config), Ok(Some(_))) {
            return Ok(Outcome::reply(Reply::None));
        }
        let (reads, mut removals) = (Reads::stored_only(view), Removals::default());
        for run in runs.iter() {
            self.messages.remove_run(run, &mut |_, _| true, &reads, &mut removals)?;
        }
        self.messages.resolve_bounds(&reads)?;
        Ok(Outcome::removed(removals, Reply::Deleted))
    }
}
