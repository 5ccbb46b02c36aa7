//! Hot path: publishes. A message without headers costs one subject index lookup, no allocation and no reads.
//!
//! Every replica accepts or rejects a publish here, from replicated state alone. Stream-wide limits are
//! enforced once per block, because eviction needs a read and one read can serve many messages. If a
//! message's acceptance could depend on an eviction, the limits are enforced before it is checked.

pub(crate) mod batch;
pub(crate) mod compose;
pub mod counter;
pub(crate) mod dedup;
pub mod fast;
pub(crate) mod objects;
mod promoted_schedules;
pub(crate) mod replaced_objects;
pub(crate) mod schedules;

use std::collections::BTreeSet;

use levee_protocol::api::publish::{EXPECTED_IN_WINDOW, Rollup, Ttl};
use levee_protocol::api::{ApiError, PublishIntent, PurgeRequest, RetentionPolicy};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RecordFlags, RecordRef};
use levee_protocol::subject::Filter;
use levee_protocol::topic::RUN_CLAIM;
use levee_protocol::wire::headers::HeaderBlock;

use super::messages::Removals;
use super::mirror::ORIGIN_CLAIM;
use super::outcome::{Outcome, PublishReply, Reply};
use super::reads::Reads;
use super::state::Settings;
use super::view::{MessageView, ReadFailed};
use super::{StreamMachine, retention};
use crate::old_rules::Rules;
use crate::stream::publish::batch::BatchEffects;
use crate::stream::publish::counter::PendingSums;
use crate::stream::publish::dedup::MsgId;
use crate::stream::publish::schedules::Scheduling;
use crate::stream::retention::limits::CapacityRequest;
use crate::stream::retention::purge::Purge;

impl StreamMachine {
    pub(super) fn publish(
        &mut self,
        settings: &Settings,
        block: &Block,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        if block.count() > 0 && block.flags(0) == ORIGIN_CLAIM {
            return self.copy(settings, block, view);
        }
        if settings.is_frozen {
            let refused = PublishReply::Rejected(self.site().frozen_error());
            return Ok(Outcome::reply(Reply::Publish(vec![refused; block.count() as usize])));
        }
        let first_seq = self.messages.last + 1;
        let (mut reads, mut removals) = self.begin_block(settings, block, view)?;
        let mut replies = Vec::with_capacity(block.count() as usize);
        let mut position = 0;
        let mut broken = BTreeSet::new();
        while position < block.count() {
            let flags = block.flags(position);
            let chain = block.chain(position);
            if chain > 0 && broken.contains(&chain) {
                replies.push(PublishReply::Skipped);
                position += 1;
                continue;
            }
            if flags == RUN_CLAIM {
                position =
                    self.publish_run(settings, block, position, &mut reads, &mut removals, &mut replies)?;
                continue;
            }
            if flags.contains(RecordFlags::IN_BATCH) {
                let last = batch::end_of(block, position);
                self.publish_batch(settings, block, position, last, &mut reads, &mut removals, &mut replies)?;
                position = last + 1;
                continue;
            }
            if flags == RecordFlags::CLAIM && position + 1 < block.count() {
                let (claim, fired) = (block.record(position), block.record(position + 1));
                replies.push(PublishReply::Outdated);
                replies.push(self.fire(settings, &claim, &fired, position + 1, &mut reads, &mut removals)?);
                position += 2;
                continue;
            }
            let record = block.record(position);
            let offered = |intent| Offered { record, intent, flags, batch_effects: None };
            let admitted = if flags == RecordFlags::MARKER {
                self.admit_marker(settings, &record, &reads, &mut removals)?
            } else if flags == RecordFlags::CLAIM || flags == RecordFlags::FIRED {
                Err(PublishReply::Outdated)
            } else if record.header.is_empty() {
                self.admit(settings, &offered(&PublishIntent::default()), &reads, &mut removals)?
            } else {
                match PublishIntent::parse(record.header) {
                    Ok(intent) => self.admit(settings, &offered(&intent), &reads, &mut removals)?,
                    Err(_) if settings.config.sealed => {
                        Err(PublishReply::Rejected(ApiError::stream_sealed()))
                    }
                    Err(error) => Err(PublishReply::Rejected(error)),
                }
            };
            let reply = match admitted {
                Ok(admitted) => {
                    reads.accept(position);
                    self.store(settings, &record, admitted, &reads, &mut removals)?
                }
                Err(reply) => reply,
            };
            let is_held = matches!(reply, PublishReply::Stored { .. } | PublishReply::Duplicate { .. });
            if chain > 0 && !is_held {
                broken.insert(chain);
            }
            replies.push(reply);
            position += 1;
        }
        self.enforce(settings, &reads, &mut removals)?;
        self.expiries.sweep(&self.messages);
        self.schedules.sweep(&self.messages);
        let accepted = reads.into_accepted();
        Ok(Outcome::stored(Seq(first_seq), block.count(), &accepted, removals, Reply::Publish(replies)))
    }

