//! Restores a stream from an archive. Messages keep their sequences, timestamps and gaps, and consumers keep
//! their ack state.
//!
//! ```text
//! Configure, RestoreBegin, RestoreConsumer*, Restore*, RestoreEnd
//! ```
//!
//! Archived messages are not validated again: expectations, duplicates and interest are not checked, and
//! limits are enforced only from `RestoreEnd` on. Until then the stream accepts no publishes or ticks.

use levee_protocol::api::publish::Ttl;
use levee_protocol::api::schedule::Schedule;
use levee_protocol::api::{ApiError, ConsumerCreateAction, PublishIntent, RetentionPolicy};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::{Block, RecordRef};
use levee_protocol::time::Timestamp;

use super::messages::Removals;
use super::outcome::{Event, Outcome, Reply};
use super::reads::Reads;
use super::state::Settings;
use super::view::{MessageView, ReadFailed};
use super::{StreamMachine, retention};
use crate::consumer::{CreateRequest, Creation, restored_ack_state, update};
use crate::mirror::readers;
use crate::stream::publish::dedup::MsgId;
use crate::stream::publish::schedules::Scheduling;
use crate::stream::retention::purge::SEQ_MAX;

/// The most sequences without a message that may follow an archive's first message: all that can be assigned.
pub const GAP_MAX: u64 = SEQ_MAX;

