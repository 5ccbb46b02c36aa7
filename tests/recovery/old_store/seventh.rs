//! A store that the seventh release (commit 20e6dea8) wrote before it was killed, and its incremental backups. The store has the
//! contents of the [sixth](super::sixth) at feature level 7. It adds a stream that acknowledges before the sync, with one recorded
//! loss and the marker of another, a replaced object, delete markers beyond a limit, a log of removals, the gap of a restore, a
//! standby's consumer without a durable name, and a trigger with a file of keys. `seventh.py` wrote both and recorded the responses.

use anyhow::{Context as _, Result};
use levee_tests::release;
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::fourth::Aged;
use super::sixth;
use super::third::restore;

#[tokio::test]
async fn a_store_of_the_seventh_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_seventh_release_opens_whole";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.read_and_restart().await?;
    read_and_continue(&aged).await?;

    aged.old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_seventh_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_seventh_release_is_whole_after";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.finalize_and_restart().await?;

    read_and_continue(&aged).await
}

#[tokio::test]
async fn the_transactions_ttls_and_schedules_of_the_seventh_release_become_due() -> Result<()> {
    let test = "the_transactions_ttls_and_schedules_of_the_seventh_release";
    let Some(mut aged) = unpack(test, Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    sixth::all_becomes_due(&aged).await
}

#[tokio::test]
async fn a_backup_of_the_seventh_release_is_restored_with_its_gaps_and_objects() -> Result<()> {
    let test = "a_backup_of_the_seventh_release_is_restored";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.restore_and_read().await
}

async fn unpack(test: &str, age: Duration) -> Result<Option<Aged>> {
    sixth::unpack_with_depot(test, "seventh", age).await
}

pub(super) async fn read_and_continue(aged: &Aged) -> Result<()> {
    sixth::read_and_continue(aged).await?;
    aged.promote("WATCHED").await?;
    aged.old.replay("extended").await?;
    restore_repeats_the_removals_before_a_time(aged).await
}

async fn restore_repeats_the_removals_before_a_time(aged: &Aged) -> Result<()> {
    let until = aged.old.answers["until"].as_i64().context("no time")?;
    let until = OffsetDateTime::from_unix_timestamp(until)?.format(&Rfc3339)?;
    restore(&aged.old, &["--until", &until, "--stream", "PRUNED", "--overwrite", "--yes"]).await?;
    aged.old.replay("rewound").await
}
