//! The room that a rejoin and the standbys of deleted streams take.

use anyhow::Result;
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Plan, Sites};
use serde_json::{Value, json};

use super::{assert_row, create, create_with, failed, results, site, stored};
use crate::stream::{Stream, says, sequences};

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_nearly_fills_its_quota_rejoins() -> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).with_accounts(&["A"])).await?;
    sites.wait_for_link().await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    for _ in 0..50 {
        origin.client.request("S.a", vec![7; 100_000].into()).await?;
    }
    results(&sites.west, "protect --from east --all").await?;
    sites.west.kill()?;
    origin.fill("a", 1..=2).await?;
    // West sends this one again, amid those that east copies itself.
    api_ok(&origin.client, "STREAM.MSG.DELETE.S", &json!({ "seq": 25, "no_erase": true })).await?;
    sites.east.kill()?;
    sites.west.restart().await?;
    results(&sites.west, "promote --from east --all --yes").await?;
    let promoted = Stream::named(&sites.west.client().await?, "S");
    promoted.fill("a", 3..=5).await?;
    sites.east.cluster.reword(0, &[("A { jetstream: enabled", "A { jetstream { max_file: 5MB }")])?;
    sites.east.restart().await?;
    sites.wait_for_link().await?;

    assert_eq!(results(&sites.east, "rejoin --from west --all --yes").await?, ["S done"]);

    let east = sites.east.client().await?;
    assert_eq!(Stream::named(&east, "S").info().await?["state"]["messages"], 53);
    assert_eq!(results(&sites.east, "drill --from west").await?, ["S ready"]);
    assert_eq!(sequences(&Stream::named(&east, "S_DIVERGED_1").holds(2).await?), [51, 52]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_standbys_whose_deletion_the_other_site_confirms_are_pruned() -> Result<()> {
    let mut sites = Sites::with(Plan::new(1, 1).with_accounts(&["A"])).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for name in ["AGAIN", "GONE", "LIVE"] {
        create(&east, name, 1).await?;
        stored(&east, name, 1).await?;
    }
    create_with(&east, json!({ "name": "P", "subjects": ["p.*"], "metadata": { "levee.partitions": "2" } }))
        .await?;
    create(&west, "OWN", 1).await?;
    results(&sites.west, "protect --from east --stream AGAIN --stream GONE --stream LIVE --stream P").await?;
    for name in ["AGAIN", "GONE", "P"] {
        api_ok(&east, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
    }
    create(&east, "AGAIN", 1).await?;

    let asked = site(&sites.west, "prune --from east --all").await?.failure()?;
    assert!(asked.contains("GONE") && asked.contains("1 message") && asked.contains("--yes"), "{asked}");
    let listed = results(&sites.west, "prune --from east --all --dry-run").await?;
    assert_eq!(listed, ["AGAIN skipped", "GONE planned", "P planned"]);
    for (name, reason) in [("LIVE", "has its origin"), ("OWN", "not a standby")] {
        let report = failed(&sites.west, &format!("prune --from east --stream {name} --yes")).await?;
        assert_row(&report, name, "failed", "not the standby");
        let response = api(&west, &format!("STREAM.DELETE.{name}"), &json!({ "orphan_of": "east" })).await?;
        assert!(says(&response["error"], reason), "{response}");
    }

    let pruned =
        results(&sites.west, "prune --from east --all-accounts --yes --user SYS --password SYS").await?;
    assert_eq!(pruned, ["AGAIN skipped", "GONE done", "P done"]);
    assert_eq!(results(&sites.west, "prune --from east --stream AGAIN --yes").await?, ["AGAIN done"]);

    sites.east.cluster.stop(0).await?;
    site(&sites.west, "prune --from east --stream LIVE --yes --timeout 1s").await?.failure()?;
    std::fs::remove_dir_all(sites.east.cluster.node(0).store())?;
    sites.east.restart().await?;
    sites.wait_for_link().await?;
    create(&sites.east.client().await?, "NEW", 1).await?;
    results(&sites.west, "protect --from east --stream NEW").await?;
    let report = site(&sites.west, "prune --from east --all --yes --json").await?.json()?;
    assert_row(&report, "LIVE", "skipped", "may have lost its disks");
    assert_eq!(api_ok(&west, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["LIVE", "NEW", "OWN"]));
    Ok(())
}
