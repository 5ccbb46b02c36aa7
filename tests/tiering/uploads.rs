//! Uploads in harder settings: a stream with sources, a restore beyond the local limit, and a slow link.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::archive;
use levee_tests::client::api_ok;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{LOCAL_BYTES, Stream, Tiered};

#[tokio::test]
async fn a_stream_with_a_source_is_tiered_and_keeps_its_position() -> Result<()> {
    let mut tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    tiered.stream("S").create(1).await?;
    tiered.stream("S").publish(1..=50).await?;
    let config =
        json!({ "name": "A", "sources": [{ "name": "S" }], "metadata": { "levee.local_retention": "1" } });

    api_ok(&tiered.client, "STREAM.CREATE.A", &config).await?;

    wait_until("all its messages are tiered", PATIENCE, async || {
        Ok((tiered.stream("A").tier().await?["last_seq"] == 50).then_some(()))
    })
    .await?;
    tiered.cluster.kill(0)?;
    tiered.restart(0).await?;
    tiered.stream("S").publish(51..=60).await?;
    tiered.stream("A").check_replay(1..=60).await
}

#[tokio::test]
async fn a_restore_beyond_the_local_limit_waits_for_the_uploader() -> Result<()> {
    const COUNT: u64 = 1200;
    let store = ObjectStore::directory()?;
    let setup =
        Setup { extra: store.config(), jetstream: "max_file_store: 1800KB".into(), ..Setup::default() };
    let tiered = Tiered::with(setup, store).await?;
    let stream = tiered.stream("S");
    stream.create(1).await?;
    stream.turn_on_tiering().await?;
    for first in (1..COUNT).step_by(400) {
        stream.publish(first..=first + 399).await?;
        stream.uploaded().await?;
    }
    let backup = archive::backup(&tiered.client, "S", &json!({})).await?;
    // The server samples its usage, so a quick restore could end before the limit is seen to be reached.
    let times_full = || tiered.cluster.node(0).log().matches("and reach max_file").count();
    let is_full = async |before: usize| {
        wait_until("the limit is reached", PATIENCE, async || Ok((times_full() > before).then_some(()))).await
    };
    let restore = async |retention: String, before: usize| {
        let mut request = json!({ "config": backup.config, "state": backup.state });
        request["config"]["metadata"]["levee.local_retention"] = json!(retention);
        let pause = async || is_full(before).await;
        archive::restore_with_pause(&tiered.client, &request, &backup.archive, 4096, pause).await
    };
    stream.api("DELETE", Value::Null).await?;

    let refused = restore("1h".to_owned(), times_full()).await?;
    wait_until("the refused stream's space is free", PATIENCE, async || {
        Ok((tiered.cluster.node(0).log().matches("below max_file again").count() == times_full())
            .then_some(()))
    })
    .await?;
    tiered.store.stop()?;
    let before = times_full();
    let resume = async { is_full(before).await.and_then(|()| tiered.store.resume()) };
    let (restored, ()) = tokio::try_join!(restore(LOCAL_BYTES.to_string(), before), resume)?;

    ensure!(refused["error"]["err_code"] == 10047, "{refused}");
    ensure!(restored["state"]["messages"] == COUNT, "{restored}");
    stream.check_replay(1..=COUNT).await
}

/// The uploads that a proxy is receiving, and the most that it had at once.
#[derive(Default)]
struct Uploads {
    running: AtomicUsize,
    most: AtomicUsize,
}

/// Passes one connection of an S3 client on to the store. Each object takes as long as on a slow link.
async fn serve_slowly(socket: TcpStream, store: String, uploads: Arc<Uploads>) -> Result<()> {
    let (socket, mut to_client) = socket.into_split();
    let (mut responses, mut to_store) = TcpStream::connect(store).await?.into_split();
    drop(tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await }));
    let mut socket = BufReader::new(socket);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(socket.read_line(&mut head).await? > 0, "closed");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        socket.read_exact(&mut body).await?;
        if head.starts_with("PUT") && !head.contains("/claims/") {
            uploads.most.fetch_max(uploads.running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(800)).await;
            uploads.running.fetch_sub(1, Ordering::SeqCst);
        }
        to_store.write_all(&[head.as_bytes(), body.as_slice()].concat()).await?;
    }
}

#[tokio::test]
async fn uploads_take_turns_on_a_slow_link() -> Result<()> {
    let (listener, uploads) = (TcpListener::bind("127.0.0.1:0").await?, Arc::new(Uploads::default()));
    let (store, counted) = (ObjectStore::imitation()?, Arc::clone(&uploads));
    let variables = store.backup_variables();
    let address = variables.iter().find_map(|(_, value)| value.strip_prefix("http://"));
    let address = address.context("no endpoint")?.to_owned();
    let extra = store.config().replace(&address, &listener.local_addr()?.to_string());
    let mock = tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            drop(tokio::spawn(serve_slowly(socket, address.clone(), Arc::clone(&counted))));
        }
    });
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;

    let [a, b, c] = ["A", "B", "C"].map(|name| Stream { client: &client, name }.fill_briefly());
    tokio::try_join!(a, b, c)?;

    mock.abort();
    ensure!(uploads.most.load(Ordering::SeqCst) == 1, "{:?} uploads shared the link", uploads.most);
    Ok(())
}
