//! Repairs corrupt blocks and records in place, from any replica that has a good copy (broker/design/corruption.md).
//!
//! The store reports each finding. One task per affected group then makes passes over them ([`pass`]) until
//! none is left. Meanwhile the replica counts as unreadable, so it leaves leadership to one that is not.
//! Neither side needs a leader, a quorum or an open group.

mod event;
mod members;
mod pass;
pub(crate) mod protocol;
mod purge;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_runtime::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

pub use self::event::{RepairEvent, RepairOutcome};
use self::members::OpeningGroup;
use self::pass::{Pass, Scope};
use crate::group::queue::GroupQueue;
use crate::group::registry::Groups;
use crate::group::{Group, Stopping};
use crate::runtime::tasks::{run_blocking, spawn};

/// Interval between checks for value log files that were deleted or truncated.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before findings that remain are tried again. It doubles up to the maximum.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
/// How long a task outlives its last finding. The group may stop on a finding just as it is repaired.
const LINGER: Duration = Duration::from_secs(5);
/// Bounds the memory of copies in flight.
const CONCURRENT_BATCHES_MAX: usize = 4;

/// Callback that receives the events of all groups.
type Watcher = Box<dyn Fn(&RepairEvent) + Send + Sync>;

/// The repairs of a node.
pub(crate) struct Repairs {
    /// Groups with new findings.
    reported: GroupQueue,
    /// Groups that must be opened again.
    repaired: GroupQueue,
    /// Wakes the task of each group that has one.
    tasks: Mutex<BTreeMap<GroupId, Arc<Notify>>>,
    /// Groups that are being opened, or failed to open on a finding.
    opening: Mutex<BTreeMap<GroupId, OpeningGroup>>,
    batches: Semaphore,
    /// Notified when the store may have doubtful files.
    check_files: Notify,
    watchers: Mutex<Vec<Watcher>>,
}

impl Default for Repairs {
    fn default() -> Self {
        Self {
            reported: GroupQueue::default(),
            repaired: GroupQueue::default(),
            tasks: Mutex::default(),
            opening: Mutex::default(),
            batches: Semaphore::new(CONCURRENT_BATCHES_MAX),
            check_files: Notify::new(),
            watchers: Mutex::default(),
        }
    }
}

impl Groups {
    /// Adds a callback for the progress of repairs. It must not block.
    pub fn on_repair(&self, watcher: Box<dyn Fn(&RepairEvent) + Send + Sync>) {
        self.repairs.watchers.lock().push(watcher);
    }

    /// Waits for groups in which findings were repaired, and which are not open or [have
    /// stopped](Group::has_stopped). For a single caller, which closes and opens them again. Cancel safe.
    pub async fn wait_for_repaired(&self) -> BTreeSet<GroupId> {
        self.repairs.repaired.take().await
    }

    /// Makes [`wait_for_repaired`](Self::wait_for_repaired) return this group, which can now get past the entry
    /// that stopped it.
    pub fn request_reopening(&self, id: GroupId) {
        self.repairs.repaired.add(id);
    }

    pub(crate) fn start_repairs(&self) {
        let repairs = Arc::downgrade(&self.repairs);
        self.storage.on_finding(Box::new(move |group| {
            if let Some(repairs) = repairs.upgrade() {
                repairs.reported.add(group);
            }
        }));
        self.storage.corrupt_groups().into_keys().for_each(|group| self.repairs.reported.add(group));
        spawn("repairs", start_tasks(self.this.clone(), Arc::clone(&self.repairs)));
        spawn("checking value files", check_files(self.this.clone(), Arc::clone(&self.repairs)));
    }
}

impl Group {
    /// Whether the group has stopped on this node, for example on a corrupt block that it had to apply.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        *self.0.stopping.borrow() == Stopping::Stopped
    }
}

/// Runs until the node's groups are dropped.
async fn start_tasks(groups: Weak<Groups>, repairs: Arc<Repairs>) {
    while groups.strong_count() > 0 {
        // The timeout lets the loop end when the node stops.
        let Ok(reported) = tokio::time::timeout(RETRY_MAX, repairs.reported.take()).await else { continue };
        for group in reported {
            let mut tasks = repairs.tasks.lock();
            let wake = tasks.entry(group).or_insert_with(|| {
                let wake = Arc::new(Notify::new());
                spawn("repairing a group", repair_group(groups.clone(), group, Arc::clone(&wake)));
                wake
            });
            wake.notify_one();
        }
    }
}

async fn check_files(groups: Weak<Groups>, repairs: Arc<Repairs>) {
    let mut is_failing = false;
    while let Some(node) = groups.upgrade() {
        let checked = run_blocking(|| node.storage.check_value_files());
        if let Err(error) = &checked
            && !is_failing
        {
            tracing::warn!("cannot check the files of the value log: {error}");
        }
        is_failing = checked.is_err();
        drop(node);
        let _ = tokio::time::timeout(FILE_CHECK_INTERVAL, repairs.check_files.notified()).await;
    }
}

async fn repair_group(groups: Weak<Groups>, id: GroupId, wake: Arc<Notify>) {
    let (mut retry, mut retry_at) = (BACKOFF, Instant::now());
    let mut outdated_since = BTreeMap::new();
    let mut clean_since = None;
    while let Some(node) = groups.upgrade() {
        let count = || node.storage.corrupt_groups().get(&id).copied().unwrap_or(0);
        let before = count();
        if before > 0 {
            clean_since = None;
            let scope = if Instant::now() >= retry_at { Scope::All } else { Scope::New };
            Pass::new(&node, id, &mut outdated_since).run(scope).await;
            node.repairs.check_files.notify_one();
            if scope == Scope::All {
                retry_at = Instant::now() + retry.next_delay();
            } else {
                retry = BACKOFF;
                retry_at = retry_at.min(Instant::now() + RETRY_MIN);
            }
        }
        let left = count();
        let has_progressed = left < before;
        let must_reopen = match node.group(id) {
            Some(group) => group.has_stopped() && (has_progressed || left == 0),
            None => has_progressed,
        };
        if must_reopen {
            node.repairs.repaired.add(id);
        }
        if left == 0 {
            if clean_since.is_none() {
                node.health.set_unreadable(id, false);
                outdated_since.clear();
            }
            (retry, retry_at) = (BACKOFF, Instant::now() + RETRY_MIN);
            if clean_since.get_or_insert_with(Instant::now).elapsed() >= LINGER && node.end_task(id) {
                return;
            }
        }
        drop(node);
        let _ = tokio::time::timeout_at(retry_at, wake.notified()).await;
    }
}

impl Groups {
    /// Returns false if there is a new finding, of which only this task may have been notified.
    fn end_task(&self, id: GroupId) -> bool {
        let mut tasks = self.repairs.tasks.lock();
        if self.storage.is_corrupt(id) {
            return false;
        }
        tasks.remove(&id);
        self.repairs.forget_failed_opening(id);
        true
    }
}
