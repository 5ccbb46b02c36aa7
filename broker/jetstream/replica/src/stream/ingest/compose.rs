//! Publishes to streams that transform messages before storing them: how the leader builds the block and
//! responds afterwards. The rules are in `broker-core`'s composition; streams without one bypass this module.

pub(super) mod copies;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::stream::publish::counter::{self, PendingSums};
use levee_broker_core::stream::publish::fast::{FastBatches, FastResponse, Ticket};
use levee_broker_core::stream::{Composition, MessageView, PublishReply, StreamMachine};
use levee_meta::advisory;
use levee_meta::server::Server;
use levee_protocol::api::advisory::Abandoned;
use levee_protocol::api::fast_batch::FastReply;
use levee_protocol::api::{ApiError, PubAck, PublishIntent, fast_batch, fsync};
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::{Inbound, RouteBatch};
use levee_runtime::clock;
use levee_runtime::rng::Rng;
use tokio::time::Instant;

use self::copies::acked_range;
use crate::stream::ingest::PubAckStream;
use crate::stream::ingest::batches::{BatchPermit, Batches, Offer};
use crate::stream::ingest::composer_message::ComposerMessage;
use crate::stream::ingest::copy_backlog::CopyBacklog;
use crate::stream::ingest::copy_reports::CopyReports;
use crate::stream::ingest::deferred_acks::{Answer, AnswerKind, DeferredAcks};
use crate::stream::ingest::republishing::{CopyCheck, Republishing, Sender};
use crate::stream::{Replica, StreamHost, memory};

const BATCH_ID_BYTES_MAX: usize = 64;
/// A block is closed at this size and the rest goes into the next one. Committed batches and the totals in
/// counter messages can make a block far larger than its input, and replicated entries have a maximum size.
/// Messages stored roughly unchanged stay below this, so none of them is requeued.
const COMPOSED_BYTES_MAX: usize = 4 << 20;
/// Number of gapless fast batches that a block can distinguish.
const CHAINS_MAX: usize = u8::MAX as usize;

/// A publisher awaiting the outcome of records in a block.
struct PendingAck {
    /// The account of the reply subject.
    account: AccountName,
    reply: Bytes,
    /// The messages written for this publish; more than one only for a batch.
    pieces: Vec<ComposerMessage>,
    /// The position of the last of them.
    last: u32,
    /// A counter's new sum. A fast batch message that has one is recomposed if the sum is outdated.
    sum: String,
    /// The batch that this commits, or empty.
    batch: String,
    /// Its position in a fast batch.
    fast: Option<Ticket>,
}

/// A block and the publishers awaiting its outcome.
pub(crate) struct Composed {
    pub(crate) block: Block,
    /// How many read chunks it was made of.
    pub(crate) batches: usize,
    /// Whether one of its messages has asked for a sync.
    pub(super) needs_sync: bool,
    composition: Arc<Composition>,
    pending_acks: Vec<PendingAck>,
}

/// The composing half of an ingest.
pub(crate) struct Composer {
    pub(super) host: Arc<StreamHost>,
    batches: Batches,
    fast: FastBatches<BatchPermit>,
    /// The epoch for the fast batches' timestamps.
    since: Instant,
    rng: Rng,
    pub(crate) deferred_acks: DeferredAcks,
    /// Shared with the ingest.
    pub(super) republishing: Arc<Republishing>,
    pub(super) copy_reports: Arc<CopyReports>,
    pub(super) backlog: Arc<CopyBacklog>,
    /// Messages up to this sequence were stored by earlier leaders, which may have failed before republishing
    /// them.
    inherited: Seq,
}

/// Results of composing that do not wait for the log.
#[derive(Default)]
pub(crate) struct ImmediateResults {
    /// Confirmations and rejections.
    answers: Vec<(AccountName, Bytes, Option<ApiError>)>,
    /// Responses to fast batches.
    fast: Vec<(AccountName, Bytes, Vec<u8>)>,
    /// Ids of aborted atomic batches, with reasons.
    abandoned: Vec<(AccountName, String, Abandoned)>,
    /// Messages that did not fit. They go first into the next block.
    pub(crate) left: VecDeque<(AccountName, Inbound)>,
}

