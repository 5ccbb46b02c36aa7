//! Reads the messages of a stream in order, on either side, without changing the stream.
//!
//! A large backlog of a stream with limits retention is read through a temporary consumer ([`super::pull`]). Everything else is
//! read with pipelined message gets. A consumer on a work-queue or interest stream would decide which messages the stream keeps,
//! and direct gets can be answered by a stale replica or by a mirror.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use levee_protocol::api::{MessageSelector, RetentionPolicy, StreamInfo, call, code};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use tokio::time::Instant;

use super::pull::Pull;
use super::side::Side;
use crate::api_error;

/// A smaller backlog is not worth a consumer and its connection.
const PULL_BACKLOG_MIN: u64 = 1000;
/// After a consumer failed, gets are used for this long.
const PULL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const PULL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Consumers of one side that stay open between turns. Each has a connection and a buffer.
const PULLS_KEPT_MAX: usize = 16;
/// Gets in flight. All streams together stay far below the 10,000 API requests that nats-server queues.
const WINDOW_MAX: u64 = 256;
/// Responses in flight, judged by the largest recent message. nats-server disconnects a client that is 64 MB behind.
const WINDOW_BYTES: usize = 2 << 20;
/// A batch of gets ends at this many bytes or round trips.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_ROUNDS: usize = 16;

/// All messages that a stream had in a range of sequences.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) messages: Vec<Record>,
    /// The end of the range.
    pub(crate) through: u64,
}

/// The read state of one stream on one side.
pub(crate) struct Reader<'a> {
    side: &'a Side,
    stream: String,
    pull: Option<Pull>,
    pull_used: Instant,
    pull_allowed: Instant,
    /// Why the last consumer failed, until the caller reports it.
    pull_failure: Option<anyhow::Error>,
    window: u64,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(side: &'a Side, stream: &str) -> Self {
        let now = Instant::now();
        Self {
            side,
            stream: stream.to_owned(),
            pull: None,
            pull_used: now,
            pull_allowed: now,
            pull_failure: None,
            window: 1,
        }
    }

    /// Reads from the start of `range`, which is not empty and ends at or before the last sequence in `info`.
    pub(crate) async fn read(
        &mut self,
        info: &StreamInfo,
        range: RangeInclusive<u64>,
    ) -> anyhow::Result<Batch> {
        let (from, last) = (info.state.first_seq.0.max(*range.start()), *range.end());
        if from > last || info.state.messages == 0 {
            return Ok(Batch { messages: Vec::new(), through: last });
        }
        match self.read_by_pull(info, from, last).await {
            Ok(Some(batch)) => return Ok(batch),
            Ok(None) => {}
            Err(error) => {
                self.close().await;
                self.pull_allowed = Instant::now() + PULL_RETRY_INTERVAL;
                self.pull_failure = Some(error);
            }
        }
        let batch = self.read_by_gets(from, last).await;
        if batch.is_err() {
            self.window = 1;
        }
        batch
    }

    /// The first message at or after a sequence.
    pub(super) async fn next_from(&self, seq: u64) -> anyhow::Result<Option<Record>> {
        self.next_matching(seq, ">").await
    }

    /// The first message at or after a sequence whose subject matches a filter.
    pub(super) async fn next_matching(&self, seq: u64, filter: &str) -> anyhow::Result<Option<Record>> {
        let request = MessageSelector::NextFrom(Seq(seq), filter).into();
        let message = match self.side.call(call::message_get(&self.stream, &request)).await {
            Err(error) if api_error::has_code(&error, code::NO_MESSAGE_FOUND) => return Ok(None),
            message => message?,
        };
        ensure!(message.seq.0 >= seq, "the {} sent message {} for {seq}", self.side.name, message.seq.0);
        Ok(Some(Record {
            seq: message.seq,
            timestamp: message.time,
            subject: message.subject.into(),
            header: message.header.into(),
            payload: message.payload.into(),
        }))
    }

    /// Why reads fell back to gets, if they did since the last call.
    pub(super) fn take_fallback(&mut self) -> Option<String> {
        let error = self.pull_failure.take()?;
        Some(format!("reading the {} with message gets, which is slower: {error:#}", self.side.name))
    }

    /// Deletes the temporary consumer if it was not used lately, or if there are too many.
    pub(super) async fn close_if_idle(&mut self) {
        if self.pull_used.elapsed() > PULL_IDLE_TIMEOUT || Rc::strong_count(&self.side.pulls) > PULLS_KEPT_MAX
        {
            self.close().await;
        }
    }

    /// Deletes the temporary consumer.
    pub(crate) async fn close(&mut self) {
        if let Some(pull) = self.pull.take() {
            pull.close(self.side).await;
        }
    }

    async fn read_by_pull(
        &mut self,
        info: &StreamInfo,
        from: u64,
        last: u64,
    ) -> anyhow::Result<Option<Batch>> {
        // With `max_consumers`, the temporary consumer could take the place of an application's.
        let is_harmless = info.config.retention == RetentionPolicy::Limits && info.config.max_consumers <= 0;
        if !is_harmless || self.pull.as_ref().is_some_and(|pull| !pull.can_read(from)) {
            self.close().await;
        }
        let backlog = (last - from + 1).min(info.state.messages);
        let is_wanted = is_harmless && backlog >= PULL_BACKLOG_MIN && Instant::now() >= self.pull_allowed;
        if self.pull.is_none() && is_wanted {
            self.pull = Some(Pull::open(self.side, info, from).await?);
        }
        let Some(pull) = &mut self.pull else { return Ok(None) };
        self.pull_used = Instant::now();
        // The consumer may be on a replica that is behind, so only the leader can tell that no more messages follow.
        pull.read(from, last).await
    }

    /// Like [`Self::read`], without a temporary consumer.
    pub(crate) async fn read_by_gets(&mut self, from: u64, last: u64) -> anyhow::Result<Batch> {
        let mut batch = Batch { messages: Vec::new(), through: from - 1 };
        let mut bytes = 0;
        for _ in 0..BATCH_ROUNDS {
            let seqs = batch.through + 1..=last.min(batch.through + self.window);
            let responses = try_join_all(seqs.map(|seq| self.next_from(seq))).await?;
            let (requested, before, mut largest) = (responses.len(), batch.messages.len(), 1);
            // Requests for the sequences in a gap all return the message behind it.
            for response in responses {
                match response.filter(|message| message.seq.0 <= last) {
                    Some(message) if message.seq.0 <= batch.through => {}
                    Some(message) => {
                        let size = message.borrowed().framed_bytes();
                        (bytes, largest) = (bytes + size, largest.max(size));
                        batch.through = message.seq.0;
                        batch.messages.push(message);
                    }
                    None => batch.through = last,
                }
            }
            let is_dense = (batch.messages.len() - before) * 4 >= requested;
            let window = if is_dense { self.window * 2 } else { self.window / 2 };
            self.window = window.min((WINDOW_BYTES / largest) as u64).clamp(1, WINDOW_MAX);
            if batch.through == last || bytes >= BATCH_BYTES {
                break;
            }
        }
        Ok(batch)
    }
}
