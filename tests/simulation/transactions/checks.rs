//! What the clients have seen, and what must hold for it.
//!
//! | anomaly | is |
//! |---|---|
//! | aborted read | a reader gets a record before its commit was requested, or one that is not there in the end |
//! | lost write | a record of an acknowledged commit is not there, or a reader that starts at the beginning never gets it |
//! | torn transaction | only some of its records are there |
//! | repeated or skipped input | a processor's output is not exactly the committed input |
//!
//! An asynchronous promotion excuses the transactions of its time, as `deploy/docs/operate/sites.md` says. Even those are whole or absent
//! within each topic, and later input is processed exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use tokio::time::Instant;

use super::producers::PROCESSORS;
use super::{INPUT, MIRROR, OUTPUTS, Pipeline, TOPICS};
use crate::host::Site;
use crate::inspection::converged;
use crate::plan::Feature;

/// A record's payload.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Record {
    pub(super) transaction: u64,
    /// The feeder draws it, and the processors copy it.
    pub(super) item: u64,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) active: Site,
    pub(super) losses: Vec<Loss>,
    /// Whether the feeder must commit once more, although the run is closing.
    pub(super) needs_input: bool,
    /// How many commits were acknowledged.
    pub(super) commits: u64,
    /// By reader and topic, what those have got that must get every record.
    pub(super) complete_readers: BTreeMap<(&'static str, &'static str), BTreeSet<Record>>,
    /// The first reader of each record of a topic.
    read: BTreeMap<(&'static str, Record), &'static str>,
    transactions: BTreeMap<u64, Transaction>,
}

/// An asynchronous promotion.
pub(super) struct Loss {
    /// The site that was cut off.
    pub(super) site: Site,
    /// The other site has every commit that was acknowledged before this.
    pub(super) safe_until: Instant,
    pub(super) promoted: Instant,
    pub(super) rejoined: Instant,
    /// The items from this one on were drawn after the rejoin.
    pub(super) next_item: u64,
}

struct Transaction {
    job: &'static str,
    /// Where it began.
    site: Site,
    topics: Vec<&'static str>,
    items: Vec<u64>,
    began: Instant,
    is_commit_requested: bool,
    /// When its commit was acknowledged.
    committed: Option<Instant>,
}

impl Pipeline {
    /// Returns the number of a new transaction, which is to write the items to each topic.
    pub(super) fn begin(&self, job: &'static str, site: Site, topics: &[&'static str], items: &[u64]) -> u64 {
        let (number, topics, items, began) =
            (self.world.next_id(), topics.into(), items.into(), Instant::now());
        let transaction =
            Transaction { job, site, topics, items, began, is_commit_requested: false, committed: None };
        self.history.lock().transactions.insert(number, transaction);
        number
    }

    pub(super) fn request_commit(&self, number: u64) {
        self.history.lock().transactions.entry(number).and_modify(|one| one.is_commit_requested = true);
    }

    pub(super) fn acknowledge(&self, number: u64, is_commit: bool) {
        self.world.trace.note(format_args!("transaction {number} has ended; committed: {is_commit}"));
        self.world.trace.count(if is_commit { "commits" } else { "aborts" });
        let mut history = self.history.lock();
        history.commits += u64::from(is_commit);
        history.transactions.entry(number).and_modify(|one| one.committed = is_commit.then(Instant::now));
    }

    /// Records that a reader has got a message. `None` if that belongs to no transaction.
    pub(super) fn observe(
        &self,
        reader: &'static str,
        topic: &'static str,
        payload: &[u8],
    ) -> Option<Record> {
        let (record, mut history) = (Record::parse(payload)?, self.history.lock());
        if !history.transactions[&record.transaction].is_commit_requested {
            self.world
                .oracle
                .violated(format!("aborted read: {reader} gets {record} of {topic} before its commit"));
        }
        history.read.entry((topic, record)).or_insert(reader);
        Some(record)
    }

    /// Fails until all work is done, and for ever after an anomaly.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut stored = BTreeMap::new();
        for topic in TOPICS {
            stored.insert(topic, self.contents(self.sites().map(|site| (site, topic)))?);
        }
        if !self.world.plan.has(Feature::Sites) {
            self.contents([OUTPUTS[0], MIRROR].into_iter().map(|stream| (Site::East, stream)))?;
        }
        let history = self.history.lock();
        history.check_transactions(&stored)?;
        history.check_readers(&stored)?;
        if history.needs_input {
            return Err("the feeder commits nothing".to_owned());
        }
        history.check_processing(&stored)
    }

    /// The records that all replicas of these streams have, once no transaction is open.
    fn contents(&self, streams: impl Iterator<Item = (Site, &'static str)>) -> Result<Vec<Record>, String> {
        let mut first = None;
        for (site, name) in streams {
            for stream in converged(&self.world, site, name)? {
                if let Some(open) =
                    stream.replica.read(|machine, _| machine.open_transactions().next().cloned())
                {
                    return Err(format!("{open:?} stays open in {stream}"));
                }
                let records: Vec<Record> = stream
                    .messages()?
                    .values()
                    .filter_map(|message| Record::parse(&message.payload))
                    .collect();
                let (other, expected) = first.get_or_insert_with(|| (stream.to_string(), records.clone()));
                if *expected != records {
                    return Err(format!("{stream} has other records than {other}"));
                }
            }
        }
        Ok(first.map(|(_, records)| records).unwrap_or_default())
    }
}

