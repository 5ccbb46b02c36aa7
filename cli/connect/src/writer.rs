//! Stores a source's messages once and in order, with many publishes in flight.
//!
//! Message ids alone do not keep the order: if one pipelined publish is lost or rejected and the next is stored, the retry lands
//! behind it. So the messages of a partition are sent as a chain, in which each has its predecessor's id in
//! `Nats-Expected-Last-Msg-Id`. The head of a chain has no condition, and is sent only when all before it are acknowledged.
//! Whatever is lost, delayed or repeated, and by whichever instance, the stream then has a prefix of each partition.

mod layout;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use async_nats::{Client, Subscriber};
use futures::StreamExt as _;
use levee_client::{Error, header_map, pub_ack};
use levee_protocol::api::call::PubAckResponse;
use levee_protocol::api::code;
use levee_runtime::backoff::Backoff;
use tokio::time::{sleep, timeout};

use self::layout::Layout;
use crate::context::Context;
use crate::dead_letters;
use crate::mapping::Message;
use crate::supervisor::BACKOFF;

/// A batch is full at either limit.
pub(crate) const BATCH_MESSAGES_MAX: usize = 4096;
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;
/// The first chain is short, because it is sent in vain if the stream turns out to have partitions.
const FIRST_CHAIN_LEN: usize = 64;
/// Longer than a server holds a publish during a leader change.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The JetStream errors for a message, or its headers, that are too large, and for a violated schema. A record that a transform
/// should have masked is not among them, because its dead letter would store it as it is.
const REJECTIONS: [u16; 3] = [code::MESSAGE_EXCEEDS_MAXIMUM, code::HEADER_EXCEEDS_MAXIMUM, code::BUS_REFUSED];

/// Messages that are stored in order: those of one partition of the source, and for one partition of a partitioned stream.
type Lane = VecDeque<Message>;

/// The messages of a batch that are not stored yet.
pub(crate) struct Batch {
    lanes: Vec<Lane>,
    /// Whether the lanes follow the writer's current layout.
    is_arranged: bool,
    /// The number of messages after the source's saved position.
    unsaved: usize,
    has_failed: bool,
    backoff: Backoff,
}

impl Batch {
    pub(crate) fn new(messages: Vec<Message>) -> Self {
        let unsaved = messages.len();
        let lanes = if messages.is_empty() { Vec::new() } else { vec![messages.into()] };
        Self { lanes, is_arranged: false, unsaved, has_failed: false, backoff: BACKOFF }
    }

    /// How many of its messages are not stored yet.
    pub(crate) fn remaining(&self) -> usize {
        self.lanes.iter().map(VecDeque::len).sum()
    }

    fn arrange(&mut self, layout: &Layout) {
        let mut lanes = BTreeMap::<_, Lane>::new();
        let may_split = !self.lanes.iter().flatten().any(|message| layout.is_ambiguous(message));
        for message in self.lanes.drain(..).flatten() {
            let destination = layout.destination(&message).filter(|_| may_split);
            lanes.entry((message.partition, destination)).or_default().push_back(message);
        }
        for mut lane in lanes.into_values() {
            lane.make_contiguous().sort_by_key(|message| message.offset);
            self.lanes.push(lane);
        }
        self.is_arranged = true;
    }

    /// The first offset that is not stored, for each partition of the source that has one.
    fn next_offsets(&self) -> Vec<(u64, i64)> {
        let mut next = BTreeMap::<u64, i64>::new();
        for head in self.lanes.iter().filter_map(VecDeque::front) {
            let offset = next.entry(head.partition).or_insert(head.offset);
            *offset = head.offset.min(*offset);
        }
        next.into_iter().collect()
    }
}

pub(crate) struct Writer<'a> {
    cx: &'a Context<'a>,
    client: Client,
    inbox: String,
    replies: Subscriber,
    /// Numbers the reply subjects, so that a late reply is not mistaken for that of a later publish.
    sent: usize,
    /// Shrinks when chains break, which limits the publishes that are sent in vain.
    chain_len_max: usize,
    layout: Layout,
}