impl StreamMachine {
    /// Whether the stream is being restored from an archive.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.restoring
    }

    /// The last sequence of the restored archive, or 0 if the stream was not restored.
    #[must_use]
    pub fn restored_to(&self) -> u64 {
        self.restored_to
    }

    /// Applies a command during a restore.
    pub(super) fn apply_restoring(
        &mut self,
        settings: &Settings,
        log_index: u64,
        command: &StreamCommand,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        match command {
            StreamCommand::Restore(block) => self.restore(settings, block, view),
            StreamCommand::RestoreConsumer { name, consumer, .. } => {
                self.restore_consumer(settings, log_index, name, consumer, view)
            }
            StreamCommand::RestoreEnd { last, last_time, .. } => {
                self.restore_end(settings, *last, *last_time, view)
            }
            // Configurations, levels and uploads are applied before this point. Everything else is rejected until the
            // end.
            StreamCommand::Configure { .. }
            | StreamCommand::RaiseLevel { .. }
            | StreamCommand::Publish(_)
            | StreamCommand::Purge { .. }
            | StreamCommand::DeleteMessage { .. }
            | StreamCommand::EraseMessage { .. }
            | StreamCommand::Erase { .. }
            | StreamCommand::SkipLost { .. }
            | StreamCommand::Tick { .. }
            | StreamCommand::CreateConsumer { .. }
            | StreamCommand::CopyConsumer { .. }
            | StreamCommand::AdvanceConsumer { .. }
            | StreamCommand::DeleteConsumer { .. }
            | StreamCommand::Progress(_)
            | StreamCommand::Return { .. }
            | StreamCommand::RequestGap { .. }
            | StreamCommand::SkipUnsynced { .. }
            | StreamCommand::RenewLease { .. }
            | StreamCommand::PauseConsumer { .. }
            | StreamCommand::ResetConsumer { .. }
            | StreamCommand::Site { .. }
            | StreamCommand::Tier { .. }
            | StreamCommand::Compact { .. }
            | StreamCommand::EndTransaction { .. }
            | StreamCommand::UnconfirmedCopies { .. }
            | StreamCommand::RestoreBegin { .. } => Ok(refused("the stream is being restored")),
        }
    }

    pub(super) fn restore_begin(&mut self, first: Seq) -> Outcome {
        let untouched =
            self.messages.count == 0 && self.consumers.is_empty() && self.tier().last() == Seq::NONE;
        if !untouched || first.0 > SEQ_MAX {
            return refused("the stream is not empty");
        }
        (self.messages.first, self.messages.last) = (0, 0);
        self.messages.begin_at(first.0);
        self.restoring = true;
        Outcome::reply(Reply::None)
    }

    pub(super) fn restore_consumer(
        &mut self,
        settings: &Settings,
        log_index: u64,
        name: &ConsumerName,
        consumer: &ArchivedConsumer,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let Some(config) = readers::restored(&consumer.config, settings.config.retention) else {
            return Ok(Outcome::reply(Reply::None));
        };
        if self.consumers.contains_key(name) {
            return Ok(refused("a consumer is there twice"));
        }
        let marks = match restored_ack_state(&self.in_effect(&config), &consumer.state, self.level) {
            Ok(marks) => marks,
            Err(why) => return Ok(refused(&format!("consumer {:?}: {why}", name.as_str()))),
        };
        // All archived consumers are restored, regardless of this cluster's default consumer limit.
        let (action, default_max) = (ConsumerCreateAction::Create, -1);
        let request =
            CreateRequest { name, config: &config, action, default_max, log_index, now: self.clock };
        let mut ledger = match update::decide(request, &self.consumers, self, view)? {
            Creation::Created(ledger) => ledger,
            Creation::Rejected(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
            Creation::Updated(_) | Creation::Unchanged => unreachable!("there is no such consumer yet"),
        };
        ledger.ack_state = marks;
        if let Some(until) = config.pause_until {
            ledger.pause(until, self.clock);
        }
        self.consumers.insert(name.clone(), *ledger);
        Ok(Outcome::reply(Reply::None))
    }

    pub(super) fn restore(
        &mut self,
        settings: &Settings,
        block: &Block,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let first = block.placed_at().map_or(0, |seq| seq.0);
        let end = first.checked_add(u64::from(block.count()));
        if first <= self.messages.last || end.is_none_or(|end| end > SEQ_MAX) {
            return Ok(refused("messages are out of order"));
        }
        self.messages.skip_to(first - 1);
        let mut reads = Reads::with_block(view, block, first);
        let mut removals = Removals::default();
        for position in 0..block.count() {
            reads.accept(position);
            let record = block.record(position);
            if record.subject.is_empty() {
                self.messages.skip(self.messages.last_time, &mut removals);
            } else {
                self.restore_message(settings, &record);
            }
        }
        let accepted = reads.into_accepted();
        Ok(Outcome::stored(Seq(first), block.count(), &accepted, removals, Reply::None))
    }

    pub(super) fn restore_end(
        &mut self,
        settings: &Settings,
        last: Seq,
        last_time: Timestamp,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        if last.0 < self.messages.last || last.0 > SEQ_MAX {
            return Ok(refused("messages are out of order"));
        }
        self.messages.skip_to(last.0);
        self.messages.derive_last_used();
        self.restoring = false;
        self.restored_to = last.0;
        self.messages.last_time = self.messages.last_time.max(last_time);
        let reads = Reads::stored_only(view);
        let mut removals = Removals::default();
        // An archive without consumers does not imply that its messages are unwanted.
        if settings.config.retention == RetentionPolicy::Interest && !self.consumers.is_empty() {
            let store =
                retention::Store { messages: &mut self.messages, reads: &reads, removals: &mut removals };
            retention::interest_begins(self.level, &self.consumers, store)?;
        }
        self.find_overdue(settings, &reads, &mut removals)?;
        self.adopt_subject_limit(None, settings, &reads, &mut removals)?;
        self.enforce(settings, &reads, &mut removals)?;
        self.has_foreign_subjects = true;
        let mut outcome = Outcome::removed(removals, Reply::None);
        // Emitted only now, because nothing may be delivered or copied from other streams during a restore.
        outcome.events.push(Event::Configured);
        outcome
            .events
            .extend(self.consumers.keys().map(|name| Event::ConsumerCreated { name: name.clone() }));
        Ok(outcome)
    }

    /// Stores an archived message unchanged and rebuilds the state derived from its headers.
    fn restore_message(&mut self, settings: &Settings, record: &RecordRef<'_>) {
        let bytes = record.stored_bytes(settings.config.storage);
        let appended = self.messages.append(record, bytes, record.timestamp);
        self.last_msg_id.clear();
        self.sources.recover_from_header(&settings.sources, record.header);
        let intent = PublishIntent::parse(record.header).unwrap_or_default();
        let ttl = intent.ttl.filter(|_| settings.config.allow_msg_ttl);
        self.register_ttl(settings, appended.seq, record.timestamp, ttl);
        if let Some(id) = intent.msg_id {
            self.last_msg_id.push_str(id);
            self.record_msg_id(settings, MsgId::of(id), appended.seq, record);
        }
        self.register_schedule(settings, appended.seq, record, &intent);
    }

    /// Registers the TTL of a stored message.
    pub(super) fn register_ttl(
        &mut self,
        settings: &Settings,
        seq: u64,
        timestamp: Timestamp,
        ttl: Option<Ttl>,
    ) {
        match ttl {
            None | Some(Ttl::Invalid) => {}
            Some(Ttl::Never) => self.messages.exempt_from_age(seq),
            Some(Ttl::After(span)) => {
                let span = settings.ttl_min().map_or(span, |least| span.max(least));
                self.expiries.add(seq, timestamp.plus(span), self.level);
            }
        }
    }

    /// Updates the schedules for a stored message. Must be called in sequence order.
    pub(super) fn register_schedule(
        &mut self,
        settings: &Settings,
        seq: u64,
        record: &RecordRef<'_>,
        intent: &PublishIntent<'_>,
    ) {
        let rare = intent.rare.as_ref();
        let scheduling = rare.and_then(|rare| self.check_schedule(settings, record, intent, rare).ok());
        match scheduling {
            Some(Scheduling::Next(next)) => {
                // Past occurrences were handled by the stream in which the schedule was active.
                let schedule = rare
                    .filter(|_| next <= self.clock)
                    .and_then(|rare| Schedule::parse(rare.schedule?, rare.schedule_time_zone).ok());
                let next = schedule.and_then(|schedule| schedule.next(next, self.clock)).unwrap_or(next);
                return self.schedules.set(record.subject, seq, next);
            }
            Some(Scheduling::At(next)) => return self.schedules.set_absolute(record.subject, seq, next),
            Some(Scheduling::Ends(scheduler)) => {
                self.schedules.remove(&scheduler);
            }
            Some(Scheduling::None | Scheduling::Fired) | None => {}
        }
        if rare.is_some_and(|rare| rare.scheduler.is_some()) {
            self.note_message_of_scheduler(record.subject);
        } else {
            self.schedules.remove(record.subject);
        }
    }

    /// Adds a stored message's id to the duplicate window if it is recent enough.
    pub(super) fn record_msg_id(&mut self, settings: &Settings, id: MsgId, seq: u64, record: &RecordRef<'_>) {
        self.record_msg_id_at(settings, id, Seq(seq), record.timestamp);
    }

    /// Adds the id of a message stored at `at` to the duplicate window if it is recent enough.
    pub(super) fn record_msg_id_at(&mut self, settings: &Settings, id: MsgId, seq: Seq, at: Timestamp) {
        let window = settings.duplicate_window;
        if !window.is_zero() && self.clock.since(at) < window && self.window.find(id).is_none() {
            self.window.insert(id, seq, self.window.newest().max(at.min(self.clock)));
        }
    }
}

