//! The cost of a scrape of `/metrics` with many streams and consumers.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use crate::client::Client;
use crate::load::{join, many_streams};
use crate::servers::{self, Binaries, Servers, Side, Site};
use crate::setup;

const SCRAPES: usize = 7;
/// Connections that create consumers concurrently.
const CREATORS: u64 = 16;
/// Long enough for an idle stream to write its checkpoint and quiesce.
const REST: Duration = Duration::from_secs(45);

/// What the servers hold.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Servers, each with a replica of every stream.
    pub nodes: usize,
    /// The number of streams.
    pub streams: u64,
    /// The consumers of each stream. Each has one undelivered message.
    pub consumers_per_stream: u64,
}

/// Prints the time, size and completeness of each scrape. Fails if scrapes resume a quiesced replica.
pub fn run(binaries: &Binaries, scratch: &Path, shape: Shape) -> anyhow::Result<()> {
    let ports = servers::free_ports(shape.nodes)?;
    let options = |node: usize| format!("http: '127.0.0.1:{}'", ports[node]);
    let site = Site { name: "scrape", options: &options };
    let servers = Servers::start_site(binaries, Side::Levee, shape.nodes, scratch, Some(site))?;
    eprintln!("creating {} streams with {} consumers each", shape.streams, shape.consumers_per_stream);
    many_streams::create(&servers, shape.streams)?;
    std::thread::scope(|scope| {
        let servers = &servers;
        join(
            (0..CREATORS)
                .map(|creator| scope.spawn(move || add_consumers(servers, shape, creator)))
                .collect(),
        )
    })?;
    eprintln!("waiting {} s for the streams to quiesce", REST.as_secs());
    std::thread::sleep(REST);

    println!("| scrape | seconds | samples | MB | MB with gzip | consumers with a lag | quiesced replicas |");
    println!("|---|---|---|---|---|---|---|");
    let mut resumes = Vec::new();
    for round in 1..=SCRAPES {
        let (seconds, wire_bytes, text) = scrape(ports[0], &servers.beside("metrics.txt"))?;
        let count = |prefix| text.lines().filter(|line| line.starts_with(prefix)).count();
        println!(
            "| {round} | {seconds:.3} | {} | {:.1} | {:.1} | {} | {} |",
            count("levee_") + count("nats_"),
            text.len() as f64 / 1e6,
            wire_bytes / 1e6,
            count("levee_consumer_lag_seconds"),
            value(&text, "levee_stream_replicas_quiesced")?,
        );
        resumes.push(value(&text, "levee_raft_resumes_total")?);
        std::thread::sleep(Duration::from_secs(1));
    }
    ensure!(resumes.first() == resumes.last(), "replicas resumed during the scrapes: {resumes:?}");
    Ok(())
}

/// Gives one creator's share of the streams a message and their consumers.
fn add_consumers(servers: &Servers, shape: Shape, creator: u64) -> anyhow::Result<()> {
    let mut client = Client::connect(servers.address(0))?;
    for number in (creator..shape.streams).step_by(CREATORS as usize) {
        let (stream, subject) = (many_streams::name(number), format!("stream.{number}"));
        let ack = client.request(&subject, "message")?;
        ensure!(!ack.contains("\"error\""), "{stream}: {ack}");
        for consumer in 0..shape.consumers_per_stream {
            let name = format!("D{consumer}");
            let config = json!({ "durable_name": name, "ack_policy": "explicit", "filter_subject": subject });
            let request = json!({ "stream_name": stream, "config": config });
            setup::api_patiently(&mut client, &format!("CONSUMER.CREATE.{stream}.{name}"), &request)?;
        }
    }
    Ok(())
}

/// The seconds that a scrape with gzip takes, as Prometheus makes it; its compressed size; and its text.
fn scrape(port: u16, file: &Path) -> anyhow::Result<(f64, f64, String)> {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail", "--compressed", "--noproxy", "*"]);
    curl.args(["--write-out", "%{time_total} %{size_download}", "--output"]).arg(file);
    let done = curl.arg(format!("http://127.0.0.1:{port}/metrics")).output().context("can not run curl")?;
    ensure!(done.status.success(), "curl: {}", String::from_utf8_lossy(&done.stderr));
    let figures = String::from_utf8(done.stdout)?;
    let (seconds, bytes) = figures.split_once(' ').context("curl printed no figures")?;
    Ok((seconds.parse()?, bytes.parse()?, std::fs::read_to_string(file)?))
}

fn value(text: &str, name: &str) -> anyhow::Result<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("there is no {name}"))?.parse()?)
}
