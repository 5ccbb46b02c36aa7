//! Work-queue and interest retention: removes messages once consumers are done with them.

pub(crate) mod expiry;
pub(crate) mod growth;
pub(crate) mod limits;
mod lost;
pub(crate) mod markers;
pub(crate) mod overdue;
pub(crate) mod purge;
pub(crate) mod sweep;
pub(crate) mod triggers;

use levee_protocol::api::{ConsumerConfig, RetentionPolicy};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};

use self::sweep::Rule;
use super::messages::{Messages, Removals};
use super::reads::Reads;
use super::view::ReadFailed;
use crate::consumer::ledger::Settled;
use crate::consumer::settle::AckState;
use crate::consumer::{Consumers, Ledger};
use crate::old_rules::Rules;

/// The messages that retention removes from, with the means to read them and to record what it removed.
pub(crate) struct Store<'a, 'r> {
    pub(crate) messages: &'a mut Messages,
    pub(crate) reads: &'a Reads<'r>,
    pub(crate) removals: &'a mut Removals,
}

/// Whether any consumer needs a message with this subject and sequence. Interest retention stores no other
/// messages, because a consumer that starts after one would never settle it.
pub(crate) fn is_wanted(consumers: &Consumers, seq: Seq, subject: &[u8]) -> bool {
    consumers.need(seq, subject, |_| true)
}

/// Whether a consumer belongs to a mirror or source, and so may share the messages of a work queue.
pub(crate) fn only_copies(config: &ConsumerConfig, level: FeatureLevel) -> bool {
    config.direct || (config.sourcing && level.keeps_work_for_copies())
}

/// Whether a message settled by one consumer may have to be retained for others. In a work queue, that
/// applies only to the consumers of streams that copy it.
pub(crate) fn may_hold(policy: RetentionPolicy, consumers: &Consumers, level: FeatureLevel) -> bool {
    match policy {
        RetentionPolicy::Limits => false,
        RetentionPolicy::Interest => true,
        RetentionPolicy::WorkQueue => consumers.has_stranded || consumers.count_copies(level) > 0,
    }
}

/// Removes the messages that one consumer settled and no other consumer needs.
pub(crate) fn settled(
    policy: RetentionPolicy,
    may_hold: bool,
    level: FeatureLevel,
    consumers: &Consumers,
    by: &ConsumerName,
    settled: &Settled,
    Store { messages, reads, removals }: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    if policy == RetentionPolicy::Limits {
        return Ok(());
    }
    let Some(by) = consumers.get(by) else { return Ok(()) };
    let mut unwanted = |seq, subject: &[u8]| by.wants(subject) && !is_wanted(consumers, Seq(seq), subject);
    for run in &settled.spanned {
        let run = (run.first.0, run.last.0);
        if !(policy == RetentionPolicy::Interest && defer_span(by, run, messages)) {
            messages.remove_run(run, &mut unwanted, reads, removals)?;
        }
    }
    // A work-queue message is done once the consumer that received it settles it, even if another would now
    // match. A copy does not take it from its worker.
    let all_count =
        policy == RetentionPolicy::Interest || (by.config.sourcing && level.keeps_work_for_copies());
    let counts = |ledger: &Ledger| all_count || only_copies(&ledger.config, level);
    let mut unwanted = |seq, subject: &[u8]| !may_hold || !consumers.need(Seq(seq), subject, counts);
    for run in &settled.delivered {
        messages.remove_run((run.first.0, run.last.0), &mut unwanted, reads, removals)?;
    }
    Ok(())
}

/// Leaves a long run that a consumer has passed to a sweep. Returns whether it did. Unlike its deliveries, which
/// `max_ack_pending` bounds, such a run can hold all the messages of other consumers.
fn defer_span(by: &Ledger, (first, last): (u64, u64), messages: &mut Messages) -> bool {
    let max = messages.sweeps.whole_max();
    if last.saturating_sub(first) < max || messages.live_within(first, last) <= max {
        return false;
    }
    let before = Ledger { ack_state: AckState::default(), ..by.clone() };
    messages.sweeps.begin(Rule::Unneeded(Some(Box::new(before))), (first, last.min(messages.last)))
}

