//! `levee site drill`, and what the commands say would be lost.

use anyhow::Result;
use levee_tests::client::api_ok;
use levee_tests::sites::{Plan, Sites};
use serde_json::{Value, json};

use super::{assert_row, create, create_with, failed, results, shows, site, stored};

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_gives_a_verdict_for_each_stream_and_consumer_and_changes_nothing() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let consumer = |stream: &str| json!({ "stream_name": stream, "config": { "durable_name": "C" } });
    for name in ["BLOCKED", "GOOD", "NEW"] {
        create(&east, name, 1).await?;
        stored(&east, name, 1).await?;
        api_ok(&east, &format!("CONSUMER.CREATE.{name}.C"), &consumer(name)).await?;
    }
    results(&sites.west, "protect --from east --stream BLOCKED --stream GOOD").await?;
    shows(&sites.west, "GOOD", "consumers", 1).await?;
    create_with(&west, json!({ "name": "LOCAL", "subjects": ["BLOCKED"] })).await?;

    let report = failed(&sites.west, "drill --from east").await?;

    assert_row(&report, "BLOCKED", "would_fail", "LOCAL");
    let (good, new) =
        (assert_row(&report, "GOOD", "ready", ""), assert_row(&report, "NEW", "unprotected", "no standby"));
    assert_eq!((&good["missing_messages"], &good["is_lower_bound"]), (&json!(0), &json!(false)));
    assert_eq!(good["consumers"], json!([{ "consumer": "C", "result": "ready", "detail": "" }]));
    assert_eq!(
        (&new["missing_messages"], &new["consumers"][0]["result"]),
        (&json!(1), &json!("unprotected"))
    );
    let text = site(&sites.west, "drill --from east").await?;
    assert!(text.code == Some(3) && text.stdout.contains("NOT READY"), "{text:?}");
    assert_eq!(site(&sites.west, "drill --from east --stream GOOD --json").await?.json()?["is_ready"], true);
    assert_eq!(api_ok(&west, "STREAM.NAMES", &Value::Null).await?["total"], 3);
    shows(&sites.east, "GOOD", "epoch", 1).await?;
    shows(&sites.west, "GOOD", "role", "standby").await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_other_site_a_lag_is_a_lower_bound_and_zero_loss_is_conditional() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "ASYNC", 1).await?;
    create_with(&east, json!({ "name": "COPY", "sources": [{ "name": "SYNC" }] })).await?;
    create_with(&east, json!({ "name": "SYNC", "metadata": { "levee.sync_site": "west" } })).await?;
    results(&sites.west, "protect --from east --all").await?;
    stored(&east, "SYNC", 1).await?;
    sites.proxy().cut();
    stored(&east, "ASYNC", 1).await?;

    let (drill, status) =
        tokio::try_join!(failed(&sites.west, "drill --from east --timeout 1s"), site(&sites.west, "status"))?;
    let promoted = site(&sites.west, "promote --from east --all --yes --json").await?.json()?;

    assert_eq!(drill["is_reachable"], false);
    assert_eq!(assert_row(&drill, "ASYNC", "ready", "")["is_lower_bound"], true);
    // It has begun before the server could notice the cut.
    let status = status.success()?;
    assert!(status.contains("east  DOWN") && status.contains("which does not respond"), "{status}");
    let (lagging, confirmed) =
        (assert_row(&promoted, "ASYNC", "done", ""), assert_row(&promoted, "SYNC", "done", ""));
    assert_eq!(
        (&lagging["is_lag_lower_bound"], &lagging["acknowledged_loss"]),
        (&json!(true), &json!("possible"))
    );
    assert_eq!(confirmed["acknowledged_loss"], "none_in_zero_loss_mode");
    for report in [&drill, &promoted] {
        assert!(
            report["notes"].to_string().contains("COPY copies from SYNC, and only one of them"),
            "{report}"
        );
    }
    assert_eq!(stored(&west, "SYNC", 1).await?["duplicate"], true);
    Ok(())
}
