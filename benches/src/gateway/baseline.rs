//! What users build without a gateway: an HTTP handler that publishes to JetStream and waits for the PubAck.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use async_nats::jetstream;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::serve::ListenerExt as _;
use bytes::Bytes;

use super::testbed::BUS_PATH;

/// The handler as a process of its own.
pub(super) struct Baseline(Child);

impl Baseline {
    /// Starts this program again as the handler. Also returns the address that it listens on.
    pub(super) fn start(nats_address: &str) -> anyhow::Result<(Self, String)> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--serve-baseline", nats_address]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut baseline = Self(command.spawn().context("can not start the baseline")?);
        let mut line = String::new();
        BufReader::new(baseline.0.stdout.take().context("the baseline has no output")?)
            .read_line(&mut line)?;
        ensure!(!line.is_empty(), "the baseline ended before it listened");
        Ok((baseline, line.trim().to_owned()))
    }
}

impl Drop for Baseline {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Prints the address that it listens on, and serves until the process is killed.
#[tokio::main]
pub async fn serve(nats_address: &str) -> anyhow::Result<()> {
    let jetstream = jetstream::new(async_nats::connect(nats_address).await?);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    Ok(axum::serve(listener, Router::new().route(BUS_PATH, post(ingest)).with_state(jetstream)).await?)
}

async fn ingest(
    State(jetstream): State<jetstream::Context>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, String) {
    match publish(&jetstream, &headers, body).await {
        Ok(seq) => (StatusCode::ACCEPTED, format!("{{\"seq\":{seq}}}")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")),
    }
}

async fn publish(jetstream: &jetstream::Context, headers: &HeaderMap, body: Bytes) -> anyhow::Result<u64> {
    let attribute = |name: &'static str| anyhow::Ok(headers.get(name).context(name)?.to_str()?);
    let mut stored = async_nats::HeaderMap::new();
    for name in ["ce-specversion", "ce-id", "ce-source", "ce-type", "content-type"] {
        stored.insert(name, attribute(name)?);
    }
    let id = format!("{} {}", attribute("ce-source")?, attribute("ce-id")?);
    stored.insert(async_nats::header::NATS_MESSAGE_ID, id.as_str());
    let subject = format!("bus.orders.{}", attribute("ce-type")?);
    Ok(jetstream.publish_with_headers(subject, stored, body).await?.await?.sequence)
}
