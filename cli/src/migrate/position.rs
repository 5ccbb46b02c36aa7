//! Where a consumer resumes, as far as its info and the stream's messages show.
//!
//! The info has the ack floor, the last delivery, and the number of pending messages between them. Unless that identifies them, the
//! consumer resumes at its ack floor, because a wrong guess would lose a message.
//!
//! nats-server redelivers a pending message that a later filter excludes, but a consumer that resumes at its floor skips it. The
//! info has no earlier filters, so such a change shows only where the numbers do not fit the stored messages.

use std::collections::BTreeMap;

use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerInfo, DeliverPolicy, SequenceInfo, StreamInfo};
use levee_protocol::archive::consumer::{Chosen, ConsumerState, Pending, SequencePair};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::Timestamp;

use super::reader::Reader;
use super::side::Side;

/// The most batches that one scan reads, of about a megabyte each. The applications are stopped meanwhile.
const SCAN_BATCHES_MAX: usize = 32;
/// The time of a delivery whose ack wait is over. Zero would mean that there was no delivery.
const LONG_AGO: i64 = 1;

/// The state that a consumer gets on the target.
pub(super) struct Resumption {
    pub(super) state: ConsumerState,
    /// At most so many finished messages are delivered again.
    pub(super) repeats: u64,
    /// Whether there are signs of a pending message that the current filters exclude.
    pub(super) may_skip: bool,
}

impl Resumption {
    pub(super) fn exact(state: ConsumerState) -> Self {
        Self { state, repeats: 0, may_skip: false }
    }
}

/// The stored messages after a consumer's ack floor, up to its last delivery.
#[derive(Default)]
struct Census {
    /// The first that its filters match.
    first: Option<u64>,
    matching: u64,
    excluded: u64,
    is_last_excluded: bool,
    /// False if there was too much to read.
    is_complete: bool,
}

/// Examines one consumer of the source.
pub(super) struct Locator<'a> {
    reader: Reader<'a>,
    stream: &'a StreamInfo,
    consumer: &'a ConsumerInfo,
    config: ConsumerConfig,
}

impl<'a> Locator<'a> {
    pub(super) fn new(source: &'a Side, stream: &'a StreamInfo, consumer: &'a ConsumerInfo) -> Self {
        let config = consumer.config.clone().unwrap_or_default();
        Self { reader: Reader::new(source, &stream.config.name), stream, consumer, config }
    }

    /// A state that skips no pending message, even if the consumer is in use.
    pub(super) async fn rewound(&self) -> anyhow::Result<ConsumerState> {
        let ConsumerInfo { delivered, ack_floor, num_ack_pending, num_pending, .. } = self.consumer;
        let mut position =
            pair(if *num_ack_pending > 0 || self.has_deferred() { ack_floor } else { delivered });
        // Before the first ack, the floor can be 0 although the consumer started later. In a cluster of nats-server 2.10, so can
        // the last delivery before there is one.
        if position.stream_seq.0 == 0 {
            let latest = match delivered.stream_seq.0 {
                0 => self.stream.state.last_seq.0.saturating_sub(*num_pending),
                seq => seq.saturating_sub(*num_ack_pending),
            };
            position.stream_seq = Seq(self.start().await?.saturating_sub(1).min(latest));
        }
        Ok(ConsumerState { delivered: position, ack_floor: position, ..ConsumerState::default() })
    }

    /// Whether pending messages may be below the last delivery. Levee 0.7.0 does not count those of a keyed consumer.
    fn has_deferred(&self) -> bool {
        self.consumer.num_deferred > 0
            || (self.consumer.num_pending > 0 && self.config.extensions().is_ok_and(|it| it.key.is_some()))
    }

    /// The best state for a consumer that is idle.
    pub(super) async fn resumption(&mut self) -> anyhow::Result<Resumption> {
        let (mut state, pending) = (self.rewound().await?, self.consumer.num_ack_pending);
        if self.has_deferred() {
            // Lanes deliver out of order, so any earlier delivery may have been of a message after the floor.
            let ConsumerInfo { delivered, num_deferred, .. } = self.consumer;
            let span = delivered.stream_seq.0.saturating_sub(state.ack_floor.stream_seq.0);
            let sent = span.saturating_sub(*num_deferred).min(delivered.consumer_seq);
            return Ok(Resumption { state, repeats: sent.saturating_sub(pending), may_skip: false });
        }
        if pending == 0 {
            return Ok(Resumption::exact(state));
        }
        let (floor, delivered) = (state.ack_floor, pair(&self.consumer.delivered));
        let deliveries = delivered.consumer_seq.saturating_sub(floor.consumer_seq);
        // With any other policy, nothing after the floor is acknowledged.
        let has_acks = deliveries > pending && self.config.ack_policy == AckPolicy::Explicit;
        if !has_acks && self.filters() == [">"] {
            return Ok(Resumption::exact(state));
        }
        let census = self.census(floor.stream_seq.0, delivered.stream_seq.0).await?;
        let span = delivered.stream_seq.0.saturating_sub(floor.stream_seq.0);
        let may_skip = census.excluded > 0 && !self.fits_filters(&census, span, deliveries);
        if !has_acks || !census.is_complete {
            return Ok(Resumption {
                state,
                repeats: if has_acks { deliveries - pending } else { 0 },
                may_skip,
            });
        }
        // The floor ends right before a pending message, unless it is stuck at one that was removed or has used up its attempts.
        // Neither has happened if there is one delivery for each stored message. A redelivery could make up for a message that an
        // earlier filter has skipped.
        let is_first_pending = census.matching == deliveries
            && self.consumer.num_redelivered == 0
            && self.config.max_deliver != 1
            && self.config.deliver_policy != DeliverPolicy::LastPerSubject;
        if let Some(first) = census.first.filter(|_| pending == 1 && is_first_pending) {
            state.delivered = delivered;
            state.pending =
                Some([(first, Pending { sequence: floor.consumer_seq + 1, ts: LONG_AGO })].into());
            return Ok(Resumption { state, repeats: 0, may_skip });
        }
        Ok(Resumption { state, repeats: census.matching.min(deliveries).saturating_sub(pending), may_skip })
    }