impl ImmediateResults {
    /// Publishes advisories for aborted batches. The caller must hold neither the replica's lock nor the
    /// response lock: a stream that captures advisories, possibly this one, takes both.
    pub(crate) fn advise(&mut self, server: &Server, stream: &PubAckStream) {
        for (account, batch, why) in self.abandoned.drain(..) {
            advisory::batch_abandoned(server, &account, &stream.name, &batch, why);
        }
    }

    pub(crate) fn errors(&self) -> impl Iterator<Item = &ApiError> {
        self.answers.iter().filter_map(|(_, _, error)| error.as_ref())
    }

    pub(crate) fn send(self, stream: &PubAckStream, route: &mut RouteBatch) {
        let mut text = Vec::new();
        for (account, to, error) in self.answers {
            text.clear();
            if let Some(error) = &error {
                PubAck::encode_rejection(&stream.name, error, &mut text);
            }
            route.answer(&account, &to, &text);
        }
        for (account, to, text) in self.fast {
            route.answer(&account, &to, &text);
        }
        route.flush();
    }
}

/// Whether all header lines end in CRLF. The parser accepts a bare LF but the editor does not; if they
/// disagree, a sum or batch never matches what was written and is recomposed forever.
fn has_plain_lines(header: &[u8]) -> bool {
    let mut lines = header.split_inclusive(|byte| *byte == b'\n');
    header.is_empty() || (header.ends_with(b"\r\n\r\n") && lines.all(|line| line.ends_with(b"\r\n")))
}

/// A block that is being written.
struct Draft<'a> {
    composition: &'a Composition,
    block: BlockBuilder,
    sums: PendingSums,
    machine: &'a StreamMachine,
    view: &'a dyn MessageView,
    /// Chain numbers of the gapless fast batches.
    chains: BTreeMap<String, u8>,
    /// Set if a republish destination may refuse copies.
    copy_check: Option<CopyCheck<'a>>,
    needs_sync: bool,
}

impl Composer {
    pub(crate) fn new(host: &Arc<StreamHost>, inherited: Seq) -> Self {
        let limits = host.server.batch_limits();
        let batches = Batches::new(limits, Arc::clone(&host.server.permits().open_batches));
        let fast = FastBatches::new(limits.fast_per_stream_max, limits.idle_max);
        let since = clock::monotonic();
        Self {
            host: Arc::clone(host),
            batches,
            fast,
            since,
            rng: Rng::new(),
            deferred_acks: DeferredAcks::default(),
            republishing: Arc::default(),
            copy_reports: Arc::default(),
            backlog: Arc::default(),
            inherited,
        }
    }

    /// Composes a block from arrived messages; `None` if there is nothing to propose yet.
    pub(crate) fn compose(
        &mut self,
        stream: &PubAckStream,
        composition: &Arc<Composition>,
        machine: &StreamMachine,
        view: &dyn MessageView,
        arrived: impl Iterator<Item = (AccountName, Inbound)>,
        now: Timestamp,
    ) -> (Option<Composed>, ImmediateResults) {
        // A reload may have changed them.
        let limits = self.host.server.batch_limits();
        self.batches.limits = limits;
        self.fast.set_limits(limits.fast_per_stream_max, limits.idle_max);
        let (host, arrived) = (Arc::clone(&self.host), Vec::from_iter(arrived));
        let block =
            BlockBuilder::with_capacity(arrived.iter().map(|(_, batch)| super::stored_bytes(batch)).sum());
        // A fenced stream's own error names the new origin.
        let first = arrived.first().filter(|_| composition.republishes() && !machine.site().is_frozen());
        let copy_check = first.and_then(|(account, _)| {
            let needs_destination = machine.config().is_some_and(|config| config.needs_copy_destination());
            self.republishing.check(
                host.server.directory(),
                account,
                machine.site().is_replicated(),
                needs_destination,
            )
        });
        let (sums, chains) = (PendingSums::new(), BTreeMap::new());
        let mut draft =
            Draft { composition, block, sums, machine, view, chains, copy_check, needs_sync: false };
        let mut askers = Vec::new();
        let mut at_once = ImmediateResults::default();
        let mut batches = 0;
        for (account, inbound) in arrived {
            batches += 1;
            for (at, item) in inbound.items.iter().enumerate() {
                if draft.block.bytes() >= COMPOSED_BYTES_MAX {
                    let (chunk, items) = (inbound.chunk.clone(), inbound.items[at..].to_vec());
                    at_once.left.push_back((account, Inbound { chunk, items }));
                    break;
                }
                let piece = ComposerMessage::new(account.clone(), inbound.chunk.clone(), *item);
                self.one(stream, piece, &mut draft, &mut askers, &mut at_once);
            }
        }
        let composed = (!draft.block.is_empty()).then(|| Composed {
            block: draft.block.finish(now),
            batches,
            needs_sync: draft.needs_sync,
            composition: Arc::clone(composition),
            pending_acks: askers,
        });
        (composed, at_once)
    }

