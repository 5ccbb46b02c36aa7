//! The copy of one stream. Each turn reads the source's state and brings the standby up to it.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use levee_protocol::api::site::{IMPORT_SITE, ImportResponse, PromoteRequest, Replication};
use levee_protocol::api::{ConsumerInfo, StreamConfig, StreamInfo, call};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feed::{Changes, ConsumerNames, ConsumerState, OriginState, Removals};
use tokio::time::Instant;

use super::Sides;
use super::consumers::Consumers;
use super::observation::Observation;
use super::plan::{self, Existing};
use super::reader::Reader;
use super::removals::RemovalSync;
use super::report::{Counts, StreamReport, StreamState};
use super::side::Transient;
use super::source::{Activity, Depth, Reached, Source, TURN, Transfer};
use super::sources;
use super::standby::Standby;
use super::verify::Verifier;
use crate::progress::{Progress, Unit};

const CONSUMERS_PER_UPDATE: usize = 64;

pub(super) struct StreamCopy<'a> {
    sides: &'a Sides,
    name: String,
    reached: Reached,
    /// The source as of the last turn.
    seen: Option<Observation>,
    /// See [`Transfer::repeats`].
    repeats: Vec<String>,
    /// `None` until the target was examined, and again after an error.
    feed: Option<Feed<'a>>,
    reader: Reader<'a>,
    verifier: Verifier<'a>,
    /// The identity of the stream that this run has copied into the standby.
    copied_identity: Option<String>,
    /// The server and client id of the connection over which the source's stream was last seen.
    source_connection: (String, u64),
    target: Counts,
    /// The source's last sequence at the cut-over.
    promoted_at: u64,
}

/// A standby, and what it was told.
struct Feed<'a> {
    standby: Standby<'a>,
    config: Option<StreamConfig>,
    consumers: Option<BTreeMap<String, ArchivedConsumer>>,
    removals: RemovalSync,
}

impl<'a> StreamCopy<'a> {
    fn new(sides: &'a Sides, name: &str) -> Self {
        Self {
            sides,
            name: name.to_owned(),
            reached: Reached::Behind,
            seen: None,
            repeats: Vec::new(),
            feed: None,
            reader: Reader::new(&sides.source, name),
            verifier: Verifier::new(sides, name),
            copied_identity: None,
            source_connection: (String::new(), 0),
            target: Counts::default(),
            promoted_at: 0,
        }
    }