type Stored = BTreeMap<&'static str, Vec<Record>>;

impl History {
    fn check_transactions(&self, stored: &Stored) -> Result<(), String> {
        for (number, transaction) in &self.transactions {
            let (mut present, mut absent) = (None, None);
            for topic in &transaction.topics {
                let own = stored[topic].iter().filter(|record| record.transaction == *number);
                let items: Vec<u64> = own.map(|record| record.item).collect();
                if items.is_empty() {
                    absent = Some(topic);
                } else if items == transaction.items {
                    present = Some(topic);
                } else {
                    return Err(format!(
                        "torn transaction: {topic} has {items:?} of {number}, which wrote {:?}",
                        transaction.items
                    ));
                }
            }
            match (present, absent) {
                (Some(topic), _) if !transaction.is_commit_requested => {
                    return Err(format!(
                        "aborted read: {topic} has {number}, whose commit was never requested"
                    ));
                }
                _ if self.is_excused(transaction) => {}
                (Some(present), Some(absent)) => {
                    return Err(format!("torn transaction: {number} is in {present}, and not in {absent}"));
                }
                (None, _) if transaction.committed.is_some() => {
                    return Err(format!("lost write: the commit of {number} was acknowledged"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_readers(&self, stored: &Stored) -> Result<(), String> {
        for ((topic, record), reader) in &self.read {
            if !stored[topic].contains(record) && !self.is_excused(&self.transactions[&record.transaction]) {
                return Err(format!("aborted read: {reader} has got {record}, which {topic} does not have"));
            }
        }
        for ((reader, topic), got) in &self.complete_readers {
            if let Some(record) = stored[topic].iter().find(|record| !got.contains(record)) {
                return Err(format!("lost write: {reader} never gets {record} of {topic}"));
            }
        }
        Ok(())
    }

    fn check_processing(&self, stored: &Stored) -> Result<(), String> {
        let first = self.losses.last().map_or(0, |loss| loss.next_item);
        let checked = |record: &Record| Some(record.item).filter(|item| *item >= first);
        let input: Vec<u64> = stored[INPUT].iter().filter_map(checked).collect();
        for job in PROCESSORS {
            let own = stored[OUTPUTS[0]]
                .iter()
                .filter(|record| self.transactions[&record.transaction].job == job.name);
            let output: Vec<u64> = own.filter_map(checked).collect();
            if output != input {
                return Err(format!("{} repeats or skips input: it makes {output:?} of {input:?}", job.name));
            }
        }
        Ok(())
    }

    fn is_excused(&self, Transaction { site, began, committed, .. }: &Transaction) -> bool {
        self.losses.iter().any(|loss| {
            let end = if *site == loss.site { loss.rejoined } else { loss.promoted };
            *began <= end && committed.is_none_or(|at| at >= loss.safe_until)
        })
    }
}

impl Record {
    fn parse(payload: &[u8]) -> Option<Self> {
        let (transaction, item) = str::from_utf8(payload).ok()?.split_once('/')?;
        Some(Self { transaction: transaction.parse().ok()?, item: item.parse().ok()? })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.transaction, self.item)
    }
}
