//! Purged messages count toward no limit. Their sizes are unknown until they are read, so a command that meets a limit removes
//! them first, until it has room or none are left. Feature level 7.

use levee_protocol::api::ApiError;

use super::Sweep;
use crate::stream::StreamMachine;
use crate::stream::messages::{Messages, Removals};
use crate::stream::reads::Reads;
use crate::stream::retention::limits::CapacityRequest;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;

impl StreamMachine {
    /// Returns the error for a message that does not fit.
    pub(in crate::stream) fn check_capacity(
        &mut self,
        settings: &Settings,
        wanted: &CapacityRequest<'_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Option<ApiError>, ReadFailed> {
        if let Some(error) = self.trigger_refusal() {
            return Ok(Some(error));
        }
        let limits = &settings.limits;
        if self.messages.has_purges() {
            self.reclaim(settings, |messages| limits.lack_room(messages, wanted), reads, removals)?;
            while let Some(subject) = limits.full_subject(&self.messages, wanted)
                && let oldest = self.messages.oldest_of(subject, reads)?
                && self.messages.is_purged(oldest.seq, wanted.record.subject)
            {
                self.messages.remove_indexed(subject, oldest, removals);
            }
        }
        limits.check_capacity(&mut self.messages, wanted, reads)
    }

    /// Removes purged messages for as long as `lacks_room`.
    pub(in crate::stream) fn reclaim(
        &mut self,
        settings: &Settings,
        lacks_room: impl Fn(&Messages) -> bool,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if !(self.messages.has_purges() && lacks_room(&self.messages)) {
            return Ok(());
        }
        // The oldest messages need no search, and a step of `Truncate` would free nothing.
        let below = self.messages.purged_below();
        let mut is_due =
            |messages: &Messages, _: &Removals, _| messages.first < below && lacks_room(messages);
        self.messages.evict_while(&mut is_due, reads, removals)?;
        while lacks_room(&self.messages)
            && let Some(position) = self.messages.sweeps.queue.iter().position(Sweep::is_purge)
        {
            self.advance_sweep_at(position, settings, u64::MAX, reads, removals)?;
        }
        self.messages.resolve_bounds(reads)
    }
}
