//! The roles of a stream between sites, each with the state that only it has. A transition consumes the old role.

use levee_protocol::api::StreamConfig;
use serde::{Deserialize, Serialize};

use super::SiteState;
use super::cut::{Deferred, PendingCut};

#[derive(Debug, Default)]
#[allow(clippy::large_enum_variant, reason = "a stream has one, and a standby reads it for every block")]
pub(super) enum RoleState {
    /// It accepts writes, or is an ordinary mirror.
    #[default]
    Origin,
    Standby(Standby),
    Fenced(FencedBy),
}

/// What a standby knows of its origin, and how far it has followed it.
#[derive(Debug, Default)]
pub(super) struct Standby {
    pub(super) origin_config: Option<Box<StreamConfig>>,
    /// The same with earlier size limits, while it may lack the removals that made room for lower ones.
    pub(super) interim_config: Option<Box<StreamConfig>>,
    /// The last sequence of an origin that is fenced and has sent all its changes.
    pub(super) drained_seq: Option<u64>,
    /// The cut that it has not reached, with the promotion point.
    pub(super) cut: Option<PendingCut>,
    /// The removals that wait for that cut.
    pub(super) deferred: Deferred,
    /// The highest [`origin_removed`](levee_protocol::feed::Cut::origin_removed).
    pub(super) origin_removed: Option<u64>,
    /// It has reached a cut since it last got its origin's state, with which each feed begins.
    pub(super) has_caught_up: bool,
    /// Its positions in the sources are its origin's at the last cut.
    pub(super) has_cut_state: bool,
    /// Its origin waits for it.
    pub(super) is_zero_loss: bool,
}

/// Field names are persisted.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct FencedBy {
    pub(super) site: String,
    pub(super) epoch: u64,
}

/// What is left of a standby whose role ends between two cuts.
pub(in crate::stream) struct UnreachedCut {
    pub(super) cut: PendingCut,
    pub(super) deferred: Vec<(u64, u64)>,
}

impl Standby {
    /// Whether it has every write that its origin has acknowledged, if it ends at `last_seq`.
    pub(super) fn is_whole(&self, last_seq: u64) -> bool {
        self.drained_seq == Some(last_seq) || (self.is_zero_loss && self.has_caught_up)
    }
}

impl SiteState {
    pub(super) const fn standby(&self) -> Option<&Standby> {
        match &self.role {
            RoleState::Standby(standby) => Some(standby),
            RoleState::Origin | RoleState::Fenced(_) => None,
        }
    }

    /// The standby, to be changed.
    pub(super) fn edit_standby(&mut self) -> Option<&mut Standby> {
        let RoleState::Standby(standby) = &mut self.role else { return None };
        self.is_dirty = true;
        Some(standby)
    }

    pub(super) const fn fence(&self) -> Option<&FencedBy> {
        match &self.role {
            RoleState::Fenced(fence) => Some(fence),
            RoleState::Origin | RoleState::Standby(_) => None,
        }
    }

    pub(super) fn cut(&self) -> Option<&PendingCut> {
        self.standby()?.cut.as_ref()
    }

    pub(super) fn followed_config(&self) -> Option<&StreamConfig> {
        self.standby()?.origin_config.as_deref()
    }

    /// Ends the present role, and begins `next`.
    pub(super) fn enter(&mut self, next: RoleState) -> Option<UnreachedCut> {
        let unreached = match std::mem::replace(&mut self.role, next) {
            RoleState::Standby(Standby { cut, mut deferred, .. }) => {
                let runs = deferred.take();
                self.unused_deferred = deferred;
                cut.map(|cut| UnreachedCut { cut, deferred: runs })
            }
            RoleState::Origin | RoleState::Fenced(_) => None,
        };
        if let RoleState::Standby(standby) = &mut self.role {
            standby.deferred = std::mem::take(&mut self.unused_deferred);
        }
        self.is_dirty = true;
        unreached
    }
}