    /// Whether the current filters explain each delivery in a span of sequences. A removed message may have had one.
    fn fits_filters(&self, census: &Census, span: u64, deliveries: u64) -> bool {
        census.is_complete
            && !census.is_last_excluded
            && self.consumer.num_ack_pending <= census.matching
            && deliveries <= span - census.excluded
            && (census.matching <= deliveries || self.config.deliver_policy == DeliverPolicy::LastPerSubject)
    }

    /// For a consumer that started with the last message of each subject: those of them that follow a sequence. nats-server
    /// keeps that list only in memory.
    pub(super) async fn chosen(&mut self, Seq(after): Seq) -> anyhow::Result<Option<Chosen>> {
        if self.config.deliver_policy != DeliverPolicy::LastPerSubject {
            return Ok(None);
        }
        let resume = self.first_since(self.consumer.created, ">").await? - 1;
        let mut last_by_subject = BTreeMap::new();
        let note = |message: Record, is_match: bool| {
            if is_match {
                last_by_subject.insert(message.subject, message.seq);
            }
        };
        let is_complete = self.scan(after, resume, note).await?;
        let mut seqs: Vec<Seq> = last_by_subject.into_values().collect();
        seqs.sort_unstable();
        Ok((is_complete && !seqs.is_empty()).then_some(Chosen { seqs, resume: Seq(resume) }))
    }

    /// A sequence at or before the consumer's first message.
    async fn start(&self) -> anyhow::Result<u64> {
        let (config, created) = (&self.config, self.consumer.created);
        match config.deliver_policy {
            DeliverPolicy::ByStartSequence => Ok(config.opt_start_seq),
            DeliverPolicy::ByStartTime => {
                self.first_since(config.opt_start_time.unwrap_or(Timestamp::ZERO), ">").await
            }
            DeliverPolicy::New => self.first_since(created, ">").await,
            DeliverPolicy::Last => {
                let mut last = 0;
                for filter in self.filters() {
                    last = last.max(self.first_since(created, filter).await? - 1);
                }
                Ok(last)
            }
            _ => Ok(0),
        }
    }

    /// The sequence after the last matching message from before `time`, or else the stream's first. It is never 0.
    async fn first_since(&self, time: Timestamp, filter: &str) -> anyhow::Result<u64> {
        let (mut low, mut high) = (self.stream.state.first_seq.0.max(1), self.stream.state.last_seq.0 + 1);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.reader.next_matching(middle, filter).await? {
                Some(message) if message.timestamp < time => low = message.seq.0 + 1,
                _ => high = middle,
            }
        }
        Ok(low)
    }

    async fn census(&mut self, after: u64, last: u64) -> anyhow::Result<Census> {
        let stored = &self.stream.state;
        if self.filters() == [">"] && stored.first_seq.0 + stored.messages == stored.last_seq.0 + 1 {
            let first = stored.first_seq.0.max(after + 1);
            let matching = (last + 1).saturating_sub(first);
            return Ok(Census { first: Some(first), matching, is_complete: true, ..Census::default() });
        }
        let mut census = Census::default();
        let note = |message: Record, is_match: bool| {
            if is_match {
                census.first.get_or_insert(message.seq.0);
                census.matching += 1;
            } else {
                census.excluded += 1;
                census.is_last_excluded = message.seq.0 == last;
            }
        };
        let is_complete = self.scan(after, last, note).await?;
        Ok(Census { is_complete, ..census })
    }

    /// Visits the messages in a range, each with whether the filters match it. Returns whether it has reached the end.
    async fn scan(
        &mut self,
        mut after: u64,
        last: u64,
        mut visit: impl FnMut(Record, bool),
    ) -> anyhow::Result<bool> {
        let filters = self.filters().into_iter().map(Filter::parse).collect::<Result<Filters, _>>()?;
        for _ in 0..SCAN_BATCHES_MAX {
            if after >= last {
                break;
            }
            let batch = self.reader.read_by_gets(after + 1, last).await?;
            for message in batch.messages {
                let is_match = filters.matches(&message.subject);
                visit(message, is_match);
            }
            after = batch.through;
        }
        Ok(after >= last)
    }

    fn filters(&self) -> Vec<&str> {
        let filters: Vec<&str> = self.config.filters().collect();
        if filters.is_empty() { vec![">"] } else { filters }
    }
}

fn pair(info: &SequenceInfo) -> SequencePair {
    SequencePair { consumer_seq: info.consumer_seq, stream_seq: info.stream_seq }
}
