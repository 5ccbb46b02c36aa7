//! The budget that the in-memory tails of all logs share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use crate::log::group::Group;

const EXCESS_BYTES_MAX: usize = 64 << 20;
/// Applied entries stay only within this size. A follower has no use for them, and a leader has their blocks in the block cache.
const APPLIED_BYTES_MAX: usize = 32 << 20;

/// A written append that ends at the index `last`.
pub(super) struct TailAppend {
    pub(super) group: Arc<Group>,
    pub(super) last: u64,
    pub(super) bytes: usize,
}

pub(super) struct Tails {
    bytes_max: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    /// The appends held in tails, oldest first across all groups. The oldest are evicted when the tails
    /// exceed their budget. Evicting entries that were truncated or purged meanwhile is a no-op.
    appends: VecDeque<TailAppend>,
    bytes: usize,
}

impl Tails {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, held: Mutex::default() }
    }

    /// Counts appends, and evicts what exceeds the budget.
    pub(super) fn add(&self, mut appends: Vec<TailAppend>) {
        if appends.is_empty() {
            return;
        }
        let mut held = self.held.lock();
        held.bytes += appends.iter().map(|append| append.bytes).sum::<usize>();
        held.appends.extend(appends.drain(..));
        let mut evicted = appends;
        evicted.extend(std::iter::from_fn(|| self.take_excess(&mut held)));
        // Freeing the entries takes most of the time.
        drop(held);
        evicted.into_iter().for_each(|append| append.group.log.write().evict_through(append.last));
    }

    /// The tails may exceed their size for entries that are not applied yet. Those wait longest on an overloaded disk, which
    /// would then have to read them back.
    fn take_excess(&self, held: &mut Held) -> Option<TailAppend> {
        let excess_max = self.bytes_max.saturating_mul(2).min(EXCESS_BYTES_MAX);
        // A removed group applies nothing more, and its last entry would hold back those of all other groups.
        let is_done = |TailAppend { group, last, .. }: &TailAppend| {
            *last < group.unapplied_from.load(Ordering::Relaxed) || group.is_removed()
        };
        let bytes = held.bytes;
        let oldest = held.appends.pop_front_if(|oldest| {
            bytes > self.bytes_max.min(APPLIED_BYTES_MAX)
                && (bytes.saturating_sub(self.bytes_max) > excess_max || is_done(oldest))
        })?;
        held.bytes -= oldest.bytes;
        Some(oldest)
    }
}
