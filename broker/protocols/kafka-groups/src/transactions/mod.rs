//! The transactional ids of an account (broker/design/kafka.md). Every change passes `update`, which maintains timers,
//! usage, pending writes and decisions.
//!
//! ```text
//! Empty, Complete* --add--> Ongoing --EndTxn, timeout, new producer--> Prepare* --all partitions have it--> Complete*
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `record` | what is stored for an id, and its transitions |
//! | `lifecycle` | InitProducerId and EndTxn; what becomes of a transaction that a partition has open |
//! | `contents` | adds partitions and offsets to a transaction |
//! | `pending` | the order between a transaction's offsets and other changes of their group |
//! | `admin` | ListTransactions and DescribeTransactions |
//! | `invariants` | what holds after every call of the coordinator |

pub(crate) mod admin;
pub(crate) mod contents;
mod invariants;
pub(crate) mod lifecycle;
mod pending;
mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use kafka_protocol::ResponseError;
use levee_protocol::transaction::{TransactionId, Verdict};
use prost::Message as _;

use self::record::{Producer, State, TransactionRecord};
use crate::context::{Context, Ticket};
use crate::limits::{
    COMPLETION_DELAY_MS, END_WAIT_MS, TRANSACTIONAL_ID_EVICTION_MS, TRANSACTIONAL_ID_RETENTION_MS,
    TRANSACTIONAL_IDS_MAX, TRANSACTIONS_ADMISSION_BYTES_MAX,
};
use crate::records::stored_transaction_subject;
use crate::registry::Registry;
use crate::{Response, Write};

/// A tick handles this many timeouts and expiries each, so that requests do not wait behind a backlog.
const TICK_IDS_MAX: usize = 1024;

/// The end of a transaction, which its partitions must apply.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Decision {
    /// The transactional id.
    pub name: String,
    /// The transaction.
    pub id: TransactionId,
    /// How it ends.
    pub verdict: Verdict,
    /// Topics and partitions, which may have been deleted since.
    pub partitions: Vec<(String, i32)>,
}

#[derive(Default)]
pub(crate) struct Transactions {
    records: BTreeMap<String, TransactionRecord>,
    /// The ongoing transactions, by the time at which they are aborted.
    deadlines: BTreeSet<Timer>,
    /// The ids without a transaction, by their last use.
    idle: BTreeSet<Timer>,
    /// By group, the ids that have pending offsets for it.
    pending: BTreeMap<String, BTreeSet<String>>,
    memory_bytes: usize,
    /// Responses that wait until the id's transaction is complete.
    waiting: BTreeMap<String, Vec<Waiting>>,
    decisions: Vec<Decision>,
    /// Ids whose stored record is out of date.
    dirty: BTreeSet<String>,
    /// Ids that are still stored as ending. The id's next transaction usually saves that write, and without it a new coordinator
    /// only repeats the decision.
    completed: BTreeSet<String>,
    store_completed_at_ms: i64,
}

struct Waiting {
    ticket: Ticket,
    response: Response,
    /// Makes the client ask again, before its own timeout. Without it, the response is sent at the deadline.
    refusal: Option<Response>,
    deadline_ms: i64,
}

impl Transactions {
    /// Returns `None` for an invalid message.
    pub(crate) fn load(&mut self, subject: &str, value: &[u8]) -> Option<()> {
        let record = TransactionRecord::decode(value).ok()?;
        (stored_transaction_subject(&record.name) == subject && record.is_valid()).then(|| {
            self.remove(&record.name);
            self.insert(record);
        })
    }

    /// Repeats the decisions that may not have reached all partitions. Aborts the transactions of which a part may be lost.
    pub(crate) fn start(&mut self, cx: &Context) {
        self.decisions.extend(self.records.values().filter_map(TransactionRecord::decision));
        // In zero-loss mode, only a write tells that the standby has them too.
        self.dirty.extend(self.decisions.iter().map(|decision| decision.name.clone()));
        for (_, name) in self.deadlines.clone() {
            if self.records[&name].is_outdated(cx) {
                self.update(cx, &name, |record| record.force_abort(cx));
            }
        }
    }

