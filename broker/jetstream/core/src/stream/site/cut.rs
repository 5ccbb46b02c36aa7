//! The removals that a standby defers until it has the messages that caused them.
//!
//! An origin removes a key's old value when it stores the new one. The standby learns of the removal first, so it only marks
//! the old value, and removes it when it reaches the [`Cut`], or earlier if a message that it has stored replaces that value.
//! The second rule bounds the extra space while the origin stays ahead. Only messages up to the promotion point replace others,
//! so that a promotion can return to that point.

use std::collections::BTreeMap;

use levee_protocol::api::{PublishIntent, RetentionPolicy, Rollup};
use levee_protocol::feed::{Cut, CutState, Sweep, TransactionTable};
use levee_protocol::ids::Seq;
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::effects::{Effect, Effects};
use super::point::Reach;
use super::role::{Standby, UnreachedCut};
use super::{Site, SiteMut};
use crate::old_rules::Rules;
use crate::rows::RowKind;
use crate::stream::index::deleted::DeletedSet;
use crate::stream::messages::{Messages, Removals};
use crate::stream::reads::Reads;
use crate::stream::retention::is_wanted;
use crate::stream::retention::limits::Limits;
use crate::stream::state::Settings;
use crate::stream::{ReadFailed, SEQ_MAX};

/// Field names are persisted.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct PendingCut {
    pub(super) seq: u64,
    /// The sequence before the first gap since the last cut. The message that stands in for a gap may not have arrived.
    pub(super) confirmed_seq: u64,
    /// The removal of all messages below this sequence is deferred too.
    below: u64,
    /// The promotion point. `None` if the standby left its last cut below feature level 4, and so can not return to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) point: Option<u64>,
    /// The origin had keys at the last cut, so a gap may be a replaced value even if it has none now. Feature level 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) had_keys: bool,
    /// Takes effect at the cut. Feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state: Option<CutState>,
    /// Likewise. Feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transactions: Option<TransactionTable>,
    /// Likewise. Feature level 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sweeps: Vec<Sweep>,
}

/// The sequences whose removal is deferred.
#[derive(Debug)]
pub(super) struct Deferred(pub(super) DeletedSet);

impl Default for Deferred {
    fn default() -> Self {
        Self(DeletedSet::of_kind(RowKind::DeferredRemoval))
    }
}

impl Deferred {
    fn insert(&mut self, first: u64, last: u64) {
        let new: Vec<(u64, u64)> = self.0.runs_outside(first, last).collect();
        for (first, last) in new {
            self.0.insert_run(first, last);
        }
    }

    pub(super) fn take(&mut self) -> Vec<(u64, u64)> {
        let runs = self.0.runs(0, SEQ_MAX).collect();
        self.0.remove_range(0, SEQ_MAX);
        runs
    }
}

impl Standby {
    /// Takes out the pending cut, and moves it on to `new`. If none is pending, the standby leaves a cut at `before`.
    fn next_cut(&mut self, new: Option<&Cut>, before: u64, point: Option<u64>) -> PendingCut {
        let first = || PendingCut { confirmed_seq: before, point, ..PendingCut::default() };
        let mut cut = self.cut.take().unwrap_or_else(first);
        let Some(new) = new else { return cut };
        if new.origin_removed > self.origin_removed.unwrap_or(0) {
            self.origin_removed = Some(new.origin_removed);
        }
        (cut.seq, cut.below) = (new.seq, cut.below.max(new.removals.below));
        let earlier = cut.state.take().unwrap_or_default();
        cut.state = new.state.as_ref().map(|next| earlier.followed_by(next));
        cut.transactions = new.transactions.as_ref().map(|next| next.after(cut.transactions.as_ref()));
        cut
    }
}

impl Site<'_> {
    /// Up to this sequence the stream has each message, or the one that replaced it, and a promotion keeps them.
    pub(crate) fn confirmed_seq(self) -> u64 {
        self.state.cut().map_or(u64::MAX, |cut| cut.confirmed_seq).min(self.promotion_point())
    }

    /// Whether this standby has its positions in the sources from its origin. Otherwise a promotion finds them in the messages.
    pub(in crate::stream) fn has_cut_state(self) -> bool {
        self.state.standby().is_some_and(|standby| standby.has_cut_state)
    }

    fn confirm_until_gap(self, cut: &mut PendingCut, before: u64) {
        let last = self.messages.last;
        if cut.confirmed_seq != before || last == before {
            return;
        }
        let first_run =
            self.messages.live_runs(before + 1, last).next().filter(|(first, _)| *first == before + 1);
        let end = first_run.map_or(before, |(_, end)| end);
        let confirms = if cut.point.is_some() {
            self.reach().towards(cut) != Reach::LastCut
        } else {
            self.confirms_without_point(end)
        };
        if confirms {
            cut.confirmed_seq = end;
        }
    }
}

