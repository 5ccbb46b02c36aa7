//! Released methods that take the whole subsystem, which this crate cannot name, or a legacy type. Levee itself calls the ones
//! that they wrap.

use std::sync::Arc;

use levee_broker_core::stream::Reply;
use levee_protocol::api::{Request, StreamInfo};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{AccountName, NodeId};
use levee_raft::ProposeError;
use levee_router::{Arrival, Inbound, InboundItem};

use crate::consumer::pulls::Pulls;
use crate::stream::ingest::{Ingest, PubAckStream};
use crate::stream::{Leader, Replica, StreamHost};

/// Implemented by `JetStream`.
pub trait HasHost {
    /// The streams of the node.
    fn stream_host(&self) -> &Arc<StreamHost>;
}

impl<T: HasHost> HasHost for Arc<T> {
    fn stream_host(&self) -> &Arc<StreamHost> {
        T::stream_host(self)
    }
}

/// The released methods of `mirror::Receivers`, which this crate cannot name either. They can be called on a trait object
/// without importing the trait.
pub trait ReceiverControl: Send + Sync {
    /// Starts and stops readers to match the stream's configuration.
    fn configure(&self, jetstream: &dyn HasHost, replica: &Arc<Replica>);

    /// Deregisters from all origins.
    fn leave(&self);

    /// Stops all readers.
    fn stop(&self);

    /// Fills in the status of each origin.
    fn describe(&self, info: &mut StreamInfo);
}

impl Replica {
    /// Proposes a command and waits for its reply. Fails on every node but the leader.
    pub async fn propose(&self, command: &StreamCommand) -> Result<Reply, ProposeError> {
        self.commit(&command.to_entry()).await
    }
}

impl Leader {
    /// The readers of the streams that this one mirrors or sources.
    #[deprecated = "use `duty::<Receivers>()`"]
    pub fn receivers(&self) -> &dyn ReceiverControl {
        let found = self.duties.iter().find_map(|duty| duty.as_receivers());
        found.expect("duties are registered before a replica opens")
    }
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

impl Pulls {
    /// Takes a pull request from a client, or from a peer that wants no reports. Returns the peer that it was sent to.
    pub fn accept(
        self: &Arc<Self>,
        account: &AccountName,
        request: &Request<'_>,
        message: (&Inbound, &InboundItem),
        arrival: Arrival,
    ) -> Option<NodeId> {
        self.accept_from(None, account, &request.current(), message, arrival)
    }
}
