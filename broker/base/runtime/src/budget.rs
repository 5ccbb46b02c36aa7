//! Hot path: divides a server's bytes among many queues, with atomic counters alone (broker/design/streams.md).
//!
//! A queue may grow while it holds less than what is still free. So one busy queue gets half of the budget, `n` of them get
//! `1 / (n + 1)` each, and some is always left for the next. These are the dynamic thresholds of shared-memory switches
//! (Choudhury and Hahne, 1998). A queue waits only for its own bytes to leave, so one that is stuck blocks no other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that several queues share.
#[derive(Debug)]
pub struct Budget {
    bytes: usize,
    allowance_min: usize,
    used: AtomicUsize,
}

impl Budget {
    /// A budget of which each queue may hold `allowance_min`, whatever the others hold.
    #[must_use]
    pub fn new(bytes: usize, allowance_min: usize) -> Arc<Self> {
        Arc::new(Self { bytes, allowance_min, used: AtomicUsize::new(0) })
    }

    /// The share of a new, empty queue.
    #[must_use]
    pub fn share(self: &Arc<Self>) -> Share {
        Share { budget: Some(Arc::clone(self)), held: AtomicUsize::new(0) }
    }
}

/// What one queue holds of a [`Budget`], until this is dropped. The default belongs to no budget and has no limit.
#[derive(Debug, Default)]
pub struct Share {
    budget: Option<Arc<Budget>>,
    held: AtomicUsize,
}

impl Share {
    /// Counts bytes that have entered the queue, even beyond its allowance.
    pub fn add(&self, bytes: usize) {
        // The total grows first and shrinks last, so that it is never negative.
        if let Some(budget) = &self.budget {
            budget.used.fetch_add(bytes, Ordering::SeqCst);
            self.held.fetch_add(bytes, Ordering::SeqCst);
        }
    }

    /// Counts bytes that have left it.
    pub fn remove(&self, bytes: usize) {
        if let Some(budget) = &self.budget {
            self.held.fetch_sub(bytes, Ordering::SeqCst);
            budget.used.fetch_sub(bytes, Ordering::SeqCst);
        }
    }

    /// Replaces the count, for a queue that keeps its own. It writes nothing shared if the count is the same.
    pub fn set(&self, bytes: usize) {
        if let Some(budget) = self.budget.as_ref().filter(|_| self.held.load(Ordering::SeqCst) != bytes) {
            budget.used.fetch_add(bytes, Ordering::SeqCst);
            budget.used.fetch_sub(self.held.swap(bytes, Ordering::SeqCst), Ordering::SeqCst);
        }
    }

    /// How much the queue may hold now.
    pub fn allowance(&self) -> usize {
        self.budget.as_ref().map_or(usize::MAX, |budget| {
            budget.bytes.saturating_sub(budget.used.load(Ordering::Relaxed)).max(budget.allowance_min)
        })
    }

    /// What no queue uses, for a queue with a minimum of its own.
    pub fn unused(&self) -> usize {
        self.budget
            .as_ref()
            .map_or(usize::MAX, |budget| budget.bytes.saturating_sub(budget.used.load(Ordering::Relaxed)))
    }

    /// The share of another, empty queue in the same budget.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self { budget: self.budget.clone(), held: AtomicUsize::new(0) }
    }

    /// Whether the queue must shrink before it takes more.
    pub fn is_used_up(&self) -> bool {
        self.held.load(Ordering::SeqCst) >= self.allowance()
    }

    /// Whether all queues together hold more than the budget.
    pub fn is_overdrawn(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.used.load(Ordering::Relaxed) > budget.bytes)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each queue in turn passes on one byte, and takes as many as it may.
    fn flood(shares: &[Share]) -> Vec<usize> {
        let held = |share: &Share| share.held.load(Ordering::Relaxed);
        for share in shares.iter().cycle().take(10_000) {
            share.remove(held(share).min(1));
            while !share.is_used_up() {
                share.add(1);
            }
        }
        shares.iter().map(held).collect()
    }

    #[test]
    fn busy_queues_end_with_equal_parts_and_leave_one_for_the_next() {
        let budget = Budget::new(1000, 1);
        let mut shares = vec![budget.share()];
        assert_eq!(flood(&shares), [500]);

        shares.resize_with(4, || budget.share());

        assert!(flood(&shares).iter().all(|held| held.abs_diff(200) <= 2));
        assert!(budget.share().allowance() >= 198);
    }

    #[test]
    fn a_stuck_queue_leaves_the_others_their_minimum_and_returns_its_bytes_when_dropped() {
        let budget = Budget::new(1000, 10);
        let (stuck, other) = (budget.share(), [budget.share()]);

        stuck.set(5000);
        assert!(flood(&other) == [10] && other[0].is_overdrawn());
        drop(stuck);
        assert_eq!(flood(&other), [500]);
    }
}
