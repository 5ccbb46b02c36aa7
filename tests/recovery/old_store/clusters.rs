//! The three stores of a cluster of each release, which was killed under load. Their log tails are long and unequal, and meet
//! apply rules that later feature levels have changed. n1 has those entries in its checkpoints, and n2 and n3 apply them again.
//! `clusters.py` wrote the stores and recorded the responses, and `rules.py` has the requests.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::try_join_all;
use levee_tests::client::{api_ok, lead, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::release::Release;
use levee_tests::sites::contents;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools, upgrade};
use serde_json::{Map, Value, json};
use tokio::process::Command;

use super::{accounts_with_operator, connect, contains, extract};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recovery/old_store/clusters");
/// The cluster ports of 127.0.0.1 that the stores have for their servers.
const STORED_PORTS: &str = "1 2 3";
/// The stream that was written during the kill. Its last messages were never acknowledged.
const LOAD: &str = "LOAD";

#[tokio::test]
async fn a_killed_cluster_of_the_first_release_opens_whole() -> Result<()> {
    opens_whole(Release::FIRST).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_second_release_opens_whole() -> Result<()> {
    opens_whole(Release::SECOND).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_third_release_opens_whole() -> Result<()> {
    opens_whole(Release::THIRD).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_fourth_release_opens_whole() -> Result<()> {
    opens_whole(Release::FOURTH).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_fifth_release_opens_whole() -> Result<()> {
    opens_whole(Release::FIFTH).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_sixth_release_opens_whole() -> Result<()> {
    opens_whole(Release::SIXTH).await
}

#[tokio::test]
async fn a_killed_cluster_of_the_seventh_release_opens_whole() -> Result<()> {
    opens_whole(Release::SEVENTH).await
}

struct Recording {
    /// By server and stream, the log entries after the checkpoint.
    tails: Value,
    /// With their responses. One that stored a message has a `fate`: `kept` or `removed`.
    requests: Vec<Value>,
    /// How many acks of the load's worker were confirmed.
    settled: u64,
    /// What the release had after a restart, apart from [`LOAD`].
    streams: Map<String, Value>,
}

async fn opens_whole(release: Release) -> Result<()> {
    let (extra, jetstream) = (accounts_with_operator(), "domain: west".to_owned());
    let mut cluster =
        Cluster::with(Setup { nodes: 3, started: 0, extra, jetstream, ..Setup::steady() }).await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("a_killed_cluster_opens_whole", "a store of Levee");
        return Ok(());
    }
    let stem = format!("{DIRECTORY}/{}", release.version);
    let recording = Recording::parse(&std::fs::read(format!("{stem}.json"))?)?;
    extract(&std::fs::read(format!("{stem}.tar.xz"))?, cluster.dir())?;
    recording.check_tails(&cluster).await?;

    start(&mut cluster).await?;

    let client = cluster.any_client().await?;
    let mut loads = Vec::new();
    for node in cluster.nodes() {
        let checked = recording.check_server(&cluster, &client, node.name()).await;
        loads.push(checked.with_context(|| format!("on {}", node.name()))?);
    }
    ensure!(loads.iter().all(|load| *load == loads[0]), "the replicas of {LOAD} differ: {loads:?}");

    upgrade::run(&format!("nats://operator:operator@{}", cluster.node(0).address()), &["finalize"]).await?;
    recording.check_server(&cluster, &client, "n3").await.context("after finalizing")?;
    keeps_working(&cluster, &loads[0]).await
}

/// The servers dial the stored addresses too, so those connections are led to their present ports.
async fn start(cluster: &mut Cluster) -> Result<()> {
    let library = tools::faults_library(cluster.dir()).await?;
    let ports = cluster.nodes().iter().filter_map(|node| node.cluster_address().rsplit(':').next());
    let ports = ports.collect::<Vec<_>>().join(" ");
    let variables = [("LD_PRELOAD", library.as_str()), ("DETOUR_FROM", STORED_PORTS), ("DETOUR_TO", &ports)];
    for index in 0..3 {
        cluster.start_with(index, &variables)?;
    }
    for index in 0..3 {
        cluster.answers(index).await?;
    }
    Ok(())
}

impl Recording {
    fn parse(file: &[u8]) -> Result<Self> {
        let mut parts: Value = serde_json::from_slice(file)?;
        Ok(Self {
            tails: parts["tails"].take(),
            requests: serde_json::from_value(parts["requests"].take())?,
            settled: parts["settled"].as_u64().context("no count of acks")?,
            streams: serde_json::from_value(parts["streams"].take())?,
        })
    }

    async fn check_tails(&self, cluster: &Cluster) -> Result<()> {
        for node in cluster.nodes() {
            let mut inspect = Command::new(cluster.program().path());
            let printed =
                tools::output(inspect.args(["store", "inspect", "--json"]).arg(node.store())).await?;
            let report: Value = serde_json::from_str(&printed)?;
            let streams = report["streams"].as_array().context("no streams")?;
            let logs = streams.iter().filter_map(|stream| Some((stream["name"].as_str()?, &stream["log"])));
            let tails: Value = logs
                .chain([("meta", &report["server"]["meta_log"])])
                .filter_map(|(name, log)| {
                    Some((name, log["last"].as_u64()? - log["checkpoint"].as_u64().unwrap_or(0)))
                })
                .collect();
            assert_eq!(tails, self.tails[node.name()], "{}", node.name());
        }
        Ok(())
    }

    /// Only leaders respond, so this makes the server lead every group. Returns its replica of [`LOAD`].
    async fn check_server(&self, cluster: &Cluster, client: &Client, server: &str) -> Result<Value> {
        self.check_meta(cluster, client, server).await?;
        let streams = self.streams.iter().map(|(stream, recorded)| async move {
            let replica = self.read_replica(client, stream, server).await?;
            check_stream(&replica, recorded).with_context(|| format!("in {stream}"))
        });
        try_join_all(streams).await?;

        let load = self.read_replica(client, LOAD, server).await?;
        let worker = &load["consumers"]["worker"];
        ensure!(worker["ack_floor"]["stream_seq"].as_u64() >= Some(self.settled), "{worker}");
        Ok(json!({ "messages": load["messages"], "ack_floor": worker["ack_floor"]["stream_seq"] }))
    }

    async fn check_meta(&self, cluster: &Cluster, client: &Client, server: &str) -> Result<()> {
        let node = cluster.node(cluster.index_of(server)?);
        let preferred = json!({ "placement": { "preferred": server } }).to_string();
        let list = wait_until("the server leads the meta group", PATIENCE, async || {
            if node.monitoring("/jsz").await?["meta_cluster"]["leader"] == server {
                return api_ok(client, "STREAM.NAMES", &Value::Null).await.map(Some);
            }
            let mut operator = connect(cluster, "operator").await?;
            operator.request_json("$JS.API.META.LEADER.STEPDOWN", &preferred).await.map(|_| None)
        })
        .await?;
        // From feature level 4 on, the list has one name for all partitions.
        let whole = |name: &str| name.split('~').next().unwrap_or_default().to_owned();
        let listed = list["streams"].as_array().context("no streams")?.iter().filter_map(Value::as_str);
        let listed: BTreeSet<_> = listed.filter(|name| !name.starts_with('$')).map(whole).collect();
        assert_eq!(listed, self.streams.keys().map(String::as_str).chain([LOAD]).map(whole).collect());
        Ok(())
    }

    /// Reads a server's replica in the form of the recording, and checks it against the acknowledged messages.
    async fn read_replica(&self, client: &Client, stream: &str, server: &str) -> Result<Value> {
        replicas_current(client, stream, 3).await?;
        lead(client, stream, server).await?;
        let read = async || read_stream(client, stream).await.map(Some);
        let replica = wait_until(&format!("{stream} is read"), PATIENCE, read).await?;

        let messages = replica["messages"].as_array().context("no messages")?;
        for request in self.requests.iter().filter(|request| request["answer"]["stream"] == stream) {
            let found = messages.iter().find(|message| message["seq"] == request["answer"]["seq"]);
            let data = request["payload"].as_str().map(|payload| STANDARD.encode(payload));
            let sent = json!({ "subject": request["subject"], "data": data });
            let is_expected = match request["fate"].as_str() {
                Some("kept") => found.is_some_and(|message| contains(message, &sent)),
                Some(_) => found.is_none(),
                None => true,
            };
            ensure!(is_expected, "{request}\nbut that sequence has {found:?}");
        }
        Ok(replica)
    }
}

async fn read_stream(client: &Client, stream: &str) -> Result<Value> {
    let mut replica = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    replica["messages"] = (contents(client, stream).await?.into_iter())
        .map(|message| {
            let (hdrs, data) = (STANDARD.encode(message.headers), STANDARD.encode(message.payload));
            json!({ "seq": message.seq, "time": message.time, "subject": message.subject, "hdrs": hdrs, "data": data })
        })
        .collect();
    replica["consumers"] = json!({});
    let names = api_ok(client, &format!("CONSUMER.NAMES.{stream}"), &Value::Null).await?;
    for name in names["consumers"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let info = api_ok(client, &format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null).await?;
        replica["consumers"][name] = info;
    }
    Ok(replica)
}

/// A later release may add fields to a response, but no consumer and no option.
fn check_stream(replica: &Value, recorded: &Value) -> Result<()> {
    for part in ["messages", "state", "consumers", "config"] {
        let (actual, recorded) = (&replica[part], &recorded[part]);
        ensure!(contains(actual, recorded), "expected the {part} {recorded}\n     got {actual}");
    }
    for pointer in ["/consumers", "/config/metadata"] {
        let keys = |stream: &Value| -> Vec<String> {
            let keys = stream.pointer(pointer).and_then(Value::as_object).into_iter().flat_map(Map::keys);
            keys.filter(|key| !key.starts_with("_nats.")).cloned().collect()
        };
        let (actual, recorded) = (keys(replica), keys(recorded));
        ensure!(actual == recorded, "expected {recorded:?} in {pointer}, got {actual:?}");
    }
    Ok(())
}

/// The stream continues after its last message, and knows the ids in its tail.
async fn keeps_working(cluster: &Cluster, load: &Value) -> Result<()> {
    let last = load["messages"].as_array().and_then(|all| all.last()?["seq"].as_u64()).context("no load")?;
    let mut shop = connect(cluster, "shop").await?;
    for (id, is_duplicate) in [("n1-0", true), ("unseen", false)] {
        let header = format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
        let ack: Value = serde_json::from_str(&shop.request("load.n1", &header, "").await?.payload)?;
        ensure!(if is_duplicate { ack["duplicate"] == true } else { ack["seq"] == last + 1 }, "{id}: {ack}");
    }
    Ok(())
}
