//! Protection lasts: the origin's site knows of it, and it covers later accounts, exclusions and partitions.

use anyhow::{Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::sites::{Plan, Site, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::{assert_row, create, results, shows, site, stored};
use crate::stream::Stream;

/// Waits until both `levee status` and `levee site status` report just these streams for lacking a standby.
async fn lack_standbys(at: &Site, names: &[&str]) -> Result<()> {
    wait_until(&format!("{names:?} lack standbys"), PATIENCE, async || {
        let status: Value = serde_json::from_str(&at.levee(&["status", "--json"]).await?.stdout)?;
        let problems = status["problem_details"].as_array().into_iter().flatten();
        let problems = problems.filter(|problem| problem["kind"] == "stream_unprotected");
        ensure!(problems.filter_map(|one| one["stream"].as_str()).eq(names.iter().copied()), "{status}");
        let status = site(at, "status --json").await?.json()?;
        let rows = status["without_standby"].as_array().into_iter().flatten();
        ensure!(rows.filter_map(|one| one["stream"].as_str()).eq(names.iter().copied()), "{status}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origins_site_reports_missing_standbys_until_protection_is_stopped() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    create(&east, "FIRST", 1).await?;
    results(&sites.west, "protect --from east --all --exclude TMP*").await?;
    wait_until("east knows", PATIENCE, async || {
        let status = site(&sites.east, "status").await?.success()?;
        Ok(status.contains("meant to have a standby in west, except TMP*").then_some(()))
    })
    .await?;

    sites.west.kill()?;
    create(&east, "TMP1", 1).await?;
    create(&east, "LATER", 1).await?;
    sites.east.kill()?;
    sites.east.restart().await?;
    lack_standbys(&sites.east, &["LATER"]).await?;

    std::fs::remove_dir_all(sites.west.cluster.node(0).store())?;
    sites.west.restart().await?;
    lack_standbys(&sites.east, &["FIRST", "LATER"]).await?;

    results(&sites.west, "protect --from east --stop").await?;
    lack_standbys(&sites.east, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusions_hold_for_every_command_and_protection_turns_around() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for (client, name) in
        [(&east, "S"), (&east, "X_BOTH"), (&west, "X_BOTH"), (&east, "X_EAST"), (&west, "X_WEST")]
    {
        create(client, name, 1).await?;
    }
    let refusal = site(&sites.west, "protect --from east --all --exclude x.>").await?.failure()?;
    assert!(refusal.contains("not the name of a whole stream"), "{refusal}");

    for (command, result) in [
        ("protect --exclude X_* --all --yes", "S done"),
        ("protect --all --yes", "S unchanged"),
        ("drill", "S ready"),
        ("switchover --all --yes", "S done"),
    ] {
        let rows = results(&sites.west, &format!("{command} --from east")).await?;
        assert_eq!(rows, [result, "X_BOTH skipped", "X_EAST skipped"], "{command}");
    }
    let rows = results(&sites.east, "rejoin --from west --all --yes").await?;
    assert_eq!(rows, ["S unchanged", "X_BOTH skipped", "X_WEST skipped"]);
    create(&west, "Y", 1).await?;
    shows(&sites.east, "Y", "role", "standby").await?;
    assert_eq!(
        api_ok(&east, "STREAM.NAMES", &Value::Null).await?["streams"],
        json!(["S", "X_BOTH", "X_EAST", "Y"])
    );
    Stream::named(&east, "Y").replication_until("it follows", |state| state["lineage"].is_object()).await?;

    sites.east.kill()?;
    create(&west, "LATER", 1).await?;
    lack_standbys(&sites.west, &["LATER"]).await?;
    results(&sites.west, "protect --from east --stop").await?;
    lack_standbys(&sites.west, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn later_accounts_are_protected_in_the_present_direction_and_a_stopped_one_is_not() -> Result<()> {
    const ALL: &str = "--from east --all-accounts --yes --user SYS --password SYS";
    let mut plan = Plan::new(1, 1).with_accounts(&["A", "B", "C", "D"]);
    plan.site("west").remote("east").accounts = vec!["A", "B"];
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    results(&sites.west, &format!("protect {ALL} --exclude R")).await?;
    results(&sites.west, "protect --from east --stop").await?;
    let is_protected = async |account: &str, origin: &Site, standby: &Site| {
        let (origin, standby) = (origin.client_of(account).await?, standby.client_of(account).await?);
        create(&origin, "R", 1).await?;
        create(&origin, "S", 1).await?;
        Stream::named(&standby, "S")
            .replication_until("it follows", |state| state["lineage"].is_object())
            .await?;
        assert_eq!(api_ok(&standby, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["S"]));
        anyhow::Ok(())
    };

    sites.west.reload(|plan| plan.remote("east").accounts.push("C")).await?;
    is_protected("C", &sites.east, &sites.west).await?;
    assert_eq!(site(&sites.west, "status --json").await?.json()?["protects"], json!([]));

    results(&sites.west, &format!("switchover {ALL}")).await?;
    sites.west.reload(|plan| plan.remote("east").accounts.push("D")).await?;
    is_protected("D", &sites.west, &sites.east).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_stream_gets_partitions_after_it_has_got_a_standby() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let clicks = Stream::origin(&east, "CLICKS", json!({})).await?;
    create(&east, "USED", 1).await?;
    stored(&east, "USED", 1).await?;
    results(&sites.west, "protect --from east --all").await?;

    let refusal = sites.east.levee(&["option", "set", "USED", "partitions=2", "--yes"]).await?.failure()?;
    sites
        .east
        .levee(&["option", "set", "CLICKS", "partitions=2", "key=token:2", "--yes"])
        .await?
        .success()?;

    assert!(refusal.contains("except an empty one"), "{refusal}");
    for key in ["a", "b", "c", "d"] {
        clicks.publish(key, key).await?;
    }
    for name in ["CLICKS~0", "CLICKS~1"] {
        let origin = Stream::named(&east, name);
        let has_one =
            |state: &Value| state["standbys"][0]["stream"] == name && state["standbys"][1].is_null();
        origin.replication_until("it has just its own standby", has_one).await?;
        origin.equals(&Stream::named(&west, name)).await?;
    }
    let switched = site(&sites.west, "switchover --from east --all --yes --json").await?.json()?;
    assert_eq!(assert_row(&switched, "CLICKS", "done", "")["last_seq"], 4);
    Ok(())
}
