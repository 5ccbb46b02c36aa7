//! A server that refuses to start leaves its store unchanged. The storage crate's tests cover each kind of
//! corruption.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::disk::{files, flip};
use levee_tests::raw::Raw;
use levee_tests::skip;
use serde_json::json;

const MESSAGES: u64 = 300;

fn payload(number: u64) -> String {
    format!("message number {number:04}")
}

async fn connect(cluster: &Cluster) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({})).await?;
    Ok(raw)
}

/// A server that was killed after acknowledging all messages. `None` if the server under test is not Levee.
async fn killed(test: &str) -> Result<Option<Cluster>> {
    let mut cluster = Cluster::one().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed(test, "about Levee's store");
        return Ok(None);
    }
    let mut raw = connect(&cluster).await?;
    raw.request_json("$JS.API.STREAM.CREATE.S", r#"{"name": "S"}"#).await?;
    for number in 1..=MESSAGES {
        assert_eq!(raw.request_json("S", &payload(number)).await?["seq"], number);
    }
    cluster.kill(0)?;
    Ok(Some(cluster))
}

fn hashes(dir: &Path) -> Result<BTreeMap<PathBuf, u64>> {
    let hash = |(path, _)| {
        let mut hasher = DefaultHasher::new();
        std::fs::read(&path)?.hash(&mut hasher);
        Ok((path, hasher.finish()))
    };
    files(dir)?.into_iter().map(hash).collect()
}

pub(crate) async fn assert_refused_unchanged(cluster: &mut Cluster, reason: &str) -> Result<()> {
    let before = hashes(cluster.node(0).store())?;
    cluster.start(0)?;
    ensure!(!cluster.ended(0).await?.success());
    ensure!(cluster.node(0).log().contains(reason), "the log lacks {reason:?}");
    assert_eq!(hashes(cluster.node(0).store())?, before);
    Ok(())
}

#[tokio::test]
async fn a_corrupt_write_ahead_log_is_left_as_it_is_and_can_be_repaired() -> Result<()> {
    let Some(mut cluster) = killed("a corrupt write-ahead log").await? else { return Ok(()) };
    let eleventh = payload(11);
    let find = |(path, _): (PathBuf, u64)| {
        let content =
            std::fs::read(&path).ok().filter(|_| path.extension().is_some_and(|end| end == "log"))?;
        Some((path, content.windows(eleventh.len()).position(|bytes| bytes == eleventh.as_bytes())? as u64))
    };
    let (log, offset) =
        files(cluster.node(0).store())?.into_iter().find_map(find).context("no log has it")?;
    flip(&log, offset, 0)?;

    assert_refused_unchanged(&mut cluster, "the write-ahead log or the MANIFEST is truncated or corrupt")
        .await?;

    flip(&log, offset, 0)?;
    cluster.start(0)?;
    cluster.ready().await?;
    let info = connect(&cluster).await?.request_json("$JS.API.STREAM.INFO.S", "").await?;
    assert_eq!(info["state"]["messages"], MESSAGES, "{info}");
    Ok(())
}

#[tokio::test]
async fn a_port_in_use_is_found_before_the_store_is_written() -> Result<()> {
    let Some(mut cluster) = killed("a port in use").await? else { return Ok(()) };
    let _taken = tokio::net::TcpListener::bind(cluster.node(0).address()).await?;

    assert_refused_unchanged(&mut cluster, "can not listen").await
}
