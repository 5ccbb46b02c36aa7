//! What the reports show of a cluster.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Node;
use levee_tests::system::{add_orders, each, gather, items, login, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// The only value of a JSON object.
fn only(object: &Value) -> Result<&Value> {
    let fields = object.as_object().filter(|fields| fields.len() == 1);
    fields.and_then(|fields| fields.values().next()).with_context(|| format!("not one field: {object}"))
}

async fn has_pending(node: &Node, count: u64) -> Result<()> {
    wait_until("the replica counts the pending messages", PATIENCE, async || {
        let jsz = node.monitoring("/jsz?acc=A&consumers=true").await?;
        let consumer = &jsz["account_details"][0]["stream_detail"][0]["consumer_detail"][0];
        ensure!(consumer["num_pending"] == count, "{consumer}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn every_server_reports_its_routes_groups_queues_and_pending_messages() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;
    add_orders(&cluster).await?;

    for node in cluster.nodes() {
        assert_eq!(node.monitoring("/varz").await?["remotes"], 2);
        wait_until("both routes have a round trip", PATIENCE, async || {
            let routes = node.monitoring("/routez").await?;
            Ok((items(&routes["routes"]).iter().filter(|route| route["rtt"].is_string()).count() == 2)
                .then_some(()))
        })
        .await?;
        let meta = &node.monitoring("/raftz").await?["OPS"]["_meta_"];
        assert_eq!((&meta["size"], &meta["quorum_needed"]), (&json!(3), &json!(2)), "{meta}");
        assert_eq!(node.monitoring("/raftz?acc=A&group=none").await?, json!({}));
        has_pending(node, 3).await?;
    }
    let mut ann = login(cluster.node(0), "ann").await?;
    ann.request("$JS.API.CONSUMER.MSG.NEXT.ORDERS.eu", "", "1").await?;
    for node in cluster.nodes() {
        has_pending(node, 2).await?;
    }

    let mut ops = login(cluster.node(0), "ops").await?;
    wait_until("the stream's group has one leader, which has its publish queue", PATIENCE, async || {
        let raftz = gather(&mut ops, "$SYS.REQ.SERVER.PING.RAFTZ", r#"{"account":"A"}"#, 3).await?;
        let groups: Vec<&Value> = raftz.iter().map(|one| only(&one["data"]["A"])).collect::<Result<_>>()?;
        let leader = groups.iter().position(|group| group["state"] == "LEADER").context("no leader")?;
        let id = &groups[leader]["id"];
        ensure!(each(groups.iter().copied(), "/leader") == json!([id, id, id]), "{groups:?}");
        let queues = cluster.node(leader).monitoring("/ipqueuesz?all=1&queues=ORDERS").await?;
        ensure!(queues == json!({ "[ACC:A] stream 'ORDERS' messages": { "pending": 0 } }), "{queues}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_request_selects_an_account_and_a_subject() -> Result<()> {
    let cluster = start(with_accounts(1)).await?;
    add_orders(&cluster).await?;
    let (mut ops, mut bob) = (login(cluster.node(0), "ops").await?, login(cluster.node(0), "bob").await?);
    let _idle = login(cluster.node(0), "bob").await?;
    bob.send(b"SUB news.sport 1\r\n").await?;
    bob.until_pong().await?;
    let mut data = async |subject: &str, body: &str| -> Result<Value> {
        Ok(ops.request_json(&format!("$SYS.REQ.{subject}"), body).await?["data"].take())
    };

    let streams = data("ACCOUNT.A.JSZ", r#"{"streams":true}"#).await?;
    assert_eq!(streams["stream_detail"][0]["state"]["messages"], 5);
    assert_eq!(data("ACCOUNT.B.INFO", "").await?["client_connections"], 2);
    let subscriptions = data("ACCOUNT.B.SUBSZ", r#"{"test":"news.sport"}"#).await?;
    assert_eq!(each(items(&subscriptions["subscriptions_list"]), "/subject"), json!(["news.sport"]));
    let subscribers = data("ACCOUNT.B.CONNZ", r#"{"filter_subject":"news.*"}"#).await?;
    assert_eq!(each(items(&subscribers["connections"]), "/cid"), json!([bob.info()["client_id"]]));
    let health = data("SERVER.PING.HEALTHZ", r#"{"account":"A","stream":"NONE"}"#).await?;
    assert_eq!(health["status_code"], 404);
    Ok(())
}