    fn one(
        &mut self,
        stream: &PubAckStream,
        mut piece: ComposerMessage,
        draft: &mut Draft<'_>,
        askers: &mut Vec<PendingAck>,
        at_once: &mut ImmediateResults,
    ) {
        let reply = piece.item.reply;
        let reply = piece.chunk.slice(reply.start as usize..reply.end as usize);
        let Composition { counts, batches, .. } = *draft.composition;
        if (counts || batches) && !has_plain_lines(piece.header()) {
            at_once
                .answers
                .extend((!reply.is_empty()).then(|| (piece.account, reply, Some(ApiError::bad_request()))));
            return;
        }
        if fast_batch::is_fast(&reply) {
            return self.one_fast(stream, piece, reply, draft, askers, at_once);
        }
        let account = piece.account.clone();
        let header = piece.header().to_vec();
        // Malformed headers are rejected when the block is applied.
        let intent = PublishIntent::parse(&header).unwrap_or_default();
        let batch = intent.rare.as_ref().filter(|rare| draft.composition.batches && rare.batch_id.is_some());
        let admitted = self.admit(&piece, draft);
        let Some(rare) = batch else {
            if let Err(error) = admitted {
                return at_once.answers.extend((!reply.is_empty()).then_some((account, reply, Some(error))));
            }
            let (last, sum) = draft.push(&piece, &intent, RecordFlags::PUBLISHED, &mut self.rng);
            let batch = String::new();
            askers.push(PendingAck { account, reply, pieces: vec![piece], last, sum, batch, fast: None });
            return;
        };
        let id = rare.batch_id.unwrap_or_default();
        let admitted = admitted.and_then(|()| piece.check_level());
        let record = RecordRef {
            timestamp: Timestamp::ZERO,
            subject: piece.subject(),
            header: &header,
            payload: piece.payload(),
        };
        let offer = match admitted.and_then(|()| draft.composition.check_size(&record)) {
            Ok(()) => self.batches.offer(rare, piece.detached(), clock::monotonic()),
            Err(error) => self.batches.refuse(id, error, Abandoned::Unsupported),
        };
        match offer {
            Offer::Buffered if reply.is_empty() => {}
            Offer::Buffered => at_once.answers.push((account, reply, None)),
            Offer::Refused(error, abandoned) => {
                if let Some(why) = abandoned {
                    at_once.abandoned.push((account.clone(), id.to_owned(), why));
                }
                if !reply.is_empty() {
                    at_once.answers.push((account, reply, Some(error)));
                }
            }
            Offer::Commits(pieces) => {
                let mut last = 0;
                for (index, piece) in pieces.iter().enumerate() {
                    let ends = index + 1 == pieces.len();
                    let flags = if ends { RecordFlags::ENDS_BATCH } else { RecordFlags::PUBLISHED };
                    let intent = PublishIntent::parse(piece.header()).unwrap_or_default();
                    let flags = RecordFlags::IN_BATCH.and(flags);
                    (last, _) = draft.push(piece, &intent, flags, &mut self.rng);
                }
                let batch = id.to_owned();
                askers.push(PendingAck {
                    account,
                    reply,
                    pieces,
                    last,
                    sum: String::new(),
                    batch,
                    fast: None,
                });
            }
        }
    }

