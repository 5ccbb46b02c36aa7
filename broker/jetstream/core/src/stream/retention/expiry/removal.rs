//! Hot path: removes expired messages when an entry is applied. From feature level 6 on, a publish does that too, so no write is
//! decided by a message that has expired at its time (broker/design/reads.md). While nothing is due, this reads nothing.

use levee_protocol::subject::Filter;

use crate::old_rules::Rules;
use crate::stream::messages::Removals;
use crate::stream::publish::Offered;
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::transactions::Hold;
use crate::stream::{ReadFailed, StreamMachine};

/// The most messages that one write removes beyond the chunk. It covers the longest history of a key.
const OUT_OF_TURN_MAX: usize = 64;

impl StreamMachine {
    /// Removes up to one chunk of messages whose TTL has ended.
    pub(in crate::stream) fn expire_by_ttl(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        let (may_hold, now, mut postponed) = (self.may_outlive_ttl(), self.clock, Vec::new());
        while !settings.ignores_time()
            && !self.messages.sweeps.suspend_expiry()
            && !removals.is_chunk_full()
            && let Some(due) = self.expiries.removable(
                |seq| may_hold && self.messages.outlives_ttl(&self.consumers, seq, now),
                now,
                &mut postponed,
            )
        {
            let processed = self.messages.expire(&due, reads, removals)?;
            self.expiries.mark_expired(processed);
        }
        postponed.into_iter().try_for_each(|seq| self.messages.note_overdue(seq, reads))
    }

    /// Does that for a block. While a transaction may hold messages, it is left to ticks, whose time tells where those were moved.
    pub(in crate::stream) fn expire_before_block(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if !self.level.expires_before_a_write()
            || self.messages.transactions.holds_any(Hold::Brief, self.clock)
        {
            return Ok(());
        }
        self.expire_by_ttl(settings, reads, removals)
    }

    /// Does the same before the limits first apply to a promoted or restored stream, which does not know its overdue messages yet.
    pub(in crate::stream) fn find_overdue(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        if self.messages.triggers.from.is_none() {
            return Ok(());
        }
        self.expire_before_block(settings, reads, removals)
    }

