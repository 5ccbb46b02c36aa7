//! The findings of all groups. They are kept in memory only: a read, a scrub or the next start finds them again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use levee_protocol::ids::{GroupId, Seq};
use parking_lot::{Condvar, Mutex};

use crate::engine::keys::{self, Table};
use crate::error::Error;
use crate::repair::{Finding, Item, RepairState};
use crate::storage::Storage;

/// Bounds the memory of a group's findings. Later reads and scrubs find the rest.
const FINDINGS_PER_GROUP_MAX: usize = 1 << 20;

/// Callback that receives a group with a new finding.
type Watcher = Box<dyn Fn(GroupId) + Send>;

#[derive(Default)]
pub(crate) struct Findings {
    groups: Mutex<BTreeMap<GroupId, GroupFindings>>,
    /// Notified when findings are removed or leave `Repairing`.
    changed: Condvar,
    watcher: Mutex<Option<Watcher>>,
}

#[derive(Default)]
struct GroupFindings {
    items: BTreeMap<Item, Recorded>,
    /// Items for which a reader waits.
    awaited: BTreeSet<Item>,
    /// The log index of the entry whose apply last failed on a finding.
    stopped_at: Option<u64>,
}

#[derive(Clone, Copy)]
struct Recorded {
    sequences: Option<(Seq, Seq)>,
    state: RepairState,
    source: Source,
}

/// How a finding was made.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Source {
    /// By reading the item.
    Read,
    /// By checking its file. If the file was deleted, the item stays readable until the process ends.
    File,
}

impl Recorded {
    fn finding(&self, item: Item) -> Finding {
        Finding { item, sequences: self.sequences, state: self.state }
    }
}

impl Findings {
    pub(crate) fn add(&self, group: GroupId, finding: Finding, source: Source) {
        let mut groups = self.groups.lock();
        let items = &mut groups.entry(group).or_default().items;
        if let Some(known) = items.get_mut(&finding.item) {
            known.sequences = known.sequences.or(finding.sequences);
            return;
        }
        if items.len() >= FINDINGS_PER_GROUP_MAX {
            return;
        }
        let state = RepairState::Repairing;
        items.insert(finding.item, Recorded { sequences: finding.sequences, state, source });
        drop(groups);
        if let Some(watcher) = &*self.watcher.lock() {
            watcher(group);
        }
    }

    pub(crate) fn remove(&self, group: GroupId, item: Item) {
        if let Some(findings) = self.groups.lock().get_mut(&group) {
            findings.items.remove(&item);
            findings.awaited.remove(&item);
        }
        self.changed.notify_all();
    }

    pub(crate) fn source(&self, group: GroupId, item: Item) -> Option<Source> {
        Some(self.groups.lock().get(&group)?.items.get(&item)?.source)
    }

    pub(crate) fn set_sequences(&self, group: GroupId, item: Item, sequences: Option<(Seq, Seq)>) {
        self.change(group, item, |recorded| recorded.sequences = sequences);
    }

    fn change(&self, group: GroupId, item: Item, change: impl FnOnce(&mut Recorded)) {
        if let Some(recorded) = self.groups.lock().get_mut(&group).and_then(|all| all.items.get_mut(&item)) {
            change(recorded);
        }
    }
}

impl Storage {
    /// Records the finding that a storage error stands for, if any. Reads of messages and of the log, exports
    /// and cleaning do that themselves.
    pub fn report(&self, error: &Error) {
        let (group, finding) = match error {
            Error::Corruption { group, finding: Some(finding), .. } => (*group, *finding),
            // A block without a finding was rejected before it was stored.
            Error::Corruption { table: Table::Blocks | Table::Node, .. } => return,
            Error::Corruption { group, table, .. } => (*group, Finding::new(Item::Rows(*table), None)),
            Error::MissingEntry { group, .. } => (*group, Finding::new(Item::Rows(Table::Entries), None)),
            _ => return,
        };
        self.recorded().add(group, finding, Source::Read);
    }

