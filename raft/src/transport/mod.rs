//! The transport between replicas: requests and responses of all groups, over any connection between two
//! nodes.
//!
//! A transport deals with nodes, lanes and frames. It preserves the order of calls per peer, lane and group,
//! resolves every call (with an error as soon as the connection is lost), and reports when a peer's process
//! was seen to end. It knows neither Raft nor the contents of a frame.

use std::future::Future;
use std::pin::Pin;
use std::sync::Weak;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};

mod grpc;
mod hello;
mod local;
mod wire;

pub use grpc::{AddressBook, Connecting, GrpcTransport, RaftService};
pub use local::{LocalNetwork, LocalTransport};

/// The largest entry that a peer accepts. The margin covers the rest of the message that carries it.
pub(crate) const ENTRY_BYTES_MAX: usize = wire::MESSAGE_BYTES_MAX - (8 << 20);

/// Separate connections, so that bulk data does not delay the traffic that elections depend on.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Lane {
    /// Log, heartbeats and votes.
    Log,
    /// Snapshots.
    Bulk,
}

/// One request or one response.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Frame {
    /// The group it is for.
    pub group: GroupId,
    /// The message kind of `head`.
    pub kind: u8,
    /// The message in its compact form.
    pub head: Bytes,
    /// Payloads, kept apart from `head` so that they are not copied into one buffer.
    pub payloads: Vec<Bytes>,
}

impl Frame {
    /// The approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.head.len() + self.payloads.iter().map(Bytes::len).sum::<usize>() + 24 + 8 * self.payloads.len()
    }
}

/// Why a call has no response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum TransportError {
    /// There is no connection, or it broke before the response arrived.
    #[error("not connected")]
    Disconnected,
    /// The send queue for the peer is full.
    #[error("the queue to the peer is full")]
    Full,
}

/// The future response to a call.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Result<Frame, TransportError>> + Send>>;

/// The future response to a received request.
pub type HandlerFuture = Pin<Box<dyn Future<Output = Frame> + Send>>;

/// A connection event for a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PeerTransition {
    /// Connected.
    Up,
    /// An established connection broke, and the address refuses new ones: the process has ended.
    Died,
}

/// The handler of incoming requests.
pub trait Receiver: Send + Sync + 'static {
    /// Handles a request. Calls for one peer, lane and group are made in the order in which the peer sent them, so
    /// work done before this returns is in that order too. Responses may become ready in any order.
    fn receive(&self, from: NodeId, frame: Frame) -> HandlerFuture;

    /// Reports a connection event for a peer.
    fn on_peer_transition(&self, peer: NodeId, sign: PeerTransition);
}

/// Sends requests to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Starts delivering received requests to `receiver`.
    fn start(&self, receiver: Weak<dyn Receiver>);

    /// Sends a request. The order of calls per peer, lane and group is the order of delivery; it never blocks.
    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture;

    /// Sends a small request that elections depend on. It may overtake earlier calls.
    fn call_urgently(&self, to: NodeId, frame: Frame) -> ResponseFuture {
        self.call(to, Lane::Log, frame)
    }

    /// The number of connections that carry [`Lane::Log`] to a peer. Each group id below it uses a different one.
    fn log_connections(&self) -> u64 {
        1
    }

    /// Drops all connections. Calls fail from now on.
    fn stop(&self);
}
