//! The audit log's records, and which of them are evicted (broker/design/operations.md). Feature level 8.
//!
//! The limits and the shares are apply rules. All that decides an eviction is derived from the records, so a replica that has loaded
//! them evicts the same ones.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::audit::{Record, RecordKey};
use levee_protocol::time::Nanos;

use super::state::to_value;
use super::{MetaMachine, MetaReply};
use crate::rows::{RowKind, StateRow};

/// Deletions of streams have their own limits, so no other record takes their place.
const DELETIONS: Limits = Limits { of_account: 1000, of_cluster: 10_000 };
const OTHERS: Limits = Limits { of_account: 5000, of_cluster: 20_000 };
/// A flood of creations and deletions has only younger streams.
const ESTABLISHED_AGE: Nanos = Nanos::from_secs(3600);

#[derive(Clone, Copy)]
struct Limits {
    of_account: usize,
    of_cluster: usize,
}

/// Records of an account that a flood would have in common. The largest share loses its oldest record.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Share {
    user: String,
    action: String,
    had_messages: bool,
    was_established: bool,
}

impl Share {
    fn of(Record { key, actor, change, .. }: &Record) -> Self {
        Self {
            user: actor.user.clone(),
            action: change.action.clone(),
            had_messages: change.messages != Some(0),
            was_established: change.created.is_some_and(|created| key.time.since(created) >= ESTABLISHED_AGE),
        }
    }
}

/// The keys of the records that have common limits.
#[derive(Debug, Default)]
struct Pool {
    len: usize,
    accounts: BTreeMap<String, Shares>,
}

#[derive(Debug, Default)]
struct Shares {
    len: usize,
    keys: BTreeMap<Share, BTreeSet<RecordKey>>,
}

impl Pool {
    fn add(&mut self, record: &Record) {
        let shares = self.accounts.entry(record.account.clone()).or_default();
        shares.keys.entry(Share::of(record)).or_default().insert(record.key.clone());
        shares.len += 1;
        self.len += 1;
    }

    fn remove(&mut self, record: &Record) {
        let Some(shares) = self.accounts.get_mut(&record.account) else { return };
        let share = Share::of(record);
        if shares.keys.get_mut(&share).is_some_and(|keys| keys.remove(&record.key) && keys.is_empty()) {
            shares.keys.remove(&share);
        }
        shares.len -= 1;
        self.len -= 1;
        if shares.len == 0 {
            self.accounts.remove(&record.account);
        }
    }

    /// The record to evict, if one of this account has exceeded a limit.
    fn excess(&self, account: &str, limits: Limits) -> Option<RecordKey> {
        let largest = || self.accounts.values().max_by_key(|shares| shares.len);
        let full = self.accounts.get(account).filter(|shares| shares.len > limits.of_account);
        let shares = full.or_else(|| (self.len > limits.of_cluster).then(largest).flatten())?;
        shares.keys.values().max_by_key(|keys| (keys.len(), Reverse(keys.first())))?.first().cloned()
    }
}

/// A bounded set of records.
#[derive(Debug, Default)]
pub struct AuditRecords {
    records: BTreeMap<RecordKey, Record>,
    deletions: Pool,
    others: Pool,
}

impl AuditRecords {
    /// Adds a record, unless its key is present. Returns the key of the one that was evicted.
    pub fn insert(&mut self, record: Record) -> Option<RecordKey> {
        if self.records.contains_key(&record.key) {
            return None;
        }
        let (pool, limits) = self.pool(&record);
        pool.add(&record);
        let evicted = pool.excess(&record.account, limits);
        self.records.insert(record.key.clone(), record);
        evicted.inspect(|key| self.remove(key))
    }

    /// Removes a record, if it is present.
    pub fn remove(&mut self, key: &RecordKey) {
        if let Some(record) = self.records.remove(key) {
            self.pool(&record).0.remove(&record);
        }
    }

    /// All records, the oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.records.values()
    }

    /// Whether there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether a record is present.
    #[must_use]
    pub fn contains(&self, key: &RecordKey) -> bool {
        self.records.contains_key(key)
    }

    fn pool(&mut self, record: &Record) -> (&mut Pool, Limits) {
        if record.change.deletes_stream() {
            (&mut self.deletions, DELETIONS)
        } else {
            (&mut self.others, OTHERS)
        }
    }
}

/// The replicated records, with their checkpoint rows.
#[derive(Debug, Default)]
pub(super) struct AuditLog {
    pub(super) records: AuditRecords,
    dirty: BTreeSet<RecordKey>,
}

