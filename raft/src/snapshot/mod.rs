//! Snapshot transfers between replicas (broker/design/recovery.md).
//!
//! ```text
//! begin  (chunk* compare)*  chunk*  end
//! ```
//!
//! The leader attaches the snapshot's size to `begin`, and a follower that takes a snapshot by difference says so in its
//! response.

mod congestion;
pub(crate) mod receive;
pub(crate) mod send;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::pacer::Pacer;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::group::Group;
use crate::group::registry::Groups;

/// How far transfers may be ahead of the rate. Small snapshots then do not wait, and late timers cost no bandwidth.
const BURST: Duration = Duration::from_millis(50);
/// Maximum concurrent snapshot transfers from this node to one other node. Each has a few chunks in flight.
/// The chunks from all nodes must not fill the receiver's disk queue, which its log appends share.
const CONCURRENT_SNAPSHOTS_MAX: usize = 2;
/// Snapshots up to this size do not queue behind larger ones, which may take hours.
const SMALL_SNAPSHOT_BYTES: u64 = 64 << 20;

/// How much of a snapshot has arrived.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct SnapshotProgress {
    /// Bytes received so far.
    pub received_bytes: u64,
    /// Bytes that the follower has found on its own disk so far.
    pub reused_bytes: u64,
    /// The size that the leader announced, which is approximate.
    pub total_bytes: u64,
}

impl SnapshotProgress {
    /// The share that the follower has. It stays below 100, because the total is an estimate.
    #[must_use]
    pub fn percent(&self) -> u64 {
        let done = self.received_bytes.saturating_add(self.reused_bytes);
        (done.saturating_mul(100) / self.total_bytes.max(1)).min(99)
    }
}

impl Group {
    /// The progress of the snapshot that this replica is receiving, if any.
    #[must_use]
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.0.transfer.lock().as_ref().map(|transfer| transfer.progress)
    }

    /// The progress of the snapshot that this leader is sending to a member, if any.
    #[must_use]
    pub fn snapshot_progress_of(&self, member: NodeId) -> Option<SnapshotProgress> {
        self.0.instance.network.snapshot_progress.lock().get(&member).copied()
    }
}

impl Groups {
    /// Limits the snapshots that this node sends, and those that it receives, to this many bytes per second each. There
    /// is no limit at first, or with 0. Transfers then slow down only while the link or the receiver is congested.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.snapshots.rate.store(bytes_per_second, Ordering::Relaxed);
    }
}

/// What the transfers of all groups of a node share. The meta group is exempt from the limits, because only it tells a node
/// which other groups to hold.
#[derive(Debug)]
pub(crate) struct Snapshots {
    /// Limits concurrent transfers per target node: a node that returns empty needs a snapshot of each group. Small
    /// snapshots, flagged in the key, have separate permits.
    permits: Mutex<BTreeMap<(NodeId, bool), Arc<Semaphore>>>,
    rate: AtomicU64,
    sent: Pacer,
    received: Pacer,
    /// The last id assigned to an incoming transfer.
    last_transfer: AtomicU64,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            permits: Mutex::default(),
            rate: AtomicU64::new(0),
            sent: Pacer::with_burst(BURST),
            received: Pacer::with_burst(BURST),
            last_transfer: AtomicU64::new(0),
        }
    }
}

impl Snapshots {
    fn permits(&self, group: GroupId, target: NodeId, bytes: u64) -> Arc<Semaphore> {
        if group == GroupId::META {
            return Arc::new(Semaphore::new(1));
        }
        let mut permits = self.permits.lock();
        let permits = permits.entry((target, bytes <= SMALL_SNAPSHOT_BYTES));
        Arc::clone(permits.or_insert_with(|| Arc::new(Semaphore::new(CONCURRENT_SNAPSHOTS_MAX))))
    }

    fn rate(&self, group: GroupId) -> u64 {
        if group == GroupId::META { 0 } else { self.rate.load(Ordering::Relaxed) }
    }
}
