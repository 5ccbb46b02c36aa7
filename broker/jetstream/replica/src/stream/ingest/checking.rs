//! Applies the [rules](crate::stream::content) of a stream to the publishes in its queue, one block ahead of the proposals.
//!
//! A batch stays in the queue while it is checked, so order, backpressure, barriers and handovers work as in any stream.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use levee_protocol::api::fast_batch::{self, FastReply, Op};
use levee_protocol::api::{ApiError, PubAck, PublishIntent};
use levee_protocol::ids::Seq;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::{Inbound, InboundItem, MessageRef};

use super::queue::Arrived;
use super::{Ingest, no_acks};
use crate::stream::Replica;
use crate::stream::content::{Candidate, Checked, Rewrite, Rules, Verdict};
use crate::stream::forward::receipt::Fate;

/// The atomic batches whose refusal is remembered. The commit of an older one is refused as incomplete.
const REFUSED_BATCHES_MAX: usize = 64;

/// How far a queued batch has come with the rules.
pub(super) enum Content {
    Unchecked,
    Judged(Box<Judged>),
    /// The batch is what the rules have made of it.
    Passed(Checked),
}

/// What the rules make of a batch.
pub(super) struct Judged {
    kept: Inbound,
    /// The other messages, as items of the original batch. Those without an error are dropped.
    removed: Vec<(InboundItem, Option<ApiError>)>,
    checked: Checked,
}

/// Batches by their numbers, with a verdict for each message.
pub(super) type Check = (Vec<(u64, Inbound, Vec<Verdict>)>, Checked);

impl Arrived {
    pub(super) fn is_unchecked(&self) -> bool {
        matches!(self.content, Content::Unchecked)
    }
}

/// The proof for a block of these batches, if all have passed the rules.
pub(super) fn proof(batches: &[Arrived]) -> Option<Checked> {
    let of = |arrived: &Arrived| match arrived.content {
        Content::Passed(checked) => Some(checked),
        Content::Unchecked | Content::Judged(_) => None,
    };
    batches.iter().try_fold(None, |_, arrived| of(arrived).map(Some)).flatten()
}

impl Ingest {
    /// Starts to check the first batches of the queue, if they wait for that.
    pub(super) fn next_check(&self) -> Option<BoxFuture<'static, Check>> {
        let copy = |arrived: &Arrived| (arrived.number, arrived.batch.clone());
        let batches: Vec<_> = self.queue.lock().to_check().map(copy).collect();
        if batches.is_empty() {
            return None;
        }
        let (host, replica) = (self.host.upgrade()?, self.replica.upgrade()?);
        let Some(rules) = Rules::of(&host, &replica) else {
            // They were removed just now, which the next proposal notices.
            self.ready.notify_one();
            return None;
        };
        let composition = replica.read(|machine, _| machine.composition().cloned());
        let (mut candidates, mut known) = (Vec::new(), Vec::new());
        for (_, batch) in &batches {
            for item in &batch.items {
                let verdict = of_marker(batch, item);
                if verdict.is_none() {
                    candidates.push(Candidate::of(batch, item, composition.as_deref()));
                }
                known.push(verdict);
            }
        }
        let check = async move {
            let (verdicts, checked) = rules.apply(candidates, Rewrite::Allowed).await;
            let mut verdicts = verdicts.into_iter();
            let mut all = known.into_iter().filter_map(|known| known.or_else(|| verdicts.next()));
            let mut judged = Vec::with_capacity(batches.len());
            for (number, batch) in batches {
                let own: Vec<Verdict> = all.by_ref().take(batch.items.len()).collect();
                judged.push((number, batch, own));
            }
            (judged, checked)
        };
        Some(check.boxed())
    }

    /// Lets the batches of a finished check leave the queue.
    pub(super) fn finish_check(&self, (batches, checked): Check, refused: &mut RefusedBatches) {
        let judged: BTreeMap<u64, Judged> = batches
            .into_iter()
            .map(|(number, batch, verdicts)| (number, Judged::new(batch, verdicts, checked, refused)))
            .collect();
        self.queue.lock().set_judged(judged);
    }

    /// Replaces dequeued batches with what the rules have made of them, and answers the messages that are not stored. Returns
    /// false if nothing is left to propose.
    pub(super) fn follow_verdicts(&self, replica: &Replica, batches: &mut [Arrived]) -> bool {
        for arrived in batches.iter_mut().filter(|arrived| !arrived.is_unchecked()) {
            if let Content::Judged(judged) = std::mem::replace(&mut arrived.content, Content::Unchecked) {
                let Judged { kept, removed, checked } = *judged;
                self.answer_removed(replica, arrived, &removed);
                (arrived.batch, arrived.content) = (kept, Content::Passed(checked));
            }
        }
        let has_messages = batches.iter().any(|arrived| !arrived.batch.items.is_empty());
        if !has_messages {
            self.finish_without_block(batches);
        }
        has_messages
    }

    /// Ends a proposal of which nothing goes to the log.
    pub(super) fn finish_without_block(&self, batches: &[Arrived]) {
        self.release(batches, Fate::Answered);
        let mut queue = self.queue.lock();
        queue.finish_proposal();
        queue.mark_answered(batches.len());
    }

    fn answer_removed(
        &self,
        replica: &Replica,
        arrived: &Arrived,
        removed: &[(InboundItem, Option<ApiError>)],
    ) {
        let Some(host) = self.host.upgrade().filter(|_| !removed.is_empty()) else { return };
        let refused =
            removed.iter().filter_map(|(item, error)| Some((arrived.batch.header(item), error.as_ref()?)));
        self.note_copies_among(refused);
        let (mut route, mut text, acks) = (host.server.router().batch(), Vec::new(), !no_acks(replica));
        for (item, error) in removed {
            text.clear();
            if let Some(error) = error {
                replica.note_refused(1, error.reportable());
                PubAck::encode_rejection(&self.stream.name, error, &mut text);
            } else {
                let (stream, domain) = (self.stream.name.as_str(), self.stream.domain.as_str());
                PubAck { stream, seq: Seq::NONE, domain, ..PubAck::default() }.encode(&mut text);
            }
            let to = arrived.batch.reply(item);
            if acks && !to.is_empty() {
                route.answer(&arrived.account, to, &text);
            }
        }
        route.flush();
    }
}

