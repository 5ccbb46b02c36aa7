//! The HTTP clients: a sender of events, and the webhook that a trigger delivers them to.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use levee_tests::client::http_request;
use levee_tests::sites::{ATTEMPT_TIMEOUT, Side};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::ledger::{Ledger, Seen};
use super::{Application, PAUSE};

const SECRET: &str = "only-east-was-told";
const JSON: &str = "Content-Type: application/json\r\n";

/// Creates the bus and its trigger in east.
pub(super) async fn create(application: &Application) -> Result<()> {
    let sink = format!("http://{}/", application.webhook.0.local_addr()?);
    let trigger = json!({ "sink": sink, "from": "all", "auth": { "bearer": SECRET } });
    for (target, body) in
        [("PUT /v1/buses/shop", json!({})), ("PUT /v1/buses/shop/triggers/billing", trigger)]
    {
        wait_until(target, PATIENCE, async || {
            request(application.listeners.gateway(Side::East), target, JSON, &body.to_string())
                .await
                .map(Some)
        })
        .await?;
    }
    Ok(())
}

pub(super) async fn send(application: &Application) -> Result<()> {
    for number in (1_u64..).take_while(|_| !application.is_stopped.get()) {
        let id = format!("event-{number}");
        let headers = format!(
            "Content-Type: text/plain\r\nce-specversion: 1.0\r\nce-type: sale\r\nce-source: /shop\r\nce-id: {id}\r\n"
        );
        let post = async |side| {
            request(application.listeners.gateway(side), "POST /v1/buses/shop", &headers, &id).await
        };
        application.route.retry(&format!("{id} is accepted"), post).await?;
        application.ledger.record(Seen::EventAcknowledged, &id);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Sends one request, whose status must be 2xx.
async fn request(gateway: SocketAddr, target: &str, headers: &str, body: &str) -> Result<()> {
    let response = tokio::time::timeout(ATTEMPT_TIMEOUT, http_request(gateway, target, headers, body)).await;
    let (status, body) = response??;
    ensure!(status / 100 == 2, "{status} {body}");
    Ok(())
}

pub(super) struct Webhook(TcpListener);

impl Webhook {
    pub(super) async fn bind() -> Result<Self> {
        Ok(Self(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?))
    }

    /// Accepts events for ever.
    pub(super) async fn serve(&self, ledger: &Ledger) -> Result<()> {
        let mut connections = FuturesUnordered::new();
        loop {
            // Both futures are cancel-safe.
            tokio::select! {
                accepted = self.0.accept() => connections.push(accept_events(accepted?.0, ledger)),
                Some(ended) = connections.next() => ended?,
            }
        }
    }
}

/// Serves a connection until it breaks, as it does when its server is killed.
async fn accept_events(stream: TcpStream, ledger: &Ledger) -> Result<()> {
    let mut stream = BufReader::new(stream);
    while let Ok((head, event)) = read_request(&mut stream).await {
        ensure!(head.contains(&format!("Bearer {SECRET}")), "{event} came without the secret: {head}");
        ledger.record(Seen::EventDelivered, &event);
        if stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Result<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the connection is closed");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("a length")?;
    let mut body = vec![0; length.parse()?];
    stream.read_exact(&mut body).await?;
    Ok((head, String::from_utf8(body)?))
}
