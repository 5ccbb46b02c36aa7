//! Republishes the messages of a block, and makes the waits that defer their PubAcks until the copies are stored.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::{FutureExt, TryFutureExt};
use levee_broker_core::stream::{Composition, PublishReply};
use levee_protocol::api::{ApiError, PubAck};
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_protocol::record::{Block, Record, RecordFlags, RecordRef};
use levee_protocol::time::Nanos;
use levee_router::{MessageRef, RouteBatch};
use levee_runtime::clock;
use levee_runtime::rng::Rng;

use super::{Composed, Composer, acked_seq};
use crate::stream::Replica;
use crate::stream::ingest::barrier::Copies;
use crate::stream::ingest::deferred_acks::{CopyWait, DEFER_TIMEOUT, Waited};
use crate::stream::ingest::republishing::destination;

impl Composer {
    /// Completes when the copies of a range of messages are stored in `destination`, or are recorded as unconfirmed.
    pub(super) fn wait_for_copies(
        &self,
        replica: &Replica,
        destination: GroupId,
        (first, last): (Seq, Seq),
    ) -> CopyWait {
        let stream = replica.assignment();
        let is_zero_loss = self.host.server.directory().is_zero_loss(destination);
        let is_required = stream.config.confirms_copies() || is_zero_loss;
        let sources = Vec::from_iter(stream.config.confirms_copies().then(|| stream.config.name.clone()));
        let copies = Copies { sources, first: first.0, last: last.0 };
        let host = Arc::downgrade(&self.host);
        let name = move || {
            host.upgrade().and_then(|host| host.server.directory().name(destination)).unwrap_or_default()
        };
        let stored = (is_required || !self.deferred_acks.is_bypassing()).then(|| {
            let name = name.clone();
            let stored = self.republishing.copies_stored(&self.host, destination, is_required, copies);
            stored.map_err(move |error| ApiError::republish_unconfirmed(name(), &error.description))
        });
        let encode = move |error: ApiError| {
            let mut text = Vec::new();
            PubAck::encode_rejection(&stream.config.name, &error, &mut text);
            text
        };
        let rejection = encode.clone();
        let (deadline, backlog) = (clock::monotonic() + DEFER_TIMEOUT, Arc::clone(&self.backlog));
        let wait = async move {
            let confirmed = match stored {
                Some(stored) if is_zero_loss => Some(stored.await?),
                Some(mut stored) if is_required => match tokio::time::timeout_at(deadline, &mut stored).await
                {
                    Ok(answer) => Some(answer?),
                    // The messages are stored, and their publishers may not retry after an error.
                    Err(_) => {
                        let (_, answer) =
                            tokio::join!(Arc::clone(&backlog).record(destination, first), stored);
                        Some(answer?)
                    }
                },
                Some(stored) => tokio::time::timeout_at(deadline, stored).await.ok().transpose()?,
                None => Some(None),
            };
            if !matches!(confirmed, Some(Some(_))) {
                backlog.record(destination, first).await.map_err(|_| ApiError::publish_outcome_unknown())?;
            }
            let timed_out = confirmed.is_none();
            let rejected = confirmed.flatten().unwrap_or_default().into_iter();
            let rejections =
                rejected.map(|(seq, why)| (seq, encode(ApiError::republish_rejected(name(), why))));
            Ok(Waited { timed_out, rejections: rejections.collect() })
        };
        wait.map_err(rejection).boxed()
    }

    /// Republishes a block whose publishers get an error although it is stored. Their retries wait for the copies.
    pub(in crate::stream::ingest) fn republish_unconfirmed(
        &mut self,
        replica: &Replica,
        route: &mut RouteBatch,
        composed: &Composed,
        replies: &[PublishReply],
    ) {
        if !self.republish_block(replica, route, composed, replies).is_empty() {
            self.republishing.note_uncopied(replies.iter().filter_map(acked_seq).max().unwrap_or(Seq::NONE));
        }
    }

    /// Sends the copies of a block's messages, and returns the streams that they are meant for.
    pub(super) fn republish_block(
        &mut self,
        replica: &Replica,
        route: &mut RouteBatch,
        composed: &Composed,
        replies: &[PublishReply],
    ) -> BTreeSet<GroupId> {
        let missed = self.missed(replica, composed, replies);
        let mut into = BTreeSet::new();
        if let Some(asker) = composed.pending_acks.first() {
            let (account, composition) = (&asker.account, &*composed.composition);
            let is_replicated =
                composition.republishes() && replica.read(|machine, _| machine.site().is_replicated());
            let mut published = |subject: &[u8], header: &[u8]| {
                let directory = self.host.server.directory();
                if let Some(group) = destination(directory, account, subject, header, is_replicated) {
                    into.insert(group);
                    self.copy_reports.note_sent(header, group);
                }
            };
            for record in &missed {
                // The previous sequence on its subject is no longer known.
                publish_copy(
                    route,
                    account,
                    composition,
                    &record.borrowed(),
                    record.seq,
                    Seq::NONE,
                    &mut self.rng,
                    &mut published,
                );
            }
            republish(route, account, composition, &composed.block, replies, &mut self.rng, &mut published);
        }
        route.flush();
        self.republishing.note_copies(&into);
        into
    }

