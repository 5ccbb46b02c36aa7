//! The scrub and `levee scrub`: corruption that no client has read is found, reported and repaired, and busy streams cause no
//! false alarms.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::{Client, Subscriber};
use futures::StreamExt as _;
use levee_tests::client::{api, api_ok, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use regex::bytes::Regex;
use serde_json::{Value, json};

/// Breaks the checksums of the bytes that it is XORed into.
const BIT_FLIP: &[u8] = &[1];
/// The CRC-32C polynomial. XORed into any bytes, it leaves their checksum unchanged.
const UNDETECTABLE: &[u8] = &[0xf1, 0x76, 0xec, 0x05, 0x01];

fn is_levee(test: &str) -> Result<bool> {
    let is_levee = Program::subject()?.is_levee();
    if !is_levee {
        skip::not_claimed(test, "nats-server has no scrub");
    }
    Ok(is_levee)
}

/// Large enough to go straight to the value log, also on a slow disk.
const LARGE_BYTES: usize = 512 << 10;

fn payload(stream: &str, seq: u64, bytes: usize) -> String {
    format!("<{stream} {seq}>{}", "x".repeat(bytes))
}

async fn create(client: &Client, stream: &str, replicas: usize, messages: u64) -> Result<()> {
    create_sized(client, stream, replicas, messages, LARGE_BYTES).await
}

async fn create_sized(
    client: &Client,
    stream: &str,
    replicas: usize,
    messages: u64,
    bytes: usize,
) -> Result<()> {
    api_ok(client, &format!("STREAM.CREATE.{stream}"), &json!({ "name": stream, "num_replicas": replicas }))
        .await?;
    let context = async_nats::jetstream::new(client.clone());
    for seq in 1..=messages {
        context.publish(stream.to_owned(), payload(stream, seq, bytes).into()).await?.await?;
    }
    if replicas > 1 {
        replicas_current(client, stream, replicas).await?;
    }
    Ok(())
}

/// XORs `pattern` into a message in the value log. Returns whether the message was there.
fn alter(dir: &Path, stream: &str, seq: u64, pattern: &[u8]) -> Result<bool> {
    use std::os::unix::fs::FileExt as _;
    let marker = Regex::new(&format!("<{stream} {seq}>"))?;
    let mut is_found = false;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            is_found |= alter(&path, stream, seq, pattern)?;
        } else if path.extension().is_some_and(|extension| extension == "values") {
            for found in marker.find_iter(&std::fs::read(&path)?) {
                let altered: Vec<u8> = pattern.iter().map(|bits| b'x' ^ bits).collect();
                std::fs::File::options()
                    .write(true)
                    .open(&path)?
                    .write_all_at(&altered, found.end() as u64)?;
                is_found = true;
            }
        }
    }
    Ok(is_found)
}

/// Runs `levee scrub`. Returns its exit status, and its output followed by its errors.
async fn scrub(cluster: &Cluster, arguments: &[&str]) -> Result<(i32, String)> {
    let mut command = tokio::process::Command::new(cluster.program().path());
    command.args(["scrub", "--no-context", "-s", &cluster.node(0).url()]).args(arguments).kill_on_drop(true);
    let output = tokio::time::timeout(2 * PATIENCE, command.output()).await??;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    println!("$ levee scrub {}\n{text}", arguments.join(" "));
    Ok((output.status.code().context("it was killed")?, text))
}

async fn expect(cluster: &Cluster, arguments: &[&str], status: i32, texts: &[&str]) -> Result<()> {
    let (code, output) = scrub(cluster, arguments).await?;
    ensure!(code == status && texts.iter().all(|text| output.contains(text)), "exit status {code}: {output}");
    Ok(())
}

async fn status(client: &Client) -> Result<Value> {
    Ok(api_ok(client, "LEVEE.SCRUB.STATUS", &json!({})).await?["servers"].take())
}

async fn advisory_with(advisories: &mut Subscriber, field: &str, value: &str) -> Result<Value> {
    while let Some(message) = tokio::time::timeout(PATIENCE, advisories.next()).await? {
        let advisory: Value = serde_json::from_slice(&message.payload)?;
        if advisory[field] == value {
            return Ok(advisory);
        }
    }
    bail!("the subscription ended")
}

