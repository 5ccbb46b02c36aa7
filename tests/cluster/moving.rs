//! Replica moves, and node evacuation, removal and replacement. Acknowledged messages survive, and a node
//! keeps no data of a replica that has moved away.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, ConnectOptions};
use futures::StreamExt as _;
use levee_tests::checker::check;
use levee_tests::client::{
    api, api_ok, holders, interest_spread, leader, read_all, read_replica, replicas_current,
};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::{self, Publisher, Workload};
use serde_json::{Value, json};

const ACCOUNTS: &str = "accounts {
  A { users [{ user: a, password: a }], jetstream: enabled }
  S { users [{ user: s, password: s }] }
}
system_account: S
no_auth_user: a";

/// Whether the server under test is Levee. If not, reports `test` as skipped: for example, nats-server drops
/// a replica before another has caught up, and a removed server keeps running.
pub(crate) fn is_levee(test: &str) -> Result<bool> {
    let levee = Program::subject()?.is_levee();
    if !levee {
        skip::not_claimed(test, "only Levee promises this");
    }
    Ok(levee)
}

/// Waits until the meta group has this many voters, as seen by the first node.
pub(crate) async fn meta_members(cluster: &Cluster, wanted: usize) -> Result<()> {
    wait_until(&format!("{wanted} nodes are in the meta group"), PATIENCE, async || {
        let jsz = cluster.node(0).monitoring("/jsz").await?;
        ensure!(jsz["meta_cluster"]["cluster_size"] == wanted, "{}", jsz["meta_cluster"]);
        Ok(Some(()))
    })
    .await
}

async fn create(cluster: &Cluster, name: &str, replicas: usize) -> Result<()> {
    let config = json!({ "name": name, "subjects": [format!("{name}.>")], "num_replicas": replicas });
    api_ok(&cluster.any_client().await?, &format!("STREAM.CREATE.{name}"), &config).await?;
    Ok(())
}

async fn fill(cluster: &Cluster, stream: &str, messages: u64) -> Result<()> {
    workload::fill(&cluster.any_client().await?, &format!("{stream}.a"), messages).await
}

/// Makes a node the meta leader.
async fn decides(cluster: &Cluster, client: &Client, name: &str) -> Result<()> {
    let request = json!({ "placement": { "preferred": name } });
    let node = cluster.node(cluster.index_of(name)?);
    wait_until(&format!("{name} leads the meta group"), PATIENCE, async || {
        // Refused if it is already the leader.
        let asked = api(client, "META.LEADER.STEPDOWN", &request).await?;
        let moved = wait_until("the leader moves", Duration::from_secs(8), async || {
            Ok((node.monitoring("/jsz").await?["meta_cluster"]["leader"] == name).then_some(()))
        });
        moved.await.with_context(|| format!("step-down answered {asked}"))?;
        Ok(Some(()))
    })
    .await
}

