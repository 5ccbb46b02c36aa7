//! The streams of a run. Each is a separate group on all nodes; the first is the origin stream that clients
//! use.

use std::sync::Arc;

use levee_protocol::ids::GroupId;
use levee_raft::Group;

use crate::replica::Replica;
use crate::world::World;

/// Identifies a stream of the run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum StreamKind {
    /// The stream that clients publish to and consumers read.
    Origin,
    /// The stream for consumers' dead letters.
    Dead,
    /// A mirror of the origin.
    Mirror,
    /// A stream that sources the origin and the dead letters.
    Sourced,
    /// A stream restored from an archive of the origin.
    Restored,
    /// A stream of counter increments.
    Counters,
    /// A stream that accepts atomic and fast batches.
    Batches,
    /// A stream that allows scheduled messages.
    Schedules,
}

impl StreamKind {
    /// Its group.
    pub(crate) fn group(self) -> GroupId {
        GroupId(match self {
            Self::Origin => 20,
            Self::Dead => 21,
            Self::Mirror => 22,
            Self::Sourced => 23,
            Self::Restored => 24,
            Self::Counters => 25,
            Self::Batches => 26,
            Self::Schedules => 27,
        })
    }

    /// Its name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Origin => "SIM",
            Self::Dead => "DEAD",
            Self::Mirror => "MIRROR",
            Self::Sourced => "SOURCED",
            Self::Restored => "RESTORED",
            Self::Counters => "COUNTERS",
            Self::Batches => "BATCHES",
            Self::Schedules => "SCHEDULES",
        }
    }

    /// Whether all its messages come from other streams.
    pub(crate) fn is_copy(self) -> bool {
        match self {
            Self::Origin | Self::Dead | Self::Counters | Self::Batches | Self::Schedules => false,
            Self::Mirror | Self::Sourced | Self::Restored => true,
        }
    }

    /// The streams of this run that its leader reads.
    pub(crate) fn origins(self, world: &World) -> Vec<Self> {
        let exists = |which: &&Self| world.oracles.contains_key(which);
        self.may_copy().iter().filter(exists).copied().collect()
    }

    /// The streams that it copies, if they exist.
    pub(crate) fn may_copy(self) -> &'static [Self] {
        match self {
            Self::Origin | Self::Dead | Self::Restored | Self::Counters | Self::Batches | Self::Schedules => {
                &[]
            }
            Self::Mirror => &[Self::Origin],
            Self::Sourced => &[Self::Origin, Self::Dead],
        }
    }
}

/// A stream on one node, for the lifetime of its process.
#[derive(Clone)]
pub(crate) struct Stream {
    /// The stream's identity.
    pub(crate) which: StreamKind,
    /// Its group.
    pub(crate) group: Group,
    /// Its replica.
    pub(crate) replica: Arc<Replica>,
}
