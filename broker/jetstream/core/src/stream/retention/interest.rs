//! The consumers of a stream, indexed by the subjects they are interested in.
//!
//! Under interest and work-queue retention, every replica must determine which consumers still need a message
//! when it arrives or is settled. There may be thousands of consumers with thousands of filters, so a trie
//! finds the ones that match.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::OnceLock;

use levee_protocol::api::ConsumerConfig;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::{Filters, Trie};

use crate::consumer::Ledger;

/// Up to this many filters in total, a linear scan of the consumers is fastest.
const FILTERS_FEW: usize = if cfg!(test) { 1 } else { 32 };

/// The consumers of a stream by name.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    ledgers: BTreeMap<ConsumerName, Ledger>,
    /// The total number of their filters.
    filters: usize,
    /// Built on the first interest lookup. Streams with limits retention never build it.
    by_filter: OnceLock<Box<ByFilter>>,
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
    /// Adds a consumer.
    pub(crate) fn insert(&mut self, name: ConsumerName, ledger: Ledger) {
        self.remove(&name);
        self.index_filters(&name, &ledger.filters);
        self.ledgers.insert(name, ledger);
    }

    /// Removes a consumer.
    pub(crate) fn remove(&mut self, name: &ConsumerName) -> Option<Ledger> {
        let ledger = self.ledgers.remove(name)?;
        self.unindex_filters(name, &ledger.filters);
        Some(ledger)
    }

    /// A consumer whose ack state is to be changed. Filters must only change through `update`.
    pub(crate) fn get_mut(&mut self, name: &ConsumerName) -> Option<&mut Ledger> {
        self.ledgers.get_mut(name)
    }

    /// Updates a consumer's configuration. Returns the previous ledger if the filters changed.
    pub(crate) fn update(&mut self, name: &ConsumerName, config: ConsumerConfig) -> Option<Ledger> {
        let ledger = self.ledgers.get_mut(name)?;
        let before = ledger.clone();
        ledger.update(config);
        let filters = ledger.filters.clone();
        if filters == before.filters {
            return None;
        }
        self.unindex_filters(name, &before.filters);
        self.index_filters(name, &filters);
        Some(before)
    }

    /// Whether any consumer selected by `counts` needs the message; see [`Ledger::needs`].
    pub(crate) fn need(&self, seq: Seq, subject: &[u8], counts: impl Fn(&Ledger) -> bool) -> bool {
        if self.has_stranded {
            return true;
        }
        if self.filters <= FILTERS_FEW {
            return self.ledgers.values().any(|ledger| counts(ledger) && ledger.needs(seq, subject));
        }
        let needs = |name: &ConsumerName| {
            let ledger = self.ledgers.get(name);
            ledger.is_some_and(|ledger| counts(ledger) && ledger.needs_if_wanted(seq))
        };
        let by_filter = self.by_filter.get_or_init(|| Box::new(ByFilter::of(&self.ledgers)));
        by_filter.filtered.find_match(subject, needs).is_some() || by_filter.unfiltered.iter().any(needs)
    }

    fn index_filters(&mut self, name: &ConsumerName, filters: &Filters) {
        self.filters += filters.len();
        if let Some(by_filter) = self.by_filter.get_mut() {
            by_filter.add(name, filters);
        }
    }

    fn unindex_filters(&mut self, name: &ConsumerName, filters: &Filters) {
        self.filters -= filters.len();
        if self.filters <= FILTERS_FEW {
            self.by_filter = OnceLock::new();
        } else if let Some(by_filter) = self.by_filter.get_mut() {
            by_filter.remove(name, filters);
        }
    }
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
}
