//! `levee store export` of a store that this build has never opened, restored into an empty server. The suite's `offline` module
//! does so for the first release.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use async_nats::ConnectOptions;
use levee_tests::cluster::Cluster;
use levee_tests::{archive, tools};
use serde_json::Value;
use tokio::process::Command;

use super::fourth::Aged;
use super::third::lose_store;
use super::{MESSAGE_GET, message_reads, replay};

const CHUNK_BYTES: usize = 64 << 10;

for_later_stores!(is_restored);

async fn is_restored(_test: &str, mut aged: Aged) -> Result<()> {
    let exported = export(&aged.old.sites.west.cluster, 0).await?;
    lose_store(&aged.old)?;
    aged.start().await?;

    let reads = message_reads(aged.old.steps("opened")?);
    restore_and_read(&aged.old.sites.west.cluster, &exported, &reads).await
}

/// Returns the directory of the export.
pub(super) async fn export(cluster: &Cluster, index: usize) -> Result<PathBuf> {
    let (node, exported) = (cluster.node(index), cluster.dir().join("exported"));
    let mut command = Command::new(cluster.program().path());
    command.args(["store", "export", "--config"]).arg(cluster.dir().join(format!("{}.conf", node.name())));
    tools::output(command.arg(node.store()).arg(&exported)).await?;
    Ok(exported)
}

/// Restores the streams that these requests for messages name, and checks the responses.
pub(super) async fn restore_and_read(target: &Cluster, exported: &Path, reads: &[Value]) -> Result<()> {
    let streams: BTreeSet<_> = (reads.iter())
        .filter_map(|read| read["user"].as_str().zip(read["subject"].as_str()?.strip_prefix(MESSAGE_GET)))
        .collect();
    ensure!(!streams.is_empty(), "nothing is read");
    for (user, stream) in streams {
        let dir = exported.join(user.to_uppercase()).join(stream);
        restore(target, user, &dir).await.with_context(|| format!("restore {stream}"))?;
    }
    replay(target, reads).await
}

async fn restore(target: &Cluster, user: &str, dir: &Path) -> Result<()> {
    let login = ConnectOptions::with_user_and_password(user.to_owned(), user.to_owned());
    let client = login.connect(target.node(0).url()).await?;
    let mut backup: Value = serde_json::from_slice(&std::fs::read(dir.join("backup.json"))?)?;
    backup["config"]["num_replicas"] = 1.into();
    let data = std::fs::read(dir.join("stream.tar.s2"))?;
    let restored = archive::restore(&client, &backup, &data, CHUNK_BYTES).await?;
    ensure!(restored["error"].is_null(), "{restored}");
    Ok(())
}
