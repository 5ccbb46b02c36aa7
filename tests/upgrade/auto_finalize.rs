//! An upgrade finalizes itself once every server and linked site has run this build for `auto_finalize`.

use std::time::Duration;

use anyhow::{Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::sites::{Side, Sites};
use levee_tests::upgrade::LATEST_LEVEL;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, upgrade};
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::{lead_meta, level, replace};

const SOON: &str = r#"auto_finalize: "3s""#;
const LATER: &str = r#"auto_finalize: "1h""#;
const NEVER: &str = "auto_finalize: off";
/// Long enough for a timer of [`SOON`] that should not run to end.
const OBSERVATION: Duration = Duration::from_secs(8);

#[tokio::test]
async fn the_status_says_when_an_upgrade_is_finalized_unless_that_is_off() -> Result<()> {
    let (program, extra) = (Some(release::program()?), "levee {\n}".to_owned());
    let mut cluster = Cluster::with(Setup { program, extra, ..Setup::default() }).await?;

    replace(&mut cluster, 0, &Program::subject()?).await?;
    finalizes_in_hours(&cluster, 24).await?;

    upgrade_with(&mut cluster, 0, NEVER).await?;
    keeps_its_level(&cluster).await?;
    assert_eq!(finalizes_at(&cluster).await?, None);

    change(&mut cluster, NEVER, SOON).await?;
    is_finalized(&cluster).await?;
    assert_eq!(finalizes_at(&cluster).await?, None);
    Ok(())
}

#[tokio::test]
async fn a_cluster_finalizes_itself_only_after_its_last_server_is_upgraded() -> Result<()> {
    let program = Some(release::program()?);
    let mut cluster = Cluster::with(Setup { nodes: 3, program, ..Setup::steady() }).await?;

    for index in 0..2 {
        upgrade_with(&mut cluster, index, SOON).await?;
    }
    lead_meta(&cluster.client(0).await?, cluster.node(0)).await?;
    keeps_its_level(&cluster).await?;
    assert_eq!(finalizes_at(&cluster).await?, None);

    upgrade_with(&mut cluster, 2, SOON).await?;
    is_finalized(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_site_with_the_standbys_finalizes_first() -> Result<()> {
    let mut sites = with_standbys_in(&[Side::West]).await?;

    upgrade_with(&mut sites.east.cluster, 0, SOON).await?;
    sites.wait_for_link().await?;
    keeps_its_level(&sites.east.cluster).await?;

    upgrade_with(&mut sites.west.cluster, 0, LATER).await?;
    finalizes_in_hours(&sites.west.cluster, 1).await?;
    keeps_its_level(&sites.east.cluster).await?;

    change(&mut sites.west.cluster, LATER, SOON).await?;
    is_finalized(&sites.west.cluster).await?;
    is_finalized(&sites.east.cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn sites_with_standbys_in_both_finalize_once_both_are_upgraded() -> Result<()> {
    let mut sites = with_standbys_in(&[Side::East, Side::West]).await?;

    upgrade_with(&mut sites.west.cluster, 0, SOON).await?;
    sites.wait_for_link().await?;
    keeps_its_level(&sites.west.cluster).await?;
    assert_eq!(finalizes_at(&sites.west.cluster).await?, None);

    upgrade_with(&mut sites.east.cluster, 0, SOON).await?;
    is_finalized(&sites.west.cluster).await?;
    is_finalized(&sites.east.cluster).await
}

/// Two sites of the release, with one server each.
async fn with_standbys_in(sides: &[Side]) -> Result<Sites> {
    let mut sites = crate::sites::start(&release::program()?, 1).await?;
    for side in sides {
        let (origin, stream) = (side.other(), format!("OF_{}", side.other().name()));
        let client = origin.of(&mut sites).client().await?;
        api_ok(&client, &format!("STREAM.CREATE.{stream}"), &json!({ "name": stream })).await?;
        let protect = ["site", "protect", "--from", origin.name(), "--stream", &stream, "--yes"];
        side.of(&mut sites).levee(&protect).await?.success()?;
    }
    Ok(sites)
}

/// Gives a server the setting, and restarts it from this build.
async fn upgrade_with(cluster: &mut Cluster, index: usize, setting: &str) -> Result<()> {
    cluster.reword(index, &[("levee {\n", &format!("levee {{\n  {setting}\n"))])?;
    replace(cluster, index, &Program::subject()?).await
}

/// Restarts a single server with another setting.
async fn change(cluster: &mut Cluster, old: &str, new: &str) -> Result<()> {
    cluster.reword(0, &[(old, new)])?;
    replace(cluster, 0, &Program::subject()?).await
}

async fn finalizes_at(cluster: &Cluster) -> Result<Option<OffsetDateTime>> {
    let status = upgrade::status(&cluster.node(0).url()).await?;
    Ok(status["finalizes_at"].as_str().map(|time| OffsetDateTime::parse(time, &Rfc3339)).transpose()?)
}

async fn finalizes_in_hours(cluster: &Cluster, hours: i64) -> Result<()> {
    let time = wait_until("the status has a time", PATIENCE, async || finalizes_at(cluster).await).await?;
    let expected = OffsetDateTime::now_utc() + time::Duration::hours(hours);
    ensure!((time - expected).abs() < time::Duration::minutes(10), "{time} is not in {hours} h");
    Ok(())
}

async fn keeps_its_level(cluster: &Cluster) -> Result<()> {
    tokio::time::sleep(OBSERVATION).await;
    assert_eq!(level(cluster, 0).await?, release::LEVEL);
    Ok(())
}

async fn is_finalized(cluster: &Cluster) -> Result<()> {
    for index in cluster.running() {
        wait_until("the upgrade finalizes itself", PATIENCE, async || {
            Ok((level(cluster, index).await? == LATEST_LEVEL).then_some(()))
        })
        .await?;
    }
    Ok(())
}
