//! The checkpoint format of sweeps, which are a part of the state row.

use levee_protocol::command::Undecodable;
use levee_protocol::subject::Filter;
use prost::Message;

use super::{Recount, Rule, Sweep, Sweeps};
use crate::consumer::Ledger;

const PURGE: u32 = 1;
const ROLLUP: u32 = 2;
const UNNEEDED: u32 = 3;
const RELEASED: u32 = 4;
const SUBJECT_LIMIT: u32 = 5;
const TRUNCATE: u32 = 6;

/// Fields are pinned: never renumber, add at the end.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredSweep {
    #[prost(uint32, tag = "1")]
    rule: u32,
    /// The rule's filter, subject or ledger.
    #[prost(bytes = "vec", tag = "2")]
    operand: Vec<u8>,
    #[prost(uint64, tag = "3")]
    keep: u64,
    #[prost(uint64, tag = "4")]
    next: u64,
    #[prost(uint64, tag = "5")]
    last: u64,
    #[prost(uint64, tag = "6")]
    entry: u64,
    #[prost(uint64, tag = "7")]
    removed: u64,
    /// Up to here, the `keep` messages behind the range are counted.
    #[prost(uint64, tag = "8")]
    counted_through: u64,
}

impl Sweeps {
    pub(crate) fn stored(&self) -> Vec<StoredSweep> {
        let store = |sweep: &Sweep| {
            let Sweep { next, last, entry, removed, .. } = *sweep;
            let (rule, operand, keep) = match &sweep.rule {
                Rule::Purge { filter, keep } => (PURGE, filter.as_bytes().to_vec(), *keep),
                Rule::Truncate(recount) => (TRUNCATE, Vec::new(), recount.count),
                Rule::Rollup(subject) => (ROLLUP, subject.to_vec(), 0),
                Rule::Unneeded(None) => (UNNEEDED, Vec::new(), 0),
                Rule::Unneeded(Some(ledger)) => (RELEASED, Ledger::encode(ledger), 0),
                Rule::SubjectLimit => (SUBJECT_LIMIT, Vec::new(), 0),
            };
            let counted_through = if let Rule::Truncate(recount) = &sweep.rule { recount.through } else { 0 };
            StoredSweep { rule, operand, keep, next, last, entry, removed, counted_through }
        };
        self.queue.iter().map(store).collect()
    }

    pub(crate) fn load(&mut self, stored: Vec<StoredSweep>) -> Result<(), Undecodable> {
        for StoredSweep { rule, operand, keep, next, last, entry, removed, counted_through } in stored {
            let rule = match rule {
                PURGE => {
                    let filter = Filter::parse(operand.as_slice());
                    let filter = filter.map_err(|_| Undecodable("a sweep has an invalid filter".into()))?;
                    Rule::Purge { filter, keep }
                }
                TRUNCATE => Rule::Truncate(Recount::new(counted_through, keep)),
                ROLLUP => Rule::Rollup(operand.into()),
                UNNEEDED => Rule::Unneeded(None),
                RELEASED => Rule::Unneeded(Some(Box::new(Ledger::decode(&operand)?))),
                SUBJECT_LIMIT => Rule::SubjectLimit,
                other => return Err(Undecodable(format!("a sweep has the unknown rule {other}"))),
            };
            self.queue.push_back(Sweep { rule, next, last, entry, removed });
        }
        Ok(())
    }
}