/// Waits until a node has replicas of this many streams.
pub(crate) async fn holds(cluster: &Cluster, index: usize, streams: u64) -> Result<()> {
    wait_until(&format!("node {index} holds {streams} streams"), PATIENCE, async || {
        let jsz = cluster.node(index).monitoring("/jsz").await?;
        ensure!(jsz["streams"] == streams, "it holds {}", jsz["streams"]);
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn replicas_move_under_load_and_leave_nothing_behind() -> Result<()> {
    if !is_levee("replicas_move_under_load_and_leave_nothing_behind")? {
        return Ok(());
    }
    let cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    let client = cluster.any_client().await?;
    create(&cluster, "MOVES", 3).await?;
    let publishers = Workload::start(vec![cluster.any_client().await?, cluster.any_client().await?], "MOVES");

    // First move a follower, then the leader.
    for who in ["follower", "leader"] {
        replicas_current(&client, "MOVES", 3).await?;
        let led_by = leader(&client, "MOVES").await?;
        let before = holders(&client, "MOVES").await?;
        let is_meant = |name: &&String| (**name == led_by) == (who == "leader");
        let goes = before.iter().find(is_meant).context("nobody to go")?.clone();
        let answer = api_ok(&client, "STREAM.PEER.REMOVE.MOVES", &json!({ "peer": goes })).await?;
        ensure!(answer["success"] == true, "{answer}");

        wait_until(&format!("the {who} {goes} has left"), PATIENCE, async || {
            let now = holders(&client, "MOVES").await?;
            ensure!(now.len() == 3 && !now.contains(&goes), "{now:?}");
            Ok(Some(()))
        })
        .await?;
        holds(&cluster, cluster.index_of(&goes)?, 0).await?;
        let mut after_move = None;
        wait_until("publishers go on", PATIENCE, async || {
            let info = api_ok(&client, "STREAM.INFO.MOVES", &Value::Null).await?;
            let last = info["state"]["last_seq"].as_u64().context("last sequence")?;
            Ok((last > *after_move.get_or_insert(last) + 50).then_some(()))
        })
        .await?;
    }

    let acknowledged = publishers.finish().await?;
    replicas_current(&client, "MOVES", 3).await?;
    ensure!(acknowledged.len() > 100, "only {} acknowledged", acknowledged.len());
    let messages: Vec<_> = acknowledged.into_iter().map(|one| one.message).collect();
    // Read each of the three replicas by making it the leader.
    for name in holders(&client, "MOVES").await? {
        let read = read_replica(&client, "MOVES", &name).await?;
        check(&messages, &read).with_context(|| format!("on {name}"))?;
    }
    Ok(())
}

/// The target nodes of the stream's move, if one is in progress.
fn desired(info: &Value) -> Option<BTreeSet<String>> {
    let replicas = info["cluster"]["desired"]["replicas"].as_array()?;
    Some(replicas.iter().filter_map(|peer| peer["name"].as_str().map(str::to_owned)).collect())
}

#[tokio::test]
async fn a_move_is_cancelled_while_the_new_replica_is_unavailable() -> Result<()> {
    if !is_levee("a_move_is_cancelled_while_the_new_replica_is_unavailable")? {
        return Ok(());
    }
    let cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    create(&cluster, "KEPT", 3).await?;
    fill(&cluster, "KEPT", 50).await?;
    let client = cluster.any_client().await?;
    let before = holders(&client, "KEPT").await?;
    let led_by = leader(&client, "KEPT").await?;
    let goes = before.iter().find(|name| **name != led_by).context("no follower")?;
    let spare = ["n1", "n2", "n3", "n4"].into_iter().find(|name| !before.contains(*name));
    let spare = spare.context("no spare")?;
    let client = cluster.client(cluster.index_of(&led_by)?).await?;
    let after: BTreeSet<String> =
        before.iter().filter(|name| *name != goes).cloned().chain([spare.to_owned()]).collect();
    let begin = async || api(&client, "ACCOUNT.STREAM.MOVE.$G.KEPT", &json!({ "server": goes })).await;
    let cancel = async || api(&client, "STREAM.CANCEL_MOVE.KEPT", &Value::Null).await;
    let update = async |config: Value| api(&client, "STREAM.UPDATE.KEPT", &config).await;
    let settled = async || {
        wait_until("the stream is where it should be", PATIENCE, async || {
            let info = api_ok(&client, "STREAM.INFO.KEPT", &Value::Null).await?;
            ensure!(info["state"]["messages"] == 50, "{info}");
            Ok(desired(&info).is_none().then_some(()))
        })
        .await
    };
    ensure!(cancel().await?["error"]["err_code"] == 10129, "nothing to cancel");
    // The paused node must not be the meta leader.
    decides(&cluster, &client, &led_by).await?;

    cluster.pause(cluster.index_of(spare)?)?;
    let moved = begin().await?;
    ensure!(desired(&moved) == Some(after.clone()), "{moved}");
    ensure!(moved["cluster"]["desired"]["origin"]["replicas"] == 3, "{moved}");
    ensure!(begin().await?["error"]["err_code"] == 10040, "{goes} is not to hold it");
    let again = api(&client, "ACCOUNT.STREAM.MOVE.$G.KEPT", &json!({})).await?;
    ensure!(again["error"]["err_code"] == 10124, "{again}");
    let one = json!({ "name": "KEPT", "subjects": ["KEPT.>"], "num_replicas": 1 });
    ensure!(update(one).await?["error"]["err_code"] == 10124);
    let described =
        json!({ "name": "KEPT", "subjects": ["KEPT.>"], "num_replicas": 3, "description": "here" });
    let described = update(described).await?;
    ensure!(desired(&described) == Some(after.clone()), "{described}");
    let back = cancel().await?;
    // The cancellation may be complete already.
    ensure!(desired(&back).is_none_or(|desired| desired == before), "{back}");
    settled().await?;
    ensure!(holders(&client, "KEPT").await? == before);
    ensure!(cancel().await?["error"]["err_code"] == 10129, "it is back");

    cluster.resume(cluster.index_of(spare)?)?;
    wait_until("the move begins again", PATIENCE, async || {
        let moved = begin().await?;
        ensure!(moved.get("error").is_none(), "{moved}");
        Ok(Some(()))
    })
    .await?;
    settled().await?;
    ensure!(holders(&client, "KEPT").await? == after);
    Ok(())
}

#[tokio::test]
async fn a_single_replica_moves_elsewhere_when_its_target_node_is_lost() -> Result<()> {
    if !is_levee("a_single_replica_moves_elsewhere_when_its_target_node_is_lost")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    // Three nodes hold a stream each; the fourth is where the next replica goes.
    let mut idle = BTreeSet::from(["n1", "n2", "n3", "n4"].map(str::to_owned));
    for name in ["KEPT", "B", "C"] {
        create(&cluster, name, 1).await?;
        idle.remove(&leader(&cluster.any_client().await?, name).await?);
    }
    let lost = idle.first().context("they share nodes")?.clone();
    fill(&cluster, "KEPT", 50).await?;
    let held_by = leader(&cluster.any_client().await?, "KEPT").await?;
    let client = cluster.client(cluster.index_of(&held_by)?).await?;
    // The lost node must not be the meta leader.
    decides(&cluster, &client, &held_by).await?;

    cluster.pause(cluster.index_of(&lost)?)?;
    let moved = api_ok(&client, "ACCOUNT.STREAM.MOVE.$G.KEPT", &json!({})).await?;
    ensure!(desired(&moved) == Some(BTreeSet::from([lost.clone()])), "{moved}");
    cluster.kill(cluster.index_of(&lost)?)?;
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": lost })).await?;

    wait_until("the stream has arrived elsewhere", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.KEPT", &Value::Null).await?;
        ensure!(info["state"]["messages"] == 50, "{info}");
        Ok(desired(&info).is_none().then_some(()))
    })
    .await?;
    ensure!(!holders(&client, "KEPT").await?.contains(&lost));
    fill(&cluster, "KEPT", 50).await
}

#[tokio::test]
async fn a_stream_that_has_moved_is_reached_at_once_through_the_node_that_led_it() -> Result<()> {
    if !is_levee("a_stream_that_has_moved_is_reached_at_once_through_the_node_that_led_it")? {
        return Ok(());
    }
    // Its group's next heartbeat is ten seconds away.
    const SOON: Duration = Duration::from_secs(3);
    let cluster = Cluster::three().await?;
    create(&cluster, "QUIET", 1).await?;
    fill(&cluster, "QUIET", 10).await?;
    let left = cluster.index_of(&leader(&cluster.any_client().await?, "QUIET").await?)?;
    let (client, other) = (cluster.client(left).await?, cluster.client(cluster.other_than(left)?).await?);

    api_ok(&client, "ACCOUNT.STREAM.MOVE.$G.QUIET", &json!({})).await?;
    wait_until("another node leads the stream", PATIENCE, async || {
        Ok((leader(&other, "QUIET").await? != cluster.node(left).name()).then_some(()))
    })
    .await?;

    let begun = Instant::now();
    Publisher::new(client.clone(), "QUIET.b".to_owned()).publish(begun + PATIENCE).await?;
    let stored = read_all(&client, "QUIET").await?;
    ensure!(stored.len() == 11, "it has {} messages", stored.len());
    ensure!(begun.elapsed() < SOON, "it took {:?}", begun.elapsed());
    Ok(())
}

#[tokio::test]
async fn a_dead_node_is_removed_and_another_takes_its_place() -> Result<()> {
    if !is_levee("a_dead_node_is_removed_and_another_takes_its_place")? {
        return Ok(());
    }
    // The fourth is the spare.
    let setup = Setup { nodes: 4, started: 3, extra: ACCOUNTS.to_owned(), ..Setup::default() };
    let mut cluster = Cluster::with(setup).await?;
    let client = cluster.client(0).await?;
    let system = ConnectOptions::with_user_and_password("s".to_owned(), "s".to_owned());
    let system = system.ignore_discovered_servers().connect(cluster.node(0).url()).await?;
    create(&cluster, "KEPT", 3).await?;
    fill(&cluster, "KEPT", 50).await?;
    let mut removals = system.subscribe("$JS.EVENT.ADVISORY.SERVER.REMOVED").await?;
    // A response on the same connection shows that the node has registered the subscription.
    let unknown = api(&system, "SERVER.REMOVE", &json!({ "peer": "nobody" })).await?;
    ensure!(unknown["error"]["err_code"] == 10044, "{unknown}");
    interest_spread(&cluster.clients().await?).await?;

    cluster.kill(2)?;
    let lonely = api(&client, "STREAM.PEER.REMOVE.KEPT", &json!({ "peer": "n3" })).await?;
    ensure!(lonely["error"]["err_code"] == 10075, "{lonely}");
    let answer = api_ok(&system, "SERVER.REMOVE", &json!({ "peer": "n3" })).await?;
    ensure!(answer["success"] == true, "{answer}");
    let told = tokio::time::timeout(PATIENCE, removals.next()).await?.context("no advisory")?;
    let told: Value = serde_json::from_slice(&told.payload)?;
    ensure!(told["server"] == "n3", "{told}");

    wait_until("two replicas are left", PATIENCE, async || {
        let holders = holders(&client, "KEPT").await?;
        ensure!(holders.iter().eq(["n1", "n2"]), "{holders:?}");
        Ok(Some(()))
    })
    .await?;
    meta_members(&cluster, 2).await?;
    fill(&cluster, "KEPT", 50).await?;

    cluster.start(3)?;
    cluster.answers(3).await?;
    // Two of three are a quorum only if the new node is a voter in both groups.
    replicas_current(&client, "KEPT", 3).await?;
    meta_members(&cluster, 3).await?;
    cluster.kill(1)?;
    let client = cluster.client(3).await?;
    let mut publisher = Publisher::new(cluster.any_client().await?, "KEPT.b".to_owned());
    for _ in 0..50 {
        publisher.publish(Instant::now() + PATIENCE).await?;
    }
    create(&cluster, "NEW", 1).await?;
    ensure!(read_all(&client, "KEPT").await?.len() == 150);
    cluster.start(1)?;
    cluster.answers(1).await?;

    // A removed node can not rejoin with its old directory, but an empty node may reuse its name.
    cluster.start(2)?;
    let status = cluster.ended(2).await?;
    ensure!(status.success(), "{status}");
    cluster.node(2).logs("it says why it ends", PATIENCE, "was removed from the cluster").await?;
    std::fs::remove_dir_all(cluster.node(2).store())?;
    cluster.start(2)?;
    cluster.answers(2).await?;
    create(&cluster, "WIDE", 4).await?;
    fill(&cluster, "WIDE", 1).await
}

#[tokio::test]
async fn a_node_is_evacuated_and_removed_while_it_serves() -> Result<()> {
    if !is_levee("a_node_is_evacuated_and_removed_while_it_serves")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let names: Vec<String> = (0..8).map(|number| format!("S{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        create(&cluster, name, if number % 2 == 0 { 1 } else { 3 }).await?;
        fill(&cluster, name, 10).await?;
    }
    // Each node has a single-replica stream; the last node is evacuated.
    let goes = 3;

    api_ok(&client, "SERVER.EVACUATE", &json!({ "peer": "n4" })).await?;
    holds(&cluster, goes, 0).await?;
    ensure!(!cluster.is_over(goes), "evacuated, not removed");
    // Once the drain is undone it gets new replicas, which move away when it is removed.
    api_ok(&client, "SERVER.EVACUATE", &json!({ "peer": "n4", "undo": true })).await?;
    for name in ["LATE0", "LATE1", "LATE2", "LATE3"] {
        create(&cluster, name, 1).await?;
        fill(&cluster, name, 10).await?;
    }
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": "n4" })).await?;
    let status = cluster.ended(goes).await?;
    ensure!(status.success(), "{status}");

    for name in names.iter().map(String::as_str).chain(["LATE0", "LATE1", "LATE2", "LATE3"]) {
        let holders = holders(&client, name).await?;
        ensure!(!holders.contains("n4"), "{name} is on {holders:?}");
        let stored = read_all(&client, name).await?;
        ensure!(stored.len() == 10, "{name} has {} messages", stored.len());
        fill(&cluster, name, 1).await?;
    }
    Ok(())
}

/// How a node goes down in the middle of a move.
#[derive(Clone, Copy, Eq, PartialEq)]
enum End {
    Killed,
    /// Leaves a checkpoint in which the stream is assigned to another node.
    Stopped,
}

#[tokio::test]
async fn a_move_resumes_after_a_crash() -> Result<()> {
    if !is_levee("a_move_resumes_after_a_crash")? {
        return Ok(());
    }
    interrupted(End::Killed).await
}

#[tokio::test]
async fn a_move_resumes_after_a_restart() -> Result<()> {
    if !is_levee("a_move_resumes_after_a_restart")? {
        return Ok(());
    }
    interrupted(End::Stopped).await
}

/// The only node that has the messages goes down after the move was decided, and before it has copied them to
/// the target.
async fn interrupted(end: End) -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let client = cluster.any_client().await?;
    let mut places = Vec::new();
    for number in 0..6 {
        let name = format!("S{number}");
        create(&cluster, &name, 1).await?;
        places.push((leader(&client, &name).await?, name));
    }
    // This leaves the second node with the fewest replicas, so it becomes the target.
    for (_, name) in places.iter().filter(|(node, _)| node == "n2") {
        api_ok(&client, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
    }
    let on_first = places.into_iter().find(|(node, _)| node == "n1");
    let (_, stream) = on_first.context("no stream is on the first node")?;
    fill(&cluster, &stream, 200).await?;

    // The target can not receive the messages yet.
    cluster.pause(1)?;
    let third = cluster.client(2).await?;
    let answer = api_ok(&third, &format!("STREAM.PEER.EVACUATE.{stream}"), &json!({ "peer": "n1" })).await;
    match end {
        End::Killed => drop(cluster.kill(0)?),
        End::Stopped => {
            // Allow time for the node to learn of the move.
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.stop(0).await?;
        }
    }
    cluster.resume(1)?;
    let answer = answer?;
    ensure!(answer["success"] == true, "{answer}");
    cluster.start(0)?;
    cluster.answers(0).await?;

    wait_until("the stream is on the second node", PATIENCE, async || {
        let holders = holders(&third, &stream).await?;
        ensure!(holders.iter().eq(["n2"]), "{holders:?}");
        Ok(Some(()))
    })
    .await?;
    ensure!(read_all(&third, &stream).await?.len() == 200);
    // Of the six streams one or two are left on the first node; this one is not among them.
    wait_until("the first node has nothing of it", PATIENCE, async || {
        let jsz = cluster.node(0).monitoring("/jsz?streams=true").await?;
        ensure!(!jsz.to_string().contains(&format!("\"name\":\"{stream}\"")), "{jsz}");
        Ok(Some(()))
    })
    .await
}
