//! The budget that the in-memory tails of all logs share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::log::group::Group;

const EXCESS_BYTES_MAX: usize = 64 << 20;
/// Applied entries stay only within this size. A follower has no use for them, and a leader has their blocks in the block cache.
const APPLIED_BYTES_MAX: usize = 32 << 20;

pub(super) struct Tails {
    bytes_max: usize,
    /// The appends held in tails, oldest first across all groups. The oldest are evicted when the tails
    /// exceed their budget. Evicting entries that were truncated or purged meanwhile is a no-op.
    appends: VecDeque<(Arc<Group>, u64, usize)>,
    bytes: usize,
}

impl Tails {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, appends: VecDeque::new(), bytes: 0 }
    }

    /// Counts a written append that ends at the index `last`, and evicts what exceeds the budget.
    pub(super) fn push(&mut self, group: &Arc<Group>, last: u64, bytes: usize) {
        self.appends.push_back((Arc::clone(group), last, bytes));
        self.bytes += bytes;
        self.trim();
    }

    /// The tails may exceed their size for entries that are not applied yet. Those wait longest on an overloaded disk, which
    /// would then have to read them back.
    fn trim(&mut self) {
        let excess_max = self.bytes_max.saturating_mul(2).min(EXCESS_BYTES_MAX);
        // A removed group applies nothing more, and its last entry would hold back those of all other groups.
        let is_done = |(group, through, _): &(Arc<Group>, u64, usize)| {
            *through < group.unapplied_from.load(Ordering::Relaxed) || group.is_removed()
        };
        while self.bytes > self.bytes_max.min(APPLIED_BYTES_MAX)
            && (self.bytes.saturating_sub(self.bytes_max) > excess_max
                || self.appends.front().is_some_and(is_done))
            && let Some((group, through, bytes)) = self.appends.pop_front()
        {
            self.bytes -= bytes;
            group.log.write().evict_through(through);
        }
    }
}