    fn readers(&mut self) -> impl Iterator<Item = &mut Reader<'a>> {
        std::iter::once(&mut self.reader).chain(self.verifier.readers())
    }

    async fn try_turn(&mut self, depth: Depth, progress: &Progress) -> anyhow::Result<Reached> {
        self.observe().await?;
        let identity = self.seen.as_ref().map(|seen| plan::lineage(&seen.info).identity);
        let server = self.sides.source.client.nats().server_info();
        let connection = (server.server_id, server.client_id);
        if self.copied_identity.is_some() && self.copied_identity != identity {
            // A source that has restarted without its data must not take the only remaining copy with it.
            if connection == self.source_connection {
                self.delete_copy().await?;
                progress
                    .note(&format!("{} was deleted on the source, so its copy is deleted too.", self.name));
            } else {
                self.start_over().await;
                progress.note(&format!(
                    "{} is gone from the source after a reconnect. Its copy is left as it is.",
                    self.name
                ));
            }
        }
        self.source_connection = connection;
        let Some(Observation { info, consumers, .. }) = self.seen.clone() else {
            return Ok(Reached::Deleted);
        };
        let feed = match self.feed.take() {
            Some(feed) => Some(feed),
            None => self.attach(&info).await?,
        };
        let Some(mut feed) = feed else { return Ok(Reached::Promoted) };

        self.send_config(&mut feed, &info).await?;
        let copied = self.copy_messages(&mut feed, &info, progress).await;
        self.record_target(&feed);
        let reached = if copied? {
            let is_due = feed.standby.state.messages > info.state.messages && feed.removals.is_due();
            if is_due || (depth == Depth::Final && feed.standby.state.messages != info.state.messages) {
                feed.removals.run(&self.sides.source, &info, &mut feed.standby).await?;
            }
            self.send_consumers(&mut feed, &info, &consumers.map_err(Transient)?, depth).await?;
            self.record_target(&feed);
            self.verify(&mut feed, &info, depth, progress).await?
        } else {
            Reached::Behind
        };
        self.feed = Some(feed);
        Ok(reached)
    }

    fn record_target(&mut self, feed: &Feed<'_>) {
        (self.target.messages, self.target.last_seq) =
            (feed.standby.state.messages, feed.standby.state.last_seq);
    }

    /// Finds or creates the standby. `None` if an earlier run has promoted it.
    async fn attach(&mut self, info: &StreamInfo) -> anyhow::Result<Option<Feed<'a>>> {
        let Sides { target, .. } = self.sides;
        let state = match Existing::find(target, &self.name, &plan::lineage(info)).await? {
            Existing::Promoted(found) => {
                self.record_promotion(&found);
                return Ok(None);
            }
            Existing::Standby(found) => {
                ImportResponse { first_seq: 0, last_seq: found.last_seq, messages: found.messages }
            }
            Existing::Nothing => {
                self.start_over().await;
                plan::check_promotion(&self.sides.target, &self.sides.options, &info.config).await?;
                target
                    .call(call::stream_create(&plan::target_config(&self.sides.options, &info.config)))
                    .await?;
                ImportResponse::default()
            }
        };
        let standby = Standby::new(target, &self.name, plan::lineage(info), state);
        self.copied_identity = Some(standby.lineage.identity.clone());
        Ok(Some(Feed { standby, config: None, consumers: None, removals: RemovalSync::new() }))
    }

    async fn start_over(&mut self) {
        self.close().await;
        self.verifier = Verifier::new(self.sides, &self.name);
        (self.feed, self.copied_identity, self.target) = (None, None, Counts::default());
    }

    async fn delete_copy(&mut self) -> anyhow::Result<()> {
        let is_own_copy = |found: &Replication| {
            let identity = found.lineage.as_ref().map(|lineage| &lineage.identity);
            found.site == IMPORT_SITE
                && identity.is_none_or(|identity| Some(identity) == self.copied_identity.as_ref())
        };
        if plan::replication(&self.sides.target, &self.name).await?.is_some_and(|found| is_own_copy(&found)) {
            self.sides.target.call(call::stream_delete(&self.name)).await?;
        }
        self.start_over().await;
        Ok(())
    }

    async fn send_config(&self, feed: &mut Feed<'_>, info: &StreamInfo) -> anyhow::Result<()> {
        if feed.config.as_ref() == Some(&info.config) {
            return Ok(());
        }
        let origin = OriginState::new(feed.standby.lineage.clone(), &info.config);
        feed.standby.change(info, Changes { origin: Some(origin), ..Changes::default() }).await?;
        feed.config = Some(info.config.clone());
        Ok(())
    }

    async fn target_info(&self) -> anyhow::Result<StreamInfo> {
        let info = self.sides.target.stream_info(&self.name).await?;
        Ok(info.ok_or_else(|| Transient("the copy was deleted on the target".to_owned()))?)
    }

    /// Returns whether the standby has reached the last readable sequence in `info`.
    async fn copy_messages(
        &mut self,
        feed: &mut Feed<'_>,
        info: &StreamInfo,
        progress: &Progress,
    ) -> anyhow::Result<bool> {
        let standby = &mut feed.standby;
        let (first, last) = (info.state.first_seq.0, info.state.last_seq.0);
        ensure!(
            standby.state.last_seq <= last,
            "the copy ends at sequence {} and the source at {last}, so the source has lost messages; delete the copy with \
             `nats stream rm {}` on the target to start over",
            standby.state.last_seq,
            self.name
        );
        if standby.state.messages > 0 && standby.state.first_seq < first {
            let removals = Removals { below: first, ..Removals::default() };
            standby.change(info, Changes { removals: Some(removals), ..Changes::default() }).await?;
        }
        let (last, deadline) = (readable_seq(info), Instant::now() + TURN);
        let mut next = None;
        while standby.state.last_seq < last {
            let batch = match next.take() {
                Some(batch) => batch,
                None if Instant::now() >= deadline => return Ok(false),
                None => self.reader.read(info, standby.state.last_seq + 1..=last).await?,
            };
            let bytes = batch
                .messages
                .iter()
                .map(|message| message.borrowed().stored_bytes(info.config.storage))
                .sum();
            let through = batch.through;
            // The next batch is read while the target commits this one.
            let read_ahead = async {
                if through < last && Instant::now() < deadline {
                    return self.reader.read(info, through + 1..=last).await.map(Some);
                }
                Ok(None)
            };
            let (appended, read) = tokio::join!(standby.append(info, batch), read_ahead);
            appended?;
            progress.advance(bytes);
            next = read?;
        }
        Ok(true)
    }

    async fn send_consumers(
        &mut self,
        feed: &mut Feed<'_>,
        info: &StreamInfo,
        listed: &[ConsumerInfo],
        depth: Depth,
    ) -> anyhow::Result<()> {
        let Consumers { documents, repeats } = match depth {
            Depth::Copy | Depth::Verify => Consumers::provisional(&self.sides.source, info, listed).await?,
            Depth::Final => Consumers::at_cutover(&self.sides.source, info, listed).await?,
        };
        self.repeats = repeats;
        // Deletions go first: on a work queue, a new consumer may have the filter of a deleted one.
        let sent = feed.consumers.take();
        if sent.as_ref().is_none_or(|sent| sent.keys().any(|name| !documents.contains_key(name))) {
            let names = ConsumerNames { names: documents.keys().cloned().collect() };
            feed.standby.change(info, Changes { consumer_names: Some(names), ..Changes::default() }).await?;
        }
        let changed = documents
            .iter()
            .filter(|(name, document)| sent.as_ref().and_then(|sent| sent.get(*name)) != Some(document));
        let changed: Vec<ConsumerState> =
            changed.map(|(name, document)| ConsumerState::new(name, document)).collect();
        for consumers in changed.chunks(CONSUMERS_PER_UPDATE) {
            feed.standby
                .change(info, Changes { consumers: consumers.to_vec(), ..Changes::default() })
                .await?;
        }
        self.target.consumers = documents.len();
        feed.consumers = Some(documents);
        Ok(())
    }

    async fn verify(
        &mut self,
        feed: &mut Feed<'_>,
        info: &StreamInfo,
        depth: Depth,
        progress: &Progress,
    ) -> anyhow::Result<Reached> {
        let last = readable_seq(info);
        if depth >= Depth::Verify && self.verifier.through < last {
            let target = self.target_info().await?;
            self.verifier.advance(info, &target, Instant::now() + TURN, progress).await?;
        }
        if depth == Depth::Copy || self.verifier.through < last {
            return Ok(Reached::Copied);
        }
        if depth == Depth::Final {
            self.prepare_promotion(feed, info).await?;
        }
        Ok(Reached::Verified)
    }

    async fn prepare_promotion(&mut self, feed: &mut Feed<'_>, info: &StreamInfo) -> anyhow::Result<()> {
        ensure!(info.stable_seq.is_none(), Transient("a transaction is open".to_owned()));
        plan::check_promotion(&self.sides.target, &self.sides.options, &info.config).await?;
        let sources = sources::positions(&self.sides.source, info).await?;
        if !sources.is_empty() {
            feed.standby.change(info, Changes { sources, ..Changes::default() }).await?;
        }
        let found = plan::replication(&self.sides.target, &self.name)
            .await?
            .context("the copy was deleted on the target")?;
        let (state, config) = (&info.state, &info.config);
        // The removals that were followed can be newer than `info`.
        let has_expired_more =
            found.messages < state.messages && (!config.max_age.is_zero() || config.allow_msg_ttl);
        if found.last_seq != state.last_seq.0 || (found.messages != state.messages && !has_expired_more) {
            bail!(Transient(format!(
                "verification failed: the source has {} messages up to sequence {}, and the target {} up to {}",
                state.messages, state.last_seq.0, found.messages, found.last_seq
            )));
        }
        ensure!(
            found.consumers == self.target.consumers,
            "verification failed: the source has {} durable consumers, and the target {}",
            self.target.consumers,
            found.consumers
        );
        self.target.messages = found.messages;
        Ok(())
    }

    fn record_promotion(&mut self, found: &Replication) {
        self.promoted_at = plan::promoted_at(found);
        self.target =
            Counts { messages: found.messages, last_seq: found.last_seq, consumers: found.consumers };
    }
}

