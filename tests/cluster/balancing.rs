//! Leader placement and `levee rebalance`, under publishers that use no message ids and never retry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, Request};
use futures::future::try_join_all;
use levee_tests::client::{api, api_ok, holders, lead, leader, read_all, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tools::output;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinHandle;

use crate::moving::{is_levee, meta_members};

const LEADER_TAGS: &str = "levee.leader_tags";
/// Pauses between a publisher's messages and between two polls of all leaders, to leave CPU for other tests.
const PUBLISH_PAUSE: Duration = Duration::from_millis(10);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// One publisher for each stream.
struct Load {
    stop: Arc<AtomicBool>,
    publishers: Vec<(String, JoinHandle<Result<u64>>)>,
}

impl Load {
    /// Assigns `clients` to the publishers round-robin.
    fn start(clients: &[Client], streams: &[String]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let publishers = streams.iter().zip(clients.iter().cycle()).map(|(stream, client)| {
            (stream.clone(), tokio::spawn(publish(client.clone(), stream.clone(), Arc::clone(&stop))))
        });
        Self { publishers: publishers.collect(), stop }
    }

    /// Stops them, and checks that no publish failed and that each stream holds its messages once and in
    /// order.
    async fn check(self, client: &Client) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        for (stream, publisher) in self.publishers {
            let sent = publisher.await?.with_context(|| format!("publisher of {stream}"))?;
            let stored = read_all(client, &stream).await?.into_iter().map(|message| message.body);
            ensure!(
                stored.eq((1..=sent).map(|number| number.to_string())),
                "{stream} differs from what was sent"
            );
        }
        Ok(())
    }
}

/// Returns how many messages it sent. The last one is sent after the stop.
async fn publish(client: Client, stream: String, stop: Arc<AtomicBool>) -> Result<u64> {
    let mut sent = 0;
    loop {
        let is_last = stop.load(Ordering::SeqCst);
        sent += 1;
        let request = Request::new().payload(sent.to_string().into()).timeout(Some(PATIENCE));
        let ack: Value =
            serde_json::from_slice(&client.send_request(stream.clone(), request).await?.payload)?;
        ensure!(ack["seq"] == sent, "message {sent} got {ack}");
        if is_last {
            return Ok(sent);
        }
        tokio::time::sleep(PUBLISH_PAUSE).await;
    }
}

/// Creates a stream with three replicas, whose subject is its name.
async fn create(client: &Client, name: &str, mut config: Value) -> Result<String> {
    (config["name"], config["num_replicas"]) = (json!(name), json!(3));
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
    replicas_current(client, name, 3).await?;
    Ok(name.to_owned())
}

async fn create_plain(client: &Client, count: usize) -> Result<Vec<String>> {
    let mut streams = Vec::new();
    for number in 0..count {
        streams.push(create(client, &format!("S{number}"), json!({})).await?);
    }
    Ok(streams)
}

/// Groups `streams` by the server that leads them.
async fn leaders(client: &Client, streams: &[String]) -> Result<BTreeMap<String, Vec<String>>> {
    let servers = try_join_all(streams.iter().map(|stream| leader(client, stream))).await?;
    let mut led: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (server, stream) in servers.into_iter().zip(streams) {
        led.entry(server).or_default().push(stream.clone());
    }
    Ok(led)
}

async fn wait_for_leaders(
    client: &Client,
    streams: &[String],
    what: &str,
    holds: impl Fn(&BTreeMap<String, Vec<String>>) -> bool,
) -> Result<BTreeMap<String, Vec<String>>> {
    wait_until(what, PATIENCE, async || {
        tokio::time::sleep(POLL_PAUSE).await;
        let led = leaders(client, streams).await?;
        ensure!(holds(&led), "{led:?}");
        Ok(Some(led))
    })
    .await
}

fn zones(tags: &[&str]) -> Vec<String> {
    tags.iter().map(|tags| format!("server_tags: {tags}")).collect()
}

async fn rebalance(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(cluster.program().path());
    output(command.args(["rebalance", "--no-context", "--server", &cluster.node(0).url()]).args(arguments))
        .await
}

#[tokio::test]
async fn leaders_spread_after_a_restart_and_an_operators_step_down_stays() -> Result<()> {
    if !is_levee("leaders_spread_after_a_restart")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let streams = create_plain(&client, 9).await?;
    cluster.stop(2).await?;
    let led = wait_for_leaders(&client, &streams, "n3 leads nothing", |led| !led.contains_key("n3")).await?;
    let (busier, of_busier) = led.iter().max_by_key(|(_, streams)| streams.len()).context("no leaders")?;
    let (chosen, pinned) = (if busier == "n1" { "n2" } else { "n1" }, &of_busier[..3]);
    for stream in pinned {
        lead(&client, stream, chosen).await?;
    }
    let load = Load::start(&cluster.clients().await?, &streams);

    cluster.start(2)?;

    let is_even = |led: &BTreeMap<String, Vec<String>>| led.values().all(|streams| streams.len() == 3);
    let led = wait_for_leaders(&client, &streams, "each server leads three streams", is_even).await?;
    ensure!(led[chosen] == pinned, "{pinned:?} were sent to {chosen}: {led:?}");
    load.check(&client).await
}

