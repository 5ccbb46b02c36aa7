//! The rules of a standby at older feature levels. They are released, and must not change.
//!
//! | level | the standby |
//! |---|---|
//! | 2 | has no cuts, because its origin holds the removals back |
//! | 3 | defers removals until a cut, but has no promotion point, so a promotion keeps all that has arrived |
//! | up to 7 | does not keep the ends of its origin's gaps |
//!
//! A replica of an older release drops the fields that it does not know, and all replicas must agree. So those are dropped here,
//! before the present rules see them. A cut that began at level 3 stays without a point until it is reached.

use std::borrow::Cow;

use levee_protocol::feed::{Cut, OriginState};

use super::Site;
use super::effects::{Effect, Effects};
use super::role::UnreachedCut;
use crate::old_rules::Rules;

impl Site<'_> {
    /// An origin's state, as far as the stream's level knows it.
    pub(super) fn known_of_origin(self, mut origin: OriginState) -> OriginState {
        if !self.level.records_gap_ends() {
            origin.lineage.promotions.iter_mut().for_each(|promotion| promotion.gap_end = 0);
        }
        if self.level.records_succession() {
            return origin;
        }
        for promotion in &mut origin.lineage.promotions {
            (promotion.is_lossless, promotion.open_from, promotion.committed_at) = (false, 0, 0);
            if !self.level.marks_rollbacks() {
                (promotion.is_rollback, promotion.last_time) = (false, 0);
            }
        }
        OriginState { home: None, is_zero_loss: false, ..origin }
    }

    /// A cut, as far as the stream's level knows it.
    pub(super) fn known_of_cut<'a>(self, cut: &'a Cut) -> Option<Cow<'a, Cut>> {
        if self.level.has_promotion_points() {
            return Some(Cow::Borrowed(cut));
        }
        (self.level.has_cuts())
            .then(|| Cow::Owned(Cut { origin_removed: 0, state: None, transactions: None, ..cut.clone() }))
    }

    /// Without a point, a block is confirmed only if its first run of messages, which ends at `run_end`, is all of it.
    pub(super) fn confirms_without_point(self, run_end: u64) -> bool {
        run_end == self.messages.last
    }
}

impl UnreachedCut {
    /// Without a point, the retry of a message must be stored if neither it nor its replacement has arrived. These effects must
    /// precede the removals that abandon the cut.
    pub(in crate::stream) fn forget_unconfirmed(&self) -> Effects {
        let mut effects = Effects::default();
        if self.cut.point.is_none() {
            effects.push(Effect::ForgetRemovedIds { from: self.cut.confirmed_seq + 1 });
        }
        effects
    }
}
