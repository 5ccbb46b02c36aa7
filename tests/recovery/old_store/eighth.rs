//! A store that the eighth release (commit cc773b8e) wrote before it was killed, and its incremental backups, which have format 2.
//! The store has the contents of the [seventh](super::seventh) at feature level 8. It adds lanes in an origin and a standby, the
//! audit log, erasures, events that limits keep for a trigger, the ends of gaps, earlier losses, default counts of replicas, the
//! connectors' mark, a bus's seals, and MQTT's receipts, refused messages and pulling groups. Two erasures are unfinished, and a
//! standby and a backup have their origin's unfinished purge. `eighth.py` wrote both and recorded the responses.

use anyhow::{Result, ensure};
use levee_tests::mqtt::{Connection, DUP, PUBCOMP, PUBLISH, PUBREC, PUBREL, text};
use levee_tests::release;
use levee_tests::sites::contents;
use levee_tests::wait::{PATIENCE, wait_until};
use time::Duration;

use super::fourth::Aged;
use super::second::{OldStore, address, next_message};
use super::third::restore_from;
use super::{seventh, sixth};

/// The directory of the backup that has an unfinished purge.
const PURGING_BACKUP: &str = "purging";

#[tokio::test]
async fn a_store_of_the_eighth_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_eighth_release_opens_whole";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.read_and_restart().await?;
    read_and_continue(&aged).await?;

    aged.old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_eighth_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_eighth_release_is_whole_after";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.finalize_and_restart().await?;

    read_and_continue(&aged).await
}

#[tokio::test]
async fn the_transactions_ttls_and_schedules_of_the_eighth_release_become_due() -> Result<()> {
    let test = "the_transactions_ttls_and_schedules_of_the_eighth_release";
    let Some(mut aged) = unpack(test, Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    sixth::all_becomes_due(&aged).await
}

#[tokio::test]
async fn a_backup_of_the_eighth_release_is_restored_with_its_lanes_erasures_and_purges() -> Result<()> {
    let test = "a_backup_of_the_eighth_release_is_restored";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.restore_and_read().await?;

    restore_from(&aged.old, PURGING_BACKUP, &["--promote", "--no-gap", "--yes"]).await?;
    aged.old.replay("purged").await
}

async fn unpack(test: &str, age: Duration) -> Result<Option<Aged>> {
    sixth::unpack_with_depot(test, "eighth", age).await
}

async fn read_and_continue(aged: &Aged) -> Result<()> {
    seventh::read_and_continue(aged).await?;
    every_loss_is_reported(&aged.old).await?;
    receipt_prevents_a_second_event(&aged.old).await?;
    let mut member = Connection::open(address(&aged.old.mqtt), "member").await?;
    assert_eq!(next_message(&mut member).await?.payload, "for the group");
    for standby in ["SHARED", "PURGING"] {
        aged.promote(standby).await?;
    }
    aged.old.replay("served").await
}

/// The state has two of them, and the start finds the marker of the third.
async fn every_loss_is_reported(old: &OldStore) -> Result<()> {
    wait_until("three possible losses are reported", PATIENCE, async || {
        let problems = old.sites.west.cluster.node(0).monitoring("/problemz").await?.to_string();
        ensure!(problems.matches("those with the sequences").count() == 3, "{problems}");
        Ok(Some(()))
    })
    .await
}

/// The device repeats a QoS 2 message that the bus has stored.
async fn receipt_prevents_a_second_event(old: &OldStore) -> Result<()> {
    const QOS_2: u8 = 0x04;
    let mut till = Connection::open(address(&old.mqtt), "till").await?;

    till.send(PUBLISH | QOS_2 | DUP, &[&text("bus/masked/till"), &[0, 1], br#"{"runs": 0}"#]).await?;
    till.expect(PUBREC).await?;
    till.send(PUBREL, &[&[0, 1]]).await?;
    till.expect(PUBCOMP).await?;

    let events = contents(&old.sites.west.client().await?, "BUS_masked").await?;
    ensure!(events.len() == 2, "{events:?}");
    Ok(())
}
