//! The consumers of a stream, with the counts and the index that spare each command a pass over all of them.
//!
//! Under interest and work-queue retention, every replica must determine which consumers still need a message
//! when it arrives or is settled. There may be thousands of consumers with thousands of filters, so a trie
//! finds the ones that match.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::OnceLock;

use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::command::{ConsumerProgress, Undecodable};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::{Filter, Filters, Trie};

use crate::consumer::Ledger;
use crate::consumer::ledger::Settled;
use crate::consumer::rows::{LedgerRows, ProgressContext, StoredProgress};
use crate::consumer::trigger_positions::TriggerPositions;
use crate::invariants::{Checked, may_scan, require};
use crate::old_rules::Rules;
use crate::rows::StateRow;
use crate::stream::retention::only_copies;
use crate::threshold::Threshold;

/// Up to this many filters in total, a linear scan of the consumers is fastest.
const FILTERS_FEW: Threshold<usize> = Threshold::new("consumers.few", if cfg!(test) { 1 } else { 32 }, 1);

/// The consumers of a stream by name. Every change through it reaches the next checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    ledgers: BTreeMap<ConsumerName, Ledger>,
    /// The number of direct consumers.
    direct: usize,
    /// The number of sourcing consumers that are not direct.
    sourcing: usize,
    /// The number of the other consumers that belong to triggers and schedules.
    triggers: usize,
    /// The total number of their filters.
    filters: usize,
    /// Built on the first lookup. With limits retention, only evictions look it up.
    by_filter: OnceLock<Box<ByFilter>>,
    rows: LedgerRows,
    trigger_positions: TriggerPositions,
    /// A promotion could not restore some consumer, which counts as needing every message.
    pub(crate) has_stranded: bool,
}

#[derive(Debug, Default)]
struct ByFilter {
    filtered: Trie<ConsumerName>,
    /// Consumers without filters, which match every message.
    unfiltered: BTreeSet<ConsumerName>,
}

impl Consumers {
    pub(crate) fn len(&self) -> usize {
        self.ledgers.len()
    }

    /// Adds a consumer.
    pub(crate) fn insert(&mut self, name: ConsumerName, ledger: Ledger) {
        self.remove(&name);
        self.index(&ledger);
        self.rows.changed(&name);
        self.trigger_positions.note_change(&name);
        self.ledgers.insert(name, ledger);
    }

    /// Removes a consumer.
    pub(crate) fn remove(&mut self, name: &ConsumerName) -> Option<Ledger> {
        let ledger = self.ledgers.remove(name)?;
        self.unindex(&ledger);
        self.rows.changed(name);
        self.trigger_positions.note_change(name);
        Some(ledger)
    }

    /// A consumer whose ack state is to be changed. Its filters and its type must only change through `update`.
    pub(crate) fn get_mut(&mut self, name: &ConsumerName) -> Option<&mut Ledger> {
        self.trigger_positions.note_change(name);
        self.ledgers.get_mut(name).inspect(|_| self.rows.changed(name))
    }

    /// Applies a progress report, if its consumer exists; see [`Ledger::apply_progress`].
    pub(crate) fn apply_progress(
        &mut self,
        report: &ConsumerProgress,
        context: ProgressContext,
    ) -> Option<Settled> {
        let ledger = self.ledgers.get_mut(&report.name)?;
        self.rows.progressed(report, context);
        self.trigger_positions.note_change(&report.name);
        Some(ledger.apply_progress(report, context.now, context.first_live, context.retention))
    }

    /// Updates a consumer's configuration. Returns the previous ledger if the filters changed.
    pub(crate) fn update(&mut self, name: &ConsumerName, config: ConsumerConfig) -> Option<Ledger> {
        let before = self.remove(name)?;
        let mut ledger = before.clone();
        ledger.update(config);
        let is_refiltered = ledger.filters != before.filters;
        self.insert(name.clone(), ledger);
        is_refiltered.then_some(before)
    }

    /// The number of consumers that clients can list.
    pub(crate) fn count_listed(&self) -> usize {
        self.len() - self.direct
    }

    /// The number of consumers that count against a limit: all but those that servers create internally.
    pub(crate) fn count_limited(&self) -> usize {
        self.len() - self.direct - self.sourcing
    }

    /// How many of those belong to triggers and schedules.
    pub(crate) fn count_triggers(&self) -> usize {
        self.triggers
    }

    /// Takes the changes of the triggers' ledgers. Returns the first sequence that one of them has not finished.
    #[inline]
    pub(crate) fn update_trigger_positions(&mut self) -> Option<Seq> {
        self.trigger_positions.update(&self.ledgers);
        self.trigger_positions.iter().next().map(|(seq, _)| *seq)
    }

