//! What holds after every call of the coordinator. Only builds with debug assertions check it.

use super::Transactions;
use super::record::{State, TransactionRecord};

/// A larger state is not checked, so that a request to a server under test takes constant time. About a hundred ids.
const CHECKED_BYTES_MAX: usize = 64 << 10;

/// The error states the invariant that is violated.
type Checked = Result<(), &'static str>;

impl Transactions {
    pub(crate) fn check_invariants(&self) -> Checked {
        if self.memory_bytes > CHECKED_BYTES_MAX {
            return Ok(());
        }
        let mut rebuilt = Self::default();
        for (name, record) in &self.records {
            require(record.name == *name && record.is_valid(), "the next coordinator can load every record")?;
            check_record(record)?;
            rebuilt.insert(record.clone());
        }
        require(self.deadlines == rebuilt.deadlines, "exactly the ongoing transactions time out")?;
        require(self.idle == rebuilt.idle, "exactly the ids without a transaction expire")?;
        require(self.pending == rebuilt.pending, "the pending offsets are indexed by group")?;
        require(self.memory_bytes == rebuilt.memory_bytes, "the usage is that of the records")?;
        let is_ending =
            |name| self.records.get::<String>(name).is_some_and(|record| record.state().is_ending());
        require(
            self.waiting.keys().all(is_ending),
            "a response waits only for a transaction that is ending",
        )?;
        let contradicts = self.decisions.iter().any(|decision| {
            let record = self.records.get(&decision.name).filter(|record| record.id == decision.id);
            record.is_some_and(|it| {
                it.state() != State::Empty && it.state().verdict() != Some(decision.verdict)
            })
        });
        require(!contradicts, "the partitions get the verdict that is stored")
    }
}

fn check_record(record: &TransactionRecord) -> Checked {
    let state = record.state();
    require((0..i32::from(i16::MAX)).contains(&record.producer.epoch), "an epoch fits into a response")?;
    require(record.previous != Some(record.producer), "a bump fences the previous epoch")?;
    require(
        state != State::Ongoing || record.is_written_by(record.producer),
        "an ongoing transaction belongs to the present producer",
    )?;
    require(
        !state.is_idle() || record.partitions.is_empty(),
        "an id without a transaction has no partitions",
    )?;
    require(
        matches!(state, State::Ongoing | State::PrepareCommit) || record.offsets.is_empty(),
        "only a transaction that may commit has offsets",
    )
}

fn require(holds: bool, invariant: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(invariant) }
}

#[cfg(test)]
mod tests {
    use levee_protocol::transaction::Verdict;

    use super::*;
    use crate::context::Context;
    use crate::records::OffsetRecord;
    use crate::transactions::record::AddedPartition;

    /// The id `x`, with a partition and an offset in its transaction.
    fn ongoing() -> Transactions {
        let (mut all, cx, mut pending) =
            (Transactions::default(), Context::default(), OffsetRecord::default());
        pending.offset.topic_id = [0; 16].into_iter().collect();
        all.create(&cx, "x", 1000).expect("there is room");
        all.update(&cx, "x", |record| {
            record.begin(&cx);
            record.partitions.push(AddedPartition::default());
            record.offsets.push(pending);
        });
        all
    }

    fn record(all: &mut Transactions) -> &mut TransactionRecord {
        all.records.get_mut("x").expect("it was created")
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        let check = |words: &str, plant: fn(&mut Transactions)| {
            let mut all = ongoing();
            assert_eq!(all.check_invariants(), Ok(()));
            plant(&mut all);
            let found = all.check_invariants();
            assert!(found.is_err_and(|invariant| invariant.contains(words)), "{words:?}: {found:?}");
        };

        check("can load", |it| record(it).state = 9);
        check("epoch fits", |it| record(it).producer.epoch = i16::MAX.into());
        check("previous epoch", |it| record(it).previous = Some(record(it).producer));
        check("present producer", |it| record(it).producer.epoch += 1);
        check("no partitions", |it| record(it).set_state(State::CompleteCommit));
        check("has offsets", |it| record(it).set_state(State::PrepareAbort));
        check("time out", |it| it.deadlines.clear());
        check("expire", |it| it.idle.clone_from(&it.deadlines));
        check("by group", |it| it.pending.clear());
        check("usage", |it| it.memory_bytes += 1);
        check("waits only", |it| it.waiting.extend([("x".to_owned(), Vec::new())]));
        check("verdict", |it| {
            it.update(&Context::default(), "x", |record| record.decide(Verdict::Commit));
            it.decisions[0].verdict = Verdict::Abort;
        });
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "a decision stands")]
    fn a_changed_decision_is_noticed() {
        let mut all = ongoing();

        for verdict in [Verdict::Commit, Verdict::Abort] {
            all.update(&Context::default(), "x", |record| record.decide(verdict));
        }
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "only a decision")]
    fn an_end_without_a_decision_is_noticed() {
        ongoing().update(&Context::default(), "x", |record| record.set_state(State::Empty));
    }
}
