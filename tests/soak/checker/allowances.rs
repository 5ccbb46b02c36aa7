//! All that the manual allows an operation to lose or repeat. Other faults and operations have no allowance.
//!
//! | cause | page |
//! |---|---|
//! | power cut | `reference/durability.md`, "Memory streams" |
//! | promotions | `operate/sites.md`, "What can be lost" |
//! | recovery | `operate/recovery.md`, "Lost quorum" |
//! | restore | `reference/backups.md`, "What a backup guarantees" |
//! | a stale leader | `build/clients.md`, "Consume without losing a message" |

use std::time::Duration;

use super::Rule;
use crate::history::{Cause, Durable, History, Moment, Rollback, Write};

/// A leader notices within about two seconds that it has no quorum, and a client's pull takes up to one more.
const STALE_LEADER_MAX: Duration = Duration::from_secs(4);

/// Whether a delivery may have come from a leader that was replaced, and does not know its successor's acks.
pub(super) fn may_be_stale(history: &History, received: Moment) -> bool {
    let covers = |since: &Moment| (since.at..=since.at + STALE_LEADER_MAX).contains(&received.at);
    history.stale_leaders.iter().any(|since| since.site == received.site && covers(since))
}

/// The allowances for one stream.
pub(super) struct Allowances {
    rollbacks: Vec<Rollback>,
    /// When the round began. All earlier work was complete in both sites by then.
    since: Duration,
}

impl Allowances {
    pub(super) fn new(rule: &Rule, rollbacks: &[Rollback], since: Duration) -> Self {
        let applies = |rollback: &Rollback| rollback.cause != Cause::PowerCut || rule.is_in_memory;
        Self { rollbacks: rollbacks.iter().copied().filter(applies).collect(), since }
    }

    /// What may have undone a write that was acknowledged at this moment.
    pub(super) fn loss_at(&self, ack: Moment) -> Option<Cause> {
        let covers = |one: &&Rollback| one.site == ack.site && (one.from..=one.until).contains(&ack.at);
        self.rollbacks
            .iter()
            .filter(covers)
            .map(|one| one.cause)
            .find(|cause| *cause != Cause::ZeroLossPromotion)
    }

    pub(super) fn loss_of(&self, write: &Write) -> Option<Cause> {
        write.acks.iter().find_map(|ack| self.loss_at(*ack))
    }

    pub(super) fn must_keep(&self, write: &Write) -> bool {
        !write.acks.is_empty() && self.loss_of(write).is_none()
    }

    /// Streams are replicated and recovered independently, so a write can survive without its copy. A backup orders them.
    pub(super) fn may_lose_copy(&self, write: &Write) -> bool {
        self.after(write.sent)
            .any(|one| matches!(one.cause, Cause::Promotion | Cause::Recovery) && one.site == write.sent.site)
    }

    /// Whether an ack, a removal, a delivery or the making of a copy at this moment may have been undone.
    pub(super) fn may_undo(&self, moment: Moment) -> bool {
        self.after(moment).next().is_some()
    }

    /// A standby that lags skips values that were overwritten meanwhile.
    pub(super) fn may_skip_values(&self) -> bool {
        let is_promotion = |one: &Rollback| matches!(one.cause, Cause::Promotion | Cause::ZeroLossPromotion);
        self.rollbacks.iter().any(|one| one.until >= self.since && is_promotion(one))
    }

    /// Zero-loss mode covers a consumer from the next acknowledged message on.
    pub(super) fn may_lose_consumer(&self, Durable { created, followed, .. }: &Durable) -> bool {
        self.rollbacks.iter().any(|one| {
            let is_covered = one.cause == Cause::ZeroLossPromotion && followed.site == one.site;
            one.site == created.site && created.at <= one.until && followed.at >= one.from && !is_covered
        })
    }

    fn after(&self, moment: Moment) -> impl Iterator<Item = &Rollback> {
        self.rollbacks.iter().filter(move |one| (self.since..=one.until).contains(&moment.at))
    }
}
