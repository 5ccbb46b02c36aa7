//! The work that higher layers attach to every stream leader, such as mirroring or tiering. Each registers a [`Duty`] when the
//! node is assembled, so the leader names none of them.

use std::any::Any;
use std::sync::Arc;

use levee_broker_core::stream::Event;
use levee_meta::server::Server;
use levee_protocol::api::StreamInfo;
use levee_protocol::ids::ConsumerName;
use parking_lot::RwLock;

use crate::stream::{Leader, Replica, StreamHost};

/// One kind of work of one leader, which calls its duties in the order of their registration.
pub trait Duty: Any + Send + Sync {
    /// Called once, before publishes and requests can reach the leader.
    fn start(&self, _replica: &Arc<Replica>, _leader: &Leader) {}

    /// Starts and stops tasks to match the stream. Called after the start, and whenever the stream's configuration, role or
    /// assignment has changed. Calls may be concurrent, and may follow [`stop`](Self::stop).
    fn configure(&self, _host: &Arc<StreamHost>, _replica: &Arc<Replica>, _leader: &Leader) {}

    /// Handles the events of one batch of applied entries. It must not block.
    fn on_events(&self, _events: &[Event]) {}

    /// A part of a spanning consumer is inactive. It must not block.
    fn on_inactive_part(&self, _consumer: &ConsumerName) {}

    /// Adds its status to the stream's info.
    fn describe(&self, _server: &Server, _info: &mut StreamInfo) {}

    /// The stream was deleted. [`stop`](Self::stop) follows.
    fn on_stream_deleted(&self) {}

    /// Ends its tasks, although references to the leader may remain.
    fn stop(&self) {}
}

type Constructor = Box<dyn Fn() -> Box<dyn Duty> + Send + Sync>;

/// The kinds of duties on this node.
#[derive(Default)]
pub struct DutyRegistry(RwLock<Vec<Constructor>>);

impl DutyRegistry {
    /// Gives each leader that starts from now on a duty made by `new`.
    pub fn register<D: Duty>(&self, new: impl Fn() -> D + Send + Sync + 'static) {
        self.0.write().push(Box::new(move || Box::new(new())));
    }

    /// The duties of a new leader.
    pub(super) fn for_leader(&self) -> Vec<Box<dyn Duty>> {
        self.0.read().iter().map(|new| new()).collect()
    }
}
