//! A store that the fourth release (commit 45c4bc61) wrote before it was killed, and its incremental backups. The store has the
//! contents of the [third](super::third) at feature level 4. It adds committed, aborted and open Kafka transactions with
//! offsets, a compressed group, a partitioned stream that has grown and has a source, a partitioned standby that was switched
//! over and back, spanning consumers, a stream that a restore has replaced, subject spans, and a ledger with progress rows.
//! `fourth.py` wrote both and recorded the responses.

use anyhow::{Context as _, Result, ensure};
use levee_tests::ports::Port;
use levee_tests::release::Release;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{tools, upgrade};
use time::{Duration, OffsetDateTime};
use tokio::process::Command;

use super::second::OldStore;
use super::store_format;
use super::third::{
    add_kafka_port, call_hook, lose_store, reach_last_filter, read_everything, replay_kafka, restore,
};

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recovery/old_store/fourth.tar.gz");
const ANSWERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recovery/old_store/fourth.json");

#[tokio::test]
async fn a_store_of_the_fourth_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_fourth_release_opens_whole";
    let Some(mut aged) = Aged::unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.start().await?;
    read_everything(&aged.old, &aged.kafka).await?;
    // Repeat, from the checkpoints that this build wrote over the old ones.
    aged.old.sites.west.cluster.stop(0).await?;
    aged.start().await?;
    aged.read_and_continue().await?;

    assert_eq!(upgrade::status(&aged.old.operator_url()).await?["level"], 4);
    let format = store_format(&aged.old.sites.west.cluster)?;
    assert_eq!(format, "levee store format 5\n", "the fourth release must still be able to open it");
    Ok(())
}

#[tokio::test]
async fn a_store_of_the_fourth_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_fourth_release_is_whole_after";
    let Some(mut aged) = Aged::unpack(test, Duration::ZERO).await? else { return Ok(()) };
    aged.start().await?;

    upgrade::finalize(&aged.old.operator_url(), Release::FOURTH).await?;
    aged.old.sites.west.kill()?;
    aged.start().await?;

    aged.read_and_continue().await
}

#[tokio::test]
async fn open_transactions_of_the_fourth_release_time_out() -> Result<()> {
    let test = "open_transactions_of_the_fourth_release_time_out";
    let Some(mut aged) = Aged::unpack(test, Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    aged.kafka_shows("kafka_aborted").await
}

#[tokio::test]
async fn a_backup_of_the_fourth_release_is_restored_without_its_open_transactions() -> Result<()> {
    let test = "a_backup_of_the_fourth_release_is_restored";
    let Some(mut aged) = Aged::unpack(test, Duration::ZERO).await? else { return Ok(()) };
    lose_store(&aged.old)?;
    aged.start().await?;

    let report = restore(&aged.old, &["--promote", "--yes"]).await?;

    ensure!(report.contains(r#""open 0", "open 1""#), "{report}");
    aged.old.replay("restored").await?;
    aged.kafka_shows("kafka_restored").await
}

/// The store, for a server whose clock gives it a fixed age. By the real clock, its transactions have long timed out.
struct Aged {
    old: OldStore,
    kafka: Port,
    /// The path of the library that sets the clock.
    clock: String,
}

impl Aged {
    /// `None` if the server under test is not Levee.
    async fn unpack(test: &str, age: Duration) -> Result<Option<Self>> {
        let (archive, answers) = (std::fs::read(ARCHIVE)?, std::fs::read_to_string(ANSWERS)?);
        let Some(mut old) = OldStore::unpack(test, &archive, &answers).await? else { return Ok(None) };
        let kafka = add_kafka_port(&mut old)?;
        old.sites.west.cluster.reword(0, &[(r#"["BANK"]"#, "[BANK, SHOP]")])?;

        let written_at = old.answers["written_at"].as_i64().context("no time")?;
        let ahead_s = written_at + age.whole_seconds() - OffsetDateTime::now_utc().unix_timestamp();
        let clock = old.sites.west.cluster.dir().join("clock_ahead.so").display().to_string();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/support/clock_ahead.c");
        let flags = ["-shared", "-fPIC", &format!("-DAHEAD_S={ahead_s}"), "-o", &clock, source];
        tools::output(Command::new("cc").args(flags)).await?;
        Ok(Some(Self { old, kafka, clock }))
    }

    async fn start(&mut self) -> Result<()> {
        let cluster = &mut self.old.sites.west.cluster;
        cluster.start_with(0, &[("LD_PRELOAD", &self.clock)])?;
        cluster.answers(0).await
    }

    /// Of the open transactions, one is extended and committed, and the other aborted.
    async fn read_and_continue(&self) -> Result<()> {
        let Self { old, kafka, .. } = self;
        read_everything(old, kafka).await?;
        replay_kafka(old, kafka, "kafka_writes").await?;
        self.kafka_shows("kafka_ended").await?;
        old.continue_work().await?;
        call_hook(old).await?;
        reach_last_filter(old).await?;
        old.sites
            .west
            .levee(&["site", "promote", "--from", "east", "--stream", "trips", "--yes"])
            .await?
            .success()?;
        old.replay("continued").await
    }

    async fn kafka_shows(&self, part: &str) -> Result<()> {
        wait_until(part, PATIENCE, async || replay_kafka(&self.old, &self.kafka, part).await.map(Some)).await
    }
}