    /// Records the blocks in value log files that are missing or truncated, and the corrupt blocks that share a
    /// file with a confirmed finding. Costs one `fstat` per file unless there is something to find.
    pub fn check_value_files(&self) -> Result<(), Error> {
        self.engine().find_lost_values(&mut |key| {
            if let Some((group, index)) = keys::leading_number(key).zip(keys::trailing_number(key)) {
                self.recorded().add(GroupId(group), Finding::new(Item::Block(index), None), Source::File);
            }
        })
    }

    /// Sets the callback for new findings. It runs on the thread that made the finding and must not block.
    pub fn on_finding(&self, watcher: Box<dyn Fn(GroupId) + Send>) {
        *self.recorded().watcher.lock() = Some(watcher);
    }

    /// The groups that have findings, and how many.
    #[must_use]
    pub fn corrupt_groups(&self) -> BTreeMap<GroupId, usize> {
        let groups = self.recorded().groups.lock();
        let counts = groups.iter().map(|(group, findings)| (*group, findings.items.len()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Whether a group has findings.
    #[must_use]
    pub fn is_corrupt(&self, group: GroupId) -> bool {
        self.recorded().groups.lock().get(&group).is_some_and(|findings| !findings.items.is_empty())
    }

    /// A group's findings, in the order of their items.
    #[must_use]
    pub fn findings(&self, group: GroupId) -> Vec<Finding> {
        self.findings_after(group, None, usize::MAX)
    }

    /// Up to `count_max` of a group's findings, from the item that follows `after` on.
    #[must_use]
    pub fn findings_after(&self, group: GroupId, after: Option<Item>, count_max: usize) -> Vec<Finding> {
        let groups = self.recorded().groups.lock();
        let Some(findings) = groups.get(&group) else { return Vec::new() };
        let items = findings.items.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        items.take(count_max).map(|(item, recorded)| recorded.finding(*item)).collect()
    }

    /// Takes the findings for which readers wait, which should be repaired first.
    #[must_use]
    pub fn take_awaited(&self, group: GroupId) -> Vec<Finding> {
        let mut groups = self.recorded().groups.lock();
        let Some(findings) = groups.get_mut(&group) else { return Vec::new() };
        let awaited = std::mem::take(&mut findings.awaited);
        awaited.into_iter().filter_map(|item| Some(findings.items.get(&item)?.finding(item))).collect()
    }

    /// Records the outcome of an attempt that did not repair the item.
    pub fn set_repair_state(&self, group: GroupId, item: Item, state: RepairState) {
        self.recorded().change(group, item, |recorded| recorded.state = state);
        self.recorded().changed.notify_all();
    }

    /// Blocks until the first attempt to repair an item has ended, for at most `limit`. Returns the finding if
    /// it remains; otherwise the read can be repeated.
    #[must_use]
    pub fn wait_for_repair(&self, group: GroupId, item: Item, limit: Duration) -> Option<Finding> {
        let mut groups = self.recorded().groups.lock();
        let is_repairing = |groups: &mut BTreeMap<GroupId, GroupFindings>| {
            let recorded = groups.get(&group).and_then(|findings| findings.items.get(&item));
            recorded.is_some_and(|recorded| recorded.state == RepairState::Repairing)
        };
        if is_repairing(&mut groups) && !limit.is_zero() {
            groups.get_mut(&group)?.awaited.insert(item);
            self.recorded().changed.wait_while_for(&mut groups, is_repairing, limit);
        }
        Some(groups.get(&group)?.items.get(&item)?.finding(item))
    }

    /// Records the log entry that a group cannot apply because of a finding, or that it is opened again.
    pub fn set_stopped_at(&self, group: GroupId, index: Option<u64>) {
        if let Some(findings) = self.recorded().groups.lock().get_mut(&group) {
            findings.stopped_at = index;
        }
    }

    /// The log entry that a group last failed to apply because of a finding.
    #[must_use]
    pub fn stopped_at(&self, group: GroupId) -> Option<u64> {
        self.recorded().groups.lock().get(&group)?.stopped_at
    }
}
