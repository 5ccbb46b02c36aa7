//! Loops, isolation, reload, failover and monitoring.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use levee_tests::client::{api_ok, interest_spread, lead};
use levee_tests::ports::Port;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::scripted::ScriptedLeaf;
use crate::side::Kind::{Levee, Nats};
use crate::side::{Options, Side, linked, next, spread};

const RELOADED: &str = "Reloaded server configuration";

/// Waits until a node has this many links, and returns its `/leafz`.
async fn links(side: &Side, node: usize, count: usize) -> Result<Value> {
    wait_until(&format!("{} has {count} links", side.name), PATIENCE, async || {
        let document = side.cluster.node(node).monitoring("/leafz?subs=1").await?;
        Ok((document["leafnodes"] == count).then_some(document))
    })
    .await
}

#[tokio::test]
async fn a_loop_of_links_is_detected() -> Result<()> {
    skip_without!(nats_server);
    for middle in [Levee(1), Nats(1)] {
        let port = Port::take()?;
        let to_last = Options::remote(&[format!("nats://127.0.0.1:{}", port.number())], "");
        let first = Side::start("first", Levee(1), to_last).await?;
        let second = Side::start("second", middle, Options::remote(&first.urls("nats://"), "")).await?;
        let last = Side::start_on("last", Levee(1), Options::remote(&second.urls("nats://"), ""), vec![port])
            .await?;

        wait_until("a Levee node reports the loop", PATIENCE, async || {
            let logs = [&first, &last].map(|side| side.cluster.node(0).log());
            Ok(logs.iter().any(|log| log.contains("Loop detected for leafnode account")).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn interest_is_counted_weighted_and_kept_from_its_own_cluster_and_isolated_links() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::default()).await?;
    let connect = |name: &str, cluster: &str, isolate: bool| {
        ScriptedLeaf::connect(&hub, json!({ "name": name, "cluster": cluster, "isolate": isolate }))
    };
    let mut leaves = [
        connect("a1", "a", false).await?,
        connect("a2", "a", false).await?,
        connect("b", "b", false).await?,
        connect("c", "c", true).await?,
    ];
    let mut heard = async |from: usize, lines: &str| {
        leaves[from].send(lines).await?;
        ensure!(leaves[from].until_pong().await?.iter().all(|line| !line.contains(" x")));
        let mut heard = Vec::new();
        for leaf in &mut leaves {
            let lines = leaf.until_pong().await?;
            heard.push(lines.into_iter().filter(|line| line.contains(" x")).collect::<Vec<_>>().join(", "));
        }
        anyhow::Ok(heard)
    };
    heard(0, "").await?;

    ensure!(heard(0, "LS+ x\r\nLS+ x q 2\r\n").await? == ["", "", "LS+ x, LS+ x q 2", ""]);
    ensure!(heard(1, "LS+ x\r\nLS+ x q 3\r\n").await? == ["", "", "LS+ x q 5", ""]);
    ensure!(heard(2, "LMSG x 0\r\n\r\n").await? == ["LMSG x 0", "LMSG x 0", "", ""]);
    ensure!(heard(0, "LMSG x | q 0\r\n\r\nLS- x\r\nLS- x q\r\n").await? == ["", "", "LS+ x q 3", ""]);
    ensure!(heard(3, "LMSG x + r q 0\r\n\r\n").await? == ["", "LMSG x + r q 0", "", ""]);
    ensure!(heard(1, "LS- x\r\nLS- x q\r\n").await? == ["", "", "LS- x, LS- x q", ""]);
    Ok(())
}

#[tokio::test]
async fn a_reload_adds_and_removes_remotes_and_applies_changed_users() -> Result<()> {
    let users = "authorization { users: [{ user: app, password: pw }, { user: link, password: first }] }\nno_auth_user: app";
    let hub = Side::start("hub", Levee(1), Options::extra(users)).await?;
    let leaf =
        Side::start("edge", Levee(1), Options::remote(&hub.urls("nats://link:first@"), "disabled: true"))
            .await?;
    links(&leaf, 0, 0).await?;

    leaf.cluster.reload(0, &[("disabled: true", "disabled: false")], RELOADED).await?;
    let id = links(&hub, 0, 1).await?["leafs"][0]["id"].clone();
    for side in [&hub, &leaf] {
        side.cluster.reload(0, &[("leafnodes {", "max_payload: 500000\nleafnodes {")], RELOADED).await?;
    }
    spread(&[&hub, &leaf]).await?;
    ensure!(links(&hub, 0, 1).await?["leafs"][0]["id"] == id, "an unrelated change keeps the link");

    hub.cluster.reload(0, &[("password: first", "password: second")], RELOADED).await?;
    leaf.logs("Error trying to connect.*Authorization Violation").await?;
    leaf.cluster.reload(0, &[("link:first", "link:second")], RELOADED).await?;
    spread(&[&hub, &leaf]).await?;

    let mut all = hub.client().subscribe("up.*").await?;
    hub.cluster
        .reload(
            0,
            &[("password: second", "password: second, permissions { publish { deny: up.no } }")],
            RELOADED,
        )
        .await?;
    hub.logs("its account or permissions have changed").await?;
    spread(&[&hub, &leaf]).await?;
    leaf.client().publish("up.no", "".into()).await?;
    leaf.client().publish("up.yes", "".into()).await?;
    ensure!(next(&mut all).await?.subject.as_str() == "up.yes");

    leaf.cluster.reload(0, &[("disabled: false", "disabled: true")], RELOADED).await?;
    links(&hub, 0, 0).await?;
    let moved = [(&*format!("listen: \"{}\"", hub.addresses()[0]), "listen: \"127.0.0.1:-1\"")];
    hub.cluster.reload(0, &moved, "config reload not supported for LeafNode listen").await
}

#[tokio::test]
async fn leaves_move_to_discovered_nodes_when_their_hub_node_leaves() -> Result<()> {
    skip_without!(nats_server);
    let lame_duck = "lame_duck_grace_period: 100ms\nlame_duck_duration: 30s";
    let mut hub = Side::start("hub", Levee(3), Options::extra(lame_duck)).await?;
    let first = || Options::remote(&hub.urls("nats://")[..1], "");
    let (east, west) =
        tokio::try_join!(Side::start("east", Nats(1), first()), Side::start("west", Levee(1), first()))?;
    wait_until("the first node advertises all", PATIENCE, async || {
        let lines = ScriptedLeaf::connect(&hub, json!({})).await?.until_pong().await?;
        let info = lines.first().context("INFO")?;
        Ok(hub.addresses().iter().all(|address| info.contains(address)).then_some(()))
    })
    .await?;
    spread(&[&east, &west]).await?;

    hub.cluster.lame_duck(0)?;
    ensure!(hub.cluster.ended(0).await?.success());

    interest_spread(&[east.client().clone(), west.client().clone(), hub.clients[1].clone()]).await
}

#[tokio::test]
async fn a_hub_follows_the_leader_of_a_stream_in_a_leaf_cluster() -> Result<()> {
    skip_without!(nats_server);
    let (hub, mut leaf) = linked(Nats(1), Levee(3)).await?;
    let config = json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 });
    api_ok(leaf.client(), "STREAM.CREATE.S", &config).await?;
    let context = jetstream::new(hub.client().clone());
    let store = async |id: &str| {
        wait_until("a publish is stored", PATIENCE, async || {
            let publish = jetstream::message::PublishMessage::build().message_id(id);
            Ok(Some(context.send_publish("s", publish).await?.await?.sequence))
        })
        .await
    };

    for (sequence, node) in (1..).zip(["edge2", "edge3"]) {
        lead(leaf.client(), "S", node).await?;
        ensure!(store(node).await? == sequence);
    }
    leaf.cluster.kill(2)?;
    ensure!(store("after the kill").await? == 3);
    Ok(())
}

#[tokio::test]
async fn monitoring_shows_links_as_nats_server_does() -> Result<()> {
    skip_without!(nats_server);
    let (hub, leaf) = linked(Nats(1), Levee(1)).await?;
    let mut subscriber = hub.client().subscribe("watched").await?;
    spread(&[&hub, &leaf]).await?;
    leaf.client().publish("watched", "12345".into()).await?;
    next(&mut subscriber).await?;

    let (theirs, ours) =
        (links(&hub, 0, 1).await?["leafs"][0].clone(), links(&leaf, 0, 1).await?["leafs"][0].clone());

    let missing: Vec<_> =
        theirs.as_object().context("a link")?.keys().filter(|key| ours.get(key).is_none()).collect();
    ensure!(missing.iter().all(|key| *key == "rtt"), "{missing:?} are missing in {ours}");
    ensure!(
        (&ours["name"], &ours["account"], &ours["is_spoke"]) == (&json!("hub1"), &json!("$G"), &json!(true)),
        "{ours}"
    );
    ensure!(ours["out_bytes"].as_u64() >= Some(5) && ours["in_msgs"].as_u64() > Some(0), "{ours}");
    ensure!(
        ours["subscriptions_list"].as_array().is_some_and(|all| all.contains(&json!("watched"))),
        "{ours}"
    );
    let node = leaf.cluster.node(0);
    ensure!(node.monitoring("/leafz?acc=other").await?["leafnodes"] == 0);
    let varz = node.monitoring("/varz").await?;
    ensure!(varz["leafnodes"] == 1 && varz["leaf"]["remotes"][0]["urls"] == json!(hub.addresses()), "{varz}");
    ensure!(node.monitoring("/accountz?acc=$G").await?["account_detail"]["leafnode_connections"] == 1);
    Ok(())
}

#[tokio::test]
async fn a_health_check_can_require_the_links_to_the_hubs() -> Result<()> {
    let (mut hub, leaf) = linked(Levee(1), Levee(1)).await?;
    let node = leaf.cluster.node(0);
    ensure!(node.monitoring("/healthz?leaf-remotes-connected=true").await?["status"] == "ok");

    hub.cluster.kill(0)?;

    for query in ["leaf-remotes-connected=true", "leaf-remotes-connected&js-enabled-only=true"] {
        wait_until("the check fails", PATIENCE, async || {
            let health = node.monitoring(&format!("/healthz?{query}")).await?;
            Ok(health["error"]
                .as_str()
                .is_some_and(|error| error.ends_with("is not connected"))
                .then_some(()))
        })
        .await?;
    }
    ensure!(node.monitoring("/healthz").await?["status"] == "ok");
    Ok(())
}
