//! Three servers with a large stream are restarted in turn under a steady load: what a returning server writes,
//! how long it takes until it is current, and how many publishes fail.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::client::Client;
use crate::figures::{Figure, Outcome};
use crate::load::{fetch, mib, publish};
use crate::messages::Messages;
use crate::pace::Pace;
use crate::servers::Servers;
use crate::setup::{self, STREAM, Storage};

/// Connections that publish, each waiting for its acknowledgement.
const PUBLISHERS: u64 = 10;
/// The request timeout that the NATS clients have by default.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The entries in flight that a current replica may lack.
const LAG_MAX: u64 = 2 * PUBLISHERS;
/// The time for publishers to change servers, and for a current server's background writes.
const PAUSE: Duration = Duration::from_secs(2);

/// The stream, the load and the outages.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Messages in the stream before the first restart.
    pub stored: u64,
    /// Body bytes.
    pub payload_bytes: usize,
    /// Messages per second of all publishers.
    pub offered: u64,
    /// How long each server stays down.
    pub away: Duration,
}

/// The state that the publishers share.
#[derive(Default)]
struct Traffic {
    /// The server to publish to. Clients leave a server before it stops, as in lame duck mode.
    server: AtomicUsize,
    is_over: AtomicBool,
    acked: AtomicU64,
    failed: AtomicU64,
}

/// Fills the stream and restarts each server once. Bytes and times are means of the restarts.
pub fn run(servers: &mut Servers, shape: Shape) -> anyhow::Result<Outcome> {
    setup::create_stream(servers, Storage::File, json!({}))?;
    let text = Messages::plain(shape.payload_bytes, "_INBOX.acks.a");
    publish::windowed(setup::leader(servers, STREAM)?, &text, 0..shape.stored, fetch::FILL_WINDOW)?;
    (0..servers.nodes()).try_for_each(|node| wait_until_current(servers, node))?;

    let addresses: Vec<String> = (0..servers.nodes()).map(|node| servers.address(node).to_owned()).collect();
    let traffic = Traffic::default();
    let mut outcome = std::thread::scope(|scope| {
        for _ in 0..PUBLISHERS {
            scope.spawn(|| keep_publishing(&addresses, &traffic, shape));
        }
        let outcome = restart_all(servers, &traffic, shape);
        traffic.is_over.store(true, Ordering::Relaxed);
        outcome
    })?;
    servers.wait_until(|servers| {
        setup::expect_stored(servers, shape.stored + traffic.acked.load(Ordering::Relaxed))
    })?;
    outcome.set(Figure::PublishErrors, traffic.failed.load(Ordering::Relaxed) as f64);
    Ok(outcome)
}

fn restart_all(servers: &mut Servers, traffic: &Traffic, shape: Shape) -> anyhow::Result<Outcome> {
    let (nodes, mut missed, mut written, mut behind) = (servers.nodes(), 0, 0, Duration::ZERO);
    for node in 0..nodes {
        traffic.server.store((node + 1) % nodes, Ordering::Relaxed);
        std::thread::sleep(PAUSE);
        let acked = traffic.acked.load(Ordering::Relaxed);
        let start = servers.restart_one(node, shape.away)?;
        missed += traffic.acked.load(Ordering::Relaxed) - acked;
        wait_until_current(servers, node)?;
        behind += start.elapsed();
        std::thread::sleep(PAUSE);
        written += servers.written_bytes_of(node)?;
    }
    let mut outcome = Outcome::default();
    outcome.set(Figure::MissedMib, mib(missed * shape.payload_bytes as u64) / nodes as f64);
    outcome.set(Figure::ReturnWrittenMib, mib(written) / nodes as f64);
    outcome.set(Figure::CurrentSeconds, behind.as_secs_f64() / nodes as f64);
    Ok(outcome)
}

fn wait_until_current(servers: &Servers, node: usize) -> anyhow::Result<()> {
    let name = format!("n{node}");
    servers.wait_until(|servers| {
        let mut client = Client::connect_within(servers.address(node), Duration::from_millis(250))?;
        let info = setup::api(&mut client, &format!("STREAM.INFO.{STREAM}"), &Value::Null)?;
        if info["cluster"]["leader"] == name {
            return Ok(());
        }
        let mut replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let replica = replicas.find(|replica| replica["name"] == name).context("it is no replica")?;
        let lag = replica["lag"].as_u64().unwrap_or(0);
        ensure!(replica["current"] == true && lag <= LAG_MAX, "it is behind: {replica}");
        Ok(())
    })
}

fn keep_publishing(addresses: &[String], traffic: &Traffic, shape: Shape) {
    let (pace, body) =
        (Pace::start(shape.offered as f64 / PUBLISHERS as f64), "x".repeat(shape.payload_bytes));
    let (mut connection, mut next): (Option<(usize, Client)>, u64) = (None, 0);
    while !traffic.is_over.load(Ordering::Relaxed) {
        // Messages that were due during a stall are skipped, so that they add no load to the catch-up.
        next = pace.wait_for(next);
        let server = traffic.server.load(Ordering::Relaxed);
        let kept = connection.take().filter(|(at, _)| *at == server).map(|(_, client)| client);
        let published = kept
            .map_or_else(|| Client::connect_within(&addresses[server], TIMEOUT), Ok)
            .and_then(|mut client| {
                let ack = client.request("bench", &body)?;
                ensure!(ack.starts_with("{\"stream\""), "publish refused: {ack}");
                Ok(client)
            });
        let counter = if published.is_ok() { &traffic.acked } else { &traffic.failed };
        counter.fetch_add(1, Ordering::Relaxed);
        connection = published.ok().map(|client| (server, client));
    }
}
