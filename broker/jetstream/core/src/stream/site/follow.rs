//! How a standby applies what changed at its origin: configuration, removals and consumers.

use std::collections::BTreeSet;

use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::api::{ApiError, StreamConfig, StreamSource};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feed::{Changes, OriginState, SourcePosition};
use levee_protocol::ids::ConsumerName;

use super::effects::{Effect, Effects};
use super::point::Reach;
use super::{Site, SiteMut};
use crate::consumer::restored_ack_state;
use crate::old_rules::Rules;
use crate::stream::ReadFailed;
use crate::stream::earlier_positions::is_earlier_position;
use crate::stream::messages::Removals;
use crate::stream::reads::Reads;

/// The size limit of a message's headers.
const MSG_ID_BYTES_MAX: usize = 64 << 10;

/// Changes that a standby has accepted, and has applied in part.
pub(in crate::stream) struct Following<'a> {
    changes: &'a Changes,
    /// The origin had keys before these changes.
    had_keys: bool,
}

impl Site<'_> {
    /// Why this stream can not apply `changes`. For changes that come from a client: applying them does not check their
    /// consumers, and a promotion drops those that are malformed.
    pub fn check_changes(self, changes: &Changes) -> Result<(), ApiError> {
        self.checked_origin(changes)?;
        if changes.last_msg_id.as_ref().is_some_and(|id| id.len() > MSG_ID_BYTES_MAX) {
            return Err(ApiError::replication_refused(
                "the last message's id is longer than a header can be",
            ));
        }
        for consumer in &changes.consumers {
            let refuse = |why: &dyn std::fmt::Display| {
                ApiError::replication_refused(format_args!("consumer {:?}: {why}", consumer.name))
            };
            ConsumerName::parse(&consumer.name).map_err(|error| refuse(&error))?;
            let archived: ArchivedConsumer =
                serde_json::from_slice(&consumer.document).map_err(|error| refuse(&error))?;
            restored_ack_state(&archived.config, &archived.state, self.level).map_err(|why| refuse(&why))?;
        }
        Ok(())
    }

    /// The origin's new configuration, if `changes` have one and are for this stream.
    fn checked_origin(self, changes: &Changes) -> Result<Option<StreamConfig>, ApiError> {
        if self.role() != Role::Standby {
            return Err(ApiError::replication_refused("the stream is not a standby"));
        }
        let Some(OriginState { lineage, config, .. }) = &changes.origin else { return Ok(None) };
        if self.followed_lineage().is_some_and(|followed| followed.identity != lineage.identity) {
            return Err(crate::feed::another_stream());
        }
        let config = serde_json::from_slice(config).map_err(|error| {
            ApiError::replication_refused(format_args!("the origin's configuration: {error}"))
        })?;
        Ok(Some(config))
    }

    /// Ignores positions of sources that the origin does not have, which bounds the state.
    fn follow_sources(self, positions: &[SourcePosition], effects: &mut Effects) {
        let Some(origin) = self.state.followed_config().filter(|_| !positions.is_empty()) else {
            return;
        };
        let mirror = (origin.mirror.is_some() && self.level.hands_over_mirror_positions()).then(String::new);
        let keys: BTreeSet<String> = origin.sources.iter().map(StreamSource::key).chain(mirror).collect();
        for position in positions {
            let key = &position.key;
            if keys.contains(key) || is_earlier_position(key, self.level, |source| keys.contains(source)) {
                effects.push(Effect::SetSourcePosition(position.clone()));
            }
        }
    }
}