    /// If the block has left expired messages behind, removes those that could decide this write. False if they are too many.
    #[inline]
    pub(in crate::stream) fn expire_before_message(
        &mut self,
        settings: &Settings,
        offered: &Offered<'_, '_>,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<bool, ReadFailed> {
        let (Offered { record, intent, .. }, config) = (offered, &settings.config);
        let is_conditional = intent.expected_last_subject_seq.is_some()
            || config.allow_msg_counter
            || config.discard_new_per_subject;
        if !is_conditional
            || !self.level.expires_before_a_write()
            || !(removals.is_chunk_full() || self.messages.sweeps.suspend_expiry() || self.may_outlive_ttl())
        {
            return Ok(true);
        }
        self.messages.resolve_bounds(reads)?;
        let subjects = intent.expected_last_subject.map(str::as_bytes).into_iter().chain([record.subject]);
        let mut removed = 0;
        for filter in subjects.filter_map(|subject| Filter::parse(subject).ok()) {
            while let Some(last) = self.last_expected(&filter)
                && self.is_overdue(last, reads)?
            {
                if removed == OUT_OF_TURN_MAX {
                    return Ok(false);
                }
                if let Some(subject) = self.subject_over_limit(settings, last, reads)?
                    && let oldest = self.messages.oldest_of(subject, reads)?
                    && !self.messages.triggers.covers(oldest.seq)
                {
                    self.messages.remove_indexed(subject, oldest, removals);
                } else {
                    self.messages.expire_one(last, reads, removals)?;
                }
                removed += 1;
            }
        }
        Ok(true)
    }

    /// The position of a message's subject, if that has a surplus which must go before the message expires.
    fn subject_over_limit(
        &self,
        settings: &Settings,
        seq: u64,
        reads: &Reads<'_>,
    ) -> Result<Option<u32>, ReadFailed> {
        let messages = &self.messages;
        let Some(limit) = settings.limits.per_subject.filter(|_| messages.sweeps.suspend_expiry()) else {
            return Ok(None);
        };
        let subject =
            reads.outline(seq, messages.tier.last(), |record| messages.subjects.position(record.subject))?;
        Ok(subject.filter(|subject| messages.subjects.at(*subject).count > limit))
    }

    /// Like [`Self::is_expired`] at the entry's time, but without the header, which may be in the object store.
    fn is_overdue(&self, seq: u64, reads: &Reads<'_>) -> Result<bool, ReadFailed> {
        let now = self.clock;
        if self.max_age().is_none() && !self.expiries.has_due(now) {
            return Ok(false);
        }
        let (stored_at, _) = self.messages.time_and_bytes(seq, reads)?;
        Ok(self.is_past_max_age(seq, stored_at, now)
            || (self.expiries.is_due(seq, stored_at, now, now) && !self.outlives_ttl(seq, now)))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{ApiError, DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::Seq;
    use levee_protocol::record::{BlockBuilder, RecordFlags};
    use levee_protocol::time::{Nanos, Timestamp};

    use super::*;
    use crate::stream::messages::REMOVAL_CHUNK_BYTES;
    use crate::stream::{PublishReply, Reply};
    use crate::testing::Bench;

    const STORED: Timestamp = Timestamp(7);
    const END: Timestamp = Timestamp(1_000_000_007);
    const CREATE: &str = "Nats-Expected-Last-Subject-Sequence: 0";

    /// Two streams, in which all messages expire at `END`, by their TTL and by `max_age`. `chunks` large messages precede the
    /// `values` of a key.
    fn expiring(level: FeatureLevel, config: &StreamConfig, chunks: u64, values: usize) -> [Bench; 2] {
        [("NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", Nanos::ZERO), ("", Nanos::from_secs(1))].map(
            |(header, max_age)| {
                let (mut bench, mut block) = (Bench::default(), BlockBuilder::default());
                let config = Box::new(StreamConfig {
                    subjects: vec![">".into()],
                    allow_msg_ttl: true,
                    max_age,
                    ..config.clone()
                });
                bench.apply(&StreamCommand::RaiseLevel { level });
                bench.apply(&StreamCommand::Configure { now: STORED, created: STORED, revision: 1, config });
                let large = vec![0; usize::try_from(REMOVAL_CHUNK_BYTES).unwrap()];
                (0..chunks)
                    .for_each(|number| block.push(number.to_string().as_bytes(), header.as_bytes(), &large));
                (0..values).for_each(|_| block.push(b"key.a", header.as_bytes(), b""));
                bench.apply(&StreamCommand::Publish(block.finish(STORED)));
                bench.checkpoint();
                bench.machine = bench.loaded();
                bench
            },
        )
    }

    fn write(bench: &mut Bench, flags: RecordFlags, lines: &str, now: Timestamp) -> Result<(), ApiError> {
        let mut block = BlockBuilder::default();
        block.push_flagged(flags, b"key.a", format!("NATS/1.0\r\n{lines}\r\n\r\n").as_bytes(), b"");
        let Reply::Publish(mut replies) = bench.apply(&StreamCommand::Publish(block.finish(now))).reply
        else {
            panic!("a block has a reply for each message");
        };
        match replies.remove(0) {
            PublishReply::Stored { .. } => Ok(()),
            PublishReply::Rejected(error) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_key_is_free_from_the_moment_of_its_expiry_however_much_else_is_due() {
        let plain = StreamConfig::default();
        let refusing = StreamConfig { discard: DiscardPolicy::New, ..plain.clone() };
        let one_value =
            StreamConfig { max_msgs_per_subject: 1, discard_new_per_subject: true, ..refusing.clone() };
        let by_filter = format!("{CREATE}\r\nNats-Expected-Last-Subject-Sequence-Subject: key.*");
        for chunks in [0_u64, 2] {
            let full = StreamConfig { max_msgs: chunks.cast_signed() + 1, ..refusing.clone() };
            let cases = [(&plain, CREATE), (&plain, &*by_filter), (&one_value, "A: b"), (&full, "A: b")];
            for (config, lines) in cases {
                for flags in [RecordFlags::default(), RecordFlags::IN_BATCH] {
                    for mut bench in expiring(FeatureLevel(6), config, chunks, 1) {
                        let stored = [Timestamp(END.0 - 1), END]
                            .map(|now| write(&mut bench, flags, lines, now).is_ok());

                        assert_eq!(stored, [false, true], "{chunks} chunks, {lines}, {config:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_key_that_a_tick_has_hidden_is_not_renewed_by_a_leader_whose_clock_is_behind() {
        for mut bench in expiring(FeatureLevel(6), &StreamConfig::default(), 3, 1) {
            bench.apply(&StreamCommand::Tick { now: END });
            assert!(bench.machine.stored().contains(Seq(4)));

            let renewal =
                write(&mut bench, RecordFlags::default(), "Nats-Expected-Last-Subject-Sequence: 4", STORED);

            assert_eq!(renewal, Err(ApiError::wrong_last_sequence(0)));
        }
    }

    #[test]
    fn a_write_that_depends_on_too_many_expired_messages_is_refused_for_now() {
        for mut bench in expiring(FeatureLevel(6), &StreamConfig::default(), 2, OUT_OF_TURN_MAX + 1) {
            let attempts = [END, END].map(|now| write(&mut bench, RecordFlags::default(), CREATE, now));

            assert_eq!(attempts, [Err(ApiError::not_available()), Ok(())]);
        }
    }

    #[test]
    fn below_level_6_a_key_stays_for_readers_and_writers_until_a_tick_ends_its_slot() {
        let [mut bench, _] = expiring(FeatureLevel(5), &StreamConfig::default(), 0, 1);
        let slot_end = bench.machine.next_tick().unwrap();
        bench.apply(&StreamCommand::Tick { now: END });

        let record = bench.view.records().next().unwrap().borrowed();
        assert_eq!([END, slot_end].map(|now| bench.machine.is_expired(Seq(1), &record, now)), [false, true]);
        assert!(write(&mut bench, RecordFlags::default(), CREATE, slot_end).is_err());
        bench.apply(&StreamCommand::Tick { now: slot_end });
        assert_eq!(write(&mut bench, RecordFlags::default(), CREATE, slot_end), Ok(()));
    }
}
