//! Sends the selected messages to their stream, in their order.
//!
//! A request that fails is not repeated, because its outcome may be unknown. The next run finds what the stream has.

use std::collections::HashSet;

use levee_client::{fitting_count, republish};
use levee_protocol::api::backup::{MERGED_MAX, Merged, MergedMessage};
use levee_protocol::api::{Call, call};
use levee_protocol::ids::Seq;
use levee_protocol::record::{BlockBuilder, Record, RecordRef};
use levee_protocol::time::Timestamp;

use super::Part;
use super::live::Live;
use super::message::{self, Origin};
use super::selection::{Keys, Skipped};
use crate::cluster::Api;
use crate::repository::records;
use crate::restore::Run;
use crate::{Error, Progress};

/// The size limit of a request, unless a message needs more.
const REQUEST_BYTES: usize = 1 << 20;

/// What a merge has done in one stream or partition.
#[derive(Default)]
pub(super) struct Transferred {
    pub(super) added: u64,
    /// The messages whose keys were written after the plan.
    replaced: u64,
    /// Why others are missing.
    pub(super) failures: Vec<String>,
}

impl Transferred {
    pub(super) fn notice(&self) -> Option<String> {
        (self.replaced > 0).then(|| format!("{}: {}", Skipped::Replaced.describe(), self.replaced))
    }
}

struct Queued {
    /// With the header that it gets.
    message: Record,
    has_key: bool,
}

struct Transfer<'a> {
    api: &'a Api,
    progress: &'a dyn Progress,
    live: Live,
    keys: Keys,
    payload_max: usize,
    /// The messages to send next, and about how large they are.
    queue: Vec<Queued>,
    queued_bytes: usize,
    /// The keys of those messages.
    pending: HashSet<Box<[u8]>>,
    too_large: u64,
    done: Transferred,
}

impl Run<'_> {
    /// Fails only if that ends the command.
    pub(super) async fn transfer(
        &self,
        api: &Api,
        Part { saved, live, selection }: Part,
    ) -> Result<Transferred, Error> {
        if selection.seqs.is_empty() {
            return Ok(Transferred::default());
        }
        self.progress.expect(selection.seqs.count());
        let mut transfer = Transfer {
            api,
            progress: self.progress,
            keys: Keys::of(&live.config),
            live,
            payload_max: api.payload_max(REQUEST_BYTES.max(2 * selection.largest)).await?,
            queue: Vec::new(),
            queued_bytes: 0,
            pending: HashSet::new(),
            too_large: 0,
            done: Transferred::default(),
        };
        let sent = async {
            for piece in &saved.pieces {
                let (first, last) = piece.range();
                let wanted = crate::format::within(&selection.seqs, first, last);
                if wanted.is_empty() {
                    continue;
                }
                let (batches, _) = self.repository.segment(&piece.segment).await?;
                for (seq, record) in records(&batches, &wanted) {
                    transfer.add(seq, record).await?;
                }
            }
            transfer.flush().await
        };
        match sent.await {
            Err(error) if error.ends_command() => return Err(error),
            Err(error) => transfer.done.failures.push(format!("{error}; run this again to add the rest")),
            Ok(()) => {}
        }
        if transfer.too_large > 0 {
            let text =
                "messages that the added headers would take beyond max_payload; a copy with --as has them";
            transfer.done.failures.push(format!("{text}: {}", transfer.too_large));
        }
        Ok(transfer.done)
    }
}

impl Transfer<'_> {
    async fn add(&mut self, seq: u64, record: RecordRef<'_>) -> Result<(), Error> {
        let key = self.keys.has_key(record).then_some(record.subject);
        // It expects the sequence that the key's previous message gets.
        if key.is_some_and(|key| self.pending.contains(key)) {
            self.flush().await?;
        }
        let last_of_key = key.map(|key| self.live.keys.get(key).map_or(0, |key| key.last_seq));
        let header = message::header(Origin::of(seq, record), record, &self.live, last_of_key);
        let returned = RecordRef { header: &header, ..record };
        if self.queued_bytes + returned.framed_bytes() > self.payload_max || self.queue.len() == MERGED_MAX {
            self.flush().await?;
        }
        self.queued_bytes += returned.framed_bytes();
        self.queue.push(Queued { message: returned.copied(Seq(seq)), has_key: key.is_some() });
        self.pending.extend(key.map(Box::from));
        Ok(())
    }

    /// Sends the queue. That may take several requests, because a block is larger than its messages.
    async fn flush(&mut self) -> Result<(), Error> {
        let queue = std::mem::take(&mut self.queue);
        self.queued_bytes = 0;
        self.pending.clear();
        let mut rest = queue.as_slice();
        while !rest.is_empty() {
            let count = fitting_count(rest, |messages| self.request(messages).body.len() <= self.payload_max);
            if count == 0 {
                self.too_large += 1;
            } else {
                self.send(&rest[..count]).await?;
            }
            rest = &rest[count.max(1)..];
        }
        Ok(())
    }

    fn request(&self, messages: &[Queued]) -> Call<Merged> {
        let mut block = BlockBuilder::default();
        for Queued { message, .. } in messages {
            block.push(&message.subject, &message.header, &message.payload);
        }
        call::backup_merge(&self.live.config.name, &block.finish(Timestamp(0)))
    }

    async fn send(&mut self, messages: &[Queued]) -> Result<(), Error> {
        let outcomes = self.api.call_once(&self.request(messages)).await?.messages;
        if outcomes.len() != messages.len() {
            return Err(Error::malformed("a merge has no outcome for some messages"));
        }
        self.progress.advance(messages.len() as u64);
        let mut failure = None;
        for (outcome, Queued { message, has_key }) in outcomes.into_iter().zip(messages) {
            match outcome {
                MergedMessage::Stored(seq) => {
                    self.done.added += 1;
                    if *has_key {
                        self.live.keys.entry(message.subject[..].into()).or_default().last_seq = seq;
                    }
                }
                MergedMessage::Rejected(error) if republish::has_met_newer_value(&error) => {
                    self.done.replaced += 1
                }
                MergedMessage::Rejected(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), |error| Err(Error::Refused(format!("it has rejected a message: {error}"))))
    }
}
