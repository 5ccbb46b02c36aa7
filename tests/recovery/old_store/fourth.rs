//! A store that the fourth release (commit 45c4bc61) wrote before it was killed, and its incremental backups. The store has the
//! contents of the [third](super::third) at feature level 4. It adds committed, aborted and open Kafka transactions with
//! offsets, a compressed group, a partitioned stream that has grown and has a source, a partitioned standby that was switched
//! over and back, spanning consumers, a stream that a restore has replaced, subject spans, and a ledger with progress rows.
//! `fourth.py` wrote both and recorded the responses.

use anyhow::{Result, ensure};
use levee_tests::ports::Port;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, tools};
use time::{Duration, OffsetDateTime};
use tokio::process::Command;

use super::second::OldStore;
use super::third::{
    add_kafka_port, call_hook, lose_store, reach_last_filter, read_everything, replay_kafka, restore,
};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recovery/old_store");

#[tokio::test]
async fn a_store_of_the_fourth_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_fourth_release_opens_whole";
    let Some(mut aged) = Aged::unpack(test, "fourth", Duration::ZERO).await? else { return Ok(()) };

    aged.read_and_restart().await?;
    aged.read_and_continue().await?;

    aged.old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_fourth_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_fourth_release_is_whole_after";
    let Some(mut aged) = Aged::unpack(test, "fourth", Duration::ZERO).await? else { return Ok(()) };

    aged.finalize_and_restart().await?;

    aged.read_and_continue().await
}

#[tokio::test]
async fn open_transactions_of_the_fourth_release_time_out() -> Result<()> {
    let test = "open_transactions_of_the_fourth_release_time_out";
    let Some(mut aged) = Aged::unpack(test, "fourth", Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    aged.kafka_shows("kafka_aborted").await
}

#[tokio::test]
async fn a_backup_of_the_fourth_release_is_restored_without_its_open_transactions() -> Result<()> {
    let test = "a_backup_of_the_fourth_release_is_restored";
    let Some(mut aged) = Aged::unpack(test, "fourth", Duration::ZERO).await? else { return Ok(()) };

    aged.restore_and_read().await
}

/// The store, for a server whose clock gives it a fixed age. By the real clock, its transactions have long timed out.
pub(super) struct Aged {
    pub(super) old: OldStore,
    kafka: Port,
    /// The path of the library that sets the clock.
    clock: String,
}

impl Aged {
    /// `None` if the server under test is not Levee.
    pub(super) async fn unpack(test: &str, store: &str, age: Duration) -> Result<Option<Self>> {
        let archive = std::fs::read(format!("{DIRECTORY}/{store}.tar.gz"))?;
        let answers = std::fs::read_to_string(format!("{DIRECTORY}/{store}.json"))?;
        let Some(mut old) = OldStore::unpack(test, &archive, &answers).await? else { return Ok(None) };
        let kafka = add_kafka_port(&mut old)?;
        old.sites.west.cluster.reword(0, &[(r#"["BANK"]"#, "[BANK, SHOP]")])?;

        // The stores without transactions have no time of their recording.
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let ahead_s = old.answers["written_at"].as_i64().unwrap_or(now) + age.whole_seconds() - now;
        let clock = old.sites.west.cluster.dir().join("clock_ahead.so").display().to_string();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/support/clock_ahead.c");
        let flags = ["-shared", "-fPIC", &format!("-DAHEAD_S={ahead_s}"), "-o", &clock, source];
        tools::output(Command::new("cc").args(flags)).await?;
        Ok(Some(Self { old, kafka, clock }))
    }

    pub(super) async fn start(&mut self) -> Result<()> {
        let cluster = &mut self.old.sites.west.cluster;
        cluster.start_with(0, &[("LD_PRELOAD", &self.clock)])?;
        cluster.answers(0).await
    }

    /// Later reads come from the checkpoints that this build wrote over the old ones.
    pub(super) async fn read_and_restart(&mut self) -> Result<()> {
        self.start().await?;
        read_everything(&self.old, &self.kafka).await?;
        self.old.sites.west.cluster.stop(0).await?;
        self.start().await
    }

    pub(super) async fn finalize_and_restart(&mut self) -> Result<()> {
        self.start().await?;
        self.old.finalize().await?;
        self.old.sites.west.kill()?;
        self.start().await
    }

    /// Restores the latest backup into an empty store, which aborts its open transactions.
    pub(super) async fn restore_and_read(&mut self) -> Result<()> {
        lose_store(&self.old)?;
        self.start().await?;
        let report = restore(&self.old, &["--promote", "--no-gap", "--yes"]).await?;
        ensure!(report.contains(r#""open 0", "open 1""#), "{report}");
        self.old.replay("restored").await?;
        self.kafka_shows("kafka_restored").await
    }

    /// Of the open transactions, one is extended and committed, and the other aborted.
    pub(super) async fn read_and_continue(&self) -> Result<()> {
        let Self { old, kafka, .. } = self;
        read_everything(old, kafka).await?;
        replay_kafka(old, kafka, "kafka_writes").await?;
        self.kafka_shows("kafka_ended").await?;
        old.continue_work().await?;
        call_hook(old).await?;
        reach_last_filter(old).await?;
        self.promote("trips").await?;
        old.replay("continued").await
    }

    pub(super) async fn promote(&self, stream: &str) -> Result<()> {
        let words = ["site", "promote", "--from", "east", "--stream", stream, "--no-gap", "--yes"];
        self.old.sites.west.levee(&words).await?.success().map(drop)
    }

    pub(super) async fn kafka_shows(&self, part: &str) -> Result<()> {
        wait_until(part, PATIENCE, async || replay_kafka(&self.old, &self.kafka, part).await.map(Some)).await
    }
}
