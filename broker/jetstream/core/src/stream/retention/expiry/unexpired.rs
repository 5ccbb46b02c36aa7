//! Queries about messages that have expired but are not removed yet. Gets pass the time of the last tick, which no later write or
//! leader can contradict. Other readers pass the leader's time.

use std::ops::ControlFlow;

use levee_protocol::api::{PublishIntent, Ttl};
use levee_protocol::ids::Seq;
use levee_protocol::record::{Record, RecordRef};
use levee_protocol::subject::Filter;
use levee_protocol::time::{Nanos, Timestamp};

use crate::stream::reads::Reads;
use crate::stream::transactions::Hold;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// Sequences that one step of a backward search covers.
const STEP_SEQS: Threshold<u64> = Threshold::new("expiry.search", if cfg!(test) { 4 } else { 1024 }, 2);

impl StreamMachine {
    /// The time of the last tick.
    #[must_use]
    pub fn ticked(&self) -> Timestamp {
        self.ticked
    }

    /// Whether a live message has passed the stream's `max_age` or its own `Nats-TTL` at `now`.
    pub(in crate::stream) fn is_expired(&self, seq: Seq, record: &RecordRef<'_>, now: Timestamp) -> bool {
        self.is_past_max_age(seq.0, record.timestamp, now) || self.is_past_ttl(seq.0, record, now)
    }

    /// False if no message that was stored at `oldest` or later has expired.
    pub(in crate::stream) fn may_have_expired(&self, oldest: Timestamp, now: Timestamp) -> bool {
        self.max_age().is_some_and(|age| oldest.plus(age) <= now) || self.has_due_ttl(now)
    }

    /// One step of the search for the newest unexpired message that matches and is older than `before`.
    /// Continues with the `before` of the next step.
    pub fn last_unexpired_before(
        &self,
        filter: &Filter,
        before: Seq,
        now: Timestamp,
        view: &dyn MessageView,
    ) -> Result<ControlFlow<Option<Record>, Seq>, ReadFailed> {
        let (messages, reads) = (&self.messages, Reads::stored_only(view));
        let (mut first, mut history) = (messages.first.max(messages.purged_below()).max(1), None);
        if filter.is_literal() {
            let Some(entry) = messages.subjects.get(filter.as_bytes()) else {
                return Ok(ControlFlow::Break(None));
            };
            first = first.max(entry.first).max(messages.purged_through(entry.subject()) + 1);
            history = entry.known_messages();
        }
        let last = messages.deleted.previous_outside(before.0.saturating_sub(1));
        if messages.count == 0 || last < first {
            return Ok(ControlFlow::Break(None));
        }
        let (mut from, mut candidates) = (first, Vec::new());
        if let Some(history) = history {
            candidates.extend(history.iter().map(|held| held.seq).filter(|seq| *seq <= last));
        } else {
            from = first.max(last.saturating_sub(STEP_SEQS.get() - 1));
            reads.scan(from, &mut |seq, record| {
                if seq > last {
                    return ControlFlow::Break(());
                }
                if filter.matches(record.subject) && messages.is_present(seq, record.subject) {
                    candidates.push(seq);
                }
                ControlFlow::Continue(())
            })?;
        }
        for seq in candidates.into_iter().rev().filter(|seq| self.is_kept(Seq(*seq))) {
            let record = reads.record(seq)?;
            if self.visible(now).withdrawn(record.seq, &record.borrowed()).is_none() {
                return Ok(ControlFlow::Break(Some(record)));
            }
            if messages.exempt.is_empty() && self.is_past_max_age(seq, record.timestamp, now) {
                // All older messages have expired too.
                return Ok(ControlFlow::Break(None));
            }
        }
        Ok(if from == first { ControlFlow::Break(None) } else { ControlFlow::Continue(Seq(from)) })
    }

    /// Whether a tick at `now` has expired messages to remove.
    #[must_use]
    pub fn has_overdue(&self, now: Timestamp) -> bool {
        let is_aged = |age| self.messages.next_aged_at(age).is_some_and(|due| due <= now);
        !self.restoring && (self.has_due_ttl(now) || self.max_age().is_some_and(is_aged))
    }