    pub(crate) fn tick(&mut self, registry: &mut Registry) {
        self.store_overdue_offsets(registry);
        let cx = &mut registry.cx;
        for _ in 0..TICK_IDS_MAX {
            let Some((_, name)) = self.deadlines.first().filter(|(at_ms, _)| *at_ms <= cx.now_ms).cloned()
            else {
                break;
            };
            self.update(cx, &name, |record| record.force_abort(cx));
        }
        for _ in 0..TICK_IDS_MAX {
            if !self.evict(cx, TRANSACTIONAL_ID_RETENTION_MS) {
                break;
            }
        }
        let now_ms = cx.now_ms;
        self.waiting.retain(|_, all| {
            let overdue = all.extract_if(.., |waiting| waiting.deadline_ms <= now_ms);
            cx.responses
                .extend(overdue.map(|waiting| (waiting.ticket, waiting.refusal.unwrap_or(waiting.response))));
            !all.is_empty()
        });
        if self.store_completed_at_ms <= now_ms {
            self.store_completed_at_ms = cx.after(COMPLETION_DELAY_MS);
            self.dirty.append(&mut self.completed);
        }
    }

    /// Commits the offsets, and releases the responses that wait.
    pub(crate) fn complete(&mut self, registry: &mut Registry, decision: &Decision) {
        let name = &decision.name;
        let is_awaited = |record: &TransactionRecord| record.id == decision.id && record.state().is_ending();
        if !self.records.get(name).is_some_and(is_awaited) {
            return;
        }
        let mut record = self.remove(name).expect("it was found above");
        let is_commit = record.state() == State::PrepareCommit;
        record.set_state(if is_commit { State::CompleteCommit } else { State::CompleteAbort });
        (record.partitions, record.updated_at_ms) = (Vec::new(), registry.cx.now_ms);
        // A repeat of the decision would overwrite offsets that were committed later.
        let unstored = if record.offsets.is_empty() { &mut self.completed } else { &mut self.dirty };
        unstored.insert(name.clone());
        self.store_offsets(registry, take(&mut record.offsets));
        self.insert(record);
        let released = self.waiting.remove(name).into_iter().flatten();
        registry.cx.responses.extend(released.map(|waiting| (waiting.ticket, waiting.response)));
    }

    pub(crate) fn take_decisions(&mut self) -> Vec<Decision> {
        take(&mut self.decisions)
    }

    pub(crate) fn has_unstored_end(&self) -> bool {
        self.dirty
            .iter()
            .filter_map(|name| self.records.get(name))
            .any(|record| record.state().verdict().is_some())
    }

    /// They must follow the offsets, so that a commit whose offsets are interrupted is completed again.
    pub(crate) fn take_writes(&mut self) -> impl Iterator<Item = Write> {
        take(&mut self.dirty).into_iter().map(|name| {
            self.completed.remove(&name);
            let value = self.records.get(&name).map(|record| record.encode_to_vec().into());
            Write { subject: stored_transaction_subject(&name), value }
        })
    }

    fn find(&self, name: &str) -> Result<&TransactionRecord, ResponseError> {
        self.records.get(name).ok_or(ResponseError::InvalidProducerIdMapping)
    }

    /// Creates an id. Flink uses a new one for each checkpoint, so unused ones make room.
    fn create(&mut self, cx: &Context, name: &str, timeout_ms: i32) -> Result<(), ResponseError> {
        while self.records.len() >= TRANSACTIONAL_IDS_MAX
            || self.memory_bytes >= TRANSACTIONS_ADMISSION_BYTES_MAX
        {
            if !self.evict(cx, TRANSACTIONAL_ID_EVICTION_MS) {
                return Err(ResponseError::PolicyViolation);
            }
        }
        self.insert(TransactionRecord {
            name: name.to_owned(),
            producer: Producer::new(cx, name),
            timeout_ms,
            updated_at_ms: cx.now_ms,
            last_loss: cx.last_loss,
            ..TransactionRecord::default()
        });
        self.dirty.insert(name.to_owned());
        Ok(())
    }