/// Removes the messages that were retained only for a consumer that was deleted or changed its filters. A
/// work queue keeps its messages for the next consumer, unless a worker has already settled them.
pub(crate) fn released(
    policy: RetentionPolicy,
    level: FeatureLevel,
    consumers: &Consumers,
    before: &Ledger,
    store: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    let is_copy_of_queue =
        policy == RetentionPolicy::WorkQueue && before.config.sourcing && level.keeps_work_for_copies();
    if policy != RetentionPolicy::Interest && !is_copy_of_queue {
        return Ok(());
    }
    // Releasing a consumer that is caught up costs nothing, however long the stream is.
    let first = before.first_needed().0.max(store.messages.first);
    // Messages that another consumer has yet to receive are retained anyway and need no scan.
    // The same holds for this one after a reset, which MQTT sessions with a backlog do often.
    let itself = consumers.get(&before.name).filter(|after| after.filters == before.filters);
    let kept_from = consumers
        .unfiltered()
        .filter_map(Ledger::needs_all_from)
        .chain(itself.and_then(Ledger::needs_matches_from))
        .min();
    let last = kept_from.map_or(store.messages.last, |seq| store.messages.last.min(seq.0 - 1));
    if first > last {
        return Ok(());
    }
    release(policy, level, consumers, Some(before), (first, last), store)
}

/// Removes the messages that were retained only for consumers that a promotion could not restore. A work queue keeps those that
/// no worker has settled.
pub(crate) fn stranded_released(
    policy: RetentionPolicy,
    level: FeatureLevel,
    consumers: &Consumers,
    store: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    if policy == RetentionPolicy::Limits || consumers.has_stranded {
        return Ok(());
    }
    let all = (store.messages.first, store.messages.last);
    release(policy, level, consumers, None, all, store)
}

/// Removes all messages that no consumer needs, when the stream switches to interest retention.
pub(crate) fn interest_begins(
    level: FeatureLevel,
    consumers: &Consumers,
    store: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    let all = (store.messages.first, store.messages.last);
    release(RetentionPolicy::Interest, level, consumers, None, all, store)
}

/// Like [`remove_unneeded`], but leaves a long run to a sweep.
fn release(
    policy: RetentionPolicy,
    level: FeatureLevel,
    consumers: &Consumers,
    before: Option<&Ledger>,
    run: (u64, u64),
    store: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    if store.messages.exceeds_step(run)
        && store.messages.sweeps.begin(Rule::Unneeded(before.cloned().map(Box::new)), run)
    {
        return Ok(());
    }
    remove_unneeded(policy, level, consumers, before, run, store)
}

/// Removes the [`unneeded`] messages of an inclusive run.
fn remove_unneeded(
    policy: RetentionPolicy,
    level: FeatureLevel,
    consumers: &Consumers,
    before: Option<&Ledger>,
    run: (u64, u64),
    Store { messages, reads, removals }: Store<'_, '_>,
) -> Result<(), ReadFailed> {
    messages.remove_run(run, &mut unneeded(policy, level, consumers, before), reads, removals)
}

/// Selects the messages that no consumer needs, and that `before` did need, if it is given. A work queue keeps those that match
/// no worker.
fn unneeded<'a>(
    policy: RetentionPolicy,
    level: FeatureLevel,
    consumers: &'a Consumers,
    before: Option<&'a Ledger>,
) -> impl Fn(u64, &[u8]) -> bool + 'a {
    let workers: Option<Vec<&Ledger>> = (policy != RetentionPolicy::Interest)
        .then(|| consumers.values().filter(|ledger| !only_copies(&ledger.config, level)).collect());
    move |seq: u64, subject: &[u8]| {
        before.is_none_or(|before| before.needs(Seq(seq), subject))
            && !is_wanted(consumers, Seq(seq), subject)
            && workers.as_ref().is_none_or(|workers| workers.iter().any(|worker| worker.wants(subject)))
    }
}
