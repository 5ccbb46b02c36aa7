//! Partitioned streams of the third release, with standbys and a backup, through the upgrade of their sites.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::program::Program;
use levee_tests::release::Release;
use levee_tests::sites::{Site, contents, equal_contents};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{tools, upgrade};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::replace;
use crate::sites::start;

const KEYS: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_standbys_and_backups_of_the_third_release_keep_working() -> Result<()> {
    let (old, new) = (Release::THIRD.program()?, Program::subject()?);
    let mut sites = start(&old, 1).await?;
    let dir = sites.east.cluster.dir().display().to_string();
    std::fs::write(format!("{dir}/key"), "0123456789abcdef".repeat(4))?;
    let repository = format!("{dir}/backups --key-file {dir}/key");
    set_count(&sites.east, "CREATE", 2).await?;
    accepts(&sites.east, KEYS).await?;
    run(&old, &sites.east, &format!("backup create --to {repository}")).await?;
    run(&old, &sites.west, "site protect --from east --all").await?;

    // West is at the latest feature level and east at level 3, and the stream grows in each of them.
    finish_upgrade(&mut sites.west, &new).await?;
    sites.wait_for_link().await?;
    set_count(&sites.east, "UPDATE", 3).await?;
    follows(&sites.west, &sites.east, 3).await?;
    run(&old, &sites.west, "site switchover --from east --all --yes").await?;
    set_count(&sites.west, "UPDATE", 4).await?;
    accepts(&sites.west, KEYS).await?;
    follows(&sites.east, &sites.west, 4).await?;
    run(&new, &sites.east, "site switchover --from west --stream S --yes").await?;

    // West misses a growth and takes over. The third release leaves the new partitions writable in east.
    sites.west.kill()?;
    set_count(&sites.east, "UPDATE", 6).await?;
    sites.east.kill()?;
    sites.west.cluster.start_as(0, &new)?;
    // Not `ready`, whose probe stream could get a standby in the other site.
    sites.west.cluster.answers(0).await?;
    run(&new, &sites.west, "site promote --from east --stream S --yes").await?;
    sites.east.cluster.start_as(0, &old)?;
    sites.east.cluster.answers(0).await?;
    finish_upgrade(&mut sites.east, &new).await?;
    sites.wait_for_link().await?;
    accepts(&sites.east, 0).await?;
    run(&new, &sites.east, "site rejoin --from west --stream S --yes").await?;
    accepts(&sites.west, KEYS).await?;
    follows(&sites.east, &sites.west, 4).await?;

    run(&new, &sites.west, &format!("backup restore --from {repository} --stream S --overwrite")).await?;
    let client = sites.west.client().await?;
    assert_eq!(api_ok(&client, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["S~0", "S~1"]));
    assert_eq!(contents(&client, "S~0").await?.len() + contents(&client, "S~1").await?.len(), KEYS);
    Ok(())
}

async fn finish_upgrade(site: &mut Site, new: &Program) -> Result<()> {
    replace(&mut site.cluster, 0, new).await?;
    upgrade::run(&site.url()?, &["finalize"]).await.map(drop)
}

/// Runs a command of one release.
async fn run(program: &Program, site: &Site, words: &str) -> Result<()> {
    let mut levee = Command::new(program.path());
    levee.args(words.split(' ')).args(["--no-context", "--server"]).arg(site.url()?);
    tools::output(&mut levee).await.map(drop).with_context(|| words.to_owned())
}

async fn set_count(site: &Site, verb: &str, count: usize) -> Result<()> {
    let config =
        json!({ "name": "S", "subjects": ["s.*"], "metadata": { "levee.partitions": count.to_string() } });
    api_ok(&site.client().await?, &format!("STREAM.{verb}.S"), &config).await.map(drop)
}

/// Waits until a site acknowledges this many of the keys.
async fn accepts(site: &Site, expected: usize) -> Result<()> {
    let client = site.client().await?;
    wait_until("the site has its role", PATIENCE, async || {
        let mut accepted = 0;
        for key in 0..KEYS {
            let ack = client.request(format!("s.{key}"), "x".into()).await?;
            accepted += usize::from(serde_json::from_slice::<Value>(&ack.payload)?["error"].is_null());
        }
        Ok((accepted == expected).then_some(()))
    })
    .await
}

/// Waits until both sites have this many partitions, with the same messages.
async fn follows(standby: &Site, origin: &Site, count: usize) -> Result<()> {
    let (standby, origin) = (standby.client().await?, origin.client().await?);
    let expected: Vec<String> = (0..count).map(|index| format!("S~{index}")).collect();
    for client in [&standby, &origin] {
        wait_until("the site has the partitions", PATIENCE, async || {
            let listed = api_ok(client, "STREAM.NAMES", &Value::Null).await?["streams"].take();
            let mut names: Vec<String> = serde_json::from_value(listed)?;
            names.retain(|name| !name.contains("_DIVERGED_"));
            ensure!(names == expected, "{names:?}");
            Ok(Some(()))
        })
        .await?;
    }
    for name in &expected {
        equal_contents((&origin, name), (&standby, name)).await?;
    }
    Ok(())
}