#[tokio::test]
async fn leaders_return_after_a_short_pause_also_to_a_server_that_once_stepped_down() -> Result<()> {
    if !is_levee("leaders_return_after_a_short_pause")? {
        return Ok(());
    }
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let streams = create_plain(&client, 6).await?;
    for (stream, server) in [("S0", "n3"), ("S1", "n3"), ("S0", "n2")] {
        lead(&client, stream, server).await?;
    }

    cluster.pause(2)?;
    wait_until("the others lead all streams", PATIENCE, async || {
        let name = "levee_stream_leaders";
        Ok((cluster.node(0).metric(name).await? + cluster.node(1).metric(name).await? >= 6.0).then_some(()))
    })
    .await?;
    cluster.resume(2)?;

    wait_for_leaders(&client, &streams, "n3 leads again", |led| led.contains_key("n3")).await.map(drop)
}

#[tokio::test]
async fn leader_tags_bring_leadership_back_also_while_balancing_is_off() -> Result<()> {
    if !is_levee("leader_tags_bring_leadership_back")? {
        return Ok(());
    }
    let (single, extra) =
        (zones(&["\"az:1\"", "\"az:2\"", "\"Az:3\""]), "levee { balance_leaders: false }".into());
    let mut cluster = Cluster::with(Setup { nodes: 3, single, extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let plain = create_plain(&client, 5).await?;
    let tagged = [create(&client, "T", json!({ "metadata": { LEADER_TAGS: " AZ:3 , az:1" } })).await?];
    let all = [&plain[..], &tagged].concat();
    cluster.stop(2).await?;
    let before = wait_for_leaders(&client, &plain, "n3 leads nothing", |led| !led.contains_key("n3")).await?;
    let load = Load::start(&cluster.clients().await?, &all);

    cluster.start(2)?;
    wait_for_leaders(&client, &tagged, "n3 leads T", |led| led.contains_key("n3")).await?;
    let after = leaders(&client, &plain).await?;
    ensure!(after == before, "balancing is off, and {before:?} became {after:?}");
    let reports = async |text: &str| {
        let has_text = async || Ok(rebalance(&cluster, &[]).await?.contains(text).then_some(()));
        wait_until(text, PATIENCE, has_text).await
    };
    reports("The leaders are uneven").await?;

    for node in 0..3 {
        let change = [("balance_leaders: false", "balance_leaders: true")];
        cluster.reload(node, &change, "Reloaded server configuration").await?;
    }
    let is_even = |led: &BTreeMap<String, Vec<String>>| led.values().all(|streams| streams.len() == 2);
    wait_for_leaders(&client, &all, "each server leads two streams", is_even).await?;
    reports("allows: 2 on n1, 2 on n2, 2 on n3").await?;

    let returns = || cluster.node(0).log().matches("'$G > T' transferred to server n3 (leader_tags)").count();
    let earlier = returns();
    api_ok(&client, "STREAM.LEADER.STEPDOWN.T", &Value::Null).await?;
    wait_until("the second choice takes over and hands back", PATIENCE, async || {
        Ok((returns() > earlier).then_some(()))
    })
    .await?;
    ensure!(leader(&client, "T").await? == "n3");
    load.check(&client).await
}

#[tokio::test]
async fn malformed_leader_tags_are_refused_at_create_and_update() -> Result<()> {
    if !is_levee("malformed_leader_tags_are_refused")? {
        return Ok(());
    }
    let cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    let config = |name: &str, tags: &str| json!({ "name": name, "metadata": { LEADER_TAGS: tags } });
    api_ok(&client, "STREAM.CREATE.OLD", &config("OLD", "az:1")).await?;

    for tags in [",", "az:1,,az:2", "az:1 az:2", "!az:1"] {
        for (endpoint, name) in [("STREAM.CREATE.NEW", "NEW"), ("STREAM.UPDATE.OLD", "OLD")] {
            let error = &api(&client, endpoint, &config(name, tags)).await?["error"];
            let names_key = error["description"].as_str().is_some_and(|text| text.contains(LEADER_TAGS));
            ensure!(error["err_code"] == 10052 && names_key, "{endpoint} with {tags:?}: {error}");
        }
    }
    Ok(())
}

/// nats-server does the same.
#[tokio::test]
async fn a_preferred_server_overrides_tags_and_another_takes_over_if_it_is_down() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    let streams = create_plain(&client, 1).await?;
    lead(&client, "S0", "n1").await?;
    let step_down = async |placement: Value| {
        api(&client, "STREAM.LEADER.STEPDOWN.S0", &json!({ "placement": placement })).await
    };

    let unknown = step_down(json!({ "preferred": "n9" })).await?;
    ensure!(unknown["error"]["description"] == "preferred server \"n9\" not known", "{unknown}");

    let overridden = step_down(json!({ "preferred": "n2", "tags": ["nope"], "cluster": "nope" })).await?;
    ensure!(overridden["success"] == true, "{overridden}");
    wait_for_leaders(&client, &streams, "n2 leads", |led| led.contains_key("n2")).await?;

    cluster.stop(2).await?;
    wait_until("n2 has noticed that n3 is gone", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.S0", &Value::Null).await?;
        let mut replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
        Ok(replicas.any(|replica| replica["offline"] == true).then_some(()))
    })
    .await?;
    let replaced = step_down(json!({ "preferred": "n3" })).await?;
    ensure!(replaced["success"] == true, "{replaced}");
    wait_for_leaders(&client, &streams, "n1 leads", |led| led.contains_key("n1")).await.map(drop)
}

