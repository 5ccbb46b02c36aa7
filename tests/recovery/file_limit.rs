//! Unfinished handshakes against a server with a low open-file limit. They must not use up the file
//! descriptors that the store needs, the server must close them, and real clients and peers must be able to
//! connect.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, stream};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::secured::Secured;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The server's limit, and the number of connections to each of its ports.
const OPEN_FILES: usize = 256;

/// The server under test with that limit. `None` if it is not Levee.
fn limited(dir: &Dir) -> Result<Option<Program>> {
    let subject = Program::subject()?;
    if !subject.is_levee() {
        skip::not_claimed("unfinished handshakes", "about Levee's budget of open files");
        return Ok(None);
    }
    let own = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: own.maximum, ..own })?;
    let script = dir.path().join("levee");
    let text = format!("#!/bin/sh\nulimit -n {OPEN_FILES} && exec '{}' \"$@\"\n", subject.path().display());
    std::fs::write(&script, text)?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    Program::at(&script).map(Some)
}

/// Opens connections that send the start of a handshake and nothing more.
async fn stall(address: &str, start: &[u8]) -> Result<Vec<TcpStream>> {
    let mut sockets = Vec::new();
    for _ in 0..OPEN_FILES {
        let mut socket = TcpStream::connect(address).await?;
        // The server may have closed it already.
        let _ = socket.write_all(start).await;
        sockets.push(socket);
    }
    Ok(sockets)
}

async fn all_closed(port: &str, sockets: Vec<TcpStream>) -> Result<()> {
    let closed = async {
        for mut socket in sockets {
            // A reset is a close, too.
            let _ = socket.read_to_end(&mut Vec::new()).await;
        }
    };
    tokio::time::timeout(PATIENCE, closed)
        .await
        .with_context(|| format!("the {port} port keeps connections open"))
}

async fn create_stream(client: async_nats::Client, replicas: usize) -> Result<jetstream::Context> {
    let streams = jetstream::new(client);
    streams
        .create_stream(stream::Config { name: "S".into(), num_replicas: replicas, ..Default::default() })
        .await?;
    Ok(streams)
}

/// The first message of this size makes the store open a new file.
async fn publish_large(streams: &jetstream::Context) -> Result<()> {
    let publish = async || Ok(Some(streams.publish("S", vec![7; 500_000].into()).await?.await?));
    wait_until("a large message is stored", PATIENCE, publish).await.map(drop)
}

#[tokio::test]
async fn unfinished_handshakes_on_all_ports_are_closed_and_harm_neither_the_store_nor_peers() -> Result<()> {
    let (dir, websocket) = (Dir::new("file-limit")?, Port::take()?);
    let Some(program) = limited(&dir)? else { return Ok(()) };
    let websocket = format!("127.0.0.1:{}", websocket.number());
    let single = vec![format!("websocket {{ listen: \"{websocket}\", no_tls: true }}")];
    let mut cluster =
        Cluster::with(Setup { nodes: 3, program: Some(program), single, ..Setup::default() }).await?;
    let streams = create_stream(cluster.client(0).await?, 3).await?;
    let node = cluster.node(0);
    let monitoring = format!("127.0.0.1:{}", node.monitoring("/varz").await?["http_port"]);

    let stalled = [
        ("cluster", stall(node.cluster_address(), b"PRI * HTTP/2.0").await?),
        ("monitoring", stall(&monitoring, b"G").await?),
        ("WebSocket", stall(&websocket, b"G").await?),
        ("client", stall(node.address(), b"CONN").await?),
    ];

    publish_large(&streams).await?;
    // The quorum now needs the first node and a peer that connects while the port is flooded.
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.start(1)?;
    publish_large(&streams).await?;
    for (port, sockets) in stalled {
        all_closed(port, sockets).await?;
    }
    let node = cluster.node(0);
    let varz = node.monitoring("/varz").await?;
    assert_eq!(varz["connections"], 1, "the client that completed its handshake stays");
    cluster.client(0).await?.flush().await?;
    async_nats::connect(format!("ws://{websocket}")).await?.flush().await?;
    ensure!(!node.log().contains("Too many open files"));
    Ok(())
}

#[tokio::test]
async fn unfinished_tls_handshakes_are_closed_and_leave_the_store_its_files() -> Result<()> {
    let dir = Dir::new("file-limit")?;
    let Some(program) = limited(&dir)? else { return Ok(()) };
    let secured = Secured::start(Some(program), "", "").await?;
    let client = secured.client(None).await?;
    let streams =
        wait_until("a stream", PATIENCE, async || create_stream(client.clone(), 1).await.map(Some)).await?;

    let stalled = stall(secured.cluster.node(0).address(), &[0x16, 0x03]).await?;

    publish_large(&streams).await?;
    all_closed("TLS", stalled).await?;
    wait_until("a new client connects", PATIENCE, async || secured.client(None).await.map(Some)).await?;
    ensure!(!secured.cluster.node(0).log().contains("Too many open files"));
    Ok(())
}