    /// Adds a fast batch message: stored like any other, but acknowledged as its batch specifies.
    fn one_fast(
        &mut self,
        stream: &PubAckStream,
        mut piece: ComposerMessage,
        reply: Bytes,
        draft: &mut Draft<'_>,
        askers: &mut Vec<PendingAck>,
        at_once: &mut ImmediateResults,
    ) {
        let account = piece.account.clone();
        let header = piece.header().to_vec();
        let intent = PublishIntent::parse(&header).unwrap_or_default();
        let mut fast_responses = Vec::new();
        let (id, ticket) = match self
            .admit(&piece, draft)
            .and_then(|()| self.checked_fast(&piece, &reply, &header, draft))
            .and_then(|fast| piece.check_level().inspect_err(|_| self.fast.abort(fast.id)).map(|()| fast))
        {
            Ok(fast) if draft.is_full_for(fast.id) => {
                at_once.left.push_back((account, piece.inbound(&reply)));
                return;
            }
            Ok(fast) => {
                let (open, max) =
                    (&self.host.server.permits().open_fast_batches, self.batches.limits.fast_on_node_max);
                let place = || BatchPermit::take(open, max);
                let ticket = self.fast.offer(&fast, place, self.since.elapsed(), &mut fast_responses);
                self.fast.note_reply(fast.id, &reply);
                (fast.id, ticket)
            }
            Err(error) => {
                fast_responses.push(FastResponse::Refused(error));
                ("", None)
            }
        };
        for response in fast_responses {
            at_once.fast.push((account.clone(), reply.clone(), stream.encode_fast(id, &response)));
        }
        let Some(ticket) = ticket else { return };
        let (last, sum) = draft.push(&piece, &intent, RecordFlags::PUBLISHED, &mut self.rng);
        if ticket.is_chained {
            draft.chain(ticket.id());
        }
        // A message that also names an atomic batch is never stored, so recomposing it is pointless.
        let names_batch = intent.rare.as_ref().is_some_and(|rare| rare.batch_id.is_some());
        let sum = if names_batch { String::new() } else { sum };
        let batch = String::new();
        askers.push(PendingAck { account, reply, pieces: vec![piece], last, sum, batch, fast: Some(ticket) });
    }

    /// Refuses a new subject for which there is no memory, and a message whose republished copy would be lost.
    fn admit(&mut self, piece: &ComposerMessage, draft: &Draft<'_>) -> Result<(), ApiError> {
        // The original of a copy is stored already.
        if self.host.memory.restricts(draft.machine) && Sender::of(piece.header()) != Sender::Republisher {
            memory::check_subject(draft.machine, piece.subject())?;
        }
        let Some(check) = &draft.copy_check else { return Ok(()) };
        let (subject, sender) =
            (draft.composition.subject(piece.subject(), &mut || self.rng.draw()), Sender::of(piece.header()));
        let has_reply = piece.item.reply.start < piece.item.reply.end;
        let is_confirmed = has_reply && draft.machine.config().is_some_and(|config| config.confirms_copies());
        check.admit(draft.composition, &subject, sender, is_confirmed, &mut self.rng).inspect_err(|error| {
            if sender == Sender::Republisher {
                self.republishing.note_refusal(error);
            }
        })
    }

