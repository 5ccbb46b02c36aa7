//! The network between hosts: [byte streams](tcp) under the cluster's gRPC, and [datagrams](udp) under the QUIC links
//! between sites. Its addresses are only keys of maps; no socket is opened.

pub(crate) mod raft;
mod tcp;
mod udp;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use crate::rng::Rng;

/// The network of a run.
pub(crate) struct Network(Mutex<State>);

/// Latency and loss.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// The bounds of the delay within a site, in milliseconds.
    pub(crate) delay: (u64, u64),
    /// The same between sites.
    pub(crate) link_delay: (u64, u64),
    /// The percentage of datagrams that are lost. As many arrive twice.
    pub(crate) link_loss: u64,
}

struct State {
    rng: Rng,
    conditions: Conditions,
    /// The blocked directions, once for each partition that has them.
    blocked: Vec<(IpAddr, IpAddr)>,
    listeners: BTreeMap<SocketAddr, UnboundedSender<tcp::Stream>>,
    connections: Vec<Weak<tcp::Connection>>,
    ports: BTreeMap<SocketAddr, Weak<udp::Socket>>,
}

/// Blocks traffic until it is dropped.
pub(crate) struct Partition {
    network: Arc<Network>,
    directions: Vec<(IpAddr, IpAddr)>,
}

impl Network {
    pub(crate) fn new(seed: u64, conditions: Conditions) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            rng: Rng::new(seed, "network"),
            conditions,
            blocked: Vec::new(),
            listeners: BTreeMap::new(),
            connections: Vec::new(),
            ports: BTreeMap::new(),
        })))
    }

    pub(crate) fn set_conditions(&self, conditions: Conditions) {
        self.0.lock().conditions = conditions;
    }

    /// Blocks traffic from the first host of each pair to the second.
    pub(crate) fn block(self: &Arc<Self>, directions: Vec<(IpAddr, IpAddr)>) -> Partition {
        self.0.lock().blocked.extend(&directions);
        Partition { network: Arc::clone(self), directions }
    }

    fn is_blocked(&self, from: IpAddr, to: IpAddr) -> bool {
        self.0.lock().blocked.contains(&(from, to))
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let blocked = &mut self.network.0.lock().blocked;
        for direction in &self.directions {
            let at = blocked.iter().position(|other| other == direction).expect("this partition added it");
            blocked.swap_remove(at);
        }
    }
}