/// The verdict on a message that only ends or polls a batch. It is no event, and it must not bring a payload into the log.
fn of_marker(batch: &Inbound, item: &InboundItem) -> Option<Verdict> {
    let header = batch.header(item);
    let is_marker = match FastReply::parse(batch.reply(item)) {
        Some(fast) => matches!(fast.op, Op::CommitExclusive | Op::Ping),
        None => {
            let rare = PublishIntent::parse(header).ok()?.rare?;
            rare.batch_id.is_some() && rare.batch_commit == Some("eob")
        }
    };
    is_marker.then(|| Verdict::Changed { header: batch.chunk.slice_ref(header), payload: Bytes::new() })
}

impl Judged {
    fn new(batch: Inbound, verdicts: Vec<Verdict>, checked: Checked, refused: &mut RefusedBatches) -> Self {
        if refused.0.is_empty() && verdicts.iter().all(|verdict| *verdict == Verdict::Unchanged) {
            return Self { kept: batch, removed: Vec::new(), checked };
        }
        let (mut chunk, mut items, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        for (item, verdict) in batch.items.iter().zip(verdicts) {
            let (subject, reply) = (batch.subject(item), batch.reply(item));
            let mut keep = |reply: &[u8], header: &[u8], payload: &[u8]| {
                items.push(InboundItem::append(&mut chunk, MessageRef { subject, reply, header, payload }));
            };
            let rare = PublishIntent::parse(batch.header(item)).unwrap_or_default().rare.unwrap_or_default();
            let follows_others = rare.batch_seq.is_some_and(|seq| seq != "1");
            if let Some(error) = rare.batch_id.and_then(|id| refused.of(id, follows_others)) {
                removed.push((*item, Some(error)));
                continue;
            }
            let error = match verdict {
                Verdict::Unchanged => {
                    keep(reply, batch.header(item), batch.payload(item));
                    continue;
                }
                Verdict::Changed { header, payload } => {
                    keep(reply, &header, &payload);
                    continue;
                }
                Verdict::Dropped => {
                    (rare.batch_id.is_some() || fast_batch::is_fast(reply)).then(dropped_in_batch)
                }
                Verdict::Refused(error) => Some(error),
            };
            if let Some((id, error)) = rare.batch_id.zip(error.as_ref()) {
                refused.insert(id, error);
                if follows_others {
                    // A message without a sequence makes the composer abort the batch, in order behind its earlier messages.
                    let mut header = HeaderBuilder::new();
                    header.push("Nats-Batch-Id", id);
                    keep(b"", &header.finish(), b"");
                }
            }
            removed.push((*item, error));
        }
        Self { kept: Inbound { chunk: chunk.into(), items }, removed, checked }
    }
}

fn dropped_in_batch() -> ApiError {
    let description =
        "the transform of the bus drops the message, which would leave a gap in its batch".to_owned();
    ApiError { description, ..ApiError::bad_request() }
}

/// Atomic batches of which a message was refused. Often only the commit has a reply subject, so it gets that message's error.
#[derive(Default)]
pub(super) struct RefusedBatches(VecDeque<(String, ApiError)>);

impl RefusedBatches {
    /// The error for a message of this batch. A first message begins the batch again.
    fn of(&mut self, id: &str, follows_others: bool) -> Option<ApiError> {
        let at = self.0.iter().position(|(known, _)| known == id)?;
        if follows_others {
            return Some(self.0[at].1.clone());
        }
        self.0.remove(at);
        None
    }

    fn insert(&mut self, id: &str, error: &ApiError) {
        if self.0.len() == REFUSED_BATCHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((id.to_owned(), error.clone()));
    }
}
