//! Leaf links, as the router sees them.
//!
//! A link joins one account of this node to an account of a server outside the cluster. The interest that the other
//! server announces becomes subscriptions of the link's [`Subscriber`](super::Subscriber). Three rules keep a message
//! from arriving twice:
//!
//! 1. Nothing returns to the cluster that it came from, on any link of any node ([`Origin`]).
//! 2. A hub sends a copy to every node of a leaf cluster. So a hub's messages and interest stay on the node that
//!    received them, and each node sends only its own messages to its hub ([`Role`]).
//! 3. A service must see a message once, whichever nodes have subscribers for it. So the nodes of a leaf cluster
//!    announce their services as one queue group, and the hub picks a node ([`LeafEnd::service_queue`]).
//!
//! | file | contents |
//! |---|---|
//! | [`announcer`] | the interest that this node announces on links |
//! | [`subscriptions`] | the interest that a link has announced |
//! | [`rules`] | which subjects may cross a link |
//! | [`route`] | the links among a subject's destinations |
//! | [`direct`] | the node's own messages over a chosen link |
//! | [`encode`] | `LS+`, `LS-`, `LMSG` and `HMSG` |

pub(crate) mod announcer;
pub mod direct;
pub mod encode;
pub(crate) mod route;
pub mod rules;
pub mod subscriptions;

use std::sync::Arc;

use levee_auth::permissions::PermissionChecker;
use levee_protocol::ids::AccountName;
use levee_runtime::rng::Rng;
use sha2::{Digest as _, Sha256};

pub use self::announcer::{Announcer, Reach, Served};
pub use self::rules::LinkRules;
use crate::super_cluster::ClusterEnd;

/// The prefix of the subjects by which servers detect loops.
pub const LOOP_PREFIX: &[u8] = b"$LDS.";

/// This node's end of a link. It does not change while the link is open.
#[derive(Debug)]
pub struct LeafEnd {
    /// Which end of the link this server is.
    pub role: Role,
    /// The cluster at the other end.
    pub origin: Origin,
    /// Whether the interest of other links is kept from it.
    pub is_isolated: bool,
    /// The queue group in which this node announces its services, if other nodes have links to the same hub.
    pub service_queue: Option<Box<[u8]>>,
    /// What may cross the link.
    pub rules: LinkRules,
    /// The permissions of the link's user, if they allow responses to the requests that it receives.
    pub responses: Option<Arc<PermissionChecker>>,
    /// Set in the role [`Role::Gateway`].
    pub cluster: Option<ClusterEnd>,
}

impl LeafEnd {
    /// Whether the other server may send on every subject that matches `filter`.
    pub(crate) fn may_publish_all(&self, filter: &[u8]) -> bool {
        // With responses, the inbound rules lack the allow list.
        self.rules.inbound.permits_all(filter)
            && self.responses.as_ref().is_none_or(|guard| guard.may_publish_all(filter))
    }
}

/// This node's role on a link. By default the server that dials is the leaf.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    /// The other server counts as a client of this cluster.
    Hub,
    /// The other server is this node's hub.
    Leaf,
    /// The other server belongs to another cluster of a [super-cluster](crate::super_cluster).
    Gateway,
}

/// The cluster behind a link, within one account. Every node computes the same value.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct Origin(pub u64);

impl Origin {
    /// Of messages and interest that did not come over a link.
    pub(crate) const NONE: Self = Self(0);
    /// Of a message that must cross no link. The origins of links are odd.
    pub(crate) const CONFINED: Self = Self(2);

    /// The account is part of it, so that a message can return to its cluster through an export.
    pub fn named(account: &AccountName, cluster: &str) -> Self {
        let digest = Sha256::new().chain_update(account.as_str()).chain_update([0]).chain_update(cluster);
        let digest: [u8; 32] = digest.finalize().into();
        Self(digest[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)) | 1)
    }

    /// For a link that shares its origin with no other.
    pub fn unique() -> Self {
        Self(Rng::new().draw() | 1)
    }

    /// Whether a message of this origin may not go to the cluster `to`.
    #[inline]
    pub(crate) fn excludes(self, to: Self) -> bool {
        self == to || self == Self::CONFINED
    }

    /// Whether both are the same cluster behind a link.
    #[inline]
    pub fn is_same_leaf(self, other: Self) -> bool {
        self == other && self != Self::NONE
    }
}