/// The outcome of a restore command when no restore is in progress.
pub(super) fn not_begun() -> Outcome {
    refused("no restore has begun")
}

fn refused(why: &str) -> Outcome {
    Outcome::reply(Reply::Rejected(ApiError::stream_restore_failed(why)))
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckPolicy, ConsumerConfig, StreamConfig};
    use levee_protocol::archive::consumer::{ConsumerState, Pending, SequencePair};
    use levee_protocol::record::{BlockBuilder, RecordFlags};
    use levee_protocol::time::Nanos;

    use super::*;
    use crate::rows::RowKind;
    use crate::stream::PublishReply;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1_000_000_000_000);

    fn bench(config: StreamConfig) -> Bench {
        let mut bench = Bench::default();
        let config = Box::new(StreamConfig { subjects: vec!["a.>".into()], ..config });
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        bench
    }

    fn begin(bench: &mut Bench, first: u64) {
        let reply = bench.apply(&StreamCommand::RestoreBegin { now: NOW, first: Seq(first) }).reply;
        assert_eq!(reply, Reply::None);
    }

    fn push(block: &mut BlockBuilder, time: i64, subject: &str, header: &str, payload: &[u8]) {
        let (subject, header) = (subject.as_bytes(), header.as_bytes());
        let record = RecordRef { timestamp: Timestamp(time), subject, header, payload };
        block.push_timed(RecordFlags::PUBLISHED, &record);
    }

    /// Restores messages given as sequence, subject, header and time. Sequences between them are gaps.
    fn put(bench: &mut Bench, messages: &[(u64, &str, &str, i64)]) -> Reply {
        let first = messages[0].0;
        let mut block = BlockBuilder::placed(Seq(first), 0);
        let mut next = first;
        for (seq, subject, header, time) in messages {
            for _ in next..*seq {
                push(&mut block, *time, "", "", b"");
            }
            push(&mut block, *time, subject, header, b"x");
            next = seq.wrapping_add(1);
        }
        bench.apply(&StreamCommand::Restore(block.finish(NOW))).reply
    }

    fn end(bench: &mut Bench, last: u64) -> Outcome {
        bench.apply(&StreamCommand::RestoreEnd { now: NOW, last: Seq(last), last_time: Timestamp(31) })
    }

    fn seqs(bench: &Bench) -> Vec<u64> {
        bench
            .view
            .records()
            .filter(|record| bench.machine.stored().contains(record.seq))
            .map(|r| r.seq.0)
            .collect()
    }

    #[test]
    fn sequences_times_and_gaps_are_kept_and_the_next_message_comes_after_them() {
        let mut bench = bench(StreamConfig::default());
        begin(&mut bench, 5);
        assert_eq!(put(&mut bench, &[(7, "a.x", "", 10), (9, "a.y", "", 20)]), Reply::None);
        assert_eq!(put(&mut bench, &[(10_000, "a.x", "", 30)]), Reply::None);
        assert_eq!(end(&mut bench, 10_009).reply, Reply::None);

        let state = bench.machine.state();
        assert_eq!((state.messages, state.first_seq, state.last_seq), (3, Seq(7), Seq(10_009)));
        assert_eq!((state.first_ts, state.last_ts), (Timestamp(10), Timestamp(31)));
        assert_eq!(state.num_deleted, 10_009 - 7 + 1 - 3);
        assert_eq!(seqs(&bench), [7, 9, 10_000]);
        let mut block = BlockBuilder::default();
        block.push(b"a.x", b"", b"new");
        let reply = bench.apply(&StreamCommand::Publish(block.finish(NOW))).reply;
        assert_eq!(
            reply,
            Reply::Publish(vec![PublishReply::Stored { seq: Seq(10_010), before: Some(Seq(10_000)) }])
        );
        bench.checkpoint();
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
    }

    #[test]
    fn gaps_of_any_size_are_restored_and_dropped_with_the_preceding_message() {
        let mut bench = bench(StreamConfig::default());
        begin(&mut bench, 1);
        for seq in [1, 1 << 40, 1 << 50] {
            assert_eq!(put(&mut bench, &[(seq, "a.x", "", 1)]), Reply::None);
        }
        assert_eq!(end(&mut bench, 1 << 60).reply, Reply::None);

        let rows = |bench: &Bench| bench.rows.keys().filter(|(kind, _)| *kind == RowKind::Deleted).count();
        bench.checkpoint();
        assert!(rows(&bench) < 10, "{} rows", rows(&bench));
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
        assert_eq!(seqs(&bench), [1, 1 << 40, 1 << 50]);

        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(1) });
        bench.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(1 << 40) });
        bench.checkpoint();
        let state = bench.machine.state();
        assert_eq!((state.first_seq, state.last_seq, state.num_deleted), (Seq(1 << 50), Seq(1 << 60), 0));
        assert!(rows(&bench) < 4, "{} rows", rows(&bench));
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
    }

    #[test]
    fn an_empty_archive_leaves_its_sequences_behind() {
        let mut bench = bench(StreamConfig { first_seq: 3, ..StreamConfig::default() });
        begin(&mut bench, 100);
        assert_eq!(end(&mut bench, 99).reply, Reply::None);
        let state = bench.machine.state();
        assert_eq!((state.messages, state.first_seq, state.last_seq), (0, Seq(100), Seq(99)));
    }

    #[test]
    fn out_of_order_restore_commands_are_rejected() {
        let refused = |reply: Reply| match reply {
            Reply::Rejected(error) => assert_eq!(error.err_code, 10062),
            other => panic!("not refused: {other:?}"),
        };
        let mut bench = bench(StreamConfig::default());
        refused(put(&mut bench, &[(1, "a.x", "", 1)]));
        refused(end(&mut bench, 0).reply);
        begin(&mut bench, 1);
        assert_eq!(put(&mut bench, &[(5, "a.x", "", 1)]), Reply::None);
        refused(put(&mut bench, &[(5, "a.x", "", 1)]));
        refused(put(&mut bench, &[(SEQ_MAX, "a.x", "", 1)]));
        refused(put(&mut bench, &[(u64::MAX, "a.x", "", 1)]));
        refused(end(&mut bench, 4).reply);
        refused(end(&mut bench, u64::MAX).reply);
        refused(bench.apply(&StreamCommand::RestoreBegin { now: NOW, first: Seq(1) }).reply);
        assert_eq!(end(&mut bench, 5).reply, Reply::None);
        refused(put(&mut bench, &[(9, "a.x", "", 1)]));
    }

    #[test]
    fn nothing_else_happens_before_the_end_and_limits_are_enforced_at_it() {
        let config = StreamConfig {
            max_msgs_per_subject: 1,
            max_age: Nanos::from_secs(100),
            ..StreamConfig::default()
        };
        let mut bench = bench(config);
        let recent = NOW.0 - 1_000_000;
        begin(&mut bench, 1);
        put(
            &mut bench,
            &[(1, "a.x", "", 5), (2, "a.x", "", recent), (3, "a.x", "", recent), (4, "a.y", "", recent)],
        );

        assert_eq!(bench.machine.next_tick(), None);
        let mut block = BlockBuilder::default();
        block.push(b"a.x", b"", b"new");
        let reply = bench.apply(&StreamCommand::Publish(block.finish(NOW))).reply;
        assert!(matches!(reply, Reply::Rejected(_)), "{reply:?}");
        bench.apply(&StreamCommand::Tick { now: NOW });
        assert_eq!(seqs(&bench), [1, 2, 3, 4]);
        end(&mut bench, 4);
        assert_eq!(seqs(&bench), [3, 4]);
    }

    #[test]
    fn ids_ttls_and_schedules_are_restored_from_headers() {
        let config = StreamConfig {
            allow_msg_ttl: true,
            allow_msg_schedules: true,
            duplicate_window: Nanos::from_secs(60),
            ..StreamConfig::default()
        };
        let mut bench = bench(config);
        let header = |text: &str| format!("NATS/1.0\r\n{text}\r\n\r\n");
        let (old, recent) = (NOW.0 - 61_000_000_000, NOW.0 - 1_000_000);
        begin(&mut bench, 1);
        put(
            &mut bench,
            &[
                (1, "a.x", &header("Nats-Msg-Id: old"), old),
                (2, "a.x", &header("Nats-Msg-Id: recent"), recent),
                (3, "a.x", &header("Nats-TTL: 5"), recent),
                (4, "a.s", &header("Nats-Schedule: @every 10s\r\nNats-Schedule-Target: a.t"), recent),
            ],
        );
        end(&mut bench, 4);

        let publish = |bench: &mut Bench, id: &str| {
            let mut block = BlockBuilder::default();
            block.push(b"a.x", header(&format!("Nats-Msg-Id: {id}")).as_bytes(), b"");
            match bench.apply(&StreamCommand::Publish(block.finish(NOW))).reply {
                Reply::Publish(mut replies) => replies.remove(0),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(publish(&mut bench, "recent"), PublishReply::Duplicate { seq: Seq(2) });
        assert!(matches!(publish(&mut bench, "old"), PublishReply::Stored { seq: Seq(5), .. }));
        let due = bench.machine.next_tick().unwrap().0 - recent;
        assert!((5_000_000_000..5_300_000_000).contains(&due), "{due}");
        let later = Timestamp(NOW.0 + 20_000_000_000);
        assert!(bench.machine.due_schedules(later, &bench.view).unwrap().is_some());
    }

    /// The command that restores a consumer with explicit acks.
    fn archived(config: ConsumerConfig, state: ConsumerState) -> StreamCommand {
        let name = ConsumerName::parse("c").unwrap();
        let config = ConsumerConfig { durable_name: "c".into(), ack_policy: AckPolicy::Explicit, ..config };
        StreamCommand::RestoreConsumer {
            now: NOW,
            name,
            consumer: Box::new(ArchivedConsumer { config, state }),
        }
    }

    #[test]
    fn consumers_keep_their_ack_state_and_retain_unsettled_messages() {
        let mut bench =
            bench(StreamConfig { retention: RetentionPolicy::Interest, ..StreamConfig::default() });
        begin(&mut bench, 1);
        let pair = |consumer_seq, seq| SequencePair { consumer_seq, stream_seq: Seq(seq) };
        let state = ConsumerState {
            delivered: pair(6, 4),
            ack_floor: pair(1, 1),
            pending: Some([(2, Pending { sequence: 2, ts: 77 })].into()),
            redelivered: Some([(2, 2)].into()),
            ..ConsumerState::default()
        };
        let command = archived(ConsumerConfig::default(), state);
        assert_eq!(bench.apply(&command).reply, Reply::None);
        assert!(matches!(bench.apply(&command).reply, Reply::Rejected(_)));
        put(&mut bench, &[(1, "a.x", "", 1), (2, "a.x", "", 1), (3, "a.x", "", 1), (5, "a.x", "", 1)]);
        end(&mut bench, 5);

        assert_eq!(seqs(&bench), [2, 5], "one is pending, one was not delivered");
        let (_, ledger) = bench.machine.consumers().next().unwrap();
        let marks = ledger.ack_state();
        assert_eq!((marks.num_unacked(), marks.num_redelivered()), (1, 1));
        assert_eq!((marks.delivered().consumer, marks.floor().stream), (6, Seq(1)));
        bench.checkpoint();
        assert_eq!(bench.loaded().all_rows(), bench.machine.all_rows());
    }

    #[test]
    fn messages_that_wait_for_consumers_stay_when_the_archive_has_none() {
        let mut bench =
            bench(StreamConfig { retention: RetentionPolicy::Interest, ..StreamConfig::default() });
        begin(&mut bench, 1);
        put(&mut bench, &[(1, "a.x", "", 1), (2, "a.y", "", 1)]);

        end(&mut bench, 2);

        assert_eq!(seqs(&bench), [1, 2]);
    }

    #[test]
    fn a_message_over_max_deliver_stays_when_the_ack_floor_is_past_it() {
        let mut bench =
            bench(StreamConfig { retention: RetentionPolicy::Interest, ..StreamConfig::default() });
        begin(&mut bench, 1);
        let both = SequencePair { consumer_seq: 2, stream_seq: Seq(2) };
        let redelivered = Some([(1, 1)].into());
        let state =
            ConsumerState { delivered: both, ack_floor: both, redelivered, ..ConsumerState::default() };
        let config = ConsumerConfig { max_deliver: 1, ..ConsumerConfig::default() };
        assert_eq!(bench.apply(&archived(config, state)).reply, Reply::None);

        put(&mut bench, &[(1, "a.x", "", 1), (2, "a.x", "", 1)]);
        end(&mut bench, 2);

        assert_eq!(seqs(&bench), [1]);
    }
}
