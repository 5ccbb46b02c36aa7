//! Emulated disks and networks, which delay and count the syncs and packets of any server program.
//!
//! Each server has a [`Disk`] of its own. The servers of a cluster each have a network namespace, and a wire delays the
//! packets between them. Clients reach every server without a delay.

mod delay;
mod disk;
mod kernel;
mod seccomp;
mod wire;

use std::sync::Arc;

use anyhow::Result;

pub use self::delay::Delay;
pub use self::disk::{Disk, Limits};
use crate::network::Network;

/// The disks and the network of some servers. The delays start at zero, and may change while the servers run.
#[derive(Debug, Default)]
pub struct Hardware {
    /// The time of a sync, on all disks.
    pub syncs: Arc<Delay>,
    /// The time of a packet from one server to another, which is half a round trip.
    pub packets: Arc<Delay>,
    /// The limits of each disk that is created from now on.
    pub limits: Option<Limits>,
    network: Option<Network>,
}

impl Hardware {
    /// Hardware for a cluster. A process can have one, inside a [private network](crate::network). The default has no network,
    /// and needs no privileges.
    ///
    /// # Errors
    /// When the network can not be set up.
    pub fn with_network(hosts: usize) -> Result<Self> {
        let (network, packets) = (Network::new(hosts)?, Arc::default());
        wire::start(&network, Arc::clone(&packets))?;
        Ok(Self { packets, network: Some(network), ..Self::default() })
    }

    /// The servers' namespaces.
    #[must_use]
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// Creates a disk.
    ///
    /// # Errors
    /// When the kernel is older than Linux 5.19, or forbids system call filters.
    pub fn disk(&self) -> Result<Disk> {
        Disk::start(Arc::clone(&self.syncs), self.limits)
    }
}