async fn wait_until_healthy(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let is_healthy = async || Ok((node.monitoring("/healthz").await?["status"] == "ok").then_some(()));
        wait_until("the server is healthy", PATIENCE, is_healthy).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_single_server_reports_corruption_without_a_good_copy_everywhere() -> Result<()> {
    if !is_levee("a_single_server_reports_corruption_without_a_good_copy_everywhere")? {
        return Ok(());
    }
    let mut cluster = Cluster::one().await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", 1, 10).await?;
    create(&client, "OTHER", 1, 2).await?;
    // Otherwise the server repairs the message from its memory.
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.ready().await?;
    let (node, client) = (cluster.node(0), cluster.client(0).await?);
    let mut corruption = client.subscribe("$JS.EVENT.ADVISORY.STREAM.CORRUPTION.ORDERS").await?;
    let mut completions = client.subscribe("$JS.EVENT.ADVISORY.SERVER.SCRUB_COMPLETE").await?;
    expect(&cluster, &[], 0, &["No corruption found."]).await?;
    let completion = advisory_with(&mut completions, "state", "completed").await?;
    ensure!(completion["replicas_verified"] == 2 && completion["problems"] == 0, "{completion}");
    ensure!(node.metric("levee_scrub_verified_bytes_total").await? > (10 * LARGE_BYTES) as f64);

    ensure!(alter(node.store(), "ORDERS", 7, BIT_FLIP)?);
    let (code, output) = scrub(&cluster, &["--json"]).await?;

    let document: Value = serde_json::from_str(&output)?;
    ensure!(code == 3 && document["result"] == "unrepaired", "{code}: {output}");
    let problem = json!({
        "account": "$G", "stream": "ORDERS", "kind": "corrupt", "sequences": [[7, 7]], "outcome": "no_good_copy"
    });
    assert_eq!(document["servers"][0]["problems"], json!([problem]));
    assert_eq!(
        advisory_with(&mut corruption, "outcome", "no_good_copy").await?["sequences"],
        json!([[7, 7]])
    );
    let health = node.monitoring("/healthz").await?;
    ensure!(
        health["error"].as_str().is_some_and(|error| error.contains("sequence 7: no good copy")),
        "{health}"
    );
    for probe in ["js-enabled-only=true", "js-server-only=true", "account=$G&stream=OTHER"] {
        assert_eq!(node.monitoring(&format!("/healthz?{probe}")).await?["status"], "ok", "{probe}");
    }
    ensure!(node.metric("levee_corruption_unresolved").await? > 0.5);
    expect(&cluster, &["--status"], 3, &["sequence 7: no good copy"]).await?;
    expect(&cluster, &["OTHER"], 0, &[]).await?;
    expect(&cluster, &["NONE"], 1, &["stream not found"]).await?;
    expect(&cluster, &["OTHER", "--account", "NONE"], 1, &["stream not found"]).await?;
    let refused = api(&client, "LEVEE.SCRUB.START", &json!({ "steam": "ORDERS" })).await?;
    ensure!(refused["error"]["code"] == 400, "{refused}");

    api_ok(&client, "STREAM.DELETE.ORDERS", &json!({})).await?;
    wait_until_healthy(&cluster).await?;
    expect(&cluster, &[], 0, &[]).await
}

#[tokio::test]
async fn a_pass_obeys_its_rate_can_be_stopped_and_is_remembered_across_a_restart() -> Result<()> {
    if !is_levee("a_pass_obeys_its_rate_can_be_stopped_and_is_remembered_across_a_restart")? {
        return Ok(());
    }
    let extra = "levee { scrub { interval: \"24h\", rate: 1MB } }".to_owned();
    let mut cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    // A pass over these takes 20 seconds or more at that rate.
    create_sized(&client, "ORDERS", 1, 160, 128 << 10).await?;
    let began = std::time::Instant::now();
    api_ok(&client, "LEVEE.SCRUB.START", &json!({ "stream": "ORDERS" })).await?;

    let verified = wait_until("the pass is in its third step", PATIENCE, async || {
        Ok(status(&client).await?[0]["requested"]["bytes_verified"]
            .as_u64()
            .filter(|bytes| *bytes > 3_000_000))
    })
    .await?;
    ensure!(verified as f64 / 1_048_576.0 < began.elapsed().as_secs_f64() + 1.2, "{verified} bytes");
    expect(&cluster, &[], 3, &["another requested pass"]).await?;
    expect(&cluster, &["--stop"], 0, &["stopped at"]).await?;
    assert_eq!(status(&client).await?[0]["last_completed"], Value::Null);

    cluster.reload(0, &[("rate: 1MB", "rate: 1GB")], "levee.scrub.rate = 1073741824").await?;
    expect(&cluster, &[], 0, &[]).await?;
    let before = status(&client).await?;
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.ready().await?;

    let after = status(&cluster.client(0).await?).await?;
    for field in ["last_completed", "next_due"] {
        ensure!(
            before[0][field].is_string() && after[0][field] == before[0][field],
            "{before} became {after}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn corrupt_and_silently_altered_replicas_are_repaired_from_the_quorum() -> Result<()> {
    if !is_levee("corrupt_and_silently_altered_replicas_are_repaired_from_the_quorum")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    create(&client, "EVENTS", 3, 25).await?;
    create(&client, "ORDERS", 3, 25).await?;
    create(&client, "PAIR", 2, 3).await?;
    expect(&cluster, &[], 0, &[]).await?;
    cluster.stop(2).await?;
    expect(&cluster, &[], 3, &["not checked: it is offline", "was not compared with server"]).await?;

    ensure!(alter(cluster.node(2).store(), "EVENTS", 23, UNDETECTABLE)?);
    cluster.start(2)?;
    cluster.ready().await?;
    wait_until_healthy(&cluster).await?;
    ensure!(alter(cluster.node(1).store(), "ORDERS", 4, BIT_FLIP)?);

    let (flipped, altered) = (cluster.node(1).name(), cluster.node(2).name());
    let repairs = [
        &format!("{flipped}: stream '$G > ORDERS': corrupt data at sequence 4: repaired")[..],
        &format!("{altered}: stream '$G > EVENTS': replicas differ at sequence 23: repaired (rebuilt from "),
    ];
    expect(&cluster, &[], 3, &[&repairs[..], &["none remains"]].concat()).await?;
    wait_until_healthy(&cluster).await?;
    expect(&cluster, &[], 0, &[]).await?;
    ensure!(cluster.node(2).metric("levee_scrub_mismatches_total").await? > 0.5);
    let messages = read_replica(&client, "EVENTS", altered).await?;
    ensure!(messages.len() == 25 && messages[22].body == payload("EVENTS", 23, LARGE_BYTES));

    // Of two replicas that differ, neither is rebuilt.
    let holders = levee_tests::client::holders(&client, "PAIR").await?;
    let holder = cluster.index_of(holders.last().context("a holder")?)?;
    cluster.stop(holder).await?;
    ensure!(alter(cluster.node(holder).store(), "PAIR", 2, UNDETECTABLE)?);
    cluster.start(holder)?;
    cluster.ready().await?;
    wait_until_healthy(&cluster).await?;
    expect(&cluster, &["PAIR"], 3, &["replicas differ at sequence 2: no quorum agrees"]).await?;
    expect(&cluster, &["--status"], 3, &["no quorum agrees"]).await
}

#[tokio::test]
async fn scheduled_passes_raise_no_alarm_while_messages_come_and_go() -> Result<()> {
    if !is_levee("scheduled_passes_raise_no_alarm_while_messages_come_and_go")? {
        return Ok(());
    }
    let extra = "levee { scrub { interval: \"1s\" } }".to_owned();
    let cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let limits =
        [("KEYED", "max_msgs_per_subject", 1), ("AGED", "max_age", 300_000_000), ("CAPPED", "max_msgs", 50)];
    for (name, limit, value) in limits {
        let config =
            json!({ "name": name, "subjects": [format!("{name}.*")], "num_replicas": 3, limit: value });
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        replicas_current(&client, name, 3).await?;
    }
    let is_done = AtomicBool::new(false);
    let churn = |name: &'static str| {
        let (client, is_done) = (&client, &is_done);
        async move {
            while !is_done.load(Ordering::Relaxed) {
                let subject = || format!("{name}.{}", rand::random::<u8>());
                for _ in 0..10 {
                    client.publish(subject(), "x".into()).await?;
                }
                // Paces the loop. A leader change may cost a response.
                let _ = client.request(subject(), "x".into()).await;
            }
            anyhow::Ok(())
        }
    };
    let passes = async {
        let mut completions = client.subscribe("$JS.EVENT.ADVISORY.SERVER.SCRUB_COMPLETE").await?;
        let mut compared = 0;
        while compared < 15 {
            let pass = advisory_with(&mut completions, "state", "completed").await?;
            ensure!(pass["problems"] == 0, "{pass}");
            compared += pass["streams_compared"].as_u64().context("a count")?;
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };

    let all = async { tokio::try_join!(churn("KEYED"), churn("AGED"), churn("CAPPED"), passes) };
    tokio::time::timeout(2 * PATIENCE, all).await??;

    for node in cluster.nodes() {
        ensure!(node.metric("levee_scrub_mismatches_total").await? < 0.5, "on {}", node.name());
        ensure!(!node.log().contains("corrupt"), "on {}", node.name());
    }
    Ok(())
}