    /// Deletes the id that has been unused for longest, if that is at least `idle_ms`.
    fn evict(&mut self, cx: &Context, idle_ms: i64) -> bool {
        let Some((_, name)) = self.idle.first().filter(|(at_ms, _)| *at_ms <= cx.after(-idle_ms)).cloned()
        else {
            return false;
        };
        self.remove(&name);
        self.dirty.insert(name);
        true
    }

    /// Changes an id that exists.
    fn update(&mut self, cx: &Context, name: &str, change: impl FnOnce(&mut TransactionRecord)) {
        let mut record = self.remove(name).expect("the caller has found it");
        let (was_ending, before) = (record.state().is_ending(), (record.id, record.state()));
        change(&mut record);
        debug_assert!(
            !was_ending || (record.id, record.state()) == before,
            "a decision stands until it is complete"
        );
        debug_assert!(
            before.1 != State::Ongoing || (record.id == before.0 && !record.state().is_idle()),
            "only a decision ends a transaction"
        );
        record.updated_at_ms = cx.now_ms;
        if !was_ending {
            self.decisions.extend(record.decision());
        }
        self.insert(record);
        self.dirty.insert(name.to_owned());
    }

    /// Responds to the current request as soon as the id has no transaction that is ending.
    fn respond_when_complete(
        &mut self,
        cx: &mut Context,
        name: &str,
        response: Response,
        refusal: Option<Response>,
    ) {
        if self.records[name].state().is_ending() {
            let waiting =
                Waiting { ticket: cx.ticket, response, refusal, deadline_ms: cx.after(END_WAIT_MS) };
            self.waiting.entry(name.to_owned()).or_default().push(waiting);
        } else {
            cx.respond(response);
        }
    }

    fn insert(&mut self, record: TransactionRecord) {
        if let Some((timers, timer)) = self.timer(&record) {
            timers.insert(timer);
        }
        for offsets in record.offsets.chunk_by(|a, b| a.group == b.group) {
            self.pending.entry(offsets[0].group.clone()).or_default().insert(record.name.clone());
        }
        self.memory_bytes += record.memory_bytes();
        self.records.insert(record.name.clone(), record);
    }

    fn remove(&mut self, name: &str) -> Option<TransactionRecord> {
        let record = self.records.remove(name)?;
        if let Some((timers, timer)) = self.timer(&record) {
            timers.remove(&timer);
        }
        for offsets in record.offsets.chunk_by(|a, b| a.group == b.group) {
            let group = &offsets[0].group;
            if self.pending.get_mut(group).is_some_and(|names| names.remove(name) && names.is_empty()) {
                self.pending.remove(group);
            }
        }
        self.memory_bytes -= record.memory_bytes();
        Some(record)
    }

    /// The set in which a record has its timer, and that timer. One that is ending has none.
    fn timer(&mut self, record: &TransactionRecord) -> Option<(&mut BTreeSet<Timer>, Timer)> {
        let (timers, at_ms) = match record.state() {
            State::Ongoing => {
                (&mut self.deadlines, record.started_at_ms.saturating_add(record.timeout_ms.into()))
            }
            State::PrepareCommit | State::PrepareAbort => return None,
            State::Empty | State::CompleteCommit | State::CompleteAbort => {
                (&mut self.idle, record.updated_at_ms)
            }
        };
        Some((timers, (at_ms, record.name.clone())))
    }
}

/// A time and a transactional id.
type Timer = (i64, String);
