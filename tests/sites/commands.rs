//! The commands `levee site status | protect | switchover | promote | rejoin | drill`.

mod accounts;
mod backups;
mod conflicts;
mod declarations;
mod drill;
mod guards;
mod protection;
mod readers;
mod republish;
mod room;
mod unit;
mod workers;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, kv, object_store};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, api_ok, take_within};
use levee_tests::sites::{Output, Plan, Site, Sites, contents, equal_contents};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

/// The sequence that the README shows.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_is_lost_its_standbys_take_over_and_it_comes_back() -> Result<()> {
    let mut sites = Sites::with(Plan::new(3, 3).proxied()).await?;
    sites.wait_for_link().await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "ORDERS", 3).await?;
    let config = pull::Config {
        durable_name: Some("BILLING".into()),
        ack_wait: Duration::from_secs(600),
        ..pull::Config::default()
    };
    let billing = jetstream::new(east.clone()).create_consumer_on_stream(config, "ORDERS").await?;
    assert_eq!(results(&sites.west, "protect --from east --all").await?, ["ORDERS done"]);

    for id in 1..=10 {
        assert_eq!(stored(&east, "ORDERS", id).await?["seq"], id);
    }
    for message in take_within(&billing, 4, PATIENCE).await? {
        message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
    }
    equal_contents((&east, "ORDERS"), (&west, "ORDERS")).await?;
    // A standby does not show ack floors. They arrive no later than a consumer that is created after the acks.
    let later = json!({ "stream_name": "ORDERS", "config": { "durable_name": "LATER" } });
    api_ok(&east, "CONSUMER.CREATE.ORDERS.LATER", &later).await?;
    shows(&sites.west, "ORDERS", "consumers", 2).await?;
    // East acknowledges two messages that west never gets.
    sites.proxy().cut();
    for id in [11, 12] {
        assert_eq!(stored(&east, "ORDERS", id).await?["seq"], id);
    }
    sites.east.kill()?;

    let promoted = site(&sites.west, "promote --from east --all --no-gap --yes").await?.success()?;
    assert!(
        promoted.contains("LAST KNOWN LAG") && promoted.contains("run there: levee site rejoin\n"),
        "{promoted}"
    );
    let retried = stored(&west, "ORDERS", 7).await?;
    assert_eq!((&retried["seq"], &retried["duplicate"]), (&json!(7), &json!(true)));
    assert_eq!(stored(&west, "ORDERS", 100).await?["seq"], 11);
    assert_eq!(next_sequence(&west).await?, 5);

    sites.proxy().heal();
    sites.east.restart().await?;
    let east = sites.east.client().await?;
    shows(&sites.east, "ORDERS", "role", "fenced").await?;
    let refused = publish(&east, "ORDERS", 13).await?;
    assert!(refused["error"]["description"].as_str().is_some_and(|text| text.contains("west")), "{refused}");

    let rejoined = site(&sites.east, "rejoin --from west --all --yes --json").await?.json()?;
    let diverged =
        rejoined["streams"][0]["diverged_stream"].as_str().with_context(|| rejoined.to_string())?;
    assert!(diverged.starts_with("ORDERS_DIVERGED_"), "{rejoined}");
    assert_eq!(rejoined["streams"][0]["diverged_messages"], 2);
    assert_eq!(equal_contents((&east, "ORDERS"), (&west, "ORDERS")).await?.len(), 11);
    wait_until("the diverged stream has just what west never got", PATIENCE, async || {
        let payloads: Vec<_> =
            contents(&east, diverged).await?.into_iter().map(|message| message.payload).collect();
        ensure!(payloads == ["order 11", "order 12"], "{payloads:?}");
        Ok(Some(()))
    })
    .await?;

    assert_eq!(results(&sites.east, "switchover --from west --all --yes").await?, ["ORDERS done"]);
    assert_eq!(stored(&east, "ORDERS", 100).await?["duplicate"], true);
    assert_eq!(stored(&east, "ORDERS", 101).await?["seq"], 12);
    assert_eq!(next_sequence(&east).await?, 6);
    assert_eq!(equal_contents((&east, "ORDERS"), (&west, "ORDERS")).await?.len(), 12);
    shows(&sites.east, "ORDERS", "epoch", 3).await?;
    shows(&sites.west, "ORDERS", "role", "standby").await
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_object_stores_and_later_streams_are_protected_and_switched_over() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let (origin, standby) = (jetstream::new(east.clone()), jetstream::new(west.clone()));
    let bucket = origin.create_key_value(kv::Config { bucket: "B".into(), ..Default::default() }).await?;
    bucket.put("color", "red".into()).await?;
    let store =
        origin.create_object_store(object_store::Config { bucket: "O".into(), ..Default::default() }).await?;
    let object = vec![7_u8; 1 << 20];
    store.put("file", &mut &object[..]).await?;

    assert_eq!(results(&sites.west, "protect --from east --all").await?, ["KV_B done", "OBJ_O done"]);
    create(&east, "LATER", 1).await?;
    shows(&sites.west, "LATER", "role", "standby").await?;
    let status = site(&sites.west, "status").await?.success()?;
    for words in [["east", "up"], ["KV_B", "standby"], ["New", "streams"]] {
        assert!(status.lines().any(|line| line.split_whitespace().take(2).eq(words)), "{status}");
    }
    let revision = bucket.put("color", "blue".into()).await?;

    let switched = results(&sites.west, "switchover --from east --all --yes").await?;

    assert_eq!(switched, ["KV_B done", "LATER done", "OBJ_O done"]);
    let bucket = standby.get_key_value("B").await?;
    assert_eq!(bucket.get("color").await?.context("no value")?, "blue");
    bucket.update("color", "green".into(), revision).await?;
    let (store, mut read) = (standby.get_object_store("O").await?, Vec::new());
    store.get("file").await?.read_to_end(&mut read).await?;
    assert!(read == object);
    store.put("second", &mut &b"text"[..]).await?;
    for stream in ["KV_B", "OBJ_O"] {
        equal_contents((&east, stream), (&west, stream)).await?;
    }
    create(&west, "AFTERWARDS", 1).await?;
    shows(&sites.east, "AFTERWARDS", "role", "standby").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn later_streams_are_protected_after_a_rejoin_but_a_switchover_copies_no_local_stream() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "S", 1).await?;
    create(&west, "LOCAL", 1).await?;
    results(&sites.west, "protect --from east --all").await?;

    let switched = site(&sites.west, "switchover --from east --all --yes").await?.success()?;

    assert!(switched.contains("unless you run in east: levee site protect\n"), "{switched}");
    assert!(!site(&sites.east, "status").await?.success()?.contains("LOCAL"));

    let rejoined = site(&sites.east, "rejoin --from west --all --yes").await?.success()?;

    assert!(rejoined.contains("Streams that west creates later get a standby in east."), "{rejoined}");
    create(&west, "LATER", 1).await?;
    shows(&sites.east, "LATER", "role", "standby").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_under_load_loses_no_acknowledged_message() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "S", 1).await?;
    results(&sites.west, "protect --from east --stream S").await?;
    let publish_until_refused = async {
        let mut acknowledged = 0;
        while publish(&east, "S", acknowledged + 1).await.is_ok_and(|ack| ack.get("error").is_none()) {
            acknowledged += 1;
        }
        anyhow::Ok(acknowledged)
    };

    let (acknowledged, switched) = tokio::try_join!(
        publish_until_refused,
        results(&sites.west, "switchover --from east --stream S --yes")
    )?;

    assert_eq!(switched, ["S done"]);
    assert!(acknowledged > 0);
    assert_eq!(stored(&west, "S", 0).await?["seq"], acknowledged + 1);
    assert_eq!(api_ok(&east, "STREAM.NAMES", &Value::Null).await?["streams"], json!(["S"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_change_nothing_and_commands_can_be_run_again() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    create(&east, "S", 1).await?;
    stored(&east, "S", 1).await?;
    let state = async || {
        let mut seen = Vec::new();
        for one in [&sites.east, &sites.west] {
            let status = site(one, "status --all --json").await?.json()?;
            seen.push(json!([
                status["protects"],
                status["total"],
                status["streams"][0]["role"],
                status["streams"][0]["epoch"]
            ]));
        }
        anyhow::Ok(seen)
    };
    let check = async |at: &Site, command: &str| {
        let before = state().await?;
        assert_eq!(results(at, &format!("{command} --dry-run")).await?, ["S planned"], "{command}");
        if !command.starts_with("protect") {
            let refusal = site(at, command).await?.failure()?;
            assert!(refusal.contains("--yes"), "{refusal}");
        }
        assert_eq!(state().await?, before, "{command}");
        assert_eq!(results(at, &format!("{command} --yes")).await?, ["S done"], "{command}");
        assert_eq!(results(at, &format!("{command} --yes")).await?, ["S unchanged"], "{command}");
        anyhow::Ok(())
    };

    check(&sites.west, "protect --from east --all").await?;
    check(&sites.west, "promote --from east --all --no-gap").await?;
    shows(&sites.east, "S", "role", "fenced").await?;
    check(&sites.east, "rejoin --from west --all").await?;
    check(&sites.east, "switchover --from west --all").await?;

    // A switchover that was interrupted after its first step.
    let info = api_ok(&west, "LEVEE.SITE.INFO.S", &Value::Null).await?;
    let fence = json!({ "site": "west", "identity": info["lineage"]["identity"], "epoch": info["epoch"], "planned": true });
    assert_eq!(api_ok(&east, "LEVEE.SITE.FENCE.S", &fence).await?["role"], "fenced");
    assert_eq!(results(&sites.west, "switchover --from east --all --yes").await?, ["S done"]);
    assert_eq!(stored(&west, "S", 2).await?["seq"], 2);

    results(&sites.west, "protect --from east --stop").await?;
    assert_eq!(site(&sites.west, "status --json").await?.json()?["protects"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_name_their_stream_and_cause_and_do_not_stop_the_others() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    for (client, name) in [(&east, "GOOD"), (&east, "TAKEN"), (&west, "TAKEN")] {
        create(client, name, 1).await?;
    }
    let check = async |at: &Site, command: &str, words: &[&str]| {
        let printed = site(at, command).await?.failure()?;
        assert!(
            printed.lines().any(|line| words.iter().all(|word| line.contains(word))),
            "{command}: {printed}"
        );
        anyhow::Ok(())
    };

    check(&sites.west, "promote --from east --all --yes", &["no standbys of east"]).await?;
    check(&sites.west, "protect --from north --all", &["no remote north", "east"]).await?;
    check(&sites.west, "protect --from west --all", &["this is site west"]).await?;
    check(&sites.west, "protect", &["west has streams of its own", "TAKEN"]).await?;
    check(&sites.west, "protect --from east --stream NONE", &["NONE", "FAILED", "no such stream"]).await?;
    check(&sites.west, "protect --from east --all", &["TAKEN", "FAILED", "different stream"]).await?;
    shows(&sites.west, "GOOD", "role", "standby").await?;
    check(&sites.west, "promote --from east --stream TAKEN --yes", &["TAKEN", "not a standby"]).await?;
    check(&sites.east, "rejoin --from west --stream TAKEN --yes", &["TAKEN", "different stream"]).await?;
    check(&sites.east, "rejoin --from west --stream GOOD --yes", &["GOOD", "not been promoted"]).await?;

    sites.east.cluster.stop(0).await?;
    check(
        &sites.west,
        "switchover --from east --all --yes --timeout 1s",
        &["nothing was changed", "promote"],
    )
    .await?;
    assert!(site(&sites.west, "status").await?.success()?.contains("DOWN"));
    assert!(api(&west, "STREAM.INFO.GOOD", &Value::Null).await?["config"]["mirror"].is_object());
    Ok(())
}

/// Runs `levee site <command>`.
pub(crate) async fn site(at: &Site, command: &str) -> Result<Output> {
    at.levee(&["site"].into_iter().chain(command.split(' ')).collect::<Vec<_>>()).await
}

/// Runs a command that must succeed, and returns `<stream> <result>` for each stream.
async fn results(at: &Site, command: &str) -> Result<Vec<String>> {
    let report = site(at, &format!("{command} --json")).await?.json()?;
    let line = |row: &Value| Some(format!("{} {}", row["stream"].as_str()?, row["result"].as_str()?));
    report["streams"]
        .as_array()
        .and_then(|rows| rows.iter().map(line).collect())
        .with_context(|| report.to_string())
}

/// Runs a command that must fail, and returns its JSON output.
async fn failed(at: &Site, command: &str) -> Result<Value> {
    let output = site(at, &format!("{command} --json")).await?;
    let report = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"));
    output.failure()?;
    report
}

/// Asserts that a report has a stream with this result, whose detail contains `words`.
#[track_caller]
fn assert_row<'a>(report: &'a Value, stream: &str, result: &str, words: &str) -> &'a Value {
    let row = report["streams"].as_array().into_iter().flatten().find(|row| row["stream"] == stream);
    let row = row.unwrap_or(&Value::Null);
    assert!(row["result"] == result && row["detail"].to_string().contains(words), "{stream}: {report:#}");
    row
}

/// Creates a stream from a configuration that has its name.
async fn create_with(client: &Client, config: Value) -> Result<Value> {
    api_ok(client, &format!("STREAM.CREATE.{}", config["name"].as_str().context("no name")?), &config).await
}

/// Waits until `levee site status` shows a value for a stream.
async fn shows(at: &Site, stream: &str, field: &str, value: impl Into<Value>) -> Result<()> {
    let value = value.into();
    wait_until(&format!("{field} of {stream} in {} is {value}", at.name()), PATIENCE, async || {
        let status = site(at, &format!("status --stream {stream} --json")).await?.json()?;
        ensure!(status["streams"][0][field] == value && status["streams"][0]["error"].is_null(), "{status}");
        Ok(Some(()))
    })
    .await
}

/// Creates a stream whose subject is its name.
async fn create(client: &Client, name: &str, replicas: usize) -> Result<Value> {
    let config = json!({ "name": name, "subjects": [name], "num_replicas": replicas });
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await
}

/// Publishes `order <id>` with that message id, and returns the response.
async fn publish(client: &Client, subject: &'static str, id: u64) -> Result<Value> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Msg-Id", id.to_string());
    let response = client.request_with_headers(subject, headers, format!("order {id}").into()).await?;
    Ok(serde_json::from_slice(&response.payload)?)
}

async fn stored(client: &Client, subject: &'static str, id: u64) -> Result<Value> {
    let ack = publish(client, subject, id).await?;
    ensure!(ack.get("error").is_none(), "{ack}");
    Ok(ack)
}

/// Takes and acknowledges the next message of the consumer `BILLING`.
async fn next_sequence(client: &Client) -> Result<u64> {
    let consumer: PullConsumer =
        jetstream::new(client.clone()).get_consumer_from_stream("BILLING", "ORDERS").await?;
    let message = take_within(&consumer, 1, PATIENCE).await?.pop().context("no message")?;
    message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
    Ok(message.info().map_err(anyhow::Error::from_boxed)?.stream_sequence)
}
