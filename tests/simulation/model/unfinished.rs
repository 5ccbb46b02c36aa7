//! Removals that take several entries (broker/design/streams.md). The model decides which messages must go, and the stream
//! only when: each `leaves_to_` method is one allowance, and there are no others.
//!
//! Until its step, a message is live in every respect. It is delivered and copied, it counts toward the limits, and a consumer
//! that needs it again keeps it from the sweep of a release.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use levee_broker_core::stream::StreamMachine;
use levee_broker_core::threshold;
use levee_protocol::api::{DiscardPolicy, StreamConfig};
use levee_protocol::command::entry::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use super::{Model, Purge, Totals, limit};
use crate::deliveries::Expiry;

/// The stream after the entry that the model is about to apply.
pub(crate) struct Applied<'a> {
    pub(super) index: u64,
    machine: &'a StreamMachine,
    expiry: Expiry,
    before: Totals,
    /// Whether the entry has removed as many messages as one should.
    is_chunk_full: bool,
}

impl Applied<'_> {
    pub(super) fn clock(&self) -> Timestamp {
        self.machine.clock()
    }

    /// A subject may exceed its limit until the sweep for that limit ends.
    pub(super) fn leaves_to_subject_limit(&self, seq: u64) -> bool {
        self.machine.is_adopting() && self.has(seq)
    }

    fn has(&self, seq: u64) -> bool {
        self.machine.is_live(Seq(seq))
    }

    pub(super) fn has_sweep_of(&self, index: u64) -> bool {
        self.machine.swept_by(index).is_none()
    }
}

/// The part of an entry in which limits are enforced. Its sweep may end in between.
#[derive(Clone, Copy)]
pub(super) enum Phase {
    BeforeStep,
    AfterStep,
}

/// What earlier entries have left to later ones.
#[derive(Default)]
pub(super) struct Unfinished {
    /// The sweeps of purges and releases, oldest first.
    sweeps: VecDeque<Sweep>,
    /// The messages that rollups have replaced.
    replaced: BTreeSet<u64>,
    is_rolling_up: bool,
    pub(super) is_adopting: bool,
    /// How many messages each purge has removed, by its log index, once it has ended.
    purged: BTreeMap<u64, u64>,
    events: Vec<&'static str>,
}

impl Unfinished {
    pub(super) fn suspends_size_limits(&self) -> bool {
        self.is_rolling_up || self.is_adopting
    }

    pub(super) fn is_releasing(&self, seq: u64) -> bool {
        self.sweeps.iter().any(|sweep| sweep.purge.is_none() && sweep.doomed.contains(&seq))
    }
}

struct Sweep {
    index: u64,
    /// `None` for messages that a consumer has released.
    purge: Option<Purge>,
    /// The only messages that it may remove.
    doomed: BTreeSet<u64>,
}