impl AuditLog {
    pub(super) fn append(&mut self, records: &[Record]) -> MetaReply {
        for record in records {
            self.dirty.insert(record.key.clone());
            self.dirty.extend(self.records.insert(record.clone()));
        }
        MetaReply::Audited
    }

    pub(super) fn dirty_rows(&mut self) -> Vec<StateRow> {
        let dirty = std::mem::take(&mut self.dirty);
        dirty.iter().map(|key| row(key, self.records.records.get(key))).collect()
    }

    pub(super) fn all_rows(&self) -> impl Iterator<Item = StateRow> {
        self.records.iter().map(|record| row(&record.key, Some(record)))
    }
}

fn row(RecordKey { time, id }: &RecordKey, record: Option<&Record>) -> StateRow {
    let key = [&time.0.to_be_bytes(), id.as_bytes()].concat();
    StateRow { kind: RowKind::MetaAudit, key, value: record.map(to_value) }
}

impl MetaMachine {
    /// The audit log.
    #[must_use]
    pub fn audit_records(&self) -> &AuditRecords {
        &self.audit.records
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::audit::{Actor, Change, STREAM_DELETE};
    use levee_protocol::command::MetaCommand;
    use levee_protocol::time::Timestamp;

    use super::*;

    /// A record from this second, about a stream that was created at `created`.
    fn record(second: usize, account: &str, user: &str, action: &str, created: usize) -> Record {
        let time = |second: usize| Timestamp(Nanos::from_secs(second.try_into().unwrap()).0);
        Record {
            key: RecordKey { time: time(second), id: "id".to_owned() },
            account: account.to_owned(),
            actor: Actor { user: user.to_owned(), ..Actor::default() },
            change: Change { created: Some(time(created)), ..Change::new(action, "S") },
        }
    }

    #[test]
    fn no_flood_evicts_the_deletion_of_a_stream() {
        let floods: [fn(usize) -> Record; 5] = [
            |at| record(at, "A", "ann", "stream.purge", 0),
            |at| record(at, "A", &format!("user {at}"), "consumer.delete", 0),
            |at| record(at, "A", "bob", STREAM_DELETE, 0),
            |at| record(at, "A", "ann", STREAM_DELETE, at),
            |at| record(at, &format!("account {}", at % 20), "ann", STREAM_DELETE, 0),
        ];
        for flood in floods {
            let (mut records, deletion) =
                (AuditRecords::default(), record(5000, "A", "ann", STREAM_DELETE, 0));
            records.insert(deletion.clone());

            let evictions = (6000..16_100).filter_map(|at| records.insert(flood(at))).count();

            assert!(evictions > 0 && records.contains(&deletion.key), "{}", flood(0));
            assert!(records.contains(&flood(16_099).key), "{}", flood(0));
        }
    }

    #[test]
    fn a_flood_evicts_only_its_own_oldest_records() {
        let mut records = AuditRecords::default();
        records.insert(record(0, "A", "ann", "stream.purge", 0));
        records.insert(record(1, "A", "bob", "consumer.delete", 0));

        let evicted: Vec<_> = (2..OTHERS.of_account + 2)
            .filter_map(|at| records.insert(record(at, "A", "bob", "stream.purge", 0)))
            .collect();

        assert_eq!(evicted, [2, 3].map(|at| record(at, "", "", "", 0).key));
        assert_eq!(records.iter().count(), OTHERS.of_account);
    }

    #[test]
    fn a_replica_that_loads_its_rows_continues_alike_and_stores_a_repeated_record_once() {
        let append = |seconds: std::ops::Range<usize>| MetaCommand::Audit {
            records: seconds.map(|at| record(at, "A", &(at % 7).to_string(), STREAM_DELETE, 0)).collect(),
        };
        let (mut meta, mut stored) = (MetaMachine::new(), BTreeMap::new());
        for seconds in [0..900, 800..1200] {
            meta.apply(1, &append(seconds));
            stored.extend(meta.dirty_rows().into_iter().map(|row| (row.key.clone(), row)));
        }
        let mut loaded = MetaMachine::load(stored.into_values()).unwrap();

        meta.apply(2, &append(1100..1300));
        loaded.apply(2, &append(1100..1300));

        assert_eq!(loaded.all_rows(), meta.all_rows());
        assert_eq!(loaded.audit_records().iter().count(), DELETIONS.of_account);
    }
}
