//! Compressed streams: on disk, in new replicas, in copies and in the tier.

use anyhow::{Context as _, Result, ensure};
use levee_tests::archive;
use levee_tests::client::{api, lead, replicas_current};
use levee_tests::cluster::Setup;
use levee_tests::tier::{ObjectStore, files_below};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{COUNT, LOCAL_BYTES, Stream, Tiered, check, next};

/// Checks that stream info names the codec, and that the messages take less than a third of their bytes.
async fn check_compressed(stream: Stream<'_>, codec: &str) -> Result<()> {
    let info = stream.api("INFO", Value::Null).await?;
    let stored = info["compression"]["stored_bytes"].as_u64().context("no stored size")?;
    ensure!(
        info["compression"]["codec"] == codec && Some(stored * 3) < info["state"]["bytes"].as_u64(),
        "{info}"
    );
    Ok(())
}

#[tokio::test]
async fn an_encrypted_stream_stays_compressed_in_new_replicas_and_in_the_tier() -> Result<()> {
    let store = ObjectStore::directory()?;
    let jetstream = "key: \"the key of this test, which is long enough\"".to_owned();
    let mut tiered =
        Tiered::with(Setup { nodes: 3, extra: store.config(), jetstream, ..Setup::default() }, store).await?;
    let stream = tiered.stream("S");
    stream.create(1).await?;
    stream.publish(1..=20).await?;
    stream.update("compression", json!("s2")).await?;
    stream.publish(21..=600).await?;
    check_compressed(stream, "s2").await?;
    stream.update("metadata", json!({ "levee.compression": " ZSTD" })).await?;
    stream.publish(601..=COUNT).await?;
    stream.update("num_replicas", json!(3)).await?;
    replicas_current(&tiered.client, "S", 3).await?;

    tiered.cluster.kill_all(|| {})?;
    tiered.cluster.start(0)?;
    tiered.cluster.start(1)?;
    tiered.restart(2).await?;

    let stream = tiered.stream("S");
    for node in tiered.cluster.nodes() {
        lead(&tiered.client, "S", node.name()).await?;
        for seq in [1, 300, 900] {
            check(&next(&mut stream.direct_get(json!({ "seq": seq })).await?).await?, seq)?;
        }
        stream.check_replay(1..=COUNT).await?;
        check_compressed(stream, "zstd").await?;
        let files = files_below(node.store());
        let value_bytes: u64 =
            files.iter().filter(|(name, _)| name.ends_with(".values")).map(|(_, bytes)| bytes).sum();
        ensure!(value_bytes < 2 << 20, "4 MB of messages take {value_bytes} bytes");
    }

    let metadata = json!({ "levee.compression": "zstd", "levee.local_retention": LOCAL_BYTES.to_string() });
    stream.update("metadata", metadata).await?;
    stream.uploaded().await?;
    let tier = stream.tier().await?;
    ensure!(tier["object_bytes"].as_u64().map(|bytes| bytes * 10) < tier["remote_bytes"].as_u64(), "{tier}");
    stream.check_replay(1..=COUNT).await
}

#[tokio::test]
async fn mirrors_and_restores_compress_and_limits_count_plain_bytes() -> Result<()> {
    let tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    let (origin, mirror) = (tiered.stream("S"), tiered.stream("M"));
    origin.create(1).await?;
    origin.publish(1..=200).await?;
    let plain = origin.api("INFO", Value::Null).await?;
    ensure!(plain.get("compression").is_none(), "{plain}");

    mirror.api("CREATE", json!({ "name": "M", "mirror": { "name": "S" }, "compression": "s2" })).await?;
    wait_until("the mirror counts the bytes of its origin", PATIENCE, async || {
        Ok((mirror.api("INFO", Value::Null).await?["state"]["bytes"] == plain["state"]["bytes"])
            .then_some(()))
    })
    .await?;
    check_compressed(mirror, "s2").await?;
    mirror.check_replay(1..=200).await?;

    origin.update("compression", json!("s2")).await?;
    let backup = archive::backup(&tiered.client, "S", &json!({})).await?;
    origin.api("DELETE", Value::Null).await?;
    let request = json!({ "config": backup.config, "state": backup.state });
    archive::restore(&tiered.client, &request, &backup.archive, 64 << 10).await?;
    check_compressed(origin, "s2").await?;
    origin.check_replay(1..=200).await?;

    let unknown = json!({ "name": "U", "metadata": { "levee.compression": "gzip" } });
    let refusal = api(&tiered.client, "STREAM.CREATE.U", &unknown).await?;
    ensure!(refusal["error"]["description"].to_string().contains("levee.compression must be"), "{refusal}");
    Ok(())
}
