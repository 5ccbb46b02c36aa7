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
use levee_tests::sites::contents;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, skip, tools, upgrade};
use serde_json::{Map, Value, json};
use tokio::process::Command;

use super::export::{export, restore_and_read};
use super::full_disk::FullDisks;
use super::{
    MESSAGE_GET, accounts_with_operator, connect, contains, extract, has_level, operator_url, replay,
    replay_on,
};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/recovery/old_store/clusters");
/// The cluster ports of 127.0.0.1 that the stores have for their servers.
const STORED_PORTS: &str = "1 2 3";
/// The stream that was written during the kill. Its last messages were never acknowledged.
const LOAD: &str = "LOAD";
/// The stream that sources a work queue.
const QUEUE_COPY: &str = "QUEUE_COPY";
/// The server that has every acknowledged request, and all of them in its tails.
const LONGEST_TAILS: usize = 1;

/// Makes a test of each `$check(cluster, recording)` for the cluster of each release.
macro_rules! for_each_release {
    ($($check:ident),+) => {
        $(mod $check {
            for_each_release!($check: first "0.1.0", second "0.2.0-dev", third "0.3.0-dev", fourth "0.4.0-dev",
                fifth "0.5.0", sixth "0.6.0", seventh "0.7.0", eighth "0.8.0");
        })+
    };
    ($check:ident: $($release:ident $version:literal),+) => {
        $(#[tokio::test]
        async fn $release() -> anyhow::Result<()> {
            let Some((cluster, recording)) = super::unpack($version).await? else { return Ok(()) };
            super::$check(cluster, recording).await
        })+
    };
}

for_each_release!(
    opens_whole,
    is_read_on_full_disks,
    is_recovered_from_one_server,
    is_restored_from_an_export
);

struct Recording {
    /// By server and stream, the log entries after the checkpoint.
    tails: Value,
    /// With their responses. One that stored a message has a `fate`: `kept` or `removed`.
    requests: Vec<Value>,
    /// How many acks of the load's worker were confirmed.
    settled: u64,
    /// What the release had after a restart, apart from [`LOAD`].
    streams: Map<String, Value>,
    /// Steps that read the meta group's other state. Releases before 0.8.0 have none.
    meta: Vec<Value>,
}

/// `None` if the server under test is not Levee.
async fn unpack(version: &str) -> Result<Option<(Cluster, Recording)>> {
    let (extra, jetstream) = (accounts_with_operator(), "domain: west".to_owned());
    let cluster = Cluster::with(Setup { nodes: 3, started: 0, extra, jetstream, ..Setup::steady() }).await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("a_killed_cluster_opens_whole", "a store of Levee");
        return Ok(None);
    }
    let stem = format!("{DIRECTORY}/{version}");
    let mut recording = Recording::parse(&std::fs::read(format!("{stem}.json"))?)?;
    if version == "0.1.0" {
        // That release could not source a work queue that has consumers. The remaining jobs arrive once the level is raised.
        let job =
            |seq: u64, data: &str| json!({ "seq": seq, "subject": "queue", "data": STANDARD.encode(data) });
        let copy = &mut recording.streams[QUEUE_COPY];
        copy["messages"] = json!([job(1, "job 2"), job(2, "job 3")]);
        copy["state"] = json!({ "messages": 2, "first_seq": 1, "last_seq": 2 });
    }
    extract(&std::fs::read(format!("{stem}.tar.xz"))?, cluster.dir())?;
    Ok(Some((cluster, recording)))
}

async fn opens_whole(mut cluster: Cluster, recording: Recording) -> Result<()> {
    recording.check_tails(&cluster).await?;

    start(&mut cluster).await?;

    let client = cluster.any_client().await?;
    let mut loads = Vec::new();
    for node in cluster.nodes() {
        let checked = recording.check_server(&cluster, &client, node.name()).await;
        loads.push(checked.with_context(|| format!("on {}", node.name()))?);
        has_level(node, release::LEVEL).await?;
    }
    ensure!(loads.iter().all(|load| *load == loads[0]), "the replicas of {LOAD} differ: {loads:?}");

    upgrade::finalize(&operator_url(cluster.node(0))).await?;
    recording.check_server(&cluster, &client, "n3").await.context("after finalizing")?;
    keeps_working(&cluster, &loads[0]).await
}

async fn is_read_on_full_disks(mut cluster: Cluster, recording: Recording) -> Result<()> {
    let test = "a_killed_cluster_is_read_on_full_disks";
    let mut reads = recording.acknowledged_reads();
    // A follower with a full disk accepts no messages, so a leader commits only if a quorum has its whole log already.
    if last_load_entry(&cluster, 0).await? != last_load_entry(&cluster, 1).await? {
        let load = format!("{MESSAGE_GET}{LOAD}");
        reads.retain(|step| step["subject"] != load.as_str());
    }
    let Some(disks) = FullDisks::take_stores(test, &cluster).await? else { return Ok(()) };

    start(&mut cluster).await?;

    replay(&cluster, &reads).await?;
    disks.free(&cluster).await?;
    // It has the shortest logs, and could not catch up before.
    recording.check_server(&cluster, &cluster.any_client().await?, "n3").await.map(drop)
}