    /// Validates a fast batch message, in the order of nats-server's checks.
    fn checked_fast<'a>(
        &self,
        piece: &ComposerMessage,
        reply: &'a Bytes,
        header: &[u8],
        draft: &Draft<'_>,
    ) -> Result<FastReply<'a>, ApiError> {
        if draft.machine.config().is_some_and(|config| config.sealed) {
            return Err(ApiError::stream_sealed());
        }
        let record = RecordRef {
            timestamp: Timestamp::ZERO,
            subject: piece.subject(),
            header,
            payload: piece.payload(),
        };
        draft.composition.check_size(&record)?;
        if !draft.composition.fast_batches {
            return Err(ApiError::batch_disabled());
        }
        let fast = FastReply::parse(reply).ok_or_else(ApiError::batch_pattern_invalid)?;
        if fast.id.len() > BATCH_ID_BYTES_MAX {
            return Err(ApiError::batch_id_invalid());
        }
        Ok(fast)
    }

    /// Whether the next block must wait for the outcome of the one in flight.
    pub(crate) fn waits_for_outcome(&self) -> bool {
        self.fast.is_chained()
    }

    /// Handles a block with unknown outcome: the results that gapless batches await will never arrive.
    pub(crate) fn on_unknown_outcome(&mut self) {
        self.fast.abandon();
    }

    /// When the next idle batch times out.
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        let fast = self.fast.next_expiry().map(|at| self.since + at);
        self.batches.next_expiry().into_iter().chain(fast).min()
    }

    /// Aborts batches that have been idle for too long.
    pub(crate) fn expire(&mut self, account: &AccountName, stream: &str) {
        self.fast.expire(self.since.elapsed());
        for id in self.batches.expire(clock::monotonic()) {
            advisory::batch_abandoned(&self.host.server, account, stream, &id, Abandoned::Timeout);
        }
    }

    /// Responds to publishers and republishes stored messages. Returns the messages to recompose.
    pub(crate) fn answer(
        &mut self,
        replica: &Replica,
        stream: &PubAckStream,
        route: &mut RouteBatch,
        composed: &Composed,
        replies: &[PublishReply],
        acks: Acks,
    ) -> VecDeque<(AccountName, Inbound)> {
        let mut again = VecDeque::new();
        let mut text = Vec::with_capacity(128);
        let mut answers = Vec::new();
        let may_wait = composed.composition.republishes() || !self.deferred_acks.is_empty();
        let mut tell = |route: &mut RouteBatch, asker: &PendingAck, to: &Bytes, text: &[u8], kind| {
            if may_wait {
                let last = replies.get(asker.last as usize).and_then(acked_seq).unwrap_or(Seq::NONE).0;
                let seqs = last.saturating_sub(asker.pieces.len().saturating_sub(1) as u64)..=last;
                answers.push(Answer {
                    account: asker.account.clone(),
                    to: to.clone(),
                    text: text.to_vec(),
                    kind,
                    seqs,
                });
            } else {
                route.answer(&asker.account, to, text);
            }
        };
        // Gapless batches in which a message is recomposed, and therefore all later ones too.
        let mut outdated = BTreeSet::new();
        for asker in &composed.pending_acks {
            let Some(reply) = replies.get(asker.last as usize) else { break };
            if let Some(ticket) = &asker.fast {
                let does_not_follow = *reply == PublishReply::Outdated && !asker.sum.is_empty();
                if does_not_follow || (*reply == PublishReply::Skipped && outdated.contains(ticket.id())) {
                    outdated.insert(ticket.id());
                    self.fast.mark_for_rewrite(ticket, self.since.elapsed());
                    again.extend(asker.to_requeue());
                    continue;
                }
                let mut fast_responses = Vec::new();
                let final_reply = self.fast.settle(ticket, reply, &mut fast_responses);
                self.fast.note_reply(ticket.id(), &asker.reply);
                for response in fast_responses.iter().filter(|_| acks == Acks::Sent) {
                    let to = final_reply.as_ref().filter(|_| matches!(response, FastResponse::Ended { .. }));
                    let text = stream.encode_fast(ticket.id(), response);
                    let is_ack = matches!(response, FastResponse::Ack { .. } | FastResponse::Ended { .. });
                    let kind = if is_ack { AnswerKind::Stored } else { AnswerKind::Other };
                    tell(route, asker, to.unwrap_or(&asker.reply), &text, kind);
                }
                continue;
            }
            if *reply == PublishReply::Outdated {
                again.extend(asker.to_requeue());
                continue;
            }
            if asker.reply.is_empty() || acks == Acks::None {
                continue;
            }
            let count = if asker.batch.is_empty() { 0 } else { asker.pieces.len() as u64 };
            text.clear();
            stream.encode(reply, &asker.sum, &asker.batch, count, &mut text);
            let kind = match reply {
                PublishReply::Stored { .. } => AnswerKind::Stored,
                PublishReply::Duplicate { .. } => AnswerKind::Duplicate,
                PublishReply::Skipped | PublishReply::Outdated | PublishReply::Rejected(_) => {
                    AnswerKind::Other
                }
            };
            tell(route, asker, &asker.reply, &text, kind);
        }
        let into = self.republish_block(replica, route, composed, replies);
        if may_wait {
            let waits = match acked_range(replies) {
                Some(range) if !answers.is_empty() => {
                    into.iter().map(|group| self.wait_for_copies(replica, *group, range)).collect()
                }
                _ => Vec::new(),
            };
            self.deferred_acks.send_after(waits, answers, route);
        }
        again
    }
}