impl Model {
    /// Prepares to apply the entry at `index`, which `machine` has just applied.
    pub(crate) fn observe<'a>(&self, index: u64, machine: &'a StreamMachine, expiry: Expiry) -> Applied<'a> {
        let (before, after) = (self.totals(), machine.state());
        let removed = (before.messages + after.last_seq.0).saturating_sub(before.last + after.messages);
        Applied { index, machine, expiry, before, is_chunk_full: removed >= threshold::removal_chunk() }
    }

    /// Whether a purge after `index` has ended with this count.
    pub(crate) fn has_purged(&self, index: u64, count: u64) -> bool {
        self.unfinished.purged.range(index + 1..).any(|(_, purged)| *purged == count)
    }

    /// What has happened since the last call, for the run's summary.
    pub(crate) fn take_events(&mut self) -> Vec<&'static str> {
        std::mem::take(&mut self.unfinished.events)
    }

    /// Expiry and eviction may stop once the entry has removed a chunk.
    pub(super) fn leaves_to_next_chunk(&mut self, seq: u64, applied: &Applied<'_>) -> bool {
        let is_left = applied.is_chunk_full && applied.has(seq);
        self.unfinished.events.extend(is_left.then_some("removals in chunks"));
        is_left
    }

    /// The messages that a subject's rollup replaces may stay while a rollup has a sweep.
    pub(super) fn leaves_to_rollup(&mut self, seq: u64, applied: &Applied<'_>) -> bool {
        let is_left = applied.machine.is_rolling_up() && applied.has(seq);
        self.unfinished.replaced.extend(is_left.then_some(seq));
        is_left
    }

    /// The messages that an entry releases may stay if it has begun a sweep.
    pub(super) fn leaves_to_release(&mut self, seq: u64, applied: &Applied<'_>) -> bool {
        let is_left = applied.has_sweep_of(applied.index) && applied.has(seq);
        if is_left {
            self.release_of(applied.index).doomed.insert(seq);
        }
        is_left
    }

    fn release_of(&mut self, index: u64) -> &mut Sweep {
        let sweeps = &mut self.unfinished.sweeps;
        if sweeps.back().is_none_or(|sweep| sweep.index != index) {
            sweeps.push_back(Sweep { index, purge: None, doomed: BTreeSet::new() });
        }
        sweeps.back_mut().expect("it was just added")
    }

    /// The messages that a purge removes at its own entry: all, or none if it has begun a sweep.
    pub(super) fn purge_now(&mut self, purge: Purge, applied: &Applied<'_>) -> Vec<u64> {
        let Unfinished { sweeps, replaced, purged, events, .. } = &mut self.unfinished;
        if !applied.has_sweep_of(applied.index) {
            let gone = purge.of(self.live.iter());
            purged.insert(applied.index, gone.len() as u64);
            return gone;
        }
        // What earlier sweeps are sure to remove must not take the place of a message to keep.
        let goes = |seq| {
            replaced.contains(seq)
                || sweeps.iter().any(|sweep| sweep.purge.is_some() && sweep.doomed.contains(seq))
        };
        let mut doomed: BTreeSet<u64> =
            purge.of(self.live.iter().filter(|(seq, _)| !goes(*seq))).into_iter().collect();
        doomed.extend(purge.of(self.live.iter()).into_iter().filter(|_| purge.keep == 0));
        events.push("sweeps of purges");
        sweeps.push_back(Sweep { index: applied.index, purge: Some(purge), doomed });
        Vec::new()
    }

    /// Whether an update must wait, because its limits would evict messages for room that a sweep is about to make.
    pub(super) fn postpones(&self, config: &StreamConfig) -> bool {
        let Some(old) = &self.config else { return false };
        let is_lower = |new, old| limit(new).unwrap_or(u64::MAX) < limit(old).unwrap_or(u64::MAX);
        (self.unfinished.is_rolling_up || !self.unfinished.sweeps.is_empty())
            && config.discard == DiscardPolicy::Old
            && (is_lower(config.max_msgs, old.max_msgs) || is_lower(config.max_bytes, old.max_bytes))
    }

    /// `max_msgs` and `max_bytes`, unless they must evict nothing: during the sweep of a rollup or for a limit per subject, and
    /// during any other if they were exceeded before the entry.
    pub(super) fn size_limits(
        &self,
        config: &StreamConfig,
        applied: &Applied<'_>,
        phase: Phase,
    ) -> (Option<u64>, Option<u64>) {
        let are_suspended = match phase {
            Phase::BeforeStep => self.unfinished.suspends_size_limits(),
            Phase::AfterStep => applied.machine.is_rolling_up() || applied.machine.is_adopting(),
        };
        let in_effect = |max, before| {
            limit(max).filter(|max| !are_suspended && (before <= *max || self.unfinished.sweeps.is_empty()))
        };
        (
            in_effect(config.max_msgs, applied.before.messages),
            in_effect(config.max_bytes, applied.before.bytes),
        )
    }

    /// Removes what the stream's sweeps have removed, as far as they may. A sweep that has ended must have left nothing.
    pub(super) fn follow_step(&mut self, applied: &Applied<'_>) -> Result<(), String> {
        let gone = self.live.keys().copied().filter(|seq| !applied.has(*seq));
        let swept: Vec<u64> = gone.filter(|seq| self.may_sweep(*seq, applied)).collect();
        for seq in swept {
            self.remove(seq);
        }
        if self.unfinished.is_adopting {
            self.enforce_subjects(applied);
        }
        while self.unfinished.sweeps.front().is_some_and(|sweep| !applied.has_sweep_of(sweep.index)) {
            let sweep = self.unfinished.sweeps.pop_front().expect("there is one");
            self.end_sweep(&sweep, applied)?;
        }
        Ok(())
    }

    fn may_sweep(&self, seq: u64, applied: &Applied<'_>) -> bool {
        let may_remove = |sweep: &Sweep| match sweep.purge {
            Some(_) => sweep.doomed.contains(&seq),
            None => (sweep.doomed.contains(&seq) && !self.is_needed(seq)) || self.is_skipped(seq, applied),
        };
        self.unfinished.replaced.contains(&seq) || self.unfinished.sweeps.iter().any(may_remove)
    }

    /// See [`Self::follow_expired`].
    fn is_skipped(&self, seq: u64, applied: &Applied<'_>) -> bool {
        applied.expiry.covers(&self.ever[&seq])
    }

    fn end_sweep(
        &mut self,
        Sweep { index, purge, doomed }: &Sweep,
        applied: &Applied<'_>,
    ) -> Result<(), String> {
        let left = match purge {
            Some(purge) => purge.of(self.live.iter()).first().copied(),
            None => doomed.iter().copied().find(|seq| {
                let is_released_again = self.unfinished.sweeps.iter().any(|later| later.doomed.contains(seq));
                applied.has(*seq)
                    && !is_released_again
                    && !self.is_needed(*seq)
                    && !self.is_skipped(*seq, applied)
            }),
        };
        if let Some(seq) = left {
            return Err(format!("the sweep of entry {index} has ended, and the model has {seq} left for it"));
        }
        if let (Some(_), Some(count)) = (purge, applied.machine.swept_by(*index)) {
            if count > doomed.len() as u64 {
                return Err(format!(
                    "the purge of entry {index} counts {count}, and the model has {doomed:?}"
                ));
            }
            self.unfinished.purged.insert(*index, count);
        }
        Ok(())
    }

    /// Records the sweeps that an entry has begun.
    pub(super) fn end_entry(&mut self, command: &StreamCommand, applied: &Applied<'_>) -> Result<(), String> {
        let releases = !matches!(
            command,
            StreamCommand::Publish(_) | StreamCommand::Configure { .. } | StreamCommand::Purge { .. }
        );
        if releases && applied.has_sweep_of(applied.index) {
            self.release_of(applied.index);
            self.unfinished.events.push("sweeps of released messages");
        }
        let Unfinished { replaced, is_rolling_up, is_adopting, events, .. } = &mut self.unfinished;
        let mut follow = |was: &mut bool, is, event| {
            let has_begun = !std::mem::replace(was, is) && is;
            events.extend(has_begun.then_some(event));
        };
        follow(is_rolling_up, applied.machine.is_rolling_up(), "sweeps of rollups");
        follow(is_adopting, applied.machine.is_adopting(), "sweeps for a limit per subject");
        replaced.retain(|seq| self.live.contains_key(seq));
        match replaced.first() {
            Some(seq) if !*is_rolling_up => {
                Err(format!("the rollups have ended, and the model has {seq} left for them"))
            }
            _ => Ok(()),
        }
    }
}