async fn is_recovered_from_one_server(mut cluster: Cluster, recording: Recording) -> Result<()> {
    launch(&mut cluster, &[LONGEST_TAILS]).await?;
    let survivor = cluster.node(LONGEST_TAILS);
    let recover = async |flag: &str| {
        let mut command = Command::new(cluster.program().path());
        // Without a gap, the sequences can be compared with the recorded ones.
        tools::output(command.args(["recover", flag, "--no-gap", "--server", &operator_url(survivor)])).await
    };
    wait_until("a recovery is possible", PATIENCE, async || recover("--dry-run").await.map(Some)).await?;

    recover("--yes").await?;

    has_level(survivor, release::LEVEL).await?;
    let client = cluster.client(LONGEST_TAILS).await?;
    for (stream, recorded) in &recording.streams {
        wait_until(&format!("{stream} is whole"), PATIENCE, async || {
            check_stream(&recording.read_checked(&client, stream).await?, recorded).map(Some)
        })
        .await?;
    }
    recording.check_load(&recording.read_checked(&client, LOAD).await?).map(drop)
}

async fn is_restored_from_an_export(cluster: Cluster, recording: Recording) -> Result<()> {
    let target = Cluster::with(Setup { extra: accounts_with_operator(), ..Setup::default() }).await?;

    let exported = export(&cluster, LONGEST_TAILS).await?;

    restore_and_read(&target, &exported, &recording.acknowledged_reads()).await
}

async fn inspect(cluster: &Cluster, index: usize) -> Result<Value> {
    let mut command = Command::new(cluster.program().path());
    command.args(["store", "inspect", "--json"]).arg(cluster.node(index).store());
    Ok(serde_json::from_str(&tools::output(&mut command).await?)?)
}

async fn last_load_entry(cluster: &Cluster, index: usize) -> Result<u64> {
    let report = inspect(cluster, index).await?;
    let streams = report["streams"].as_array().context("no streams")?;
    let load = streams.iter().find(|stream| stream["name"] == LOAD).context("no load")?;
    load["log"]["last"].as_u64().context("no log")
}

async fn start(cluster: &mut Cluster) -> Result<()> {
    launch(cluster, &[0, 1, 2]).await?;
    for index in 0..3 {
        cluster.answers(index).await?;
    }
    Ok(())
}

/// The servers dial the stored addresses too, so those connections are led to their present ports.
async fn launch(cluster: &mut Cluster, servers: &[usize]) -> Result<()> {
    let library = tools::faults_library(cluster.dir()).await?;
    let ports = cluster.nodes().iter().filter_map(|node| node.cluster_address().rsplit(':').next());
    let ports = ports.collect::<Vec<_>>().join(" ");
    let variables = [("LD_PRELOAD", library.as_str()), ("DETOUR_FROM", STORED_PORTS), ("DETOUR_TO", &ports)];
    servers.iter().try_for_each(|index| cluster.start_with(*index, &variables))
}

impl Recording {
    fn parse(file: &[u8]) -> Result<Self> {
        let mut parts: Value = serde_json::from_slice(file)?;
        Ok(Self {
            tails: parts["tails"].take(),
            requests: serde_json::from_value(parts["requests"].take())?,
            settled: parts["settled"].as_u64().context("no count of acks")?,
            streams: serde_json::from_value(parts["streams"].take())?,
            meta: parts["meta"].as_array().cloned().unwrap_or_default(),
        })
    }

    async fn check_tails(&self, cluster: &Cluster) -> Result<()> {
        for (index, node) in cluster.nodes().iter().enumerate() {
            let report = inspect(cluster, index).await?;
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
        wait_until("the work queue is copied", PATIENCE, async || {
            let info = api_ok(client, &format!("STREAM.INFO.{QUEUE_COPY}"), &Value::Null).await?;
            Ok(contains(&info["state"], &self.streams[QUEUE_COPY]["state"]).then_some(()))
        })
        .await?;
        let streams = self.streams.iter().map(|(stream, recorded)| async move {
            let replica = self.read_replica(client, stream, server).await?;
            check_stream(&replica, recorded).with_context(|| format!("in {stream}"))
        });
        try_join_all(streams).await?;

        self.check_load(&self.read_replica(client, LOAD, server).await?)
    }

    /// Returns what the replicas of [`LOAD`] must agree on.
    fn check_load(&self, load: &Value) -> Result<Value> {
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
        // The recording has each partition, whichever way a stream is listed.
        let whole = |name: &str| name.split('~').next().unwrap_or_default().to_owned();
        let listed = list["streams"].as_array().context("no streams")?.iter().filter_map(Value::as_str);
        let listed: BTreeSet<_> = listed.filter(|name| !name.starts_with('$')).map(whole).collect();
        assert_eq!(listed, self.streams.keys().map(String::as_str).chain([LOAD]).map(whole).collect());
        replay_on(node, &self.meta).await
    }

    async fn read_replica(&self, client: &Client, stream: &str, server: &str) -> Result<Value> {
        replicas_current(client, stream, 3).await?;
        lead(client, stream, server).await?;
        self.read_checked(client, stream).await
    }

    /// A step for [`replay`] for each acknowledged message that was not removed.
    fn acknowledged_reads(&self) -> Vec<Value> {
        let read = |request: &Value| {
            let (ack, mut message) = (&request["answer"], json!({ "subject": request["subject"] }));
            if let Some(payload) = request["payload"].as_str().filter(|payload| !payload.is_empty()) {
                message["data"] = STANDARD.encode(payload).into();
            }
            json!({
                "user": "shop",
                "repeat": true,
                "subject": format!("{MESSAGE_GET}{}", ack["stream"].as_str().unwrap_or_default()),
                "payload": json!({ "seq": ack["seq"] }).to_string(),
                "answer": { "body": { "message": message } },
            })
        };
        self.requests.iter().filter(|request| request["fate"] == "kept").map(read).collect()
    }

    /// Reads a stream in the form of the recording, and checks it against the acknowledged messages.
    async fn read_checked(&self, client: &Client, stream: &str) -> Result<Value> {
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
            // The first release gave a sourcing stream no consumer.
            keys.filter(|key| !key.starts_with("_nats.") && !key.starts_with("JS_SRC_")).cloned().collect()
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
