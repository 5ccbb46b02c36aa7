//! Released methods that take the whole subsystem. This crate itself calls the narrower ones that they wrap.

use std::sync::Arc;

use levee_protocol::api::{ApiError, SnapshotRequest};

use crate::JetStream;
use crate::backup::TransferSink;
use crate::backup::snapshot::Snapshot;
use crate::mirror::Receivers;
use crate::stream::Replica;
use crate::stream::ingest::{Ingest, PubAckStream};

impl Ingest {
    /// An empty queue for the leader of `replica` in `raft_term`.
    #[must_use]
    pub fn new(
        acks: PubAckStream,
        raft_term: u64,
        replica: &Arc<Replica>,
        jetstream: &Arc<JetStream>,
    ) -> Arc<Self> {
        Self::for_leader(acks, raft_term, replica, jetstream.host())
    }
}

impl Receivers {
    /// Starts and stops readers to match the stream's configuration.
    pub fn configure(&self, jetstream: &Arc<JetStream>, replica: &Arc<Replica>) {
        self.reconfigure(jetstream.host(), replica);
    }
}

impl Snapshot {
    /// Begins a snapshot of the stream as it is now.
    pub fn of(jetstream: &JetStream, replica: &Replica, request: &SnapshotRequest) -> Result<Self, ApiError> {
        Self::begin(jetstream.backups(), replica, request)
    }
}

impl TransferSink {
    /// The sink of this node.
    #[must_use]
    pub fn new(jetstream: Arc<JetStream>) -> Self {
        Self::of(Arc::clone(jetstream.backups()))
    }
}