/// The sequence in the PubAck, unless the message was refused.
pub(crate) fn acked_seq(reply: &PublishReply) -> Option<Seq> {
    match reply {
        PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => Some(*seq),
        PublishReply::Skipped | PublishReply::Outdated | PublishReply::Rejected(_) => None,
    }
}

/// Whether publishers get acks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Acks {
    /// Every publish with a reply subject is acked.
    Sent,
    /// The stream is configured with `no_ack`.
    None,
}

impl PendingAck {
    /// The original publishes, for requeueing. Buffered batch messages were already confirmed.
    fn to_requeue(&self) -> impl Iterator<Item = (AccountName, Inbound)> {
        let last = self.pieces.len() - 1;
        self.pieces.iter().enumerate().map(move |(index, piece)| {
            let reply = if index == last { &self.reply[..] } else { b"" };
            (piece.account.clone(), piece.inbound(reply))
        })
    }
}

impl Draft<'_> {
    /// Whether a message of this fast batch must wait for the next block because no chain number is free.
    fn is_full_for(&self, batch: &str) -> bool {
        self.chains.len() >= CHAINS_MAX && !self.chains.contains_key(batch)
    }

    /// Makes storing the last record conditional on the earlier records of its batch.
    fn chain(&mut self, batch: &str) {
        let next = self.chains.len() + 1;
        let number = || u8::try_from(next).expect("the block is not full for it");
        let chain = *self.chains.entry(batch.to_owned()).or_insert_with(number);
        self.block.chain_last(chain);
    }

    /// Writes one record. Returns its position and, for a counter, the sum.
    fn push(
        &mut self,
        piece: &ComposerMessage,
        intent: &PublishIntent<'_>,
        flags: RecordFlags,
        rng: &mut Rng,
    ) -> (u32, String) {
        let subject = self.composition.subject(piece.subject(), &mut || rng.draw());
        let mut header = self.composition.header(piece.composed_header(), intent);
        self.needs_sync |= fsync::take_request(&mut header);
        let position = u32::try_from(self.block.len()).expect("a block has a few thousand records");
        match self.sum(&subject, piece, intent) {
            Some(sum) => {
                let header = self.with_totals(&subject, header);
                let flags = flags.and(RecordFlags::COUNTED);
                self.block.push_flagged(flags, &subject, &header, &counter::body(&sum));
                self.sums.insert(subject.into(), sum.clone());
                (position, sum)
            }
            None => {
                self.block.push_flagged(flags, &subject, &header, piece.payload());
                (position, String::new())
            }
        }
    }

    /// Adds the per-source totals that every message of an aggregating counter carries.
    fn with_totals<'a>(&self, subject: &[u8], header: Cow<'a, [u8]>) -> Cow<'a, [u8]> {
        match self.machine.carried_totals(subject, self.view) {
            Ok(Some((name, totals))) => {
                let mut carrying = HeaderBuilder::from_block(&header);
                carrying.set(name, totals);
                Cow::Owned(carrying.finish())
            }
            Ok(None) | Err(_) => header,
        }
    }

    /// The sum to store for an increment. Errors are reported when the block is applied.
    fn sum(&self, subject: &[u8], piece: &ComposerMessage, intent: &PublishIntent<'_>) -> Option<String> {
        let increment = intent.rare.as_ref()?.increment?;
        if !self.composition.counts || !piece.payload().is_empty() {
            return None;
        }
        self.machine.next_sum(subject, increment, &self.sums, self.view).ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use levee_broker_core::stream::Reply;
    use levee_protocol::api::{Republish, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::ids::NodeId;
    use levee_protocol::time::Nanos;
    use levee_protocol::wire::Span;
    use levee_raft::LocalNetwork;
    use levee_router::local_client::LocalClient;
    use levee_router::{InboundItem, MessageRef};
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::stream::testing::Logged;
    use crate::testing::lonely;

    /// A node, a stream capturing `s`, its composition and its ack encoder.
    fn composing(config: StreamConfig) -> (Arc<StreamHost>, Logged, Arc<Composition>, PubAckStream) {
        let host = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        let stored = Logged::new(StreamConfig { name: "S".into(), subjects: vec!["s".into()], ..config });
        let composition = stored.replica.read(|machine, _| machine.composition().cloned()).unwrap();
        (host, stored, composition, PubAckStream { name: "S".into(), domain: String::new() })
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_duplicate_is_republished_if_an_earlier_leader_stored_it() {
        let (account, now) = (AccountName::global(), Timestamp(1));
        let config = StreamConfig {
            duplicate_window: Nanos::from_secs(60),
            republish: Some(Republish { src: "s".into(), dest: "copy".into(), headers_only: false }),
            ..StreamConfig::default()
        };
        let (host, mut stored, composition, stream) = composing(config);
        let replica = Arc::clone(&stored.replica);
        let header = b"NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n";
        let message = MessageRef { subject: b"s", header, payload: b"body", ..MessageRef::default() };
        let mut copies = LocalClient::subscribe(host.server.router(), &account, b"copy", 1 << 20);
        let mut route = host.server.router().batch();

        // The leader that stores it, the same leader on a retry, and the next leader.
        for (inherited, is_copied) in [(Seq::NONE, true), (Seq::NONE, false), (Seq(1), true)] {
            let mut composer = Composer::new(&host, inherited);
            let arrived = std::iter::once((account.clone(), Inbound::one(message)));
            let (composed, _) = replica
                .read(|machine, view| composer.compose(&stream, &composition, machine, view, arrived, now));
            let composed = composed.unwrap();
            let Reply::Publish(replies) = stored.apply(&StreamCommand::Publish(composed.block.clone()))
            else {
                panic!("a publish is answered with replies");
            };
            composer.answer(&replica, &stream, &mut route, &composed, &replies, Acks::Sent);

            let copy = copies.next();
            assert_eq!(copy.is_some(), is_copied, "{replies:?}");
            assert!(copy.is_none_or(|copy| copy.payload == "body"));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn fast_batch_increments_after_a_duplicate_are_recomposed() {
        let (account, now) = (AccountName::global(), Timestamp(1));
        let config = StreamConfig {
            duplicate_window: Nanos::from_secs(60),
            allow_msg_counter: true,
            allow_batched: true,
            ..StreamConfig::default()
        };
        let (host, mut stored, composition, stream) = composing(config);
        let replica = Arc::clone(&stored.replica);
        let increment = |id: &str, reply: &str| {
            let header = format!("NATS/1.0\r\nNats-Incr: 1\r\nNats-Msg-Id: {id}\r\n\r\n");
            let (header, reply) = (header.as_bytes(), reply.as_bytes());
            (account.clone(), Inbound::one(MessageRef { subject: b"s", reply, header, payload: b"" }))
        };
        let mut inbox_client = LocalClient::subscribe(host.server.router(), &account, b"i.>", 1 << 20);
        let mut route = host.server.router().batch();
        let mut composer = Composer::new(&host, Seq::NONE);
        // The first is stored, then retried along with others.
        let mut arrived = VecDeque::from([increment("a", "")]);
        let batch = [("a", "i.b.9.fail.1.0.$FI"), ("b", "i.b.9.fail.2.1.$FI"), ("c", "i.b.9.fail.3.2.$FI")];
        let mut batch = Some(batch.map(|(id, reply)| increment(id, reply)));

        let mut blocks = Vec::new();
        while !arrived.is_empty() {
            assert!(!composer.waits_for_outcome());
            blocks.push(arrived.len());
            let (composed, _) = replica.read(|machine, view| {
                composer.compose(&stream, &composition, machine, view, arrived.into_iter(), now)
            });
            let composed = composed.unwrap();
            let Reply::Publish(replies) = stored.apply(&StreamCommand::Publish(composed.block.clone()))
            else {
                panic!("a publish is answered with replies");
            };
            arrived = composer.answer(&replica, &stream, &mut route, &composed, &replies, Acks::Sent);
            arrived.extend(batch.take().into_iter().flatten());
        }

        assert_eq!(blocks, [1, 3, 2]);
        let last = replica.read(|machine, view| view.record(machine.last_seq())).unwrap().unwrap();
        assert_eq!((last.seq, &last.payload[..]), (Seq(3), &b"{\"val\":\"3\"}"[..]));
        let end = inbox_client.next().unwrap().payload;
        assert!(end.ends_with(b"\"batch\":\"b\",\"count\":3}"), "{end:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_header_that_can_be_read_in_two_ways_is_refused_where_headers_are_changed() {
        let config = StreamConfig { allow_msg_counter: true, ..StreamConfig::default() };
        let (host, Logged { replica, .. }, composition, stream) = composing(config);
        let mut composer = Composer::new(&host, Seq::NONE);
        let header = b"NATS/1.0\r\nNats-Counter-Sources: x\nNats-Incr: 5\r\nNats-Incr: 1\r\n\r\n";
        let message =
            Inbound::one(MessageRef { subject: b"s", reply: b"r", header, ..MessageRef::default() });
        let arrived = std::iter::once((AccountName::global(), message));

        let (composed, at_once) = replica.read(|machine, view| {
            composer.compose(&stream, &composition, machine, view, arrived, Timestamp(1))
        });

        assert!(composed.is_none());
        assert_eq!(at_once.answers.len(), 1);
        assert_eq!(at_once.answers[0].2, Some(ApiError::bad_request()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn overflow_goes_into_the_next_block_in_order() {
        let config = StreamConfig { allow_atomic: true, ..StreamConfig::default() };
        let (host, Logged { replica, .. }, composition, stream) = composing(config);
        let mut composer = Composer::new(&host, Seq::NONE);
        // Each is shorter than the one before it by a byte.
        let body = vec![0; COMPOSED_BYTES_MAX / 4];
        let longest = Inbound::one(MessageRef { subject: b"s", payload: &body, ..MessageRef::default() });
        let shorter = |by: u32| {
            let InboundItem { payload: Span { start, end }, .. } = longest.items[0];
            InboundItem { payload: Span { start: start + by, end }, ..longest.items[0] }
        };
        let read = |messages: std::ops::Range<u32>| {
            let items = messages.map(shorter).collect();
            (AccountName::global(), Inbound { chunk: longest.chunk.clone(), items })
        };
        let mut arrived = VecDeque::from([read(0..6), read(6..9)]);

        let mut blocks = Vec::new();
        while !arrived.is_empty() {
            let (composed, at_once) = replica.read(|machine, view| {
                composer.compose(&stream, &composition, machine, view, arrived.into_iter(), Timestamp(1))
            });
            let block = composed.unwrap().block;
            let messages = (0..block.count()).map(|position| block.record(position).payload.len());
            blocks.push(messages.map(|bytes| body.len() - bytes).collect::<Vec<_>>());
            arrived = at_once.left;
        }

        assert_eq!(blocks, [vec![0, 1, 2, 3], vec![4, 5, 6, 7], vec![8]]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_block_has_no_more_batches_without_holes_than_it_can_tell_apart() {
        let config = StreamConfig { allow_batched: true, ..StreamConfig::default() };
        let (host, Logged { replica, .. }, composition, stream) = composing(config);
        let mut composer = Composer::new(&host, Seq::NONE);
        let places = (0..=CHAINS_MAX).map(|batch| (batch, "1.0")).chain([(0, "2.1")]);
        let arrived = places.map(|(batch, place)| {
            let reply = format!("i.{batch}.9.fail.{place}.$FI");
            let message = MessageRef { subject: b"s", reply: reply.as_bytes(), ..MessageRef::default() };
            (AccountName::global(), Inbound::one(message))
        });

        let (composed, at_once) = replica.read(|machine, view| {
            composer.compose(&stream, &composition, machine, view, arrived, Timestamp(1))
        });

        let block = composed.unwrap().block;
        let chains: BTreeSet<u8> = (0..block.count()).map(|position| block.chain(position)).collect();
        assert_eq!((block.count() as usize, chains.len()), (CHAINS_MAX + 1, CHAINS_MAX));
        assert_eq!(at_once.left.len(), 1);
    }
}
