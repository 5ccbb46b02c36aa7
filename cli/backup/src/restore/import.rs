//! Sends a stream's messages and consumers to its standby, from the sequence that the standby has reached.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use levee_protocol::api::site::ImportResponse;
use levee_protocol::api::stream_source::sourced;
use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::api::{StreamSource, call, code};
use levee_protocol::feed::{Changes, ConsumerState, ImportPart, RemovedId, Update};
use levee_protocol::mirror::FetchAnswer;
use levee_protocol::record::{BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use prost::Message as _;
use serde_json::Value;
use tokio::time::Instant;

use super::Run;
use super::saved::Saved;
use crate::Error;
use crate::cluster::Api;
use crate::format::{List, Part};
use crate::repository::records;

/// A standby commits one update at a time, so a large one shares the wait for the disks.
pub(super) const UPDATE_BYTES: usize = 4 << 20;
/// The most messages and ids in an update.
pub(super) const UPDATE_ITEMS_MAX: usize = 16_384;
/// The most that an [`ImportPart`] adds to its data.
const PART_OVERHEAD_BYTES: usize = 32;
const CONCURRENT_DOWNLOADS: usize = 2;
const UPLOADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The server's limit counts only local messages. An account's counts tiered ones too.
const NO_SPACE: [u16; 1] = [code::INSUFFICIENT_RESOURCES];

pub(super) struct Import<'a> {
    run: &'a Run<'a>,
    api: &'a Api,
    saved: &'a Saved,
    /// The standby's name.
    name: &'a str,
    /// What the standby had after the last update.
    pub(super) state: ImportResponse,
    /// The next update.
    block: BlockBuilder,
    seqs: Vec<u64>,
    ids: Vec<RemovedId>,
    /// The ids of removed messages that are in no update yet: those that are loaded, and the parts with the others.
    later_ids: (VecDeque<RemovedId>, &'a [Part]),
    /// The position in each source, by its key.
    pub(super) positions: BTreeMap<String, u64>,
    /// From this sequence on, the messages' headers give the positions, because the cut's are of another moment.
    positions_from: u64,
}

impl<'a> Import<'a> {
    pub(super) fn new(run: &'a Run<'a>, api: &'a Api, saved: &'a Saved, name: &'a str) -> Self {
        let head = &saved.cut.head;
        let is_cut_short = saved.last_seq < head.last_seq;
        let position = |key: &str| {
            head.sources.iter().find(|one| one.key == key && !is_cut_short).map_or(0, |one| one.seq)
        };
        let keys = saved.config.sources.iter().map(StreamSource::key);
        let positions: BTreeMap<String, u64> = keys.map(|key| (key.clone(), position(&key))).collect();
        Self {
            run,
            api,
            saved,
            name,
            state: ImportResponse::default(),
            block: BlockBuilder::timed(0),
            seqs: Vec::new(),
            ids: Vec::new(),
            later_ids: (VecDeque::new(), &saved.cut.removed_ids),
            positions_from: match () {
                () if positions.is_empty() => u64::MAX,
                () if is_cut_short => 0,
                () => head.last_seq + 1,
            },
            positions,
        }
    }

    /// Applies changes other than messages.
    pub(super) async fn change(&mut self, changes: Changes) -> Result<(), Error> {
        let answer = FetchAnswer { from: 1, through: 0, ..FetchAnswer::default() };
        self.send(&Update { answer, changes: Some(changes), ..Update::default() }).await
    }

    pub(super) async fn messages(&mut self) -> Result<(), Error> {
        let (repository, saved) = (self.run.repository, self.saved);
        let needed_from = (self.state.last_seq + 1).min(self.positions_from);
        let pieces = saved.pieces.iter().filter(|piece| piece.segment.last >= needed_from);
        let downloads = futures::stream::iter(pieces).map(|piece| piece.read(repository));
        // Through a channel, so that the downloads go on while an update waits for its commit.
        let (sender, mut segments) = mpsc::channel(0);
        let download = downloads.buffered(CONCURRENT_DOWNLOADS).map(Ok).forward(sender);
        let import = async move {
            let mut renamed = Vec::new();
            while let Some((batches, live)) = segments.next().await.transpose()? {
                for (seq, record) in records(&batches, &live) {
                    self.add_renamed(seq, record, &mut renamed).await?;
                }
            }
            self.add_ids_below(saved.last_seq + 1).await?;
            self.flush(saved.last_seq).await
        };
        // The downloads fail only when the import has ended.
        futures::join!(download, import).1
    }

    /// Returns the names of those that a copy does not get.
    pub(super) async fn consumers(&mut self) -> Result<Vec<String>, Error> {
        let (saved, mut left_out) = (self.saved, Vec::new());
        for part in &saved.cut.consumers {
            let mut consumers = self.run.repository.get::<List>(part).await?.consumers;
            let active = consumers.extract_if(.., |one| saved.is_copy && !is_passive(one));
            left_out.extend(active.map(|one| one.name));
            if let Some(Ok(bucket)) = &saved.bucket {
                consumers.iter_mut().for_each(|consumer| bucket.consumer(consumer));
            }
            self.change(Changes { consumers, ..Changes::default() }).await?;
        }
        Ok(left_out)
    }

    /// Adds a message behind all others, and returns its sequence.
    pub(super) async fn append(&mut self, record: RecordRef<'_>) -> Result<u64, Error> {
        let seq = self.last_added() + 1;
        self.add(seq, record).await.map(|()| seq)
    }

    /// Sends the messages that were appended.
    pub(super) async fn flush_appended(&mut self) -> Result<(), Error> {
        self.flush(self.last_added()).await
    }

    fn last_added(&self) -> u64 {
        self.seqs.last().copied().unwrap_or(self.state.last_seq)
    }

    /// `subject` is a buffer.
    async fn add_renamed(
        &mut self,
        seq: u64,
        record: RecordRef<'_>,
        subject: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let Some(Ok(bucket)) = &self.saved.bucket else { return self.add(seq, record).await };
        let payload = bucket.message(record.subject, record.payload, subject);
        let payload = payload.as_deref().unwrap_or(record.payload);
        self.add(seq, RecordRef { subject: subject.as_slice(), payload, ..record }).await
    }

    async fn add(&mut self, seq: u64, record: RecordRef<'_>) -> Result<(), Error> {
        if seq >= self.positions_from
            && let Some(value) = HeaderBlock(record.header).get_str("Nats-Stream-Source")
        {
            for (key, position) in &mut self.positions {
                *position = sourced(key, value).map_or(*position, |(seq, _)| seq);
            }
        }
        if seq <= self.state.last_seq {
            return Ok(());
        }
        if self.later_ids.0.front().map_or(!self.later_ids.1.is_empty(), |id| id.seq < seq) {
            Box::pin(self.add_ids_below(seq)).await?;
        }
        let is_full =
            self.block.bytes() + record.framed_bytes() > UPDATE_BYTES || self.items() >= UPDATE_ITEMS_MAX;
        if is_full && self.items() > 0 {
            Box::pin(self.flush(seq - 1)).await?;
        }
        self.block.push_timed(RecordFlags::PUBLISHED, &record);
        self.seqs.push(seq);
        Ok(())
    }

    /// A standby takes an id only with the update that passes its sequence.
    async fn add_ids_below(&mut self, seq: u64) -> Result<(), Error> {
        loop {
            let Some(id) = self.later_ids.0.front().copied() else {
                let Some((part, rest)) = self.later_ids.1.split_first() else { return Ok(()) };
                self.later_ids = (self.run.repository.get::<List>(part).await?.removed_ids.into(), rest);
                continue;
            };
            if id.seq >= seq {
                return Ok(());
            }
            self.later_ids.0.pop_front();
            // The messages of a batch or a mirror can give several ids one sequence.
            if id.seq > self.state.last_seq && self.ids.last().is_none_or(|last| last.seq < id.seq) {
                self.ids.push(id);
                if self.items() >= UPDATE_ITEMS_MAX {
                    self.flush(id.seq).await?;
                }
            }
        }
    }

    const fn items(&self) -> usize {
        self.seqs.len() + self.ids.len()
    }

    /// Sends what was added, as everything up to a sequence.
    pub(super) async fn flush(&mut self, through: u64) -> Result<(), Error> {
        if through <= self.state.last_seq {
            return Ok(());
        }
        let capacity = self.block.bytes();
        let (block, seqs) = (
            std::mem::replace(&mut self.block, BlockBuilder::timed(capacity)),
            std::mem::take(&mut self.seqs),
        );
        let block =
            if seqs.is_empty() { Bytes::new() } else { block.finish(Timestamp(0)).as_bytes().clone() };
        let (messages, from) = (seqs.len() as u64, self.state.last_seq + 1);
        debug_assert!(
            seqs.is_sorted_by(|a, b| a < b) && seqs.iter().all(|seq| (from..=through).contains(seq)),
            "an update has each message once, in order and within its range"
        );
        let answer = FetchAnswer { from, through, seqs, block, ..FetchAnswer::default() };
        let update = Update { answer, removed_ids: std::mem::take(&mut self.ids), ..Update::default() };
        self.send(&update).await?;
        self.run.progress.advance(messages);
        if self.state.last_seq != through {
            return Err(Error::Refused("another restore is writing to it".to_owned()));
        }
        Ok(())
    }

    /// An update that is sent twice changes nothing the second time.
    async fn send(&mut self, update: &Update) -> Result<(), Error> {
        let (api, encoded) = (self.api, Bytes::from(update.encode_to_vec()));
        let (mut retries, mut uploaded) = (api.retries(), (0, Instant::now()));
        loop {
            match self.send_parts(&encoded).await {
                Err(error) if error.has_code(&NO_SPACE) => {
                    self.wait_for_uploader(error, &mut uploaded).await?
                }
                Err(error) => retries.pause(error).await?,
                Ok(state) => {
                    self.state = state;
                    return Ok(());
                }
            }
        }
    }

    async fn send_parts(&self, update: &Bytes) -> Result<ImportResponse, Error> {
        let part_bytes = self.run.payload_max.saturating_sub(PART_OVERHEAD_BYTES).max(1);
        let mut response = self.state;
        for offset in (0..update.len()).step_by(part_bytes) {
            let data = update.slice(offset..update.len().min(offset + part_bytes));
            let part = ImportPart { offset: offset as u64, total_bytes: update.len() as u64, data };
            let mut call = call::site_import(self.name, part.encode_to_vec());
            let body = std::mem::take(&mut call.body);
            response = call.decode(&self.api.request(&call.target, body).await?)?;
        }
        Ok(response)
    }

    /// A tiered stream may be larger than the servers' disks. Gives `error` back unless the tier is making room. `uploaded`
    /// is the last tiered sequence, and when it last changed.
    async fn wait_for_uploader(&self, error: Error, uploaded: &mut (u64, Instant)) -> Result<(), Error> {
        if LocalRetention::of(&self.saved.config).is_none() {
            return Err(error);
        }
        tokio::time::sleep(UPLOADER_POLL_INTERVAL).await;
        let tier = self.api.call(call::stream_info(self.name)).await?.tier.unwrap_or_default();
        if tier.last_seq.0 > uploaded.0 {
            *uploaded = (tier.last_seq.0, Instant::now());
        }
        if uploaded.1.elapsed() < self.api.wait {
            return Ok(());
        }
        let cause = if tier.error.is_empty() { "its local retention does not fit" } else { &tier.error };
        Err(Error::Refused(format!("{error}, and the tier makes no room: {cause}")))
    }
}

/// Whether a consumer publishes nothing unless a client pulls from it, and no dead letters.
fn is_passive(consumer: &ConsumerState) -> bool {
    let document: Value = serde_json::from_slice(&consumer.document).unwrap_or_default();
    let config = &document["config"];
    config["deliver_subject"].is_null() && config["metadata"]["levee.dead_letter"].is_null()
}
