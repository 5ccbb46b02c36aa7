//! A standby takes a lower size limit only once it is within that limit. Feature level 6.
//!
//! A configuration overtakes the removals that made room for it. With the one but not the others, a promotion would evict
//! messages that the origin has kept.

use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::api::{DiscardPolicy, StreamConfig};

use super::{Site, SiteMut};
use crate::old_rules::Rules;
use crate::stream::retention::limits::Limits;
use crate::stream::{Event, Outcome};

impl Site<'_> {
    /// Whether a promotion that lacks some removals could evict other messages. With one message per subject, the newest stays anyway.
    pub(crate) fn evicts_by_size(self) -> bool {
        self.origin_config()
            .map(Limits::of)
            .is_some_and(|limits| limits.evict_before(&limits.lifted()) || limits.per_subject > Some(1))
    }

    /// The origin's `new` configuration with the standby's present size limits, where those evict less. `None` if none does.
    pub(super) fn interim_config(self, new: &StreamConfig) -> Option<Box<StreamConfig>> {
        // The client of an import decides when that is complete, and with which configuration.
        if !self.level.defers_lower_limits() || self.config()?.standby_of() == Some(IMPORT_SITE) {
            return None;
        }
        let old = self.origin_config()?;
        let (limits, old_limits, mut interim) = (Limits::of(new), Limits::of(old), new.clone());
        if limits.evict_before(&old_limits) {
            let higher =
                |one: i64, other: i64| if one.min(other) > 0 { one.max(other) } else { one.min(other) };
            interim.max_msgs = higher(old.max_msgs, new.max_msgs);
            interim.max_bytes = higher(old.max_bytes, new.max_bytes);
            // An invalid combination would prevent the promotion.
            let must_evict = new.allow_msg_schedules || new.allow_msg_counter;
            interim.discard = if must_evict { DiscardPolicy::Old } else { old.discard };
        }
        if limits.per_subject.unwrap_or(u64::MAX) < old_limits.per_subject.unwrap_or(u64::MAX) {
            interim.max_msgs_per_subject = old.max_msgs_per_subject;
            interim.discard_new_per_subject &= old_limits.per_subject.is_some();
        }
        (interim != *new).then(|| Box::new(interim))
    }
}

impl SiteMut<'_> {
    /// Ends the interim configuration at a cut that is within the origin's limits, or when no further removal will come.
    #[inline]
    pub(in crate::stream) fn settle_size_limits(&mut self, outcome: &mut Outcome) {
        let Some(standby) = self.state.standby() else { return };
        let (Some(interim), Some(origin)) = (&standby.interim_config, &standby.origin_config) else { return };
        let (limits, messages) = (Limits::of(origin), &mut *self.messages);
        let lowered =
            limits.per_subject.filter(|_| interim.max_msgs_per_subject != origin.max_msgs_per_subject);
        let is_settled = standby.drained_seq == Some(messages.last)
            || (standby.cut.is_none()
                && !limits.are_exceeded(messages)
                && !lowered.is_some_and(|limit| {
                    limit < messages.history_max() && messages.subjects.any_exceeds(limit)
                }));
        if is_settled && let Some(standby) = self.state.edit_standby() {
            standby.interim_config = None;
            // The standby's own configuration follows, and so do its own standbys.
            outcome.events.push(Event::Configured);
        }
    }
}