    /// The trigger that is at that sequence.
    pub(crate) fn slowest_trigger(&self) -> Option<&ConsumerName> {
        self.trigger_positions.iter().next().map(|(_, name)| name)
    }

    /// Whether a trigger has yet to finish or to pass a message.
    pub(crate) fn trigger_needs(&self, seq: Seq) -> bool {
        let mut behind = self.trigger_positions.iter().take_while(|(first, _)| *first <= seq);
        behind.any(|(_, name)| self.ledgers.get(name).is_some_and(|ledger| ledger.needs_if_wanted(seq)))
    }

    /// The number of consumers for which [`only_copies`] holds.
    pub(crate) fn count_copies(&self, level: FeatureLevel) -> usize {
        self.direct + if level.keeps_work_for_copies() { self.sourcing } else { 0 }
    }

    /// The consumers without filters.
    pub(crate) fn unfiltered(&self) -> impl Iterator<Item = &Ledger> {
        self.by_filter().unfiltered.iter().filter_map(|name| self.ledgers.get(name))
    }

    /// Whether some subject matches one of the filters, and a consumer selected by `counts`.
    pub(crate) fn overlap(&self, filters: &[Filter], counts: impl Fn(&Ledger) -> bool) -> bool {
        let is_counted = |name: &ConsumerName| self.ledgers.get(name).is_some_and(&counts);
        self.unfiltered().any(&counts)
            || self.by_filter().filtered.has_collision_with(filters.iter().map(Filter::as_bytes), is_counted)
    }

    /// Whether any consumer selected by `counts` needs the message; see [`Ledger::needs`].
    pub(crate) fn need(&self, seq: Seq, subject: &[u8], counts: impl Fn(&Ledger) -> bool) -> bool {
        if self.has_stranded {
            return true;
        }
        if self.filters <= FILTERS_FEW.get() {
            return self.ledgers.values().any(|ledger| counts(ledger) && ledger.needs(seq, subject));
        }
        let needs = |name: &ConsumerName| {
            let ledger = self.ledgers.get(name);
            ledger.is_some_and(|ledger| counts(ledger) && ledger.needs_if_wanted(seq))
        };
        let by_filter = self.by_filter();
        by_filter.filtered.find_match(subject, needs).is_some() || by_filter.unfiltered.iter().any(needs)
    }

    /// Visits at least the consumers that match a subject, some perhaps twice.
    pub(crate) fn for_each_candidate(&self, subject: &[u8], mut visit: impl FnMut(&Ledger)) {
        if self.filters <= FILTERS_FEW.get() {
            self.ledgers.values().for_each(visit);
            return;
        }
        self.unfiltered().for_each(&mut visit);
        self.by_filter().filtered.for_each_match(subject, |name| {
            if let Some(ledger) = self.ledgers.get(name) {
                visit(ledger);
            }
        });
    }

    /// The approximate number of rows that `dirty_rows` would write.
    pub(crate) fn unwritten_rows(&self) -> usize {
        self.rows.unwritten_rows()
    }

    pub(crate) fn dirty_rows(&mut self, level: FeatureLevel, rows: &mut Vec<StateRow>) {
        self.rows.dirty_rows(&self.ledgers, level, rows);
    }

    /// Completes a load, after all stored ledgers were inserted.
    pub(crate) fn loaded(&mut self, progress: StoredProgress) -> Result<(), Undecodable> {
        self.rows = LedgerRows::load(&mut self.ledgers, progress)?;
        Ok(())
    }

    /// Checks each ledger by itself, and the counts.
    pub(crate) fn check(&self) -> Checked {
        let (mut rebuilt, mut tracked) = (Self::default(), 0);
        for (name, ledger) in &self.ledgers {
            require(ledger.name == *name, "a consumer is kept under its name")?;
            ledger.ack_state.check_positions()?;
            tracked += ledger.ack_state.tracked();
            if may_scan(tracked) {
                ledger.ack_state.check_messages()?;
            }
            rebuilt.index(ledger);
        }
        let copies = self.values().filter(|ledger| only_copies(&ledger.config, FeatureLevel::LATEST)).count();
        require(
            (self.direct, self.triggers, self.filters, self.count_copies(FeatureLevel::LATEST))
                == (rebuilt.direct, rebuilt.triggers, rebuilt.filters, copies),
            "the counts agree with the consumers",
        )?;
        let unfiltered = self.iter().filter(|(_, ledger)| ledger.filters.is_empty()).map(|(name, _)| name);
        require(
            self.by_filter
                .get()
                .is_none_or(|index| index.filtered.len() == self.filters && unfiltered.eq(&index.unfiltered)),
            "the index of filters has every consumer",
        )
    }