#[tokio::test]
async fn rebalance_fills_a_new_server_within_tags_and_capacity_and_leaders_follow() -> Result<()> {
    if !is_levee("rebalance_fills_a_new_server")? {
        return Ok(());
    }
    let single = zones(&["[\"az:1\", ssd]", "[\"az:2\", ssd]", "[\"az:3\", ssd]", "\"az:3\""]);
    let jetstream = "unique_tag: \"az:\"".to_owned();
    let mut cluster =
        Cluster::with(Setup { nodes: 4, started: 3, single, jetstream, ..Setup::default() }).await?;
    meta_members(&cluster, 3).await?;
    let client = cluster.client(0).await?;
    let mut streams = create_plain(&client, 4).await?;
    streams.push(create(&client, "SSD", json!({ "placement": { "tags": ["ssd"] } })).await?);
    streams.push(create(&client, "LARGE", json!({ "max_bytes": 2_000_000_000_u64 })).await?);
    let load = Load::start(&cluster.clients().await?, &streams);
    cluster.reword(3, &[("max_file: 20GB", "max_file: 1GB")])?;
    cluster.start(3)?;
    let holding = async |server: &str| {
        let all = try_join_all(streams.iter().map(|stream| holders(&client, stream))).await?;
        anyhow::Ok(all.iter().filter(|holders| holders.contains(server)).count())
    };

    // Only n3 shares a zone with n4.
    let moves = wait_until("the plan includes n4", PATIENCE, async || {
        let plan: Value = serde_json::from_str(&rebalance(&cluster, &["--dry-run", "--json"]).await?)?;
        Ok(plan["moves"].as_array().filter(|moves| !moves.is_empty()).cloned())
    })
    .await?;
    let is_allowed = |next: &Value| {
        next["from"] == "n3" && next["to"] == "n4" && next["stream"] != "SSD" && next["stream"] != "LARGE"
    };
    ensure!(moves.len() == 3 && moves.iter().all(is_allowed), "{moves:?}");
    for (stream, from, reason) in
        [("SSD", "n3", "tags"), ("S0", "n1", "unique_tag"), ("LARGE", "n3", "capacity")]
    {
        let request = json!({ "account": "$G", "stream": stream, "from": from, "to": "n4" });
        let error = &api(&client, "LEVEE.REBALANCE.MOVE", &request).await?["error"];
        ensure!(error["description"].as_str().is_some_and(|text| text.contains(reason)), "{stream}: {error}");
    }
    let unconfirmed = rebalance(&cluster, &[]).await;
    ensure!(unconfirmed.as_ref().is_err_and(|error| error.to_string().contains("--yes")), "{unconfirmed:?}");
    ensure!(holding("n4").await? == 0, "nothing was to move yet");

    // An interrupted run leaves a move in progress, and may repeat its request.
    for _ in 0..2 {
        api_ok(&client, "LEVEE.REBALANCE.MOVE", &moves[0]).await?;
    }
    let printed = rebalance(&cluster, &["--yes"]).await?;

    ensure!(printed.contains("Moved 2 replicas"), "{printed}");
    ensure!((holding("n3").await?, holding("n4").await?) == (3, 3), "{printed}");
    let again = rebalance(&cluster, &["--yes"]).await?;
    ensure!(again.contains("Nothing to move"), "{again}");
    wait_for_leaders(&client, &streams, "n4 leads a stream", |led| led.contains_key("n4")).await?;
    load.check(&client).await
}
