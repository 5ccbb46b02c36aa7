//! A switchover moves its streams as one unit.

use anyhow::Result;
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Plan, Sites, contents};
use serde_json::{Value, json};

use super::{assert_row, create, create_with, failed, publish, results, site, stored};
use crate::stream::{Stream, remote, says};

#[tokio::test(flavor = "multi_thread")]
async fn a_selection_that_separates_streams_which_feed_each_other_is_refused() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    create(&east, "COPY", 1).await?;
    create(&east, "DEAD", 1).await?;
    create_with(&east, json!({ "name": "ORDERS", "republish": { "src": "ORDERS", "dest": "COPY" } })).await?;
    create_with(&east, json!({ "name": "JOBS", "retention": "workqueue" })).await?;
    let worker = json!({ "durable_name": "W", "ack_policy": "explicit", "max_deliver": 2, "metadata": { "levee.dead_letter": "DEAD" } });
    api_ok(&east, "CONSUMER.CREATE.JOBS.W", &json!({ "stream_name": "JOBS", "config": worker })).await?;
    results(&sites.west, "protect --from east --stream COPY --stream DEAD --stream ORDERS --stream JOBS")
        .await?;
    let pinned = remote("east", "QUEUE", json!({}));
    create_with(&east, json!({ "name": "QUEUE", "retention": "workqueue" })).await?;
    create_with(&east, json!({ "name": "PINNED", "sources": [pinned] })).await?;
    results(&sites.west, "protect --from east --stream QUEUE --stream PINNED").await?;
    create_with(&east, json!({ "name": "AUDIT", "sources": [{ "name": "JOBS" }] })).await?;

    for (selection, stream, advice) in [
        ("--stream ORDERS", "ORDERS", "add --stream COPY"),
        ("--stream COPY", "COPY", "add --stream ORDERS"),
        ("--stream JOBS", "JOBS", "add --stream DEAD"),
        ("--stream QUEUE --stream PINNED", "QUEUE", "name the origin without that domain"),
        ("--all", "JOBS", "protect AUDIT"),
    ] {
        let report = failed(&sites.west, &format!("switchover --from east --yes {selection}")).await?;
        assert_row(&report, stream, "failed", advice);
    }

    for stream in ["COPY", "DEAD", "JOBS", "ORDERS"] {
        let info = api_ok(&east, &format!("LEVEE.SITE.INFO.{stream}"), &Value::Null).await?;
        assert_eq!((&info["role"], &info["epoch"]), (&json!("origin"), &json!(1)), "{stream}");
    }
    assert_eq!(
        results(&sites.west, "switchover --from east --yes --stream DEAD --allow-split").await?,
        ["DEAD done"]
    );

    // Partitioning knows such a reader too.
    let log = Stream::origin(&east, "LOG", json!({})).await?;
    Stream::create(&east, "READER", json!({ "mirror": remote("east", "LOG", json!({})) })).await?;
    let mut config = log.info().await?["config"].take();
    config["metadata"]["levee.partitions"] = json!("2");
    let refused = api(&east, "STREAM.UPDATE.LOG", &config).await?;
    assert!(says(&refused["error"], "READER reads it"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_of_republishing_streams_moves_under_load_without_a_gap() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let clients = [sites.east.client().await?, sites.west.client().await?];
    // Their names are in the opposite order of the flow.
    create(&clients[0], "A", 1).await?;
    for (name, to) in [("B", "A"), ("C", "B")] {
        create_with(&clients[0], json!({ "name": name, "republish": { "src": name, "dest": to } })).await?;
    }
    results(&sites.west, "protect --from east --all").await?;
    let is_done = std::cell::Cell::new(false);
    let publisher = async {
        let (mut acknowledged, mut at) = (0, 0);
        while !is_done.get() {
            match publish(&clients[at], "C", acknowledged + 1).await {
                Ok(ack) if ack.get("error").is_none() => acknowledged += 1,
                Ok(_) | Err(_) => at = 1 - at,
            }
        }
        anyhow::Ok(acknowledged)
    };
    let there_and_back = async {
        for (to, from) in [(&sites.west, "east"), (&sites.east, "west")] {
            assert_eq!(
                results(to, &format!("switchover --from {from} --all --yes")).await?,
                ["A done", "B done", "C done"]
            );
        }
        is_done.set(true);
        anyhow::Ok(())
    };

    let (acknowledged, ()) = tokio::try_join!(publisher, there_and_back)?;

    let last = stored(&clients[0], "C", 0).await?;
    let copies: std::collections::BTreeSet<_> =
        contents(&clients[0], "A").await?.into_iter().map(|message| message.payload).collect();
    let missing: Vec<u64> =
        (1..=acknowledged).filter(|id| !copies.contains(format!("order {id}").as_bytes())).collect();
    assert!(acknowledged > 0 && missing.is_empty(), "{missing:?} of {acknowledged}; {last}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_that_fails_before_a_promotion_is_called_off() -> Result<()> {
    // This user's requests to fence the second stream are denied.
    let mut plan = Plan::new(1, 1);
    plan.site("west").extra = r#"
        authorization { users: [
            { user: admin, password: admin }
            { user: limited, password: limited, permissions: { publish: { deny: "$JS.east.API.LEVEE.SITE.FENCE.COPY" } } }
        ] }
        no_auth_user: admin
    "#
    .to_owned();
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let east = sites.east.client().await?;
    create(&east, "COPY", 1).await?;
    create_with(&east, json!({ "name": "ORDERS", "republish": { "src": "ORDERS", "dest": "COPY" } })).await?;
    results(&sites.west, "protect --from east --all").await?;

    let command = "switchover --from east --all --yes --user limited --password limited --timeout 2s";
    let report = failed(&sites.west, command).await?;

    assert_row(&report, "ORDERS", "skipped", "east accepts writes again");
    assert_row(&report, "COPY", "failed", "fence the origin");
    assert_eq!(stored(&east, "ORDERS", 1).await?["seq"], 1);
    site(&sites.west, "switchover --from east --all --yes").await?.success()?;
    assert_eq!(contents(&sites.west.client().await?, "COPY").await?.len(), 1);
    Ok(())
}
