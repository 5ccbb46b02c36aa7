//! What stands in the way of a promotion is reported before it matters.

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::{assert_row, create, create_with, failed, results, shows, site, stored};

#[tokio::test(flavor = "multi_thread")]
async fn every_command_reports_overlapping_subjects_and_a_switchover_fences_nothing() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "GOOD", 1).await?;
    create_with(&east, json!({ "name": "ORDERS", "subjects": ["orders.>"] })).await?;
    create_with(&west, json!({ "name": "LOCAL", "subjects": ["orders.west"] })).await?;

    for command in
        ["protect --dry-run", "protect", "promote --dry-run", "switchover --dry-run", "switchover --yes"]
    {
        let report = failed(&sites.west, &format!("{command} --from east --all")).await?;
        assert_row(&report, "ORDERS", "failed", "overlap with those of the stream LOCAL");
        assert_eq!(report["conflicts"][0]["kind"], "promotion", "{command}: {report:#}");
    }

    let status = site(&sites.west, "status").await?.success()?;
    assert!(status.lines().any(|line| line.contains("CONFLICT") && line.contains("LOCAL")), "{status}");
    for (stream, subject) in [("GOOD", "GOOD"), ("ORDERS", "orders.new")] {
        assert_eq!(stored(&east, subject, 1).await?["stream"], stream);
        shows(&sites.east, stream, "epoch", 1).await?;
    }
    api_ok(&west, "STREAM.DELETE.LOCAL", &Value::Null).await?;
    assert_eq!(
        results(&sites.west, "switchover --from east --all --yes").await?,
        ["GOOD done", "ORDERS done"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_covers_consumers_rejoins_and_streams_that_exclude_each_other() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "S", 1).await?;
    create(&east, "S_DIVERGED_1", 1).await?;
    results(&sites.west, "protect --from east --stream S").await?;
    for client in [&west, &east] {
        api_ok(
            client,
            "CONSUMER.CREATE.S.C",
            &json!({ "stream_name": "S", "config": { "durable_name": "C" } }),
        )
        .await?;
    }
    shows(&sites.west, "S", "consumers", 1).await?;
    let protect = json!([
        { "name": "X", "subjects": ["x"], "sources": [{ "name": "Y" }] },
        { "name": "Y", "subjects": ["y"], "sources": [{ "name": "X" }] },
        { "name": "TIERED", "subjects": ["t"], "metadata": { "levee.local_retention": "1h" } },
    ]);

    let checked = api_ok(&west, "LEVEE.SITE.CHECK", &json!({ "from": "east", "protect": protect })).await?;
    let drill = failed(&sites.west, "drill --from east --stream S").await?;
    let switchover = failed(&sites.west, "switchover --from east --stream S --yes").await?;

    let found = |report: &Value| -> Vec<String> {
        let line = |conflict: &Value| {
            format!("{} {} {}", conflict["stream"], conflict["kind"], conflict["is_warning"])
        };
        report["conflicts"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|conflict| line(conflict).replace('"', ""))
            .collect()
    };
    assert_eq!(found(&checked), ["Y promotion false", "TIERED configuration true"], "{checked}");
    assert_eq!(found(&drill), ["S local_consumer false", "S rejoin true"], "{drill}");
    assert_row(&switchover, "S", "failed", "consumer 'C'");
    let too_many = json!({ "from": "east", "promote": vec!["S"; 2049] });
    assert_eq!(api(&west, "LEVEE.SITE.CHECK", &too_many).await?["error"]["err_code"], 60034);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_and_recreated_streams_come_back_only_on_request_even_after_a_restart() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for name in ["AGAIN", "GONE", "KEPT", "OLD"] {
        create(&east, name, 1).await?;
    }
    results(&sites.west, "protect --from east --all").await?;
    for name in ["AGAIN", "GONE", "OLD"] {
        api_ok(&east, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
    }
    create(&east, "AGAIN", 1).await?;
    create_with(&east, json!({ "name": "SUCCESSOR", "subjects": ["OLD"] })).await?;
    results(&sites.west, "protect --from east --stream SUCCESSOR").await?;
    for (name, loss) in [("AGAIN", "recreated"), ("GONE", "deleted"), ("OLD", "deleted")] {
        wait_until(&format!("{name} remembers its loss"), PATIENCE, async || {
            let info = api_ok(&west, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
            Ok((info["config"]["metadata"]["levee.origin_loss"] == loss).then_some(()))
        })
        .await?;
    }
    // A client's update does not make it forget.
    let mut config = api_ok(&west, "STREAM.INFO.GONE", &Value::Null).await?["config"].take();
    config["metadata"]["levee.origin_loss"] = json!("");
    api_ok(&west, "STREAM.UPDATE.GONE", &config).await?;
    sites.east.kill()?;
    sites.west.kill()?;
    sites.west.restart().await?;
    shows(&sites.west, "KEPT", "role", "standby").await?;

    let together = failed(&sites.west, "promote --from east --all --include-deleted --dry-run").await?;
    let report = site(&sites.west, "promote --from east --all --yes --json").await?.json()?;

    assert_row(&together, "OLD", "failed", "overlap with those of the stream SUCCESSOR");
    assert_row(&together, "GONE", "planned", "");
    assert_row(&report, "AGAIN", "skipped", "created again in east");
    assert_row(&report, "GONE", "skipped", "deleted in east");
    assert_row(&report, "KEPT", "done", "");
    assert_row(&report, "SUCCESSOR", "done", "");
    assert_eq!(results(&sites.west, "promote --from east --stream GONE --yes").await?, ["GONE done"]);
    let promoted = api_ok(&sites.west.client().await?, "STREAM.INFO.GONE", &Value::Null).await?;
    assert!(promoted["config"]["metadata"].get("levee.origin_loss").is_none(), "{promoted}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_finds_its_origin_forgets_that_it_was_missing() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let mirror = json!({ "name": "S", "external": { "api": "$JS.east.API" } });
    create_with(&west, json!({ "name": "S", "mirror": mirror, "metadata": { "levee.standby": "true" } }))
        .await?;
    let remembers = async |loss: Value| {
        wait_until(&format!("the standby remembers {loss}"), PATIENCE, async || {
            let info = api_ok(&west, "STREAM.INFO.S", &Value::Null).await?;
            Ok((info["config"]["metadata"]["levee.origin_loss"] == loss).then_some(()))
        })
        .await
    };
    remembers(json!("deleted")).await?;
    assert_row(
        &failed(&sites.west, "promote --from east --stream S --dry-run").await?,
        "S",
        "failed",
        "never reached",
    );

    create(&east, "S", 1).await?;

    remembers(Value::Null).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_and_the_log_name_a_new_stream_whose_name_is_taken_here() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&west, "TAKEN", 1).await?;
    results(&sites.west, "protect --from east --all").await?;
    let lists = async |expected: Value| {
        wait_until(&format!("the status lists {expected}"), PATIENCE, async || {
            let status = site(&sites.west, "status --json").await?.json()?;
            ensure!(status["unprotected"] == expected, "{status}");
            Ok(Some(()))
        })
        .await
    };

    create(&east, "TAKEN", 1).await?;

    let reason = "this site has a different stream of that name";
    lists(json!([{ "site": "east", "stream": "TAKEN", "reason": reason }])).await?;
    assert!(site(&sites.west, "status").await?.success()?.contains("UNPROTECTED"));
    sites.west.logs("stream 'TAKEN' of site east has no standby here").await?;
    api_ok(&west, "STREAM.DELETE.TAKEN", &Value::Null).await?;
    shows(&sites.west, "TAKEN", "role", "standby").await?;
    lists(json!([])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_covers_more_streams_than_fit_in_a_page_of_the_status_or_in_a_request() -> Result<()> {
    let mut plan = Plan::new(1, 1);
    plan.site("west").extra.push_str("\nmax_payload: 32KB");
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let names = Vec::from_iter((0..260).map(|number| format!("S{number:03}")));
    let created = futures::stream::iter(&names)
        .map(|name| create_with(&east, json!({ "name": name, "storage": "memory" })));
    created.buffered(32).try_collect::<Vec<_>>().await?;
    create_with(&west, json!({ "name": "LOCAL", "subjects": ["S000", "S259"] })).await?;

    let report = failed(&sites.west, "protect --dry-run --from east --all").await?;

    for name in &names {
        match name.as_str() {
            "S000" | "S259" => assert_row(&report, name, "failed", "overlap with those of the stream LOCAL"),
            _ => assert_row(&report, name, "planned", ""),
        };
    }
    Ok(())
}
