//! Encryption at rest with real servers: what their files reveal, refused keys, rotation, the tools, and clusters in
//! which only some servers are encrypted. The storage crate's tests cover each crash and each kind of damage.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api_ok, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::disk::{files, flip};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::refused_start::assert_refused_unchanged;

const KEY: &str = "correct-horse-battery";
const NEW_KEY: &str = "staple-tuba-meadow-42";
/// The line of a server without a key.
const NO_KEY: &str = "cipher: chachapoly";

// These have no repetitions, so that they survive the compression of table files.
const STREAM: &str = "Xk4Rw9Tb2Lq";
const CONSUMER: &str = "Gm7Yc3Hs8Vd";
const SUBJECT: &str = "pZ5nJ1fQ6uE";
const HEADER: &str = "Wa0Ki4Mo9Bx";
const MESSAGE_ID: &str = "tD8eN2rU7yC";
const PAYLOAD: &str = "Lh3Sv6Fg1Pj";
const BUCKET_KEY: &str = "oI9bA5zO0cw";
const SECRETS: [&str; 7] = [STREAM, CONSUMER, SUBJECT, HEADER, MESSAGE_ID, PAYLOAD, BUCKET_KEY];
const MESSAGES: u64 = 20;

fn with_key(key: &str) -> String {
    format!("key: \"{key}\"")
}

/// `None` if the server under test is not Levee.
async fn cluster(nodes: usize, jetstream: &str) -> Result<Option<Cluster>> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("encryption", "about Levee's own files");
        return Ok(None);
    }
    Cluster::with(Setup { nodes, jetstream: jetstream.into(), ..Setup::default() }).await.map(Some)
}

/// Every other one is large.
fn payload(number: u64) -> String {
    format!("{number} {}", PAYLOAD.repeat(if number.is_multiple_of(2) { 2000 } else { 1 }))
}

/// Stores the secrets in a file stream with a consumer, and in a bucket in memory.
async fn fill(cluster: &Cluster) -> Result<()> {
    let (client, replicas) = (cluster.client(0).await?, cluster.nodes().len());
    let config = json!({ "name": STREAM, "subjects": [format!("{SUBJECT}.*")], "num_replicas": replicas });
    api_ok(&client, &format!("STREAM.CREATE.{STREAM}"), &config).await?;
    let config = json!({ "durable_name": CONSUMER, "ack_policy": "explicit", "filter_subject": format!("{SUBJECT}.1") });
    let request = json!({ "stream_name": STREAM, "config": config });
    api_ok(&client, &format!("CONSUMER.DURABLE.CREATE.{STREAM}.{CONSUMER}"), &request).await?;
    let bucket =
        json!({ "name": "KV_B", "subjects": ["$KV.B.>"], "storage": "memory", "num_replicas": replicas });
    api_ok(&client, "STREAM.CREATE.KV_B", &bucket).await?;
    publish(&client, format!("$KV.B.{BUCKET_KEY}"), 2).await?;
    for number in 1..=MESSAGES {
        publish(&client, format!("{SUBJECT}.{number}"), number).await?;
    }
    Ok(())
}

async fn publish(client: &Client, subject: String, number: u64) -> Result<()> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Msg-Id", format!("{MESSAGE_ID}{number}"));
    headers.insert("Note", HEADER);
    let ack = client.request_with_headers(subject, headers, payload(number).into()).await?;
    let ack: Value = serde_json::from_slice(&ack.payload)?;
    ensure!(ack["seq"].is_u64(), "{ack}");
    Ok(())
}

/// Checks that one server has everything that `fill` stored.
async fn assert_filled(cluster: &Cluster, node: usize) -> Result<()> {
    let (client, name) = (cluster.client(node).await?, cluster.node(node).name());
    wait_until("the replicas are complete", PATIENCE, async || {
        let read = read_replica(&client, STREAM, name).await?;
        let expected = (1..=MESSAGES)
            .map(|seq| (format!("{SUBJECT}.{seq}"), format!("{MESSAGE_ID}{seq}"), payload(seq)));
        ensure!(read.into_iter().map(|stored| (stored.subject, stored.id, stored.body)).eq(expected));
        let bucket = read_replica(&client, "KV_B", name).await?;
        ensure!(bucket.len() == 1 && bucket[0].subject.ends_with(BUCKET_KEY) && bucket[0].body == payload(2));
        let consumer = api_ok(&client, &format!("CONSUMER.INFO.{STREAM}.{CONSUMER}"), &json!({})).await?;
        ensure!(consumer["num_pending"] == 1, "{consumer}");
        Ok(Some(()))
    })
    .await
}

