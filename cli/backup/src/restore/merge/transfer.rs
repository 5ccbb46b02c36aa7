//! Sends the selected messages to their stream, in their order.
//!
//! A request that fails is not repeated, because its outcome may be unknown. The next run finds what the stream has.

use std::collections::HashSet;

use levee_client::republish;
use levee_protocol::api::backup::{MERGED_MAX, MergedMessage};
use levee_protocol::api::call;
use levee_protocol::record::{BlockBuilder, RecordRef};
use levee_protocol::time::Timestamp;

use super::Part;
use super::live::Live;
use super::message::{self, Origin};
use super::selection::{Keys, Skipped};
use crate::cluster::Api;
use crate::repository::records;
use crate::restore::Run;
use crate::{Error, Progress};

/// A request is closed at this size.
const REQUEST_BYTES: usize = 1 << 20;
/// More than a block adds to a message.
const BLOCK_OVERHEAD_BYTES: usize = 128;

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

struct Transfer<'a> {
    api: &'a Api,
    progress: &'a dyn Progress,
    live: Live,
    keys: Keys,
    payload_max: usize,
    /// The next request, and the key of each of its messages that has one.
    block: BlockBuilder,
    block_keys: Vec<Option<Box<[u8]>>>,
    /// The same keys, as a set.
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
            payload_max: api.payload_max(REQUEST_BYTES.max(selection.largest + BLOCK_OVERHEAD_BYTES)).await?,
            block: BlockBuilder::default(),
            block_keys: Vec::new(),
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
        let bytes = RecordRef { header: &header, ..record }.framed_bytes() + BLOCK_OVERHEAD_BYTES;
        if bytes > self.payload_max {
            self.too_large += 1;
            return Ok(());
        }
        if self.block.bytes() + bytes > self.payload_max || self.block.len() == MERGED_MAX {
            self.flush().await?;
        }
        self.block.push(record.subject, &header, record.payload);
        self.block_keys.push(key.map(Box::from));
        self.pending.extend(key.map(Box::from));
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Error> {
        if self.block.is_empty() {
            return Ok(());
        }
        let (block, keys) = (std::mem::take(&mut self.block), std::mem::take(&mut self.block_keys));
        self.pending.clear();
        let call = call::backup_merge(&self.live.config.name, &block.finish(Timestamp(0)));
        let outcomes = self.api.call_once(&call).await?.messages;
        if outcomes.len() != keys.len() {
            return Err(Error::malformed("a merge has no outcome for some messages"));
        }
        self.progress.advance(keys.len() as u64);
        let mut failure = None;
        for (outcome, key) in outcomes.into_iter().zip(keys) {
            match outcome {
                MergedMessage::Stored(seq) => {
                    self.done.added += 1;
                    if let Some(key) = key {
                        self.live.keys.entry(key).or_default().last_seq = seq;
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
