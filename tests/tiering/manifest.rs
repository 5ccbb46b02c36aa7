//! Helpers for the tests of the manifest: one stream, its tier figures, and whether the store has exactly its objects.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

pub(crate) const STREAM: &str = "S";

pub(crate) fn config(replicas: usize, retention: &str) -> Value {
    let metadata = json!({ "levee.local_retention": retention });
    json!({ "name": STREAM, "subjects": ["s.>"], "num_replicas": replicas, "metadata": metadata })
}

pub(crate) async fn create(client: &Client, replicas: usize, retention: &str) -> Result<()> {
    api_ok(client, "STREAM.CREATE.S", &config(replicas, retention)).await.map(drop)
}

/// Publishes the payloads in order, to the subjects that go with them.
pub(crate) async fn publish(client: &Client, messages: impl Iterator<Item = (String, String)>) -> Result<()> {
    let context = async_nats::jetstream::new(client.clone());
    for (subject, payload) in messages {
        context.publish(subject, payload.into()).await?.await?;
    }
    Ok(())
}

/// Waits until the stream's tier figures meet a condition, and the store has the manifest's objects and no others.
pub(crate) async fn settled(
    client: &Client,
    store: &ObjectStore,
    holds: impl Fn(&Value) -> bool,
) -> Result<Value> {
    wait_until("the store matches the manifest", PATIENCE, async || {
        let tier = api_ok(client, "STREAM.INFO.S", &Value::Null).await?["tier"].take();
        let objects = store.objects()?;
        let is_same =
            tier["objects"] == objects.len() && tier["object_bytes"] == objects.values().sum::<u64>();
        ensure!(is_same && tier["pending_rewrites"] == 0 && holds(&tier), "{tier} and {objects:?}");
        Ok(Some(tier))
    })
    .await
}

pub(crate) fn is_all_remote(tier: &Value) -> bool {
    tier["local_bytes"] == 0 && tier["remote_bytes"] != 0
}

/// Runs a `levee` command. Returns its exit status, and its output followed by its errors.
pub(crate) async fn levee(cluster: &Cluster, arguments: &[&str]) -> Result<(i32, String)> {
    let mut command = tokio::process::Command::new(cluster.program().path());
    let output =
        tokio::time::timeout(2 * PATIENCE, command.args(arguments).kill_on_drop(true).output()).await??;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.code().context("it was killed")?, text))
}

/// Like [`levee`], for a command that connects to a server.
pub(crate) async fn run(cluster: &Cluster, node: usize, arguments: &[&str]) -> Result<(i32, String)> {
    levee(cluster, &[arguments, &["--no-context", "-s", &cluster.node(node).url()]].concat()).await
}