    /// Evicts expired messages and ids before the messages of a block are checked for capacity.
    pub(super) fn begin_block<'a>(
        &mut self,
        settings: &Settings,
        block: &'a Block,
        view: &'a dyn MessageView,
    ) -> Result<(Reads<'a>, Removals), ReadFailed> {
        self.window.expire(self.clock, settings.duplicate_window);
        let reads = Reads::with_block(view, block, self.messages.last + 1);
        let mut removals = Removals::default();
        self.expire_before_block(settings, &reads, &mut removals)?;
        self.evict(settings, &reads, &mut removals)?;
        if self.messages.sweeps.suspend_size_limits() {
            // Twice as many, so that publishers cannot outrun the sweep.
            self.advance_sweep(settings, 2 * u64::from(block.count()), &reads, &mut removals)?;
        }
        Ok((reads, removals))
    }

    /// Decides whether a message is stored. The checks run in nats-server's order, which determines the error
    /// that a client sees.
    pub(super) fn admit<'a>(
        &mut self,
        settings: &Settings,
        offered: &Offered<'a, '_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Result<Admitted<'a>, PublishReply>, ReadFailed> {
        let Offered { record, intent, flags, batch_effects: ahead } = offered;
        let config = &settings.config;
        let refuse = |error| Ok(Err(PublishReply::Rejected(error)));
        if config.sealed {
            return refuse(ApiError::stream_sealed());
        }
        if let Err(error) = settings.limits.check_size(record) {
            return refuse(error);
        }
        if !self.expire_before_message(settings, offered, reads, removals)? {
            return refuse(ApiError::not_available());
        }
        let bytes = record.stored_bytes(config.storage);
        let window_open = !config.duplicate_window.is_zero();
        let id = intent.msg_id.filter(|_| window_open).map(MsgId::of);
        let mut admitted = Admitted { msg_id: intent.msg_id, id, ttl: intent.ttl, ..Admitted::sized(bytes) };
        if !record.header.is_empty() {
            if let Err(error) = check_features(settings, self.level, offered) {
                return refuse(error);
            }
            // For replicated streams and atomic batches, nats-server checks for duplicates before
            // expectations, so that a retry gets the result of its first attempt. Otherwise it checks them
            // afterward.
            let ids_first = config.num_replicas > 1 || ahead.is_some();
            if ids_first && let Some(duplicate) = self.duplicate(id, intent.msg_id, *ahead) {
                return Ok(Err(duplicate));
            }
            if intent.expected_last_subject_seq.is_some() {
                self.evict(settings, reads, removals)?;
            }
            if let Err(error) = self.check_sequences(record, intent, *ahead) {
                return refuse(error);
            }
            if let Some(rare) = &intent.rare {
                match self.check_schedule(settings, record, intent, rare) {
                    Ok(scheduling) => admitted.scheduling = scheduling,
                    Err(error) => return refuse(error),
                }
                if rare.stream_source.is_some() {
                    return refuse(ApiError::stream_source_header_not_allowed());
                }
            }
            if !ids_first && let Some(duplicate) = self.duplicate(id, intent.msg_id, *ahead) {
                return Ok(Err(duplicate));
            }
            if intent.expected_last_msg_id.is_some() && ahead.is_some() {
                return refuse(ApiError::atomic_unsupported_header("Nats-Expected-Last-Msg-Id"));
            }
            if intent.expected_last_msg_id.is_some_and(|id| !self.may_follow(id, record)) {
                return refuse(ApiError::wrong_last_msg_id(&self.last_msg_id));
            }
            match intent.rollup {
                None => {}
                Some(_) if !config.allow_rollup_hdrs || config.deny_purge => {
                    return refuse(ApiError::rollup_failed("rollup not permitted"));
                }
                Some(Rollup::Invalid(value)) => return refuse(Rollup::refused(value)),
                Some(Rollup::Subject) => match self.check_object(settings, offered) {
                    Ok(()) => admitted.rollup = Some(Scope::Subject),
                    Err(error) => return refuse(error),
                },
                Some(Rollup::All) => admitted.rollup = Some(Scope::Stream),
            }
            if let Scheduling::Next(_) | Scheduling::At(_) = admitted.scheduling {
                admitted.rollup = Some(Scope::Subject);
            }
            if let Some(Err(error)) = ahead.map(|ahead| ahead.check(record, intent)) {
                return refuse(error);
            }
        }
        if intent.ttl == Some(Ttl::Invalid) {
            return refuse(ApiError::ttl_invalid());
        }
        if config.allow_msg_counter {
            match self.count(offered, reads)? {
                Ok(sum) => admitted.sum = Some(sum),
                Err(reply) => return Ok(Err(reply)),
            }
        }
        if let Some(rare) = &intent.rare
            && rare.batch_id.is_some()
            && !flags.contains(RecordFlags::IN_BATCH)
        {
            return Ok(Err(PublishReply::Outdated));
        }
        if admitted.rollup == Some(Scope::Subject) && self.fits_in_place(settings, offered, bytes) {
            return Ok(Ok(admitted));
        }
        let rolls_up = admitted.rollup.is_some();
        let wanted = CapacityRequest { record, bytes, rolls_up, batch_effects: *ahead };
        match self.check_capacity(settings, &wanted, reads, removals)? {
            Some(error) => refuse(error),
            None => Ok(Ok(admitted)),
        }
    }

    /// Verifies the sum in a counter message and returns it.
    fn count(
        &self,
        offered: &Offered<'_, '_>,
        reads: &Reads<'_>,
    ) -> Result<Result<String, PublishReply>, ReadFailed> {
        let Some(increment) = offered.intent.rare.as_ref().and_then(|rare| rare.increment) else {
            return Ok(Err(PublishReply::Rejected(ApiError::counter_increment_missing())));
        };
        let none = PendingSums::new();
        let pending = offered.batch_effects.map_or(&none, |ahead| &ahead.sums);
        let sum = match self.sum_on(offered.record.subject, increment, pending, reads)? {
            Ok(sum) => sum,
            Err(error) => return Ok(Err(PublishReply::Rejected(error))),
        };
        let follows = offered.flags.contains(RecordFlags::COUNTED)
            && counter::body(&sum) == offered.record.payload
            && self.has_current_totals(&offered.record, reads)?;
        Ok(if follows { Ok(sum) } else { Err(PublishReply::Outdated) })
    }

    /// Whether an increment carries the same source totals as the previous message. Increments from other
    /// counters may have arrived in between and left the sum unchanged. Without their totals they would be
    /// counted again.
    fn has_current_totals(&self, record: &RecordRef<'_>, reads: &Reads<'_>) -> Result<bool, ReadFailed> {
        let Some(entry) = self.messages.present_subject(record.subject) else { return Ok(true) };
        let last = reads.record(entry.last)?;
        Ok(totals(&last.header).eq(totals(record.header)))
    }

    /// Decides whether a delete marker is stored, which requires that it is still pending.
    ///
    /// From feature level 7 on it may exceed the limits of a stream that discards new messages. It is often larger than the
    /// expired message, and watchers have no other way to learn of that.
    fn admit_marker<'a>(
        &mut self,
        settings: &Settings,
        record: &RecordRef<'a>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<Result<Admitted<'a>, PublishReply>, ReadFailed> {
        let Some(gone) = self.pending_markers.remove(record.subject).filter(|_| !settings.config.sealed)
        else {
            return Ok(Err(PublishReply::Outdated));
        };
        let bytes = record.stored_bytes(settings.config.storage);
        let wanted = CapacityRequest { record, bytes, rolls_up: true, batch_effects: None };
        if !self.level.markers_exceed_limits()
            && self.check_capacity(settings, &wanted, reads, removals)?.is_some()
        {
            return Ok(Err(PublishReply::Outdated));
        }
        let ttl = PublishIntent::parse(record.header).ok().and_then(|intent| intent.ttl);
        Ok(Ok(Admitted { ttl, expired_seq: gone, ..Admitted::sized(bytes) }))
    }

    fn duplicate(
        &self,
        id: Option<MsgId>,
        text: Option<&str>,
        ahead: Option<&BatchEffects<'_>>,
    ) -> Option<PublishReply> {
        let seq = self.window.find(id?);
        match ahead {
            Some(ahead) => (seq.is_some() || text.is_some_and(|text| ahead.ids.contains(text)))
                .then(|| PublishReply::Rejected(ApiError::atomic_duplicate_msg_id())),
            None => Some(PublishReply::Duplicate { seq: seq? }),
        }
    }

    /// Whether a message's `Nats-Expected-Last-Msg-Id` holds.
    fn may_follow(&self, id: &str, record: &RecordRef<'_>) -> bool {
        id == self.last_msg_id
            || (self.level.expects_ids_in_the_window()
                && HeaderBlock(record.header).get(EXPECTED_IN_WINDOW).is_some()
                && self.window.find(MsgId::of(id)).is_some())
    }

    fn check_sequences(
        &mut self,
        record: &RecordRef<'_>,
        intent: &PublishIntent<'_>,
        ahead: Option<&BatchEffects<'_>>,
    ) -> Result<(), ApiError> {
        if let Some(ahead) = ahead {
            let last = self.messages.last + ahead.count;
            match intent.expected_last_seq {
                Some(expected) if expected != last => return Err(ApiError::wrong_last_sequence(last)),
                // Only the first message of a batch may have this expectation.
                Some(_) if ahead.count > 0 => return Err(ApiError::wrong_last_sequence_constant()),
                Some(_) | None => {}
            }
            let about = intent.expected_last_subject.map_or(record.subject, str::as_bytes);
            if intent.expected_last_subject_seq.is_some() && ahead.touches(about) {
                return Err(ApiError::wrong_last_sequence_constant());
            }
        }
        match (intent.expected_last_subject_seq, intent.expected_last_subject) {
            (Some(expected), subject) => {
                let last = match subject {
                    None => self.messages.present_subject(record.subject).map(|entry| entry.last),
                    Some(other) => Filter::parse(other).ok().and_then(|filter| self.last_expected(&filter)),
                };
                let last = last.unwrap_or(0);
                if last != expected {
                    return Err(ApiError::wrong_last_sequence(last));
                }
            }
            (None, Some(_)) => return Err(ApiError::expected_subject_without_sequence()),
            (None, None) => {}
        }
        match intent.expected_last_seq {
            Some(expected) if expected != self.messages.last => {
                Err(ApiError::wrong_last_sequence(self.messages.last))
            }
            _ => Ok(()),
        }
    }

    /// The newest live message that matches. Optimized for publishers that send such an expectation with
    /// every message.
    pub(super) fn last_expected(&self, filter: &Filter) -> Option<u64> {
        if filter.is_literal() || self.covers(filter) {
            return self.last_for(filter).map(|seq| seq.0);
        }
        self.messages.last_present(std::slice::from_ref(filter), self.messages.subjects.last_expected(filter))
    }

    pub(super) fn store(
        &mut self,
        settings: &Settings,
        record: &RecordRef<'_>,
        admitted: Admitted<'_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<PublishReply, ReadFailed> {
        let Admitted { bytes, msg_id, id, rollup, ttl, sum: _, scheduling, expired_seq: gone } = admitted;
        let mut before = None;
        let retention = settings.config.retention;
        let seq = if retention != RetentionPolicy::Interest
            || settings.is_frozen
            || retention::is_wanted(&self.consumers, Seq(self.messages.last + 1), record.subject)
        {
            if rollup == Some(Scope::Subject) {
                self.note_replacement(settings, record, reads)?;
            }
            // A mirror keeps its origin's timestamps.
            let now = if settings.config.mirror.is_some() { record.timestamp } else { self.clock };
            let appended = self.messages.append(record, bytes, now);
            let is_first = self.messages.is_purged(appended.before, record.subject);
            self.register_ttl(settings, appended.seq, record.timestamp, ttl);
            if !self.pending_markers.is_empty() {
                self.pending_markers.remove(record.subject);
            }
            match rollup {
                None => settings.limits.enforce_subject(&mut self.messages, &appended, reads, removals)?,
                Some(Scope::Stream) => self.messages.remove_below(appended.seq, reads, removals)?,
                Some(Scope::Subject) => match appended.only_before {
                    Some(before) => self.messages.remove_indexed(appended.subject, before, removals),
                    None if self.messages.defer_rollup(appended.subject, appended.before) => {
                        settings.limits.enforce_subject(&mut self.messages, &appended, reads, removals)?;
                    }
                    None => {
                        self.messages.remove_older(appended.subject, appended.before + 1, reads, removals)?;
                    }
                },
            }
            self.note_schedule(record.subject, appended.seq, scheduling, reads, removals)?;
            before = Some(Seq(if is_first { gone } else { appended.before.max(gone) }));
            Seq(appended.seq)
        } else {
            let seq = self.messages.skip(self.clock, removals);
            // A subject rollup has nothing to replace: a consumer interested in earlier messages of the
            // subject would be interested in this one too.
            if rollup == Some(Scope::Stream) {
                self.messages.remove_below(seq, reads, removals)?;
            }
            if let Scheduling::Ends(scheduler) = scheduling {
                self.end_schedule(&scheduler, reads, removals)?;
            }
            Seq(seq)
        };
        if rollup == Some(Scope::Subject) {
            self.roll_up_wildcard(settings, record, seq.0, reads, removals)?;
        }
        if let Some(id) = id {
            self.window.insert(id, seq, self.clock);
        }
        self.last_msg_id.clear();
        self.last_msg_id.push_str(msg_id.unwrap_or_default());
        Ok(PublishReply::Stored { seq, before })
    }

    /// Purges the earlier messages that match the subject of the rollup at `seq`, if that has a wildcard. Sweeps and backups
    /// treat this like any other purge.
    fn roll_up_wildcard(
        &mut self,
        settings: &Settings,
        record: &RecordRef<'_>,
        seq: u64,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let filter = Rollup::wildcard(record.subject, record.header);
        let Some(filter) = filter.filter(|_| self.level.rolls_up_wildcards()) else { return Ok(()) };
        let request = PurgeRequest { filter: filter.as_str().into(), seq, keep: 0 };
        if let Ok(purge) = Purge::check(&settings.config, &self.messages, &request) {
            let bounds = (self.messages.first, self.messages.last);
            purge.run(&mut self.messages, reads, removals)?;
            self.log_purge(&request, removals, bounds);
        }
        Ok(())
    }
}