    /// Retried messages that may never have been republished. Their publishers are acked only once the copy
    /// exists. The copy has the message's id, so it is stored once.
    fn missed(&self, replica: &Replica, composed: &Composed, replies: &[PublishReply]) -> Vec<Record> {
        let has_retries = || replies.iter().any(|reply| matches!(reply, PublishReply::Duplicate { .. }));
        if !(composed.composition.republishes() && has_retries()) {
            return Vec::new();
        }
        // The leader of a former origin is an earlier leader too.
        let promoted = replica
            .read(|machine, _| machine.site().lineage().promotions.last().map(|last| Seq(last.after_seq)));
        let doubtful =
            self.inherited.max(self.republishing.uncopied_through()).max(promoted.unwrap_or(Seq::NONE));
        let inherited = (0..).zip(replies).filter_map(|(position, reply)| match reply {
            PublishReply::Duplicate { seq } if *seq <= doubtful => Some((position, *seq)),
            _ => None,
        });
        let stream = replica.assignment();
        let config = &stream.config;
        let is_confirmed = |retry: &Record| {
            let subject = composed.composition.republished_subject(&retry.subject, &mut || 0);
            let directory = self.host.server.directory();
            let is_captured =
                subject.is_some_and(|subject| directory.capturing(&stream.account, &subject).is_some());
            (is_captured && config.confirms_copies()) || config.sync_site().is_some()
        };
        let records = inherited.filter_map(|(position, seq)| {
            let record = replica.read_messages(|machine, view| {
                if machine.stored().contains(seq) { view.record(seq) } else { Ok(None) }
            });
            // The retry stands in for an original that is tiered or gone, unless it carries a counter's later sum.
            let retry = || {
                (composed.block.flags(position) == RecordFlags::PUBLISHED)
                    .then(|| composed.block.record_owned(position, seq))
            };
            match record {
                Ok(original) => original.or_else(|| retry().filter(is_confirmed)),
                Err(error) => retry().or_else(|| {
                    tracing::error!("failed to republish message {seq} of stream '{}': {error}", config.name);
                    None
                }),
            }
        });
        let now = composed.block.timestamp();
        records.filter(|record| now.since(record.timestamp) <= RETRY_WINDOW).collect()
    }
}

/// The lowest and the highest sequence in a block's PubAcks.
pub(super) fn acked_range(replies: &[PublishReply]) -> Option<(Seq, Seq)> {
    let acked = replies.iter().filter_map(acked_seq);
    acked.clone().min().zip(acked.max())
}

/// Publishers without an ack retry sooner than this. It is also the destinations' default duplicate window.
const RETRY_WINDOW: Nanos = Nanos::from_secs(120);

/// Republishes a block's stored messages, if configured, and reports each subject and header to `published`.
pub(in crate::stream::ingest) fn republish(
    route: &mut RouteBatch,
    account: &AccountName,
    composition: &Composition,
    block: &Block,
    replies: &[PublishReply],
    rng: &mut Rng,
    published: &mut dyn FnMut(&[u8], &[u8]),
) {
    if !composition.republishes() {
        return;
    }
    for (position, reply) in (0..block.count()).zip(replies) {
        let PublishReply::Stored { seq, before: Some(before) } = *reply else { continue };
        publish_copy(route, account, composition, &block.record(position), seq, before, rng, published);
    }
}

/// Republishes one message, with its sequence and the previous one on its subject.
fn publish_copy(
    route: &mut RouteBatch,
    account: &AccountName,
    composition: &Composition,
    record: &RecordRef<'_>,
    seq: Seq,
    before: Seq,
    rng: &mut Rng,
    published: &mut dyn FnMut(&[u8], &[u8]),
) {
    let Some(again) = composition.republished(record, seq, before, &mut || rng.draw()) else { return };
    let payload = if again.with_body { record.payload } else { b"" };
    let (subject, header) = (&again.subject[..], &again.header[..]);
    route.publish(account, MessageRef { subject, header, payload, ..MessageRef::default() });
    published(subject, header);
}