    fn by_filter(&self) -> &ByFilter {
        self.by_filter.get_or_init(|| Box::new(ByFilter::of(&self.ledgers)))
    }

    fn index(&mut self, ledger: &Ledger) {
        self.direct += usize::from(ledger.config.direct);
        self.sourcing += usize::from(ledger.config.sourcing && !ledger.config.direct);
        self.triggers += usize::from(is_trigger(&ledger.name, &ledger.config));
        self.filters += ledger.filters.len();
        if let Some(by_filter) = self.by_filter.get_mut() {
            by_filter.add(&ledger.name, &ledger.filters);
        }
    }

    fn unindex(&mut self, ledger: &Ledger) {
        self.direct -= usize::from(ledger.config.direct);
        self.sourcing -= usize::from(ledger.config.sourcing && !ledger.config.direct);
        self.triggers -= usize::from(is_trigger(&ledger.name, &ledger.config));
        self.filters -= ledger.filters.len();
        if let Some(by_filter) = self.by_filter.get_mut() {
            by_filter.remove(&ledger.name, &ledger.filters);
        }
    }
}

/// Whether a consumer counts against the limit of triggers.
pub(super) fn is_trigger(name: &ConsumerName, config: &ConsumerConfig) -> bool {
    name.as_str().starts_with(TRIGGER_PREFIX) && !config.direct && !config.sourcing
}

impl Deref for Consumers {
    type Target = BTreeMap<ConsumerName, Ledger>;

    fn deref(&self) -> &Self::Target {
        &self.ledgers
    }
}

impl ByFilter {
    fn of(ledgers: &BTreeMap<ConsumerName, Ledger>) -> Self {
        let mut by_filter = Self::default();
        ledgers.iter().for_each(|(name, ledger)| by_filter.add(name, &ledger.filters));
        by_filter
    }

    fn add(&mut self, name: &ConsumerName, filters: &Filters) {
        if filters.is_empty() {
            self.unfiltered.insert(name.clone());
        }
        for filter in filters.iter() {
            self.filtered.insert(filter.as_bytes(), name.clone());
        }
    }

    fn remove(&mut self, name: &ConsumerName, filters: &Filters) {
        self.unfiltered.remove(name);
        for filter in filters.iter() {
            self.filtered.remove(filter.as_bytes(), |other| other == name);
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckPolicy, ConsumerCreateAction, RetentionPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::invariants::assert_noticed;
    use crate::stream::invariants::tests as planted;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);

    fn create(bench: &mut Bench, name: &str, filter_subjects: Vec<String>) {
        let config = Box::new(ConsumerConfig {
            durable_name: name.into(),
            name: name.into(),
            ack_policy: AckPolicy::Explicit,
            filter_subjects,
            ..ConsumerConfig::default()
        });
        let (name, action) = (ConsumerName::parse(name).unwrap(), ConsumerCreateAction::Create);
        bench.apply(&StreamCommand::CreateConsumer { now: NOW, name, config, action, default_max: 0 });
    }

    #[test]
    fn a_message_is_not_matched_against_every_filter_of_every_consumer() {
        let mut bench = Bench::default();
        let retention = RetentionPolicy::Interest;
        let config = StreamConfig { subjects: vec!["s.*".into()], retention, ..StreamConfig::default() };
        let config = Box::new(config);
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        for consumer in 0..100 {
            let filters = (0..1000).map(|number| format!("s.{}", consumer * 1000 + number));
            create(&mut bench, &format!("c{consumer}"), filters.collect());
        }
        assert_eq!(bench.machine.consumers().count(), 100);

        // Matching every message against every filter would take two billion comparisons.
        for _ in 0..10 {
            let mut block = BlockBuilder::default();
            let subjects = (99_000..101_000).map(|number| format!("s.{number}"));
            subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
            bench.apply(&StreamCommand::Publish(block.finish(NOW)));
        }

        assert_eq!(bench.machine.state().messages, 10 * 1000, "no consumer matches the other half");
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        let one = || {
            let mut consumers = Consumers::default();
            consumers.insert(planted::name(), planted::valid().consumer(&planted::name()).unwrap().clone());
            consumers
        };

        assert_noticed(
            one,
            Consumers::check,
            &[
                ("its name", |it| {
                    it.get_mut(&planted::name()).unwrap().name = ConsumerName::parse("D").unwrap()
                }),
                ("counts", |it| it.direct += 1),
                ("counts", |it| it.sourcing += 1),
                ("counts", |it| it.filters += 1),
                ("index of filters", |it| it.by_filter.set(Box::default()).unwrap()),
            ],
        );
    }
}
