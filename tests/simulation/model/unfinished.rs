//! Releases, lowered limits and expiry take several entries (broker/design/streams.md). The model decides which messages must go, and the stream
//! only when: each `leaves_to_` method is one allowance, and there are no others.
//!
//! Until its step, such a message is live in every respect. It is delivered, and a consumer that needs it again keeps it from the
//! sweep of a release.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use levee_broker_core::stream::StreamMachine;
use levee_broker_core::threshold;
use levee_protocol::api::StreamConfig;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use super::{Model, Totals, limit};
use crate::deliveries::Expiry;

/// The stream after the entry that the model is about to apply.
pub(crate) struct Applied<'a> {
    pub(super) index: u64,
    pub(super) machine: &'a StreamMachine,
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

    pub(super) fn has(&self, seq: u64) -> bool {
        self.machine.stored().contains(Seq(seq))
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
    /// The sweeps of releases, oldest first.
    sweeps: VecDeque<Sweep>,
    is_adopting: bool,
    pub(super) events: Vec<&'static str>,
}

impl Unfinished {
    /// Whether the size limits and TTLs wait.
    pub(super) fn suspends_limits(&self) -> bool {
        self.is_adopting || !self.sweeps.is_empty()
    }

    pub(super) fn is_releasing(&self, seq: u64) -> bool {
        self.sweeps.iter().any(|sweep| sweep.doomed.contains(&seq))
    }
}

struct Sweep {
    index: u64,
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

    /// The excess over a lowered size limit may stay until the stream has removed its purged messages.
    pub(super) fn leaves_to_purge(&self, seq: u64, config: &StreamConfig, applied: &Applied<'_>) -> bool {
        let was_exceeded = |max, before| limit(max).is_some_and(|max| before > max);
        (was_exceeded(config.max_msgs, applied.before.messages)
            || was_exceeded(config.max_bytes, applied.before.bytes))
            && (self.purged.has_sweeps || applied.machine.counts_purged())
            && applied.has(seq)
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
            sweeps.push_back(Sweep { index, doomed: BTreeSet::new() });
        }
        sweeps.back_mut().expect("it was just added")
    }

    /// The newest of these ascending messages that a purge does not keep. Those that a sweep will remove do not count as kept.
    pub(super) fn newest_unkept(&self, seqs: &[u64], keep: u64, applied: &Applied<'_>) -> Option<u64> {
        let per_subject = self.config.as_ref().and_then(|config| limit(config.max_msgs_per_subject));
        let mut kept = BTreeMap::new();
        let mut staying = seqs.iter().rev().copied().filter(|seq| {
            let is_released = if self.is_skipped(*seq, applied) {
                // Only the stream knows whether its consumers have passed an expired message.
                let subject = &self.live[seq].subject;
                applied.machine.awaits_sweep(Seq(*seq), subject)
                    && !applied.machine.stored().is_purged(Seq(*seq), subject)
            } else {
                self.unfinished.is_releasing(*seq) && !self.is_needed(*seq)
            };
            let count = kept.entry(&self.live[seq].subject).or_insert(0);
            *count += u64::from(!is_released);
            !is_released && per_subject.is_none_or(|max| *count <= max)
        });
        staying.nth(usize::try_from(keep).ok()?)
    }

    /// `max_msgs` and `max_bytes`, unless they must evict nothing because of a release or a limit per subject.
    pub(super) fn size_limits(
        &self,
        config: &StreamConfig,
        applied: &Applied<'_>,
        phase: Phase,
    ) -> (Option<u64>, Option<u64>) {
        let are_suspended = match phase {
            Phase::BeforeStep => self.unfinished.suspends_limits(),
            Phase::AfterStep => applied.machine.suspends_size_limits(),
        };
        if are_suspended { (None, None) } else { (limit(config.max_msgs), limit(config.max_bytes)) }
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
        let may_remove = |sweep: &Sweep| {
            (sweep.doomed.contains(&seq) && !self.is_needed(seq)) || self.is_skipped(seq, applied)
        };
        self.unfinished.sweeps.iter().any(may_remove)
    }

    /// See [`Self::follow_expired`].
    fn is_skipped(&self, seq: u64, applied: &Applied<'_>) -> bool {
        applied.expiry.covers(&self.ever[&seq])
    }

    fn end_sweep(&self, Sweep { index, doomed }: &Sweep, applied: &Applied<'_>) -> Result<(), String> {
        let left = doomed.iter().copied().find(|seq| {
            self.live.contains_key(seq)
                && applied.has(*seq)
                && !self.unfinished.is_releasing(*seq)
                && !self.is_needed(*seq)
                && !self.is_skipped(*seq, applied)
        });
        left.map_or(Ok(()), |seq| {
            Err(format!("the sweep of entry {index} has ended, and the model has {seq} left for it"))
        })
    }

    /// Records the sweeps that an entry has begun.
    pub(super) fn end_entry(&mut self, command: &StreamCommand, applied: &Applied<'_>) {
        match command {
            _ if !applied.has_sweep_of(applied.index) => {}
            StreamCommand::Purge { .. } => {}
            StreamCommand::Publish(_) => self.unfinished.events.push("sweeps of rollups"),
            StreamCommand::Configure { .. } => self.unfinished.events.push("sweeps for a limit per subject"),
            _ => {
                self.release_of(applied.index);
                self.unfinished.events.push("sweeps of released messages");
            }
        }
        self.unfinished.is_adopting = applied.machine.is_adopting();
    }
}
