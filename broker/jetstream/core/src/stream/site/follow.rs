//! How a standby applies what changed at its origin: configuration, removals, consumers, and ids of removed messages.

use std::collections::BTreeSet;

use levee_protocol::api::site::{IMPORT_SITE, Role};
use levee_protocol::api::{ApiError, StreamConfig, StreamSource};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Changes, OriginState, RemovedId, SourcePosition};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::RunClaim;

use super::point::Reach;
use crate::consumer::restored_ack_state;
use crate::stream::messages::Removals;
use crate::stream::publish::dedup::MsgId;
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::{MessageView, Outcome, ReadFailed, Reply, StreamMachine};

/// The size limit of a message's headers.
const MSG_ID_BYTES_MAX: usize = 64 << 10;

impl StreamMachine {
    /// Why this stream can not apply `changes`. For changes that come from a client: applying them does not check their
    /// consumers, and a promotion drops those that are malformed.
    pub fn check_changes(&self, changes: &Changes) -> Result<(), ApiError> {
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
            restored_ack_state(&archived.config, &archived.state).map_err(|why| refuse(&why))?;
        }
        Ok(())
    }

    /// The origin's new configuration, if `changes` have one and are for this stream.
    fn checked_origin(&self, changes: &Changes) -> Result<Option<StreamConfig>, ApiError> {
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

    pub(super) fn follow(
        &mut self,
        log_index: u64,
        changes: &Changes,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let config = match self.checked_origin(changes) {
            Ok(config) => config,
            Err(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
        };
        let had_keys = self.reach() == Reach::FirstGap;
        self.follow_consumers(changes);
        let mut outcome = Outcome::reply(Reply::None);
        if let Some((origin, config)) = changes.origin.as_ref().zip(config) {
            self.follow_origin(self.known_of_origin(origin.clone()), config);
            outcome = self.reconfigure(log_index, view)?;
        }
        self.follow_sources(&changes.sources);
        self.follow_terms(changes);
        if let Some(id) = changes.last_msg_id.as_ref().filter(|_| self.level >= FeatureLevel::V4) {
            self.last_msg_id.clone_from(id);
        }
        changes.erasures.iter().for_each(|erasures| self.follow_erasures(erasures));
        changes.schedules.iter().for_each(|mark| self.follow_schedule_mark(*mark));
        let (reads, mut removals) = (Reads::stored_only(view), Removals::default());
        if let Some(removed) = &changes.removals {
            self.remove_all(removed.below, removed.runs.iter(), &reads, &mut removals)?;
        }
        self.follow_cut(changes.cut.as_deref(), self.messages.last, &reads, &mut removals)?;
        if changes.origin.is_some()
            && self.has_points()
            && let Some(standby) = self.site.edit_standby()
            && let Some(cut) = &mut standby.cut
        {
            // The configuration is newer than the messages that follow.
            cut.had_keys |= had_keys;
            // A feed begins. What the standby lacks may be messages that it had confirmed before it started from an older disk.
            standby.has_caught_up = false;
        }
        if changes.removals.is_some() || changes.cut.is_some() {
            self.messages.resolve_bounds(&reads)?;
            self.expiries.sweep(&self.messages);
        }
        outcome.remove(removals);
        Ok(outcome)
    }

    fn follow_origin(&mut self, origin: OriginState, config: StreamConfig) {
        let OriginState { lineage, drained_seq, mut home, is_zero_loss, .. } = origin;
        let was_drained = self.site.standby().is_some_and(|standby| standby.drained_seq.is_some());
        if was_drained && drained_seq.is_none() && !self.has_cut_state() {
            // The switchover was called off, and the origin's sources move on.
            self.forget_source_positions();
        }
        // A restore names the home of a stream in this cluster, which may have no domain.
        if let Some(home) = home.as_mut().filter(|home| home.site.is_empty()) {
            let site = self.config().and_then(StreamConfig::standby_of).filter(|site| *site != IMPORT_SITE);
            site.unwrap_or_default().clone_into(&mut home.site);
        }
        let interim = self.interim_config(&config);
        let state = self.site.edit();
        (state.lineage, state.home) = (Some(lineage), home);
        let Some(standby) = self.site.edit_standby() else { return };
        (standby.origin_config, standby.is_zero_loss) = (Some(Box::new(config)), is_zero_loss);
        (standby.drained_seq, standby.interim_config) = (drained_seq, interim);
    }

    fn follow_consumers(&mut self, changes: &Changes) {
        let site = &mut self.site;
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

    /// Ignores positions of sources that the origin does not have, which bounds the state.
    fn follow_sources(&mut self, positions: &[SourcePosition]) {
        let Some(origin) = self.site.followed_config().filter(|_| !positions.is_empty()) else {
            return;
        };
        let mirror = (origin.mirror.is_some() && self.level >= FeatureLevel::V4).then(String::new);
        let keys: BTreeSet<String> = origin.sources.iter().map(StreamSource::key).chain(mirror).collect();
        for position in positions {
            let key = &position.key;
            if keys.contains(key) || self.is_earlier_position(key, |source| keys.contains(source)) {
                self.sources.set_position(position, self.level);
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

    /// Takes the removed messages below `seq` off the front of `ids`, into the duplicate window and the producers' batches.
    pub(in crate::stream) fn remember_removed(
        &mut self,
        settings: &Settings,
        ids: &mut &[RemovedId],
        seq: u64,
    ) {
        while let Some((id, rest)) = ids.split_first().filter(|(id, _)| id.seq < seq) {
            let batch = id.batch.filter(|_| self.level >= FeatureLevel::V4);
            if let Some(RunClaim { count, producer: Some(producer), .. }) = batch {
                self.follow_batch(producer, count, id.seq);
            }
            if batch.is_none() || (id.hash_high, id.hash_low) != (0, 0) {
                self.record_msg_id_at(settings, MsgId::from(id), Seq(id.seq), Timestamp(id.at));
            }
            *ids = rest;
        }
    }
}