/// The secrets and keys that occur in the content or the name of any file below `dir`.
pub(crate) fn readable(dir: &Path, secrets: &[&'static str]) -> Result<BTreeSet<&'static str>> {
    let mut found = BTreeSet::new();
    for (path, _) in files(dir)? {
        let content = [std::fs::read(&path)?, path.as_os_str().as_encoded_bytes().to_vec()].concat();
        found.extend(
            secrets.iter().filter(|secret| memchr::memmem::find(&content, secret.as_bytes()).is_some()),
        );
    }
    Ok(found)
}

/// The server must be stopped, so that no file disappears during the search.
fn assert_unreadable(node: &Node) -> Result<()> {
    assert_eq!(readable(node.store(), &[&SECRETS[..], &[KEY, NEW_KEY]].concat())?, BTreeSet::new());
    ensure!(!node.log().contains(KEY) && !node.log().contains(NEW_KEY), "a key is in the log");
    Ok(())
}

async fn start(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.start(node)?;
    cluster.ready().await
}

/// Runs `levee` with this value of `LEVEE_STORE_KEY`, and checks its status and output.
fn assert_says(arguments: &[&str], variable: &str, status: &[i32], text: &str) -> Result<()> {
    let output =
        Command::new(Program::subject()?.path()).args(arguments).env("LEVEE_STORE_KEY", variable).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    let has_status = output.status.code().is_some_and(|code| status.contains(&code));
    ensure!(has_status && printed.contains(text) && !printed.contains(KEY), "{}: {printed}", output.status);
    Ok(())
}

#[tokio::test]
async fn the_files_of_an_encrypted_server_reveal_nothing_after_a_kill_and_after_a_stop() -> Result<()> {
    let Some(mut cluster) = cluster(1, &format!("{}, cipher: aes", with_key(KEY))).await? else {
        return Ok(());
    };
    fill(&cluster).await?;
    for path in ["/varz", "/jsz?config=true"] {
        ensure!(!cluster.node(0).monitoring(path).await?.to_string().contains(KEY), "{path}");
    }
    cluster.kill(0)?;
    assert_unreadable(cluster.node(0))?;

    cluster.reword(0, &[("cipher: aes", "cipher: chachapoly")])?;
    start(&mut cluster, 0).await?;

    assert_filled(&cluster, 0).await?;
    cluster.stop(0).await?;
    let log = cluster.node(0).log();
    ensure!(log.contains("Encryption:      AES-GCM") && log.contains("Encryption:      ChaCha20-Poly1305"));
    assert_unreadable(cluster.node(0))
}

#[tokio::test]
async fn a_plain_store_reveals_everything_until_it_is_converted_across_two_crashes() -> Result<()> {
    let Some(mut cluster) = cluster(1, NO_KEY).await? else { return Ok(()) };
    fill(&cluster).await?;
    cluster.stop(0).await?;
    assert_eq!(readable(cluster.node(0).store(), &SECRETS)?, SECRETS.into());

    cluster.reword(0, &[(NO_KEY, &with_key(KEY))])?;
    for failpoint in ["encryption-copying:2", "encryption-moving:6"] {
        cluster.start_with(0, &[("LEVEE_CRASH_AT", failpoint)])?;
        assert_eq!(cluster.ended(0).await?.code(), None, "{failpoint}");
    }
    start(&mut cluster, 0).await?;

    assert_filled(&cluster, 0).await?;
    cluster.stop(0).await?;
    ensure!(cluster.node(0).log().contains("encrypting the store"));
    assert_unreadable(cluster.node(0))
}

#[tokio::test]
async fn a_key_changes_only_at_a_start_and_only_with_the_previous_one() -> Result<()> {
    let Some(mut cluster) = cluster(1, &with_key(KEY)).await? else { return Ok(()) };
    let rotation = format!("{}, prev_key: \"{KEY}\"", with_key(NEW_KEY));
    fill(&cluster).await?;
    let refusal = "config reload not supported for JetStreamKey: old=[masked], new=[masked]";
    cluster.reload(0, &[(KEY, NEW_KEY)], refusal).await?;
    cluster.kill(0)?;

    assert_refused_unchanged(&mut cluster, "is encrypted with another key").await?;
    cluster.reword(0, &[(&with_key(NEW_KEY), NO_KEY)])?;
    assert_refused_unchanged(&mut cluster, "is encrypted, and no key is configured").await?;

    cluster.reword(0, &[(NO_KEY, &rotation)])?;
    start(&mut cluster, 0).await?;
    cluster.reload(0, &[(&rotation, &with_key(NEW_KEY))], "Reloaded server configuration").await?;
    cluster.kill(0)?;
    start(&mut cluster, 0).await?;
    assert_filled(&cluster, 0).await?;
    cluster.kill(0)?;

    cluster.reword(0, &[(NEW_KEY, KEY)])?;
    assert_refused_unchanged(&mut cluster, "is encrypted with another key").await?;
    assert_unreadable(cluster.node(0))
}

#[tokio::test]
async fn the_tools_take_the_key_from_the_configuration_a_file_or_the_environment() -> Result<()> {
    let Some(mut cluster) = cluster(1, &with_key(KEY)).await? else { return Ok(()) };
    fill(&cluster).await?;
    cluster.kill(0)?;
    let store = cluster.node(0).store().to_str().context("a path")?;
    let write = |name: &str, text: String| {
        let path = cluster.dir().join(name);
        std::fs::write(&path, text).map(|()| path.display().to_string())
    };
    let config =
        |key| format!("listen: \"127.0.0.1:-1\"\njetstream {{ store_dir: {store:?}, {} }}", with_key(key));
    let (right, wrong) = (write("right.conf", config(KEY))?, write("wrong.conf", config(NEW_KEY))?);
    let (key_file, output) = (write("key", format!("{KEY}\n"))?, cluster.dir().join("export"));

    assert_says(&["store", "inspect", store], "", &[1], "is encrypted; give its key with --config")?;
    assert_says(&["store", "verify", store], NEW_KEY, &[1], "is encrypted with another key")?;
    assert_says(&["store", "inspect", store], KEY, &[0], CONSUMER)?;
    assert_says(&["store", "verify", store, "--key-file", &key_file], "", &[0], "")?;
    assert_says(&["store", "export", store, &output.display().to_string(), "-c", &right], "", &[0], STREAM)?;
    ensure!(readable(&output, &SECRETS)?.contains(SUBJECT));

    // Other checks may fail, depending on the machine.
    assert_says(&["check", "-c", &right], "", &[0, 3], "key opens the store")?;
    assert_says(&["check", "-c", &wrong], "", &[3], "is encrypted with another key")
}

#[tokio::test]
async fn servers_with_different_keys_or_none_replicate_repair_and_rebuild_each_other() -> Result<()> {
    let Some(mut cluster) = cluster(3, NO_KEY).await? else { return Ok(()) };
    fill(&cluster).await?;
    // A rolling restart, which leaves the third server plain.
    for (node, key) in [(0, KEY), (1, NEW_KEY)] {
        replicas_current(&cluster.client(2).await?, STREAM, 3).await?;
        cluster.stop(node).await?;
        cluster.reword(node, &[(NO_KEY, &with_key(key))])?;
        start(&mut cluster, node).await?;
    }
    let store = |cluster: &Cluster, node: usize| cluster.node(node).store().join("jetstream");

    cluster.stop(0).await?;
    let segments = files(&store(&cluster, 0).join("values"))?;
    let (segment, bytes) = segments.iter().max_by_key(|(_, bytes)| *bytes).context("no segment")?;
    // The middle of a file that the conversion wrote is a large message of the stream.
    flip(segment, bytes / 2, 0)?;
    start(&mut cluster, 0).await?;
    assert_filled(&cluster, 0).await?;
    cluster.node(0).logs("the repair is logged", PATIENCE, "repaired sequence").await?;

    cluster.stop(1).await?;
    std::fs::remove_file(store(&cluster, 1).join("db/CURRENT"))?;
    start(&mut cluster, 1).await?;
    assert_filled(&cluster, 1).await?;
    ensure!(store(&cluster, 1).join("set-aside/1/values").exists());

    assert_filled(&cluster, 2).await?;
    cluster.kill_all(|| {})?;
    assert_unreadable(cluster.node(0))?;
    assert_unreadable(cluster.node(1))?;
    assert_eq!(readable(cluster.node(2).store(), &SECRETS)?, SECRETS.into());
    Ok(())
}