/// A record that is being checked for admission.
pub(crate) struct Offered<'a, 'b> {
    pub(crate) record: RecordRef<'a>,
    pub(crate) intent: &'b PublishIntent<'a>,
    pub(crate) flags: RecordFlags,
    /// The pending effects of earlier messages in its atomic batch, if it is in one.
    pub(crate) batch_effects: Option<&'b BatchEffects<'a>>,
}

/// A message that will be stored.
pub(crate) struct Admitted<'a> {
    bytes: u64,
    msg_id: Option<&'a str>,
    /// The hash of `msg_id`, if the stream has a duplicate window.
    id: Option<MsgId>,
    rollup: Option<Scope>,
    ttl: Option<Ttl>,
    /// The sum, for a counter message.
    sum: Option<String>,
    scheduling: Scheduling,
    /// For a delete marker, the sequence of the expired message.
    expired_seq: u64,
}

impl<'a> Admitted<'a> {
    fn sized(bytes: u64) -> Self {
        Self {
            bytes,
            msg_id: None,
            id: None,
            rollup: None,
            ttl: None,
            sum: None,
            scheduling: Scheduling::None,
            expired_seq: 0,
        }
    }

    /// A message produced by a schedule.
    pub(crate) fn of_schedule(bytes: u64, ttl: Option<Ttl>, rolls_up: bool) -> Self {
        let rollup = rolls_up.then_some(Scope::Subject);
        Self { ttl, rollup, scheduling: Scheduling::Fired, ..Self::sized(bytes) }
    }

