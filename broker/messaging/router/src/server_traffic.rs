//! An account's messages to and from other servers, for monitoring.

use std::ops::AddAssign;

use crate::outbound::TrafficCount;

/// The messages that an account has exchanged with other servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerTraffic {
    /// Messages to them.
    pub sent: ByLink,
    /// Messages from them.
    pub received: ByLink,
}

impl AddAssign for ServerTraffic {
    fn add_assign(&mut self, other: Self) {
        self.sent += other.sent;
        self.received += other.received;
    }
}

/// The traffic in one direction, by the kind of link.
#[derive(Clone, Copy, Debug, Default)]
pub struct ByLink {
    /// The other servers of this cluster.
    pub peers: TrafficCount,
    /// Other clusters.
    pub clusters: TrafficCount,
    /// Leaf links.
    pub leaves: TrafficCount,
}

impl AddAssign for ByLink {
    fn add_assign(&mut self, other: Self) {
        self.peers += other.peers;
        self.clusters += other.clusters;
        self.leaves += other.leaves;
    }
}
