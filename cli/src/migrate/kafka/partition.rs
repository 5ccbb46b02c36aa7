//! The copy of one partition.

use std::rc::Rc;

use anyhow::{Context as _, ensure};
use levee_protocol::api::site::{IMPORT_SITE, ImportResponse, PromoteRequest, Replication};
use levee_protocol::api::{StreamConfig, call};
use levee_protocol::feed::{Changes, Lineage, OriginState, Removals};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::Compaction;
use tokio::time::Instant;

use super::survey::Seen;
use super::verify::{Verified, Verifier};
use super::{KafkaSides, commits, now};
use crate::migrate::plan::{self, Existing};
use crate::migrate::report::{Counts, StreamReport, StreamState};
use crate::migrate::side::Transient;
use crate::migrate::source::{Activity, Depth, Reached, Transfer};
use crate::migrate::standby::Standby;
use crate::progress::Progress;

pub(super) struct PartitionCopy<'a> {
    sides: &'a KafkaSides,
    name: String,
    reached: Reached,
    seen: Option<(Rc<Seen>, Activity)>,
    /// `None` until the target was examined, and again after an error.
    feed: Option<Feed<'a>>,
    has_standby: bool,
    verifier: Verifier<'a>,
    /// The copy has all that Kafka had at this time.
    copied_at: Instant,
    /// Kafka may have removed a tombstone that the copy never got, whose key is already verified.
    may_lack_tombstones: bool,
    /// After the cut-over, `last_seq` stays where that was.
    target: Counts,
}

struct Feed<'a> {
    standby: Standby<'a>,
    /// What the standby was told.
    config: Option<StreamConfig>,
    /// Stored times must ascend.
    last_time: Timestamp,
}

impl Feed<'_> {
    async fn configure(&mut self, seen: &Seen, config: StreamConfig) -> anyhow::Result<()> {
        if self.config.as_ref() != Some(&config) {
            let origin = OriginState::new(self.standby.lineage.clone(), &config);
            self.standby.change(&seen.info, Changes { origin: Some(origin), ..Changes::default() }).await?;
            self.config = Some(config);
        }
        Ok(())
    }
}

/// Until the cut-over, Kafka decides what has expired.
fn without_expiry(seen: &Seen) -> StreamConfig {
    StreamConfig { max_age: Nanos::ZERO, ..seen.info.config.clone() }
}

impl<'a> PartitionCopy<'a> {
    pub(super) fn new(sides: &'a KafkaSides, name: &str) -> Self {
        Self {
            sides,
            name: name.to_owned(),
            reached: Reached::Behind,
            seen: None,
            feed: None,
            has_standby: false,
            verifier: Verifier::new(sides, name),
            copied_at: Instant::now(),
            may_lack_tombstones: false,
            target: Counts::default(),
        }
    }