impl<'a> Writer<'a> {
    pub(crate) async fn new(cx: &'a Context<'a>) -> anyhow::Result<Self> {
        let client = cx.client.nats().clone();
        let inbox = client.new_inbox();
        let replies = client.subscribe(format!("{inbox}.*")).await.context("subscribe to PubAcks")?;
        Ok(Self {
            cx,
            client,
            inbox,
            replies,
            sent: 0,
            chain_len_max: FIRST_CHAIN_LEN,
            layout: Layout::default(),
        })
    }

    /// Returns `None` once every message of the batch is in its stream or is a dead letter.
    ///
    /// A full or missing stream may hold up a batch for longer than the duplicate window. Before it waits with a partly stored
    /// batch, this returns the partition and offset of each partition's next message. The caller saves that position, and calls
    /// again.
    pub(crate) async fn store(&mut self, batch: &mut Batch) -> anyhow::Result<Option<Vec<(u64, i64)>>> {
        while !batch.lanes.is_empty() {
            if !batch.is_arranged {
                batch.arrange(&self.layout);
            }
            let mut heads = batch.lanes.iter().filter_map(VecDeque::front);
            let may_wait = batch.has_failed || heads.any(|head| head.defect.is_some());
            let remaining = batch.remaining();
            if may_wait && remaining < batch.unsaved {
                batch.unsaved = remaining;
                return Ok(Some(batch.next_offsets()));
            }
            if batch.has_failed {
                sleep(batch.backoff.next_jittered()).await;
            }
            self.cx.ensure_lease()?;
            let failure = self.round(batch).await?;
            batch.has_failed = failure.is_some();
            if let Some(failure) = failure {
                self.cx.status.fail(&failure);
            }
            batch.lanes.retain(|lane| !lane.is_empty());
        }
        Ok(None)
    }

    /// Sends one chain of each lane, and removes the messages that are settled. Returns why a head was not stored.
    async fn round(&mut self, batch: &mut Batch) -> anyhow::Result<Option<anyhow::Error>> {
        let lanes = &mut batch.lanes;
        for lane in lanes.iter_mut() {
            while let Some(message) = lane.front()
                && let Some(defect) = &message.defect
            {
                dead_letters::store(self.cx, message, &message.id, defect).await?;
                lane.pop_front();
            }
        }
        let connects = self.connects();
        let (first, mut chain_lens) = (self.sent, Vec::with_capacity(lanes.len()));
        let mut heads = Vec::with_capacity(lanes.len());
        for lane in lanes.iter_mut() {
            heads.push(self.sent);
            let sent = timeout(SEND_TIMEOUT, self.send_chain(lane)).await;
            chain_lens.push(sent.ok().context("the NATS server has stopped reading from the connection")??);
        }
        let mut streams: BTreeMap<usize, String> = heads.iter().map(|head| (*head, String::new())).collect();
        let mut outcomes = self.receive(first, connects, &mut streams).await?.into_iter();
        let (mut failure, mut longest_broken) = (None, None);
        for ((lane, chain_len), head) in lanes.iter_mut().zip(chain_lens).zip(heads) {
            let chain: Vec<Outcome> = outcomes.by_ref().take(chain_len).collect();
            let stored = chain.iter().take_while(|outcome| outcome.is_stored()).count();
            let duplicates = chain[..stored].iter().filter(|outcome| **outcome == Outcome::Duplicate).count();
            self.cx.status.records.increment((stored - duplicates) as u64);
            self.cx.status.duplicates.increment(duplicates as u64);
            if stored > 0 && self.layout.observe(self.cx, &lane[0], &streams[&head]).await {
                batch.is_arranged = false;
            }
            lane.drain(..stored);
            if stored < chain_len {
                longest_broken = longest_broken.max(Some(stored));
            }
            // Only a head is rejected for its own sake. Any other message is the head of the next chain.
            match (chain.into_iter().next(), lane.front_mut()) {
                (Some(Outcome::Rejected(reason)), Some(head)) => head.defect = Some(reason),
                (Some(Outcome::Failed(reason)), Some(head)) => {
                    let subject = head.subject.as_deref().unwrap_or_default();
                    failure = Some(anyhow!("publish to {subject}: {reason}"));
                }
                _ => {}
            }
        }
        self.chain_len_max = (longest_broken.unwrap_or(self.chain_len_max) * 2).clamp(1, BATCH_MESSAGES_MAX);
        Ok(failure)
    }

