//! Faults of individual Raft messages between nodes: loss, delay and duplication. This layer sits between a node's
//! groups and its gRPC transport, which preserves order.
//!
//! A delayed message is overtaken by later ones, as when data from a broken connection is processed after
//! data from its replacement. A duplicate arrives when no caller waits for its response any more.

use std::collections::BTreeMap;

use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::NodeId;
use levee_raft::transport::{Frame, Lane, Receiver, ResponseFuture, TransportError};
use levee_raft::{GrpcTransport, Transport};
use parking_lot::Mutex;

use crate::rng::Rng;

/// The current message fault rates, shared by all nodes.
#[derive(Default)]
pub(crate) struct SharedFaultRates {
    rates: Mutex<FaultRates>,
    /// The node whose appends are answered without reaching it.
    forged: Mutex<Option<NodeId>>,
}

/// On the wire: the kind of an append, and the response that accepts it.
const APPEND: u8 = 1;
const ACCEPTED: &[u8] = &[0];

/// Probabilities, per thousand messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultRates {
    /// Dropped silently.
    pub(crate) lost: u64,
    /// The connection breaks instead.
    pub(crate) broken: u64,
    /// Arrives after messages that were sent later.
    pub(crate) late: u64,
    /// Arrives a second time, later.
    pub(crate) twice: u64,
}

impl SharedFaultRates {
    /// Sets the rates for subsequent messages.
    pub(crate) fn set(&self, rates: FaultRates) {
        *self.rates.lock() = rates;
    }

    /// Makes a node seem to accept every append. Used only to test that the checks notice.
    pub(crate) fn forge_receipts_of(&self, node: Option<NodeId>) {
        *self.forged.lock() = node;
    }
}

/// One process's transport, with fault injection.
pub(crate) struct FaultyTransport {
    inner: Arc<GrpcTransport>,
    fault_rates: Arc<SharedFaultRates>,
    /// One generator per peer and lane, so that draws on one do not shift the others.
    rngs: Mutex<BTreeMap<(NodeId, bool), Rng>>,
    seed: u64,
    name: String,
}

impl FaultyTransport {
    /// A transport for the incarnation of a node that `name` identifies.
    pub(crate) fn new(
        inner: Arc<GrpcTransport>,
        fault_rates: Arc<SharedFaultRates>,
        seed: u64,
        name: String,
    ) -> Arc<Self> {
        Arc::new(Self { inner, fault_rates, rngs: Mutex::default(), seed, name })
    }

    fn fate(&self, to: NodeId, lane: Lane) -> Fate {
        let rates = *self.fault_rates.rates.lock();
        let bulk = lane == Lane::Bulk;
        let mut rngs = self.rngs.lock();
        let rng = rngs
            .entry((to, bulk))
            .or_insert_with(|| Rng::new(self.seed, &format!("{} to {to} {bulk}", self.name)));
        let drawn = rng.below(1000);
        let later = rng.millis(1, 400);
        let bounds = [rates.lost, rates.broken, rates.late, rates.twice];
        let mut bound = 0;
        for (share, fate) in
            bounds.into_iter().zip([Fate::Lost, Fate::Broken, Fate::Late(later), Fate::Twice(later)])
        {
            bound += share;
            if drawn < bound {
                return fate;
            }
        }
        Fate::Arrives
    }
}

#[derive(Clone, Copy)]
enum Fate {
    Arrives,
    Lost,
    Broken,
    Late(Duration),
    Twice(Duration),
}

impl Transport for FaultyTransport {
    fn start(&self, receiver: Weak<dyn Receiver>) {
        self.inner.start(receiver);
    }

    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture {
        if frame.kind == APPEND && *self.fault_rates.forged.lock() == Some(to) {
            return Box::pin(std::future::ready(Ok(Frame {
                head: ACCEPTED.into(),
                payloads: Vec::new(),
                ..frame
            })));
        }
        match self.fate(to, lane) {
            Fate::Arrives => self.inner.call(to, lane, frame),
            Fate::Lost => Box::pin(std::future::pending()),
            Fate::Broken => Box::pin(std::future::ready(Err(TransportError::Disconnected))),
            Fate::Late(later) => {
                let inner = Arc::clone(&self.inner);
                let late = tokio::spawn(async move {
                    tokio::time::sleep(later).await;
                    inner.call(to, lane, frame).await
                });
                Box::pin(async move { late.await.unwrap_or(Err(TransportError::Disconnected)) })
            }
            Fate::Twice(later) => {
                let (inner, again) = (Arc::clone(&self.inner), frame.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(later).await;
                    let _ = inner.call(to, lane, again).await;
                });
                self.inner.call(to, lane, frame)
            }
        }
    }

    fn stop(&self) {
        self.inner.stop();
    }
}
