//! Backpressure from a full `discard: new` stream on the receiver of one of its origins.
//!
//! A rejected block is still written to the log. So the receiver proposes again only when the rejected
//! message may fit, and adapts the size of its blocks to what the stream accepts: a queue that frees one slot
//! at a time would otherwise cost a whole block of log per message.

use levee_broker_core::stream::StreamMachine;
use levee_broker_core::stream::mirror::Occupancy;
use levee_protocol::api::ApiError;
use levee_protocol::record::Record;
use levee_replica::stream::Replica;
use levee_runtime::clock;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The error code of a message that exceeds `max_msgs`, `max_bytes` or `max_msgs_per_subject`.
const STREAM_FULL: u16 = 10077;

/// The state that one receiver derives from its stream's rejections.
pub(super) struct Backpressure {
    /// Maximum number of messages in the next block.
    window: usize,
    /// The message that did not fit, until a block is stored.
    blocked: Option<Record>,
}

impl Backpressure {
    pub(super) fn new() -> Self {
        Self { window: usize::MAX, blocked: None }
    }

    /// Maximum number of messages in the next block; at least one.
    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// The stream accepted all messages of a block.
    pub(super) fn on_stored(&mut self, messages: usize) {
        self.window = self.window.max(2 * messages);
        self.blocked = None;
    }

    /// The stream rejected `record`, from a block of this many messages.
    pub(super) fn on_rejected(&mut self, messages: usize, record: Record, error: &ApiError) {
        self.window = (messages / 2).max(1);
        self.blocked = (error.err_code == STREAM_FULL).then_some(record);
    }

    /// Whether `error` means that a message waits for capacity.
    pub(super) fn is_blocked_by(&self, error: &ApiError) -> bool {
        self.blocked.is_some() && error.err_code == STREAM_FULL
    }

    /// Waits until the blocked message may fit; returns false at `deadline`. The stream must also have
    /// changed since it was at `refused_at`, because the prediction can be too optimistic.
    pub(super) async fn wait(&self, replica: &Replica, refused_at: Occupancy, deadline: Instant) -> bool {
        let may_fit = |machine: &StreamMachine| {
            let mut blocked = self.blocked.iter();
            machine.occupancy() != refused_at
                && blocked.all(|record| machine.may_have_capacity_for(&record.borrowed()))
        };
        let Some(leader) = replica.leader() else {
            sleep_until(deadline).await;
            return false;
        };
        loop {
            let moved = leader.moved();
            tokio::pin!(moved);
            // Registered before the check, so that a removal in between is not missed.
            moved.as_mut().enable();
            if clock::monotonic() >= deadline {
                return false;
            }
            if replica.read(|machine, _| may_fit(machine)) {
                return true;
            }
            let _ = timeout_at(deadline, moved).await;
        }
    }
}
