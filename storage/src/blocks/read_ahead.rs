//! Prefetches the next blocks in the background, so that a reader replaying a large stream waits for the disk
//! once instead of at every block.
//!
//! Prefetched blocks go to the block cache. A reader that reaches a block while it is being prefetched waits
//! for that read. Errors are ignored here, because the reader gets the same error when it reaches the block.

use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::background::Background;
use crate::blocks::block_row::BlockRow;
use crate::disk_waits;
use crate::engine::keys::Keyspace;
use crate::error::Error;
use crate::log::group::Group;

/// The maximum number of queued prefetch requests. Each has the next blocks of one reader.
const REQUESTS_MAX: usize = 16;

pub(crate) struct ReadAhead {
    in_flight: Arc<InFlightRead>,
    thread: Background<Request>,
}

/// The block that is being read now.
#[derive(Default)]
struct InFlightRead {
    block: Mutex<Option<(Keyspace, u64)>>,
    done: Condvar,
}

/// Clears the in-flight block on drop, even after a panic, so that no reader waits forever.
struct InFlightGuard<'a>(&'a InFlightRead);

impl InFlightRead {
    fn begin(&self, block: (Keyspace, u64)) -> InFlightGuard<'_> {
        *self.block.lock() = Some(block);
        InFlightGuard(self)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        *self.0.block.lock() = None;
        self.0.done.notify_all();
    }
}

struct Request {
    group: Arc<Group>,
    space: Keyspace,
    rows: Vec<Arc<BlockRow>>,
}

impl ReadAhead {
    pub(crate) fn start() -> Result<Self, Error> {
        let under_way = Arc::new(InFlightRead::default());
        let shared = Arc::clone(&under_way);
        let thread = Background::start("storage-ahead", REQUESTS_MAX, move |requests| {
            for Request { group, space, rows } in requests {
                for row in rows {
                    let Some(messages) = group.messages.lock().upgrade() else { break };
                    let _done = InFlightRead::begin(&shared, (space, row.log_index));
                    if let Err(error) = messages.block(space, &row) {
                        tracing::debug!(group = %group.id, block = row.log_index, %error, "reading ahead failed");
                    }
                }
            }
        })?;
        Ok(Self { in_flight: under_way, thread })
    }

    /// Waits while the block is being prefetched, after which it is in the cache. Returns whether it waited.
    pub(crate) fn wait_for(&self, space: Keyspace, index: u64) -> bool {
        let mut block = self.in_flight.block.lock();
        let mut waited = false;
        while *block == Some((space, index)) {
            waited = true;
            disk_waits::certain(|| self.in_flight.done.wait(&mut block));
        }
        waited
    }

    pub(crate) fn request(&self, group: &Arc<Group>, space: Keyspace, rows: Vec<Arc<BlockRow>>) {
        if !rows.is_empty() {
            self.thread.try_send(Request { group: Arc::clone(group), space, rows });
        }
    }

    /// Stops the thread without joining it.
    pub(crate) fn detach(self) {
        self.thread.detach();
    }
}
