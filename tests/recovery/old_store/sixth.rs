//! A store that the sixth release (commit e300e2b6) wrote before it was killed, and its incremental backups. The store has the
//! contents of the [fifth](super::fifth) at feature level 6. It adds every kind of site record, gaps with a consumer and a mirror,
//! defaults for consumers, receipts, exact TTLs, a schedule, and the options of buses and triggers. One checkpoint has an unfinished
//! sweep. A request for a gap and a return are only in the logs. `sixth.py` wrote both and recorded the responses.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api_ok, http_request};
use levee_tests::raw::Raw;
use levee_tests::release;
use levee_tests::sites::contents;
use levee_tests::tools;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use time::Duration;
use tokio::process::Command;

use super::fourth::Aged;
use super::second::{OldStore, STORE_KEY, address};
use super::{contains, fifth};

/// No gap is narrower.
const GAP_MIN: u64 = 500_000_000_000;

#[tokio::test]
async fn a_store_of_the_sixth_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_sixth_release_opens_whole";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.read_and_restart().await?;
    read_and_continue(&aged).await?;

    aged.old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn a_store_of_the_sixth_release_is_whole_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "a_store_of_the_sixth_release_is_whole_after";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.finalize_and_restart().await?;

    read_and_continue(&aged).await
}

#[tokio::test]
async fn the_transactions_ttls_and_schedules_of_the_sixth_release_become_due() -> Result<()> {
    let test = "the_transactions_ttls_and_schedules_of_the_sixth_release";
    let Some(mut aged) = unpack(test, Duration::HOUR).await? else { return Ok(()) };

    aged.start().await?;

    all_becomes_due(&aged).await
}

#[tokio::test]
async fn a_backup_of_the_sixth_release_is_restored_with_its_gaps_and_options() -> Result<()> {
    let test = "a_backup_of_the_sixth_release_is_restored";
    let Some(mut aged) = unpack(test, Duration::ZERO).await? else { return Ok(()) };

    aged.restore_and_read().await
}

#[tokio::test]
async fn an_export_leaves_out_the_rest_of_an_unfinished_purge() -> Result<()> {
    let Some(aged) = unpack("an_export_leaves_out_the_rest", Duration::ZERO).await? else { return Ok(()) };
    let cluster = &aged.old.sites.west.cluster;
    let mut export = Command::new(cluster.program().path());
    export.args(["store", "export", "--stream", "SWEPT"]).env("LEVEE_STORE_KEY", STORE_KEY);

    let output =
        tools::output(export.arg(cluster.node(0).store()).arg(cluster.dir().join("exported"))).await?;

    ensure!(output.contains("with 8 messages"), "{output}");
    Ok(())
}

async fn unpack(test: &str, age: Duration) -> Result<Option<Aged>> {
    unpack_with_depot(test, "sixth", age).await
}

/// Adds the account whose clients have moved to east.
pub(super) async fn unpack_with_depot(test: &str, store: &str, age: Duration) -> Result<Option<Aged>> {
    let Some(aged) = Aged::unpack(test, store, age).await? else { return Ok(None) };
    let depot = "accounts {\n  DEPOT { jetstream: enabled, users: [{ user: depot, password: depot }] }";
    aged.old
        .sites
        .west
        .cluster
        .reword(0, &[("accounts {", depot), ("[BANK, SHOP]", "[BANK, SHOP, DEPOT]")])?;
    Ok(Some(aged))
}

pub(super) async fn all_becomes_due(aged: &Aged) -> Result<()> {
    aged.kafka_shows("kafka_aborted").await?;
    let client = aged.old.sites.west.client().await?;
    wait_until("the shorter TTL has ended, and the schedule has fired", PATIENCE, async || {
        let (kept, logged) = (contents(&client, "FLEETING").await?, contents(&client, "LOGGED").await?);
        ensure!(kept.iter().map(|message| message.seq).eq([2]), "{kept:?}");
        ensure!(logged.iter().filter_map(|event| event.header("ce-type")).eq(["sent", "due"]), "{logged:?}");
        Ok(Some(()))
    })
    .await
}

pub(super) async fn read_and_continue(aged: &Aged) -> Result<()> {
    fifth::read_and_continue(aged).await?;
    read_resources(&aged.old).await?;
    moved_clients_are_refused(&aged.old).await?;
    aged.old.replay("worked").await?;
    promotion_leaves_the_requested_gap(aged).await
}

async fn read_resources(old: &OldStore) -> Result<()> {
    for step in old.steps("resources")? {
        let target = format!("GET {}", step["path"].as_str().context("no path")?);
        let (status, response) = http_request(address(&old.gateway), &target, "", "").await?;
        let is_equal = status == 200 && contains(&serde_json::from_str(&response)?, &step["answer"]);
        ensure!(is_equal, "{target}\nexpected {}\n     got {response}", step["answer"]);
    }
    Ok(())
}

async fn moved_clients_are_refused(old: &OldStore) -> Result<()> {
    let mut application = Raw::connect(old.sites.west.cluster.node(0).address()).await?;
    let greeting = application.hello(&json!({ "user": "depot", "pass": "depot" })).await;
    ensure!(format!("{greeting:?}").contains("have moved to site east"), "{greeting:?}");
    Ok(())
}

/// The command itself asks for none.
async fn promotion_leaves_the_requested_gap(aged: &Aged) -> Result<()> {
    aged.promote("WAITING").await?;
    let info = api_ok(&aged.old.sites.west.client().await?, "STREAM.INFO.WAITING", &json!({})).await?;
    ensure!(info["state"]["last_seq"].as_u64() > Some(GAP_MIN), "{info}");
    Ok(())
}