impl SiteMut<'_> {
    /// Takes a new cut, if any, and applies the pending one if it is reached. The command has stored the messages after
    /// `before`.
    pub(in crate::stream) fn follow_cut(
        &mut self,
        new: Option<&Cut>,
        before: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Effects, ReadFailed> {
        let mut effects = Effects::default();
        let new = new.and_then(|new| self.read().known_of_cut(new));
        let (new, last, point) =
            (new.as_deref(), self.messages.last, self.level.has_promotion_points().then_some(before));
        if new.is_none() && self.state.cut().is_none() {
            return Ok(effects);
        }
        let Some(standby) = self.state.edit_standby() else { return Ok(effects) };
        let mut cut = standby.next_cut(new, before, point);
        let has_sweeps = self.level.carries_sweeps();
        if let Some(new) = new.filter(|_| has_sweeps) {
            cut.sweeps.clone_from(&new.sweeps);
        }
        let runs = new.into_iter().flat_map(|new| new.removals.runs.iter());
        if last < cut.seq {
            for (first, end) in runs.take_while(|(first, _)| *first <= last) {
                if let Some(first) = self.messages.next_live(first).filter(|first| *first <= end) {
                    standby.deferred.insert(first, end.min(last));
                }
            }
            self.read().confirm_until_gap(&mut cut, before);
            if let Some(new) = new {
                self.remove_out_of_reach(&cut, new, reads, removals)?;
            }
            self.state.edit_standby().expect("removals do not change the role").cut = Some(cut);
        } else {
            let deferred = standby.deferred.take();
            self.remove_all(cut.below, deferred.into_iter(), reads, removals)?;
            self.remove_all(0, runs, reads, removals)?;
            if has_sweeps {
                self.messages.sweeps.follow(&cut.sweeps, last);
            }
            if self.level.has_promotion_points() {
                self.take_cut_state(cut, &mut effects);
            }
        }
        self.remove_all(0, new.into_iter().flat_map(|new| new.acked.iter()), reads, removals)?;
        Ok(effects)
    }

    /// Carries out the removals among the messages that the promotion point can not reach before the cut. No state needs
    /// those, and this bounds their space.
    fn remove_out_of_reach(
        &mut self,
        cut: &PendingCut,
        new: &Cut,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let Some(point) = cut.point.filter(|_| self.read().reach().towards(cut) != Reach::LastMessage) else {
            return Ok(());
        };
        let from = point.max(cut.confirmed_seq) + 1;
        let runs =
            std::iter::once((from, new.removals.below.saturating_sub(1))).chain(new.removals.runs.iter());
        let runs = runs.map(|(first, last)| (first.max(from), last)).filter(|(first, last)| first <= last);
        self.remove_all(0, runs, reads, removals)
    }

    fn take_cut_state(&mut self, cut: PendingCut, effects: &mut Effects) {
        if cut.transactions.is_some() || self.messages.transactions.version > 0 {
            self.take_transactions(&cut.transactions.unwrap_or_default());
        }
        let has_state = cut.state.is_some();
        match cut.state {
            Some(CutState { sources, last_msg_id }) => {
                effects.extend(sources.into_iter().map(Effect::SetSourcePosition));
                // Plain appends may have followed the cut in the same block.
                if cut.seq == self.messages.last {
                    effects.push(Effect::SetLastMsgId(last_msg_id));
                }
            }
            // The origin's new leader runs an earlier release, so the positions would become stale.
            None if self.read().has_cut_state() => effects.push(Effect::ForgetSourcePositions),
            None => {}
        }
        if let Some(standby) = self.state.edit_standby() {
            (standby.has_caught_up, standby.has_cut_state) = (true, has_state);
        }
    }

    /// Carries out the deferred removals that the origin's limits and rollups explain up to the promotion point, which has
    /// [moved](Self::advance_point) into a block. The block's first message has the sequence `first_seq`.
    pub(in crate::stream) fn remove_replaced(
        &mut self,
        block: &Block,
        first_seq: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let Some(Standby { cut: Some(cut), origin_config: Some(origin), deferred, .. }) =
            self.state.standby()
        else {
            return Ok(());
        };
        let point = self.read().promotion_point();
        let may_make_room = point == self.messages.last || self.read().reach() == Reach::LastMessage;
        let (limits, messages, now) = (Limits::of(origin), &mut *self.messages, self.clock);
        let is_deferred = |seq: u64| seq < cut.below || deferred.0.contains(seq);
        let may_roll_up = origin.allow_rollup_hdrs && !origin.deny_purge;
        let has_wildcards = may_roll_up && self.level.rolls_up_wildcards();
        let is_keyed = may_roll_up || limits.per_subject.is_some();
        let stored =
            (first_seq..=messages.last).zip(1..block.count()).filter(|_| is_keyed && first_seq <= point);
        // Messages beyond the point replace nothing yet.
        let mut late: BTreeMap<&[u8], u64> = BTreeMap::new();
        for (_, position) in stored.clone().filter(|(seq, _)| *seq > point && messages.is_live(*seq)) {
            *late.entry(block.record(position).subject).or_default() += 1;
        }
        let mut rolled_up = 0;
        for (seq, position) in stored.take_while(|(seq, _)| *seq <= point) {
            let record = block.record(position);
            let Some(subject) = messages.subjects.position(record.subject) else { continue };
            let rollup = PublishIntent::parse(record.header).ok().and_then(|intent| intent.rollup);
            let rollup = rollup.filter(|_| may_roll_up);
            if matches!(rollup, Some(Rollup::All)) {
                rolled_up = seq;
            }
            let rolls_up = matches!(rollup, Some(Rollup::Subject));
            let wildcard = Rollup::wildcard(record.subject, record.header).filter(|_| has_wildcards);
            // The origin has yet to remove a part of what a large rollup replaces.
            let rule = if wildcard.is_some() { Sweep::PURGE } else { Sweep::ROLLUP };
            let is_own = |sweep: &&Sweep| rolls_up && sweep.rule == rule && sweep.subject == record.subject;
            if let Some(sweep) = cut.sweeps.iter().rfind(is_own) {
                messages.sweeps.follow_rollup(sweep, seq - 1);
            }
            let kept = if rolls_up { 1 } else { limits.per_subject.unwrap_or(u64::MAX) };
            let kept = kept.saturating_add(late.get(record.subject).copied().unwrap_or(0));
            let others: Vec<u32> = wildcard
                .iter()
                .flat_map(|filter| messages.subjects.matching_below(filter, seq))
                .filter_map(|entry| messages.subjects.position(entry.subject()))
                .filter(|other| *other != subject)
                .collect();
            for (subject, kept) in others.into_iter().map(|other| (other, 0)).chain([(subject, kept)]) {
                for _ in kept..messages.subjects.at(subject).count {
                    let oldest = messages.oldest_of(subject, reads)?;
                    if oldest.seq >= seq || !is_deferred(oldest.seq) {
                        break;
                    }
                    messages.remove_indexed(subject, oldest, removals);
                }
            }
        }
        // A key's old value may be the oldest message while another made room at the origin. So with keys, the stream's limits
        // only bound the space.
        let bounds = if is_keyed { limits.doubled() } else { limits };
        let mut is_over = |messages: &Messages, _: &Removals, time: Timestamp| {
            let is_old = limits.max_age.is_some_and(|age| time.plus(age) <= now);
            is_deferred(messages.first)
                && (messages.first < rolled_up || is_old || (may_make_room && bounds.are_exceeded(messages)))
        };
        messages.evict_while(&mut is_over, reads, removals)
    }

    /// A standby is promoted before it has reached its cut. It keeps the deferred messages, but where its limits need room,
    /// those go before the messages that the origin still had.
    pub(in crate::stream) fn abandon_cut(
        &mut self,
        UnreachedCut { cut, mut deferred }: UnreachedCut,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        // The origin has evicted messages that never arrived. Keeping older ones would leave a hole that it never had.
        if cut.point.is_some_and(|point| cut.confirmed_seq + 1 < cut.below && cut.below <= point) {
            self.messages.remove_below(cut.below, reads, removals)?;
        }
        let erased = self.read().pending_erasures();
        self.remove_all(0, erased.into_iter().map(|seq| (seq, seq)), reads, removals)?;
        deferred.insert(0, (1, cut.below.saturating_sub(1).min(self.messages.last)));
        self.remove_settled(settings, &deferred, reads, removals)?;
        remove_surplus(self.messages, &settings.limits, &deferred, reads, removals)?;
        // Likewise the messages that the origin's sweeps had yet to remove.
        if settings.limits.are_exceeded(self.messages) {
            let (releases, last) = (settings.config.retention != RetentionPolicy::Limits, self.messages.last);
            let sweeps = cut.sweeps.iter().filter(|sweep| releases || sweep.rule != Sweep::RELEASE);
            self.messages.sweeps.adopt(sweeps, last);
        }
        self.messages.resolve_bounds(reads)
    }

    /// Removes the deferred messages that the restored consumers are done with. No ack would ever remove them.
    fn remove_settled(
        &mut self,
        settings: &Settings,
        deferred: &[(u64, u64)],
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if settings.config.retention == RetentionPolicy::Limits {
            return Ok(());
        }
        let consumers = &*self.consumers;
        let mut is_settled = |seq, subject: &[u8]| {
            !is_wanted(consumers, Seq(seq), subject) && consumers.values().any(|ledger| ledger.wants(subject))
        };
        deferred.iter().try_for_each(|run| self.messages.remove_run(*run, &mut is_settled, reads, removals))
    }
}

/// Removes deferred messages, oldest first, until each subject and then the stream is within its limits.
fn remove_surplus(
    messages: &mut Messages,
    limits: &Limits,
    deferred: &[(u64, u64)],
    reads: &Reads<'_>,
    removals: &mut Removals,
) -> Result<(), ReadFailed> {
    let mut surplus = limits.surplus(messages);
    if !surplus.is_empty() {
        let mut is_surplus = |_, subject: &[u8]| Limits::take_surplus(&mut surplus, subject);
        deferred.iter().try_for_each(|run| messages.remove_run(*run, &mut is_surplus, reads, removals))?;
    }
    for (first, last) in deferred {
        let mut from = *first;
        while limits.are_exceeded(messages)
            && let Some(seq) = messages.next_live(from).filter(|seq| seq <= last)
        {
            messages.remove(seq, reads, removals)?;
            from = seq + 1;
        }
    }
    Ok(())
}
