//! The receiving side of a client, as the router sees it: its outbound queue, its subscriptions, and what
//! decides whether and how a message is delivered to it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use levee_auth::permissions::PermissionChecker;
use parking_lot::Mutex;

use crate::encoding::Encoding;
use crate::leaf::LeafEnd;
use crate::outbound::Outbound;
use crate::pending_flushes::PendingFlushes;
use crate::super_cluster::ClusterEnd;
use crate::{ClientInfo, Subscription};

/// The owner of subscriptions. It outlives its client in the router's table and in the caches of publishers,
/// and is small by then.
pub struct Subscriber {
    /// The client's number; never used twice by a process.
    pub cid: u64,
    /// The outbound queue.
    pub outbound: Arc<Outbound>,
    /// The format of messages in the outbound queue.
    pub(crate) encoding: Encoding,
    /// Set for a leaf link or a cluster gateway. It gets one copy of a message, in its own protocol.
    pub leaf: Option<Arc<LeafEnd>>,
    /// Publishers that have staged messages for it and not flushed them yet.
    pub pending_flushes: PendingFlushes,
    /// Whether the client takes headers.
    pub headers: AtomicBool,
    /// Whether the user's permissions changed, so that the guards stored in its subscriptions are stale.
    pub permissions_changed: AtomicBool,
    /// The subscriptions by sid, for clients that refer to them that way.
    pub subscriptions: Mutex<HashMap<Box<[u8]>, Arc<Subscription>>>,
    client: Mutex<Arc<ClientInfo>>,
    guard: Mutex<Option<Arc<PermissionChecker>>>,
}

impl Subscriber {
    /// A subscriber with the number of `client`. It is unrestricted and does not take headers yet.
    pub fn new(client: ClientInfo, outbound: Arc<Outbound>, encoding: Encoding) -> Arc<Self> {
        Self::build(client, outbound, encoding, None)
    }

    /// The subscriber of a leaf link.
    pub fn for_leaf(client: ClientInfo, outbound: Arc<Outbound>, end: Arc<LeafEnd>) -> Arc<Self> {
        Self::build(client, outbound, Encoding::NatsText, Some(end))
    }

    fn build(
        client: ClientInfo,
        outbound: Arc<Outbound>,
        encoding: Encoding,
        leaf: Option<Arc<LeafEnd>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            leaf,
            cid: client.cid,
            outbound,
            encoding,
            pending_flushes: PendingFlushes::default(),
            headers: AtomicBool::new(false),
            permissions_changed: AtomicBool::new(false),
            subscriptions: Mutex::new(HashMap::new()),
            client: Mutex::new(Arc::new(client)),
            guard: Mutex::new(None),
        })
    }

    /// A NATS client that never reads.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_test(cid: u64, max_pending: usize) -> Arc<Self> {
        let client = ClientInfo::unnamed(cid, ([127, 0, 0, 1], 1).into());
        Self::new(client, Arc::new(Outbound::without_socket(max_pending)), Encoding::NatsText)
    }

    /// Set for a cluster gateway.
    #[inline]
    pub fn cluster(&self) -> Option<&ClusterEnd> {
        self.leaf.as_ref()?.cluster.as_ref()
    }

    /// The client's identity and self-description.
    #[must_use]
    pub fn client(&self) -> Arc<ClientInfo> {
        Arc::clone(&self.client.lock())
    }

    /// Sets the client that it belongs to.
    pub fn set_client(&self, client: Arc<ClientInfo>) {
        *self.client.lock() = client;
    }

    /// Its user's current permissions; `None` if unrestricted.
    pub(crate) fn guard(&self) -> Option<Arc<PermissionChecker>> {
        self.guard.lock().clone()
    }

    pub(crate) fn set_guard(&self, guard: Option<Arc<PermissionChecker>>) {
        *self.guard.lock() = guard;
    }
}
