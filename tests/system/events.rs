//! The events in the system account.

use anyhow::{Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::raw::Raw;
use levee_tests::system::{gather, login, server_id, start, with_accounts};
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

/// A system user on the first node, whose subscriptions all nodes know.
async fn watch(cluster: &Cluster, filters: &[&str]) -> Result<Raw> {
    let mut ops = login(cluster.node(0), "ops").await?;
    for (sid, filter) in filters.iter().enumerate() {
        ops.send(format!("SUB {filter} {sid}\r\n").as_bytes()).await?;
    }
    // A request follows the subscriptions on each route.
    gather(&mut ops, "$SYS.REQ.SERVER.PING.IDZ", "", cluster.nodes().len()).await?;
    Ok(ops)
}

async fn expect(watcher: &mut Raw, subject: &str) -> Result<Value> {
    let event = watcher.next_message(PATIENCE).await?;
    ensure!(event.subject == subject, "{event:?} instead of {subject}");
    Ok(serde_json::from_str(&event.payload)?)
}

#[tokio::test]
async fn connects_disconnects_and_failed_logins_on_any_server_are_reported() -> Result<()> {
    let cluster = start(with_accounts(3)).await?;
    let filters = ["$SYS.ACCOUNT.B.CONNECT", "$SYS.ACCOUNT.B.DISCONNECT", "$SYS.SERVER.*.CLIENT.AUTH.ERR"];
    let (mut ops, mut counts) =
        (watch(&cluster, &filters).await?, watch(&cluster, &["$SYS.ACCOUNT.B.SERVER.CONNS"]).await?);

    let mut bob = login(cluster.node(1), "bob").await?;
    let (id, cid) = (server_id(&bob)?, bob.info()["client_id"].clone());
    let connect = expect(&mut ops, "$SYS.ACCOUNT.B.CONNECT").await?;
    assert_eq!(connect["type"], "io.nats.server.advisory.v1.client_connect");
    assert_eq!((&connect["server"]["name"], &connect["server"]["tags"]), (&json!("n2"), &json!(["az:2"])));
    assert_eq!((&connect["client"]["id"], &connect["client"]["name"]), (&cid, &json!("bob's \"app\"")));
    assert_eq!(expect(&mut counts, "$SYS.ACCOUNT.B.SERVER.CONNS").await?["conns"], 1);

    bob.publish("x", "", "", "12345").await?;
    bob.until_pong().await?;
    drop(bob);
    let disconnect = expect(&mut ops, "$SYS.ACCOUNT.B.DISCONNECT").await?;
    assert_eq!(disconnect["type"], "io.nats.server.advisory.v1.client_disconnect");
    assert_eq!((&disconnect["client"]["user"], &disconnect["sent"]["bytes"]), (&json!("bob"), &json!(5)));
    assert_eq!(disconnect["reason"], "Client Closed");
    assert_eq!(expect(&mut counts, "$SYS.ACCOUNT.B.SERVER.CONNS").await?["conns"], 0);

    let mut refused = Raw::connect(cluster.node(1).address()).await?;
    assert!(refused.hello(&json!({ "user": "bob", "pass": "mistyped" })).await.is_err());
    let failure = expect(&mut ops, &format!("$SYS.SERVER.{id}.CLIENT.AUTH.ERR")).await?;
    assert_eq!(
        (&failure["client"]["user"], &failure["reason"]),
        (&json!("bob"), &json!("Authentication Failure"))
    );
    assert!(!failure.to_string().contains("mistyped"), "{failure}");
    Ok(())
}

#[tokio::test]
async fn a_server_sends_heartbeats_and_announces_its_end() -> Result<()> {
    let mut cluster = start(with_accounts(3)).await?;
    let mut ends = watch(&cluster, &["$SYS.SERVER.*.LAMEDUCK", "$SYS.SERVER.*.SHUTDOWN"]).await?;
    let second = server_id(&login(cluster.node(1), "ops").await?)?;
    let third = server_id(&login(cluster.node(2), "ops").await?)?;

    let (mut ops, subject) = (login(cluster.node(0), "ops").await?, format!("$SYS.SERVER.{second}.STATSZ"));
    ops.send(format!("SUB {subject} 1\r\n").as_bytes()).await?;
    let heartbeat = expect(&mut ops, &subject).await?;
    assert_eq!(heartbeat["statsz"]["active_servers"], 3);
    assert_eq!(heartbeat["statsz"]["jetstream"]["meta"]["cluster_size"], 3);

    cluster.stop(2).await?;
    assert_eq!(expect(&mut ends, &format!("$SYS.SERVER.{third}.SHUTDOWN")).await?["name"], "n3");
    cluster.lame_duck(1)?;
    assert_eq!(expect(&mut ends, &format!("$SYS.SERVER.{second}.LAMEDUCK")).await?["name"], "n2");
    Ok(())
}
