//! Where a consumer resumes, as far as its info and the stream's messages show.
//!
//! The info has the ack floor, the last delivery, and the number of pending messages between them. Unless that identifies them, the
//! consumer resumes at its ack floor, because a wrong guess would lose a message.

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
        let mut position = pair(if *num_ack_pending > 0 { ack_floor } else { delivered });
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

    /// The best state for a consumer that is idle.
    pub(super) async fn resumption(&mut self) -> anyhow::Result<Resumption> {
        let (mut state, pending) = (self.rewound().await?, self.consumer.num_ack_pending);
        // With any other policy, nothing after the floor is acknowledged.
        if pending == 0 || self.config.ack_policy != AckPolicy::Explicit {
            return Ok(Resumption { state, repeats: 0 });
        }
        let (floor, delivered) = (state.ack_floor, pair(&self.consumer.delivered));
        let deliveries = delivered.consumer_seq.saturating_sub(floor.consumer_seq);
        if deliveries <= pending {
            return Ok(Resumption { state, repeats: 0 });
        }
        let Some((first, count)) = self.count(floor.stream_seq.0, delivered.stream_seq.0).await? else {
            return Ok(Resumption { state, repeats: deliveries - pending });
        };
        // The floor ends right before a pending message, unless it is stuck at one that was removed or has used up its attempts.
        // Neither has happened if there is one delivery for each stored message. A redelivery could make up for a message that an
        // earlier filter has skipped.
        let is_first_pending = count == deliveries
            && self.consumer.num_redelivered == 0
            && self.config.max_deliver != 1
            && self.config.deliver_policy != DeliverPolicy::LastPerSubject;
        if pending == 1 && is_first_pending {
            state.delivered = delivered;
            state.pending =
                Some([(first, Pending { sequence: floor.consumer_seq + 1, ts: LONG_AGO })].into());
            return Ok(Resumption { state, repeats: 0 });
        }
        Ok(Resumption { state, repeats: count.min(deliveries).saturating_sub(pending) })
    }

    /// For a consumer that started with the last message of each subject: those of them that follow a sequence. nats-server
    /// keeps that list only in memory.
    pub(super) async fn chosen(&mut self, Seq(after): Seq) -> anyhow::Result<Option<Chosen>> {
        if self.config.deliver_policy != DeliverPolicy::LastPerSubject {
            return Ok(None);
        }
        let resume = self.first_since(self.consumer.created, ">").await? - 1;
        let mut last_by_subject = BTreeMap::new();
        let note = |message: Record| {
            last_by_subject.insert(message.subject, message.seq);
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

    /// The first of the consumer's messages in a range, and their number. `None` if there is too much to read.
    async fn count(&mut self, after: u64, last: u64) -> anyhow::Result<Option<(u64, u64)>> {
        let stored = &self.stream.state;
        if self.filters() == [">"] && stored.first_seq.0 + stored.messages == stored.last_seq.0 + 1 {
            let first = stored.first_seq.0.max(after + 1);
            return Ok(Some((first, (last + 1).saturating_sub(first))));
        }
        let (mut first, mut count) = (last, 0);
        let note = |message: Record| (first, count) = (first.min(message.seq.0), count + 1);
        Ok(self.scan(after, last, note).await?.then_some((first, count)))
    }

    /// Visits the consumer's messages in a range, and returns whether it has reached the end.
    async fn scan(
        &mut self,
        mut after: u64,
        last: u64,
        mut visit: impl FnMut(Record),
    ) -> anyhow::Result<bool> {
        let filters = self.filters().into_iter().map(Filter::parse).collect::<Result<Filters, _>>()?;
        for _ in 0..SCAN_BATCHES_MAX {
            if after >= last {
                break;
            }
            let batch = self.reader.read_by_gets(after + 1, last).await?;
            batch
                .messages
                .into_iter()
                .filter(|message| filters.matches(&message.subject))
                .for_each(&mut visit);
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
