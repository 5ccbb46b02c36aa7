//! `require_store_marker`: a start without the store's volume.

use std::fs;

use anyhow::{Result, ensure};
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::Value;

use crate::check::expect;
use crate::command::{PROBLEMS, create_stream, levee};

#[tokio::test]
async fn a_server_without_its_volume_writes_nothing_and_starts_when_it_is_back() -> Result<()> {
    let extra = "levee { require_store_marker: true }".to_owned();
    let mut server = Cluster::with(Setup { started: 0, extra, ..Setup::default() }).await?;
    let (store, volume) = (server.node(0).store().to_owned(), server.dir().join("unmounted"));
    fs::create_dir_all(&store)?;
    fs::write(store.join(".levee-store"), "")?;
    server.start(0)?;
    server.ready().await?;
    create_stream(&server.client(0).await?, "KEPT", 1).await?;
    server.stop(0).await?;
    fs::rename(&store, &volume)?;
    fs::create_dir(&store)?;

    server.start(0)?;

    ensure!(!server.ended(0).await?.success());
    ensure!(server.node(0).log().contains("mount the store's volume"), "{}", server.node(0).log());
    let report = levee(server.dir(), &["check", "-c", "n1.conf", "--json"]).await?.json(PROBLEMS)?;
    expect(&report, "store", "failed", ".levee-store is missing")?;
    assert_eq!(fs::read_dir(&store)?.count(), 0);

    fs::rename(&volume, &store)?;
    server.start(0)?;
    server.ready().await?;
    let info = api_ok(&server.client(0).await?, "STREAM.INFO.KEPT", &Value::Null).await?;
    assert_eq!(info["state"]["messages"], 1);

    fs::remove_file(store.join(".levee-store"))?;
    let url = server.node(0).url();
    wait_until("the warning before a restart", PATIENCE, async || {
        let finished = levee(server.dir(), &["upgrade", "status", "--server", &url]).await?;
        ensure!(finished.code == 0 && finished.stderr.contains(".levee-store is missing"), "{finished:?}");
        Ok(Some(()))
    })
    .await
}
