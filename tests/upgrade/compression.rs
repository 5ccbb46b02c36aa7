//! The first two releases accepted `compression` and cannot read compressed blocks, so it takes effect only with the finalize.

use anyhow::{Result, ensure};
use async_nats::Client;
use levee_tests::client::{api, api_ok, read_all};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::upgrade;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::{Release, replace};

/// Publishes a compressible message, and returns the stream's info.
async fn publish(client: &Client) -> Result<Value> {
    async_nats::jetstream::new(client.clone()).publish("S", "text ".repeat(2000).into()).await?.await?;
    api_ok(client, "STREAM.INFO.S", &Value::Null).await
}

#[tokio::test]
async fn a_stream_is_compressed_only_when_no_rollback_is_possible() -> Result<()> {
    let (old, new) = (Release::SECOND.program()?, Program::subject()?);
    let mut cluster = Cluster::with(Setup { program: Some(old.clone()), ..Setup::default() }).await?;
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.S", &json!({ "name": "S", "compression": "s2" }))
        .await?;

    replace(&mut cluster, 0, &new).await?;
    let client = cluster.client(0).await?;
    let info = publish(&client).await?;
    ensure!(info["compression"]["error"].to_string().contains("levee upgrade finalize"), "{info}");
    let zstd = json!({ "name": "Z", "metadata": { "levee.compression": "zstd" } });
    let refusal = api(&client, "STREAM.CREATE.Z", &zstd).await?;
    ensure!(refusal["error"]["err_code"] == 60010, "{refusal}");

    replace(&mut cluster, 0, &old).await?;
    ensure!(read_all(&cluster.client(0).await?, "S").await?.len() == 1);

    replace(&mut cluster, 0, &new).await?;
    upgrade::run(&cluster.node(0).url(), &["finalize"]).await?;
    let client = cluster.client(0).await?;
    wait_until("new messages are compressed", PATIENCE, async || {
        let info = publish(&client).await?;
        let stored = info["compression"]["stored_bytes"].as_u64().unwrap_or(u64::MAX);
        ensure!(info["compression"].get("error").is_none(), "{info}");
        Ok((Some(stored) < info["state"]["bytes"].as_u64()).then_some(()))
    })
    .await
}