    /// Returns the length of the chain, which ends before a message that can not be sent.
    async fn send_chain(&mut self, lane: &mut Lane) -> anyhow::Result<usize> {
        let (max_payload, first) = (self.client.max_payload(), self.sent);
        let mut previous: Option<&str> = None;
        for message in lane.iter_mut().take(self.chain_len_max) {
            let (Some(subject), None) = (&message.subject, &message.defect) else { break };
            let header = message.headers.for_publish(&message.id, previous);
            let bytes = header.len() + message.payload.len();
            if bytes > max_payload {
                if previous.is_none() {
                    message.defect =
                        Some(format!("{bytes} bytes exceed the server's max_payload of {max_payload}"));
                }
                break;
            }
            let reply = format!("{}.{}", self.inbox, self.sent);
            self.client
                .publish_with_reply_and_headers(
                    subject.clone(),
                    reply,
                    header_map(header)?,
                    message.payload.clone(),
                )
                .await
                .context("the connection to NATS is closed")?;
            self.sent += 1;
            previous = Some(&message.id);
        }
        Ok(self.sent - first)
    }

    /// The outcomes of the publishes from number `first` on. Their replies are lost if the client has reconnected.
    /// For the numbers in `streams`, it fills in the stream that the PubAck names.
    async fn receive(
        &mut self,
        first: usize,
        connects: u64,
        streams: &mut BTreeMap<usize, String>,
    ) -> anyhow::Result<Vec<Outcome>> {
        let mut outcomes = vec![None; self.sent - first];
        let (mut missing, mut waited) = (outcomes.len(), Duration::ZERO);
        while missing > 0 && waited < ACK_TIMEOUT {
            let Ok(reply) = timeout(RECONNECT_CHECK_INTERVAL, self.replies.next()).await else {
                waited =
                    if self.connects() == connects { waited + RECONNECT_CHECK_INTERVAL } else { ACK_TIMEOUT };
                continue;
            };
            let reply = reply.context("the connection to NATS is closed")?;
            let number = reply.subject.rsplit('.').next().and_then(|number| number.parse::<usize>().ok());
            if let Some(outcome @ None) =
                number.and_then(|number| outcomes.get_mut(number.checked_sub(first)?))
            {
                let response = pub_ack(&reply);
                if let (Ok(ack), Some(stream)) =
                    (&response, number.and_then(|number| streams.get_mut(&number)))
                {
                    stream.push_str(&ack.stream);
                }
                *outcome = Some(Outcome::of(response));
                missing -= 1;
            }
        }
        let unanswered = || Outcome::Failed("no PubAck arrived".to_owned());
        Ok(outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(unanswered)).collect())
    }

    fn connects(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }
}

/// The response to a publish.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    /// Or dropped by the transform of a bus.
    Stored,
    Duplicate,
    /// The stream will never accept this message.
    Rejected(String),
    /// A retry may succeed, possibly after an operator's action.
    Failed(String),
}

impl Outcome {
    pub(crate) fn of(response: Result<PubAckResponse<'_>, Error>) -> Self {
        match response {
            Err(Error::Api(error)) if REJECTIONS.contains(&error.err_code) => {
                Self::Rejected(error.description)
            }
            Err(Error::Api(error)) => Self::Failed(error.reportable().to_owned()),
            Err(Error::Malformed(_)) => Self::Failed("the response is not a PubAck".to_owned()),
            Err(error) => Self::Failed(error.to_string()),
            Ok(PubAckResponse { duplicate: true, .. }) => Self::Duplicate,
            Ok(_) => Self::Stored,
        }
    }

    fn is_stored(&self) -> bool {
        matches!(self, Self::Stored | Self::Duplicate)
    }
}