    /// Finds or creates the standby. `None` if it is promoted.
    async fn attach(&mut self, seen: &Seen) -> anyhow::Result<Option<Feed<'a>>> {
        let KafkaSides { target, options, .. } = self.sides;
        let known = match Existing::find(target, &self.name, &seen.lineage).await? {
            Existing::Promoted(found) => {
                self.record_promotion(&found);
                return Ok(None);
            }
            Existing::Standby(found) => found.lineage,
            Existing::Nothing => {
                self.close().await;
                self.verifier.done = Verified::default();
                plan::check_promotion(target, options, &seen.info.config).await?;
                target
                    .call(call::stream_create(&plan::target_config(options, &without_expiry(seen))))
                    .await?;
                None
            }
        };
        let info = target.stream_info(&self.name).await?;
        let info = info.ok_or_else(|| Transient("the copy was deleted on the target".to_owned()))?;
        let lineage = known.unwrap_or_else(|| Lineage { born: info.created.0, ..seen.lineage.clone() });
        let held = info.state;
        let state = ImportResponse {
            first_seq: held.first_seq.0,
            last_seq: held.last_seq.0,
            messages: held.messages,
        };
        self.has_standby = true;
        Ok(Some(Feed {
            standby: Standby::new(target, &self.name, lineage, state),
            config: None,
            last_time: held.last_ts,
        }))
    }

    async fn copy(&mut self, feed: &mut Feed<'_>, seen: &Seen, progress: &Progress) -> anyhow::Result<()> {
        feed.configure(seen, without_expiry(seen)).await?;
        let (standby, offsets) = (&mut feed.standby, &seen.offsets);
        let before = standby.state;
        if before.last_seq > offsets.end {
            // Kafka will give these offsets to other records.
            self.verifier.done = Verified::default();
            anyhow::bail!(
                "the copy ends at offset {} and the source at {}, so the source has lost records; delete the copy with \
                 `nats stream rm {}` on the target to start over",
                before.last_seq,
                offsets.end,
                self.name
            );
        }
        if before.messages > 0 && before.first_seq <= offsets.start {
            let removals = Removals { below: offsets.start.min(before.last_seq) + 1, ..Removals::default() };
            standby.change(&seen.info, Changes { removals: Some(removals), ..Changes::default() }).await?;
        }
        if before.last_seq >= offsets.stable {
            return Ok(());
        }
        let tombstone_life =
            Compaction::of(&seen.info.config)?.map(|policy| policy.tombstone_retention.to_std());
        let mut batches = self.sides.source.read(seen, before.last_seq);
        while let Some(mut batch) = batches.recv().await.transpose()? {
            let count = batch.messages.len() as u64;
            self.may_lack_tombstones |= self.verifier.done.records > 0
                && standby.state.last_seq + count < batch.through
                && tombstone_life.is_some_and(|life| self.copied_at.elapsed() >= life);
            // Retention counts from the stored time. By its own time, a record that Kafka still has could expire at once.
            feed.last_time = feed.last_time.max(now());
            batch.messages.iter_mut().for_each(|message| message.timestamp = feed.last_time);
            standby.append(&seen.info, batch).await?;
            progress.advance(count);
        }
        Ok(())
    }

    async fn advance(
        &mut self,
        feed: &mut Feed<'_>,
        seen: &Seen,
        depth: Depth,
        progress: &Progress,
    ) -> anyhow::Result<Reached> {
        let stable = seen.offsets.stable;
        self.copy(feed, seen, progress).await?;
        if feed.standby.state.last_seq < stable {
            return Ok(Reached::Behind);
        }
        self.copied_at = seen.at;
        if depth == Depth::Final && std::mem::take(&mut self.may_lack_tombstones) {
            self.verifier.done = Verified::default();
        }
        if depth > Depth::Copy && self.verifier.done.through < stable {
            self.verifier.advance(seen, &mut feed.standby, progress).await?;
        }
        if depth == Depth::Copy || self.verifier.done.through < stable {
            return Ok(Reached::Copied);
        }
        if depth == Depth::Final {
            let KafkaSides { target, options, .. } = self.sides;
            let copied = plan::replication(target, &self.name).await?.map(|found| found.last_seq);
            ensure!(copied == Some(stable), Transient("the copy has changed on the target".to_owned()));
            ensure!(stable == seen.offsets.end, Transient("a transaction is open".to_owned()));
            plan::check_promotion(target, options, &seen.info.config).await?;
            commits::prepare(self.sides, seen).await?;
        }
        Ok(Reached::Verified)
    }

    fn record_promotion(&mut self, found: &Replication) {
        (self.target.messages, self.target.last_seq) = (found.messages, plan::promoted_at(found));
        self.reached = Reached::Promoted;
    }
}

