//! An application that declares its streams and consumers at each start, in whichever site has them.

use anyhow::Result;
use async_nats::Client;
use levee_tests::client::{api, api_ok};
use levee_tests::sites::Sites;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use super::{create_with, publish, results, site};
use crate::stream::Stream;

/// Creates and updates a stream and its consumer, and returns the stream's resulting configuration.
async fn declare(client: &Client, config: &Value) -> Result<Value> {
    let name = config["name"].as_str().unwrap_or_default();
    let stream = Stream::create(client, name, config.clone()).await?;
    let mut info = stream.update(|stored| stored.clone_from(config)).await?;
    for action in ["create", "update", ""] {
        let consumer =
            json!({ "durable_name": "C", "ack_policy": "explicit", "num_replicas": config["num_replicas"] });
        let request = json!({ "stream_name": name, "config": consumer, "action": action });
        api_ok(client, &format!("CONSUMER.CREATE.{name}.C"), &request).await?;
    }
    Ok(info["config"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn declarations_succeed_in_a_smaller_site_and_the_drill_names_what_differs() -> Result<()> {
    let sites = Sites::linked(3, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let cluster = sites.east.cluster.name();
    let configs = [
        json!({ "name": "KV_B", "num_replicas": 3, "max_msgs_per_subject": 1, "placement": { "cluster": cluster } }),
        json!({ "name": "FAST", "num_replicas": 1, "persist_mode": "async" }),
        json!({ "name": "MEMORY", "num_replicas": 1, "storage": "memory" }),
        json!({ "name": "P", "num_replicas": 3, "metadata": { "levee.partitions": "2" } }),
    ];
    let mut at_first = Vec::new();
    for config in &configs {
        at_first.push(declare(&east, config).await?);
    }
    Stream::standby(&west, "east", "MEMORY", 1).await?;
    results(&sites.west, "protect --from east --all").await?;

    let drill = site(&sites.west, "drill --from east").await?.stdout;
    for line in [
        format!("KV_B has replicas 1 instead of 3, placement none instead of {cluster}.").as_str(),
        "FAST has persist_mode default instead of async.",
        "MEMORY has storage file instead of memory.",
        "P has replicas 1 instead of 3.",
    ] {
        assert!(drill.contains(line), "{line}: {drill}");
    }
    let unmoved = api(&east, "STREAM.UPDATE.FAST", &json!({ "name": "FAST" })).await?;
    assert_eq!(unmoved["error"]["err_code"], 10052, "{unmoved}");

    results(&sites.west, "switchover --from east --all --yes").await?;
    for config in &configs {
        assert_eq!(declare(&west, config).await?["num_replicas"], 1);
    }
    let other = json!({ "name": "FAST", "persist_mode": "async", "max_msgs": 7 });
    assert_eq!(api(&west, "STREAM.CREATE.FAST", &other).await?["error"]["err_code"], 10058);

    results(&sites.east, "switchover --from west --all --yes").await?;
    for (config, first) in configs.iter().zip(at_first) {
        let again = declare(&east, config).await?;
        for key in ["num_replicas", "placement", "storage", "persist_mode"] {
            assert_eq!(again[key], first[key], "{again}");
        }
    }
    let scaled = Stream::named(&east, "MEMORY").update(|config| config["num_replicas"] = json!(3)).await?;
    assert_eq!(scaled["config"]["num_replicas"], 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_loss_mode_turns_around_and_no_declaration_undoes_that() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let metadata = json!({ "levee.sync_site": "west" });
    let config = json!({ "name": "O", "subjects": ["O.>"], "num_replicas": 1, "metadata": metadata });
    let sync_site = async |client: &Client| {
        anyhow::Ok(declare(client, &config).await?["metadata"]["levee.sync_site"].take())
    };
    let (in_east, in_west) = (Stream::named(&east, "O"), Stream::named(&west, "O"));
    create_with(&east, config.clone()).await?;
    results(&sites.west, "protect --from east --all").await?;

    // A switchover that stops before its rejoin.
    let identity = in_east.api("LEVEE.SITE.INFO", json!({})).await?["lineage"]["identity"].take();
    in_east
        .api("LEVEE.SITE.FENCE", json!({ "site": "west", "identity": identity, "epoch": 1, "planned": true }))
        .await?;
    in_west.replication_until("it is drained", |state| state["is_drained"] == true).await?;
    in_west.api("LEVEE.SITE.PROMOTE", json!({ "from": "east", "planned": true })).await?;
    assert_eq!(sync_site(&west).await?, "east");
    let unprotected = publish(&west, "O.a", 1).await?;
    assert!(matches!(unprotected["error"]["err_code"].as_u64(), Some(60030 | 60031)), "{unprotected}");

    results(&sites.west, "switchover --from east --all --yes").await?;
    in_west.fill("a", [1]).await?;
    let mistake = sites.west.levee(&["option", "set", "O", "sync_site=west"]).await?.failure()?;
    assert!(mistake.contains("must name another site"), "{mistake}");

    sites.west.kill()?;
    results(&sites.east, "promote --from west --all --yes").await?;
    wait_until("the link is down", PATIENCE, async || {
        Ok(site(&sites.east, "status").await?.stdout.contains("DOWN").then_some(()))
    })
    .await?;
    assert_eq!(sync_site(&east).await?, Value::Null);
    in_east.fill("a", [2]).await?;
    in_east.holds(2).await.map(drop)
}
