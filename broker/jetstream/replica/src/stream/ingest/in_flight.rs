//! Hot path: a stream's part of the bytes that all leaders of this server may have proposed and not yet applied.
//!
//! That bound keeps fresh entries in the store's tail until they are applied, and keeps the disks' queues short.

use std::sync::Arc;

use levee_config::memory::Memory;
use levee_runtime::budget::{Budget, Share};

/// A block takes no further messages at this size.
pub(super) const BLOCK_BYTES_MAX: usize = 1 << 20;
/// The same while other streams have used up the budget. The fixed cost of an entry would dominate smaller blocks.
const BLOCK_BYTES_MIN: usize = 128 << 10;

/// The budget of a server.
pub(crate) fn budget() -> Arc<Budget> {
    Budget::new(Memory::of_process().proposals(), BLOCK_BYTES_MIN)
}

/// The bytes of one leader's blocks whose outcome is not known yet.
pub(crate) struct InFlight(Arc<Share>);

/// Counts one block until it is dropped.
pub(crate) struct Counted(Arc<Share>, usize);

impl InFlight {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self(Arc::new(budget.share()))
    }

    pub(crate) fn count(&self, bytes: usize) -> Counted {
        self.0.add(bytes);
        Counted(Arc::clone(&self.0), bytes)
    }

    /// Whether another block may follow those in flight.
    pub(crate) fn has_room(&self) -> bool {
        !self.0.is_used_up()
    }

    /// The size at which the next block is closed.
    pub(crate) fn block_bytes(&self) -> usize {
        self.0.allowance().min(BLOCK_BYTES_MAX)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.remove(self.1);
    }
}
