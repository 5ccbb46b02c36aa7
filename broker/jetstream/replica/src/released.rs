//! Released methods that take the whole subsystem, which this crate cannot name. Levee itself calls the narrower ones that
//! they wrap.

use std::sync::Arc;

use crate::stream::ingest::{Ingest, PubAckStream};
use crate::stream::{Replica, StreamHost};

/// Implemented by `JetStream`.
pub trait HasHost {
    /// The streams of the node.
    fn stream_host(&self) -> &Arc<StreamHost>;
}

impl Ingest {
    /// An empty queue for the leader of `replica` in `raft_term`.
    #[must_use]
    pub fn new(
        acks: PubAckStream,
        raft_term: u64,
        replica: &Arc<Replica>,
        jetstream: &Arc<impl HasHost>,
    ) -> Arc<Self> {
        Self::for_leader(acks, raft_term, replica, jetstream.stream_host())
    }
}
