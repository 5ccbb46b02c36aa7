//! Released methods that take the whole subsystem, which this crate cannot name. Levee itself calls the narrower ones that
//! they wrap.

use std::sync::Arc;

use levee_protocol::api::{ApiError, SnapshotRequest, StreamInfo};
use levee_replica::released::{HasHost, ReceiverControl};
use levee_replica::stream::Replica;

use crate::backup::snapshot::Snapshot;
use crate::backup::{Backups, TransferSink};
use crate::mirror::Receivers;

/// Implemented by `JetStream`.
pub trait HasBackups {
    /// The snapshots and restores of the node.
    fn stream_backups(&self) -> &Arc<Backups>;
}

impl<T: HasBackups> HasBackups for Arc<T> {
    fn stream_backups(&self) -> &Arc<Backups> {
        T::stream_backups(self)
    }
}

impl Receivers {
    /// Starts and stops readers to match the stream's configuration.
    pub fn configure(&self, jetstream: &Arc<impl HasHost>, replica: &Arc<Replica>) {
        self.reconfigure(jetstream.stream_host(), replica);
    }
}

impl ReceiverControl for Receivers {
    fn configure(&self, jetstream: &dyn HasHost, replica: &Arc<Replica>) {
        self.reconfigure(jetstream.stream_host(), replica);
    }

    fn leave(&self) {
        Self::leave(self);
    }

    fn stop(&self) {
        Self::stop(self);
    }

    fn describe(&self, info: &mut StreamInfo) {
        Self::describe(self, info);
    }
}

impl Snapshot {
    /// Begins a snapshot of the stream as it is now.
    pub fn of(
        jetstream: &impl HasBackups,
        replica: &Replica,
        request: &SnapshotRequest,
    ) -> Result<Self, ApiError> {
        Self::begin(jetstream.stream_backups(), replica, request)
    }
}

impl TransferSink {
    /// The sink of this node.
    #[must_use]
    pub fn new(jetstream: Arc<impl HasBackups>) -> Self {
        Self::of(Arc::clone(jetstream.stream_backups()))
    }
}