impl SiteMut<'_> {
    /// Takes the consumers and the origin's state from `changes`. If they have a state, the stream must put its configuration in
    /// force again before [`Self::follow_messages`].
    pub(in crate::stream) fn follow_state<'c>(
        &mut self,
        changes: &'c Changes,
    ) -> Result<(Effects, Following<'c>), ApiError> {
        let config = self.read().checked_origin(changes)?;
        let (mut effects, had_keys) = (Effects::default(), self.read().reach() == Reach::FirstGap);
        self.follow_consumers(changes);
        if let Some((origin, config)) = changes.origin.as_ref().zip(config) {
            let origin = self.read().known_of_origin(origin.clone());
            self.follow_origin(origin, config, &mut effects);
        }
        Ok((effects, Following { changes, had_keys }))
    }

    /// Takes the rest of the changes: the removals, the cut, and the state that goes with the messages.
    pub(in crate::stream) fn follow_messages(
        &mut self,
        Following { changes, had_keys }: Following<'_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Effects, ReadFailed> {
        let mut effects = Effects::default();
        self.read().follow_sources(&changes.sources, &mut effects);
        self.follow_terms(changes);
        if let Some(id) = changes.last_msg_id.as_ref().filter(|_| self.level.follows_removed_messages()) {
            effects.push(Effect::SetLastMsgId(id.clone()));
        }
        changes.erasures.iter().for_each(|erasures| self.follow_erasures(erasures));
        effects.extend(changes.schedules.map(Effect::FollowScheduleMark));
        if let Some(removed) = &changes.removals {
            self.remove_all(removed.below, removed.runs.iter(), reads, removals)?;
        }
        effects.extend(self.follow_cut(changes.cut.as_deref(), self.messages.last, reads, removals)?);
        if changes.origin.is_some()
            && self.level.has_promotion_points()
            && let Some(standby) = self.state.edit_standby()
            && let Some(cut) = &mut standby.cut
        {
            // The configuration is newer than the messages that follow.
            cut.had_keys |= had_keys;
            // A feed begins. What the standby lacks may be messages that it had confirmed before it started from an older disk.
            standby.has_caught_up = false;
        }
        if changes.removals.is_some() || changes.cut.is_some() {
            self.messages.resolve_bounds(reads)?;
            effects.push(Effect::SweepExpiries);
        }
        Ok(effects)
    }

    fn follow_origin(&mut self, origin: OriginState, config: StreamConfig, effects: &mut Effects) {
        let OriginState { lineage, drained_seq, mut home, is_zero_loss, .. } = origin;
        let was_drained = self.state.standby().is_some_and(|standby| standby.drained_seq.is_some());
        if was_drained && drained_seq.is_none() && !self.read().has_cut_state() {
            // The switchover was called off, and the origin's sources move on.
            effects.push(Effect::ForgetSourcePositions);
        }
        // A restore names the home of a stream in this cluster, which may have no domain.
        if let Some(home) = home.as_mut().filter(|home| home.site.is_empty()) {
            let site =
                self.read().config().and_then(StreamConfig::standby_of).filter(|site| *site != IMPORT_SITE);
            site.unwrap_or_default().clone_into(&mut home.site);
        }
        let interim = self.read().interim_config(&config);
        let state = self.state.edit();
        (state.lineage, state.home) = (Some(lineage), home);
        let Some(standby) = self.state.edit_standby() else { return };
        (standby.origin_config, standby.is_zero_loss) = (Some(Box::new(config)), is_zero_loss);
        (standby.drained_seq, standby.interim_config) = (drained_seq, interim);
    }

    fn follow_consumers(&mut self, changes: &Changes) {
        let site = &mut *self.state;
        if let Some(kept) = &changes.consumer_names {
            let kept: BTreeSet<&str> = kept.names.iter().map(String::as_str).collect();
            let gone = site.parked.keys().filter(|name| !kept.contains(name.as_str()));
            site.dirty_parked.extend(gone.cloned());
            site.parked.retain(|name, _| kept.contains(name.as_str()));
        }
        for consumer in &changes.consumers {
            if let Ok(name) = ConsumerName::parse(&consumer.name) {
                site.park(name, consumer.clone());
            }
        }
    }

    /// Removes the messages below a sequence and those in ascending runs, as far as the standby has them.
    pub(super) fn remove_all(
        &mut self,
        below: u64,
        runs: impl Iterator<Item = (u64, u64)>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let last = self.messages.last;
        self.messages.remove_below(below.min(last + 1), reads, removals)?;
        for (first, end) in runs.take_while(|(first, _)| *first <= last) {
            self.messages.remove_run((first, end.min(last)), &mut |_, _| true, reads, removals)?;
        }
        Ok(())
    }
}
