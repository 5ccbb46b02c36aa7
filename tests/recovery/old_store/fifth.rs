//! A store that the fifth release (commit f732b644) wrote before it was killed, and its incremental backups. The store has the
//! contents of the [fourth](super::fourth) at feature level 5. It adds terms, a standby's lease, returned messages in an origin and
//! in a standby, kept options, a source's earlier position, the steps of a topic's start, and a protected name without a stream.
//! A term, a return and a renewal of the lease are only in the logs. `fifth.py` wrote both and recorded the responses.

use anyhow::Result;
use levee_tests::release;
use time::Duration;

use super::fourth::Aged;
use super::third::restore;

#[tokio::test]
async fn a_store_of_the_fifth_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_fifth_release_opens_whole";
    let Some(mut aged) = Aged::unpack(test, "fifth", Duration::ZERO).await? else { return Ok(()) };

    aged.read_and_restart().await?;
    read_and_continue(&aged).await?;

    aged.old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_fifth_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_fifth_release_is_whole_after";
    let Some(mut aged) = Aged::unpack(test, "fifth", Duration::ZERO).await? else { return Ok(()) };

    aged.finalize_and_restart().await?;

    read_and_continue(&aged).await
}

#[tokio::test]
async fn open_transactions_of_the_fifth_release_time_out() -> Result<()> {
    let test = "open_transactions_of_the_fifth_release_time_out";
    let Some(mut aged) = Aged::unpack(test, "fifth", Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    aged.kafka_shows("kafka_aborted").await
}

#[tokio::test]
async fn a_backup_of_the_fifth_release_is_restored_with_its_terms_and_returned_messages() -> Result<()> {
    let test = "a_backup_of_the_fifth_release_is_restored";
    let Some(mut aged) = Aged::unpack(test, "fifth", Duration::ZERO).await? else { return Ok(()) };

    aged.restore_and_read().await
}

/// The restore brings back messages that a source already has, and must not copy again.
pub(super) async fn read_and_continue(aged: &Aged) -> Result<()> {
    aged.read_and_continue().await?;
    aged.promote("TASKS").await?;
    restore(&aged.old, &["--stream", "FEED", "--overwrite", "--no-gap", "--yes"]).await?;
    aged.old.replay("resumed").await
}