    /// A message copied from another stream. `id` is the hash of `msg_id` if it is to enter the duplicate
    /// window.
    pub(crate) fn copied(
        bytes: u64,
        msg_id: Option<&'a str>,
        id: Option<MsgId>,
        ttl: Option<Ttl>,
        rollup: Option<Rollup<'_>>,
    ) -> Self {
        let rollup = rollup.and_then(|rollup| match rollup {
            Rollup::Subject => Some(Scope::Subject),
            Rollup::All => Some(Scope::Stream),
            Rollup::Invalid(_) => None,
        });
        Self { msg_id, id, ttl, rollup, ..Self::sized(bytes) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn sum(&self) -> Option<&str> {
        self.sum.as_deref()
    }
}

/// The messages that a rollup replaces.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Scope {
    Subject,
    Stream,
}

/// The source totals of a counter message, normalized to one line as the leader copies them to the next
/// message.
fn totals(header: &[u8]) -> impl Iterator<Item = u8> {
    let text = HeaderBlock(header).get(counter::SOURCES_HEADER).unwrap_or_default();
    let bytes = text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    bytes.skip_while(|byte| *byte == b' ')
}

/// Checks headers that need a feature to be enabled on the stream.
fn check_features(
    settings: &Settings,
    level: FeatureLevel,
    offered: &Offered<'_, '_>,
) -> Result<(), ApiError> {
    let Offered { record, intent, flags, .. } = offered;
    if let Some(rare) = &intent.rare {
        if rare.batch_id.is_some() && !settings.config.allow_atomic {
            return Err(ApiError::atomic_disabled());
        }
        if rare.increment.is_some() {
            if !settings.config.allow_msg_counter {
                return Err(ApiError::counter_disabled());
            }
            counter::check(record, intent, rare, flags.contains(RecordFlags::COUNTED))?;
        }
    }
    let is_this = |name: &str| {
        name == settings.config.name || (level.expects_the_whole_stream() && settings.config.is_named(name))
    };
    if intent.expected_stream.is_some_and(|name| !is_this(name)) {
        return Err(ApiError::stream_not_match());
    }
    match intent.ttl {
        Some(Ttl::After(_) | Ttl::Never) if !settings.config.allow_msg_ttl => Err(ApiError::ttl_disabled()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::stream::Change;
    use crate::testing::{Bench, run_script};

    #[test]
    fn a_retried_batch_is_deduplicated_before_expectations_are_checked() {
        let script = r#"
configure {"name": "S", "subjects": ["s"], "num_replicas": 1, "duplicate_window": 60000000000, "allow_atomic": true}
publish s batch=part id=one last=0 "1"
publish s batch=end "2"
----
configured
ack seq=1
ack seq=2
stored from 1

publish s batch=part id=one last=0 "1"
publish s batch=end "2"
publish s id=one last=0 "alone"
----
refused 400/10201 atomic publish batch contains duplicate message id
refused 400/10201 atomic publish batch contains duplicate message id
refused 400/10071 wrong last sequence: 2
"#;

        assert_eq!(run_script(script), script);
    }

    #[test]
    fn an_increment_with_stale_source_totals_is_not_stored() {
        let (mut bench, now) = (Bench::default(), Timestamp(1));
        let subjects = vec!["c".into()];
        let config = StreamConfig { subjects, allow_msg_counter: true, ..StreamConfig::default() };
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(config) });
        let mut add = |totals: &str, sum: &str| {
            let header = format!("NATS/1.0\r\nNats-Incr: 1\r\n{totals}\r\n");
            let mut block = BlockBuilder::default();
            block.push_flagged(RecordFlags::COUNTED, b"c", header.as_bytes(), &counter::body(sum));
            bench.apply(&StreamCommand::Publish(block.finish(now))).reply
        };
        let stored = |seq, before| {
            Reply::Publish(vec![PublishReply::Stored { seq: Seq(seq), before: Some(Seq(before)) }])
        };
        let outdated = Reply::Publish(vec![PublishReply::Outdated]);
        let gathered = "Nats-Counter-Sources: {\"O\":{\"c\":\"5\"}}\r\n";

        assert_eq!(add(gathered, "1"), stored(1, 0));
        assert_eq!(add("", "2"), outdated);
        assert_eq!(add(&gathered.replace('5', "4"), "2"), outdated);
        assert_eq!(add(gathered, "2"), stored(2, 1));
    }

    #[test]
    fn a_subject_rollup_reads_few_messages_of_other_subjects() {
        let (mut bench, now) = (Bench::default(), Timestamp(1));
        let config =
            StreamConfig { subjects: vec!["s.>".into()], allow_rollup_hdrs: true, ..StreamConfig::default() };
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config: Box::new(config) });
        let mut block = BlockBuilder::default();
        let others = (0..400).map(|number| format!("s.other.{number}"));
        let (first, then) = (["s.a", "s.b", "s.c"], ["s.b", "s.c", "s.b", "s.c", "s.a"]);
        let subjects = first.map(str::to_owned).into_iter().chain(others).chain(then.map(str::to_owned));
        subjects.for_each(|subject| block.push(subject.as_bytes(), b"", b"x"));
        bench.apply(&StreamCommand::Publish(block.finish(now)));
        let mut replace = |subject: &str| {
            let mut block = BlockBuilder::default();
            block.push(subject.as_bytes(), b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n", b"x");
            bench.view.reads.set(0);
            let changes = bench.apply(&StreamCommand::Publish(block.finish(now))).changes;
            let removed = changes.into_iter().filter_map(|change| match change {
                Change::Removed { first, last } => Some((first.0, last.0)),
                Change::Stored { .. } | Change::Tiered { .. } => None,
            });
            (removed.collect::<Vec<_>>(), bench.view.reads.get())
        };

        let (removed, reads) = replace("s.a");
        assert_eq!(removed, [(1, 1), (408, 408)]);
        assert!(reads < 10, "{reads} messages were read although it was known where both are");

        let (removed, reads) = replace("s.b");
        assert_eq!(removed, [(2, 2), (404, 404), (406, 406)]);
        assert!(reads > 400);

        let (removed, reads) = replace("s.c");
        assert_eq!(removed, [(3, 3), (405, 405), (407, 407)]);
        assert!(reads < 60, "{reads} messages were read despite the Bloom filters");
    }
}