impl Transfer for PartitionCopy<'_> {
    fn name(&self) -> &str {
        &self.name
    }

    fn reached(&self) -> Reached {
        self.reached
    }

    fn activity(&self) -> Option<&Activity> {
        self.seen.as_ref().map(|(_, activity)| activity)
    }

    async fn turn(&mut self, depth: Depth, progress: &Progress) -> anyhow::Result<()> {
        if self.reached == Reached::Promoted {
            return Ok(());
        }
        self.reached = Reached::Behind;
        self.observe().await?;
        let Some((seen, _)) = self.seen.clone() else {
            // Kafka may have lost it, or only hide it from this user.
            let has_copy = plan::replication(&self.sides.target, &self.name).await?.is_some();
            ensure!(
                !has_copy,
                "its topic is deleted or repartitioned on the source; delete the copy with `nats stream rm {}` on the target",
                self.name
            );
            self.reached = Reached::Deleted;
            return Ok(());
        };
        let feed =
            match self.feed.take().filter(|feed| feed.standby.lineage.identity == seen.lineage.identity) {
                Some(feed) => Some(feed),
                None => self.attach(&seen).await?,
            };
        let Some(mut feed) = feed else { return Ok(()) };
        let reached = self.advance(&mut feed, &seen, depth, progress).await;
        (self.target.messages, self.target.last_seq) =
            (feed.standby.state.messages, feed.standby.state.last_seq);
        self.verifier.target.close_if_idle().await;
        (self.reached, self.feed) = (reached?, Some(feed));
        Ok(())
    }

    async fn observe(&mut self) -> anyhow::Result<()> {
        let now = self.sides.partitions.borrow().get(&self.name).cloned();
        self.seen = now.map(|now| {
            let activity = match &self.seen {
                Some((before, activity)) => activity.next(now.at, now.change_since(before)),
                None => Activity::new(now.at),
            };
            (now, activity)
        });
        Ok(())
    }

    async fn promote(&mut self) -> anyhow::Result<()> {
        let (seen, _) = self.seen.clone().context("the source no longer has it")?;
        // An earlier attempt may have succeeded without a response.
        let Some(mut feed) = self.attach(&seen).await? else { return Ok(()) };
        let ImportResponse { first_seq, last_seq, messages } = feed.standby.state;
        ensure!(last_seq == seen.offsets.end, "the copy has changed on the target");
        commits::store(self.sides, &seen, if messages == 0 { last_seq } else { first_seq - 1 }).await?;
        self.target.consumers = seen.offsets.commits.len();
        feed.configure(&seen, seen.info.config.clone()).await?;
        let request = PromoteRequest { from: IMPORT_SITE.to_owned(), planned: false };
        let promoted = self.sides.target.call(call::site_promote(&self.name, &request)).await?;
        self.record_promotion(&promoted.replication);
        Ok(())
    }

    async fn close(&mut self) {
        self.verifier.target.close().await;
    }

    fn take_fallback(&mut self) -> Option<String> {
        self.verifier.target.take_fallback()
    }

    fn is_copied_by_this_run(&self) -> bool {
        self.has_standby
    }

    fn lag(&self) -> u64 {
        let Some((seen, _)) = &self.seen else { return 0 };
        seen.offsets.end.saturating_sub(self.target.last_seq.max(seen.offsets.start))
    }

    fn report(&self) -> StreamReport {
        let mut row = self.seen.as_ref().map(|(seen, _)| seen.row()).unwrap_or_default();
        // Kafka counts only offsets, so its gaps are known once they are copied.
        row.source.messages = row.source.messages.min(self.target.messages + self.lag());
        let Verified { records: verified, checksum, bytes, .. } = self.verifier.done;
        let checksum = (verified > 0).then(|| format!("{checksum:032x}"));
        let state = StreamState::of(self.reached, self.has_standby);
        StreamReport { name: self.name.clone(), state, target: self.target, bytes, verified, checksum, ..row }
    }

    fn warnings(&self) -> Vec<String> {
        let Some((seen, _)) = &self.seen else { return Vec::new() };
        let active = seen.offsets.commits.iter().filter(|(_, commit)| commit.is_active);
        let active = active.map(|(group, _)| format!("group {group:?} still has members on the source"));
        active.chain(seen.warnings(self.sides.target.client.nats().max_payload())).collect()
    }
}
