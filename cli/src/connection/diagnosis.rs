//! Connects, and finds out why that fails.

use std::time::Duration;

use anyhow::anyhow;
use async_nats::{Client, ConnectOptions, ServerAddr};
use futures::future::join_all;
use levee_client::with_remedy;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// A NATS server speaks first and an HTTP server does not, so a port that is silent for this long is probed.
const SILENCE: Duration = Duration::from_millis(250);
const HTTP_PORT: &str = "this port speaks HTTP: use the client port (4222 by default) instead of the monitoring port, \
                         or a ws:// URL for a WebSocket port";

/// Connects to any of `servers`. Fails without waiting for the timeout if all of them are HTTP ports.
pub(crate) async fn connect_with(
    options: ConnectOptions,
    servers: Vec<ServerAddr>,
) -> anyhow::Result<Client> {
    let shown: Vec<String> =
        servers.iter().map(|server| format!("{}:{}", server.host(), server.port())).collect();
    let all_speak_http = async {
        sleep(SILENCE).await;
        join_all(servers.iter().map(speaks_http)).await.into_iter().all(|found| found.unwrap_or(false))
    };
    // Dropping either future only closes its sockets.
    let failure = tokio::select! {
        connected = Box::pin(options.connect(servers.clone())) => match connected {
            Ok(client) => return Ok(client),
            Err(error) => anyhow!(with_remedy(&error)),
        },
        true = all_speak_http => anyhow!(HTTP_PORT),
    };
    Err(failure.context(format!("connect to {}", shown.join(", "))))
}

async fn speaks_http(server: &ServerAddr) -> std::io::Result<bool> {
    if server.is_websocket() {
        return Ok(false);
    }
    let mut stream = TcpStream::connect((server.host(), server.port())).await?;
    let mut start = [0; 5];
    // A NATS server that is merely slow must not receive a request that it would log as a protocol error.
    if timeout(SILENCE, stream.read(&mut start)).await.is_ok() {
        return Ok(false);
    }
    stream.write_all(b"HEAD / HTTP/1.0\r\n\r\n").await?;
    stream.read_exact(&mut start).await?;
    Ok(&start == b"HTTP/")
}
