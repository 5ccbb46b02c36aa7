//! Schedules across a promotion: an occurrence that the origin has not fired stays due, and one that it has fired does not.
//!
//! A standby has the schedules' messages but not their state. A promotion rebuilds that from the origin's [`ScheduleMark`], and
//! from the scheduled messages that arrived after the mark, which name their next occurrence.

use levee_protocol::api::PublishIntent;
use levee_protocol::api::schedule::{Schedule, ScheduleMark};
use levee_protocol::api::site::Role;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;

use crate::old_rules::Rules;
use crate::stream::StreamMachine;
use crate::stream::state::Settings;

impl StreamMachine {
    /// How far the schedules have fired, for this stream's standbys. `None` if it allows none.
    #[must_use]
    pub(crate) fn schedule_mark(&self) -> Option<ScheduleMark> {
        if self.site().role() == Role::Standby {
            return self.schedules.origin_mark;
        }
        let due = self.schedules.next_due().map(|due| due.0);
        self.config()?.allow_msg_schedules.then_some(ScheduleMark { due, as_of_seq: self.messages.last })
    }

    /// Records the origin's mark. One that is ahead of this standby's messages would hide occurrences whose messages are lost.
    pub(crate) fn follow_schedule_mark(&mut self, mark: ScheduleMark) {
        let known_seq = self.schedules.origin_mark.map_or(0, |known| known.as_of_seq);
        if self.level.follows_schedule_marks() && (known_seq..=self.messages.last).contains(&mark.as_of_seq) {
            self.schedules.set_origin_mark(Some(mark));
        }
    }

    /// Updates the schedules for a copied message, when the stream begins to allow them. Must be called in sequence order.
    pub(in crate::stream) fn rescan_schedule(
        &mut self,
        settings: &Settings,
        seq: u64,
        record: &RecordRef<'_>,
        intent: &PublishIntent<'_>,
    ) {
        self.register_schedule(settings, seq, record, intent);
        let (Some(mark), Some(rare)) = (self.schedules.origin_mark, &intent.rare) else { return };
        // The origin has fired the occurrences of a schedule that come before this time.
        let fired_before =
            |seq: u64| if seq > mark.as_of_seq { Some(Timestamp::ZERO) } else { mark.due.map(Timestamp) };
        let (subject, seq, next) = if self.schedules.recurring(record.subject) == Some(seq) {
            let schedule = Schedule::parse(rare.schedule.unwrap_or_default(), rare.schedule_time_zone).ok();
            let next = |schedule: Schedule| {
                schedule.first_from(schedule.first(record.timestamp)?, fired_before(seq)?)
            };
            (record.subject, seq, schedule.and_then(next))
        } else {
            let subject = rare.scheduler.unwrap_or_default().as_bytes();
            let Some(seq) = self.schedules.recurring(subject) else { return };
            let named = rare.schedule_next.and_then(|next| Timestamp::parse(next).ok());
            (subject, seq, named.filter(|next| fired_before(seq).is_some_and(|before| *next >= before)))
        };
        if let Some(next) = next {
            self.schedules.set(subject, seq, next);
        }
    }
}