/// Reads find nothing behind an open transaction, which must not be taken for a gap.
pub(super) fn readable_seq(info: &StreamInfo) -> u64 {
    info.stable_seq.unwrap_or(info.state.last_seq).0
}

impl Source for Sides {
    const UNIT: Unit = Unit::Bytes;

    type Transfer<'a> = StreamCopy<'a>;

    async fn survey(&self) -> anyhow::Result<Vec<String>> {
        let names = self.source.stream_names(None).await?;
        Ok(names.into_iter().filter(|name| self.options.selects(name)).collect())
    }

    fn transfer(&self, stream: &str) -> StreamCopy<'_> {
        StreamCopy::new(self, stream)
    }
}

impl Transfer for StreamCopy<'_> {
    fn name(&self) -> &str {
        &self.name
    }

    fn reached(&self) -> Reached {
        self.reached
    }

    fn activity(&self) -> Option<&Activity> {
        self.seen.as_ref().map(|seen| &seen.activity)
    }

    async fn turn(&mut self, depth: Depth, progress: &Progress) -> anyhow::Result<()> {
        if self.reached == Reached::Promoted {
            return Ok(());
        }
        self.reached = Reached::Behind;
        let result = self.try_turn(depth, progress).await;
        if result.is_err() {
            // The outcome of an update may be unknown, so the next turn asks the target where it is.
            self.feed = None;
        }
        for reader in self.readers() {
            reader.close_if_idle().await;
        }
        self.reached = result?;
        Ok(())
    }

    async fn observe(&mut self) -> anyhow::Result<()> {
        self.seen = Observation::take(&self.sides.source, &self.name, self.seen.as_ref()).await?;
        Ok(())
    }

    async fn promote(&mut self) -> anyhow::Result<()> {
        let target = &self.sides.target;
        let request = PromoteRequest { from: IMPORT_SITE.to_owned(), planned: false };
        let promoted = target.call(call::site_promote(&self.name, &request)).await?;
        let sent =
            self.feed.as_ref().and_then(|feed| feed.consumers.as_ref()).filter(|sent| !sent.is_empty());
        if let Some(sent) = sent {
            let listed = target.consumers(&self.name).await?;
            for (name, document) in sent {
                let found = listed.iter().find(|consumer| consumer.name == *name);
                ensure!(
                    found.is_some_and(
                        |found| found.delivered.stream_seq >= document.state.ack_floor.stream_seq
                    ),
                    "it is cut over, but consumer {name} is missing or behind on the target"
                );
            }
        }
        self.record_promotion(&promoted.replication);
        self.reached = Reached::Promoted;
        Ok(())
    }

    async fn close(&mut self) {
        for reader in self.readers() {
            reader.close().await;
        }
    }

    fn take_fallback(&mut self) -> Option<String> {
        self.readers().find_map(Reader::take_fallback)
    }

    fn is_copied_by_this_run(&self) -> bool {
        self.copied_identity.is_some()
    }

    fn lag(&self) -> u64 {
        let copied = if self.reached == Reached::Promoted { self.promoted_at } else { self.target.last_seq };
        self.seen.as_ref().map_or(0, |seen| seen.info.state.last_seq.0.saturating_sub(copied))
    }

    fn report(&self) -> StreamReport {
        let base = match &self.seen {
            Some(seen) => StreamReport::of(&seen.info, seen.durable_consumers().count()),
            None => StreamReport { name: self.name.clone(), ..StreamReport::default() },
        };
        let state = StreamState::of(self.reached, self.is_copied_by_this_run());
        let Verifier { messages: verified, checksum, .. } = self.verifier;
        let checksum = (verified > 0).then(|| format!("{checksum:032x}"));
        StreamReport { state, target: self.target, verified, checksum, ..base }
    }

    fn warnings(&self) -> Vec<String> {
        let consumers = self.seen.iter().flat_map(Observation::durable_consumers);
        let in_use = consumers.filter(|consumer| consumer.push_bound || consumer.num_waiting > 0);
        let in_use = in_use.map(|consumer| {
            format!("{}: consumer {} still has a client on the source", self.name, consumer.name)
        });
        self.repeats.iter().cloned().chain(in_use).collect()
    }

    fn repeats(&self) -> &[String] {
        &self.repeats
    }

    fn origins(&self) -> Vec<&str> {
        self.seen.iter().flat_map(|seen| seen.info.config.near_origins(&self.sides.domain)).collect()
    }
}