    pub(super) fn is_past_max_age(&self, seq: u64, stored_at: Timestamp, now: Timestamp) -> bool {
        self.max_age().is_some_and(|age| stored_at.plus(age) <= now)
            && !self.messages.exempt.contains(seq)
            && !self.messages.is_held(Hold::Age, seq, now)
    }

    fn is_past_ttl(&self, seq: u64, record: &RecordRef<'_>, now: Timestamp) -> bool {
        // Headers are parsed only while some message is about to be removed.
        if !self.has_due_ttl(now) {
            return false;
        }
        let Ok(PublishIntent { ttl: Some(Ttl::After(ttl)), .. }) = PublishIntent::parse(record.header) else {
            return false;
        };
        // The minimum may have been set after the message was stored. The slot that lists the message shows
        // which one applied.
        let minimum = self.settings.as_ref().and_then(|settings| settings.ttl_min());
        let spans = [Some(ttl), minimum.filter(|minimum| *minimum > ttl)].into_iter().flatten();
        let mut ends = spans.map(|span| record.timestamp.plus(span));
        ends.any(|end| self.expiries.is_due(seq, end, end, now)) && !self.outlives_ttl(seq, now)
    }

    pub(super) fn max_age(&self) -> Option<Nanos> {
        self.settings.as_ref()?.limits.max_age
    }

    /// Nothing expires in a sealed or frozen stream.
    fn has_due_ttl(&self, now: Timestamp) -> bool {
        self.expiries.has_due(now) && self.settings.as_ref().is_some_and(|settings| !settings.ignores_time())
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::mirror::FetchRequest;
    use levee_protocol::record::BlockBuilder;

    use super::*;
    use crate::mirror::server;
    use crate::testing::Bench;

    /// Not at the end of a slot.
    const STORED: Timestamp = Timestamp(10_000_000);

    fn after(millis: i64) -> Timestamp {
        STORED.plus(Nanos::from_millis(millis))
    }

    fn configure(bench: &mut Bench, config: StreamConfig) {
        let config = Box::new(StreamConfig { subjects: vec!["s.>".into()], allow_msg_ttl: true, ..config });
        bench.apply(&StreamCommand::Configure { now: STORED, created: STORED, revision: 1, config });
    }

    /// A stream with messages of these subjects and TTLs. An empty string means no TTL.
    fn stream(config: StreamConfig, messages: &[(&str, &str)]) -> Bench {
        let (mut bench, mut block) = (Bench::default(), BlockBuilder::default());
        bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(6) });
        configure(&mut bench, config);
        for (subject, ttl) in messages {
            let header =
                if ttl.is_empty() { String::new() } else { format!("NATS/1.0\r\nNats-TTL: {ttl}\r\n\r\n") };
            block.push(subject.as_bytes(), header.as_bytes(), b"x");
        }
        bench.apply(&StreamCommand::Publish(block.finish(STORED)));
        bench
    }

    fn expired(bench: &Bench, now: Timestamp) -> Vec<u64> {
        let is_expired = |record: &&Record| bench.machine.is_expired(record.seq, &record.borrowed(), now);
        bench.view.records().filter(is_expired).map(|record| record.seq.0).collect()
    }

    fn last_unexpired(bench: &Bench, filter: &str, now: Timestamp) -> Option<u64> {
        let (filter, mut before) = (Filter::parse(filter).unwrap(), bench.machine.last_seq().next());
        loop {
            match bench.machine.last_unexpired_before(&filter, before, now, &bench.view).unwrap() {
                ControlFlow::Break(found) => return found.map(|record| record.seq.0),
                ControlFlow::Continue(next) => before = next,
            }
        }
    }

    #[test]
    fn a_message_expires_exactly_at_its_ttl_or_the_max_age() {
        let config = StreamConfig { max_age: Nanos::from_secs(3), ..StreamConfig::default() };
        let bench = stream(config, &[("s.a", "1s"), ("s.b", ""), ("s.c", "never"), ("s.d", "1h")]);

        assert_eq!(expired(&bench, after(999)), [0; 0]);
        assert_eq!(expired(&bench, after(1000)), [1]);
        assert_eq!(expired(&bench, after(2999)), [1]);
        assert_eq!(expired(&bench, after(3000)), [1, 2, 4]);
    }

    #[test]
    fn readers_and_ticks_agree_on_the_effective_ttl() {
        let markers =
            || StreamConfig { subject_delete_marker_ttl: Nanos::from_secs(5), ..StreamConfig::default() };
        let raised = stream(markers(), &[("s.a", "1s")]);
        assert_eq!((expired(&raised, after(4999)), expired(&raised, after(5000))), (vec![], vec![1]));

        let mut stored_before = stream(StreamConfig::default(), &[("s.a", "1s")]);
        configure(&mut stored_before, markers());
        assert_eq!(expired(&stored_before, after(1000)), [1]);

        configure(&mut stored_before, StreamConfig { sealed: true, ..StreamConfig::default() });
        assert_eq!(expired(&stored_before, after(9000)), [0; 0]);
        assert!(!stored_before.machine.has_overdue(after(9000)));
    }

    #[test]
    fn the_last_unexpired_message_is_the_last_one_after_the_tick() {
        let mut messages = vec![("s.a", ""), ("s.b", "1h"), ("s.c", "1s")];
        messages.extend([("s.a", "1s"), ("s.b", "1s")].repeat(7));
        // With and without the subjects' histories in the index.
        for max_msgs_per_subject in [10, -1] {
            let mut bench =
                stream(StreamConfig { max_msgs_per_subject, ..StreamConfig::default() }, &messages);
            let filters = ["s.a", "s.b", "s.c", "s.d", "s.*"];

            let found = filters.map(|filter| last_unexpired(&bench, filter, after(1000)));
            bench.apply(&StreamCommand::Tick { now: after(1000) });

            assert_eq!(found, [Some(1), Some(2), None, None, Some(2)]);
            let last = |filter| bench.machine.last_for(&Filter::parse(filter).unwrap()).map(|seq| seq.0);
            assert_eq!(found, filters.map(last));
        }
    }

    #[test]
    fn a_message_that_never_expires_is_found_behind_aged_ones() {
        let config = StreamConfig { max_age: Nanos::from_secs(1), ..StreamConfig::default() };
        let bench = stream(config, &[("s.a", "never"), ("s.a", ""), ("s.a", "")]);

        assert_eq!(last_unexpired(&bench, "s.a", after(1000)), Some(1));
    }

    #[test]
    fn mirrors_and_sources_are_not_sent_expired_messages() {
        let bench = stream(StreamConfig::default(), &[("s.a", "1s"), ("s.a", ""), ("s.a", "1s")]);
        let request = FetchRequest { bytes_max: 1 << 20, ..FetchRequest::default() };

        let answer = server::respond_at(&bench.machine, &bench.view, &request, after(1000)).unwrap();

        assert_eq!((answer.seqs, answer.through), (vec![2], 3));
    }

    #[test]
    fn a_tick_within_a_slot_removes_exactly_what_has_expired() {
        let (mut bench, mut block) =
            (stream(StreamConfig::default(), &[("s.a", "2s")]), BlockBuilder::default());
        block.push(b"s.b", b"NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", b"x");
        bench.apply(&StreamCommand::Publish(block.finish(after(999))));
        assert_eq!([1998, 1999].map(|millis| bench.machine.has_overdue(after(millis))), [false, true]);

        bench.apply(&StreamCommand::Tick { now: after(1999) });

        assert_eq!([1, 2].map(|seq| bench.machine.stored().contains(Seq(seq))), [true, false]);
        assert_eq!([1999, 2000].map(|millis| bench.machine.has_overdue(after(millis))), [false, true]);
    }
}
