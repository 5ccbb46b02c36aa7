//! A tiered stream beside a local one: the rate of a replay, and the time until a new replica is current.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::client::Client;
use crate::load::{fetch, publish, replay};
use crate::messages::Messages;
use crate::servers::{Binaries, Servers, Side, Site, Stop};
use crate::setup::{self, STREAM, Storage};

/// How long the uploads or a copy may take.
const WAIT_MAX: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time for the replicas to free the local copies of uploaded messages.
const REST: Duration = Duration::from_secs(15);

/// The stream that is measured.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The bytes of all payloads.
    pub bytes: u64,
    /// The bytes of one payload.
    pub payload_bytes: usize,
    /// The tiered stream's `levee.local_retention`.
    pub local_bytes: u64,
    /// The contents of the `levee.tiering` block. Default: a directory beside the stores.
    pub settings: Option<String>,
}

struct Figures {
    replay: Duration,
    new_replica: Duration,
    /// The size of all stores before the third replica is added.
    disk_bytes: u64,
}

/// Prints the figures for both kinds of stream, and their ratios.
pub fn run(binaries: &Binaries, scratch: &Path, shape: &Shape) -> anyhow::Result<()> {
    let local = measure(binaries, scratch, shape, json!({}))?;
    let tiered =
        measure(binaries, scratch, shape, json!({ "levee.local_retention": shape.local_bytes.to_string() }))?;

    let rates = [&local, &tiered].map(|figures| shape.bytes as f64 / 1e6 / figures.replay.as_secs_f64());
    let seconds = [&local, &tiered].map(|figures| figures.new_replica.as_secs_f64());
    println!("| | local | tiered | ratio |\n|---|---|---|---|");
    println!("| replay, MB/s | {:.0} | {:.0} | {:.2} |", rates[0], rates[1], rates[1] / rates[0]);
    println!("| new replica, s | {:.2} | {:.2} | {:.1} |", seconds[0], seconds[1], seconds[0] / seconds[1]);
    let disks = [&local, &tiered].map(|figures| figures.disk_bytes as f64 / 1e6);
    println!(
        "| stores of two replicas, MB | {:.0} | {:.0} | {:.3} |",
        disks[0],
        disks[1],
        disks[1] / disks[0]
    );
    Ok(())
}

/// Fills a stream on two of three fresh servers, replays it, and adds the third replica.
fn measure(binaries: &Binaries, scratch: &Path, shape: &Shape, metadata: Value) -> anyhow::Result<Figures> {
    std::fs::create_dir_all(scratch)?;
    let objects = tempfile::Builder::new().prefix("objects").tempdir_in(scratch.canonicalize()?)?;
    let settings =
        shape.settings.clone().unwrap_or_else(|| format!("url: \"file://{}\"", objects.path().display()));
    let options = |_| format!("levee {{ tiering {{ {settings} }} }}");
    let site = Site { name: "tiering", options: &options };
    let mut servers = Servers::start_site(binaries, Side::Levee, 3, scratch, Some(site))?;
    let total = (shape.bytes / shape.payload_bytes as u64).max(1);

    eprintln!("publishing {total} messages with the metadata {metadata}");
    setup::create_stream(&servers, Storage::File, json!({ "num_replicas": 2, "metadata": metadata }))?;
    let text = Messages::plain(shape.payload_bytes, "_INBOX.acks.a");
    publish::windowed(setup::leader(&servers, STREAM)?, &text, 0..total, fetch::FILL_WINDOW)?;
    let info = wait_for(&servers, |info| info["tier"]["upload_lag_bytes"].as_u64().unwrap_or(0) == 0)?;
    eprintln!("tier: {}", info["tier"]);
    std::thread::sleep(REST);
    let disk_bytes = servers.disk_bytes()?;

    // A restart empties the servers' caches. The operating system's cache is left as it is.
    servers.restart(Stop::Gracefully)?;
    wait_for(&servers, |info| has_current_followers(info, 1))?;
    eprintln!("replaying");
    let started = Instant::now();
    replay::read(&servers, 1, total)?;
    let replay = started.elapsed();

    eprintln!("adding a replica");
    let mut config = info["config"].clone();
    config["num_replicas"] = json!(3);
    let mut client = Client::connect(servers.address(0))?;
    let started = Instant::now();
    setup::api(&mut client, &format!("STREAM.UPDATE.{STREAM}"), &config)?;
    wait_for(&servers, |info| has_current_followers(info, 2))?;
    let new_replica = started.elapsed();

    setup::api(&mut client, &format!("STREAM.PURGE.{STREAM}"), &Value::Null).context("remove the objects")?;
    std::thread::sleep(if shape.settings.is_some() { REST } else { Duration::ZERO });
    Ok(Figures { replay, new_replica, disk_bytes })
}

fn has_current_followers(info: &Value, count: usize) -> bool {
    let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
    followers.filter(|one| one["current"] == true && one["lag"].as_u64().unwrap_or(0) == 0).count() == count
}

/// Polls the stream's info until it meets a condition.
fn wait_for(servers: &Servers, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    let begun = Instant::now();
    loop {
        let info = servers.wait_until(|servers| setup::stream_info(servers, STREAM))?;
        if condition(&info) {
            return Ok(info);
        }
        ensure!(begun.elapsed() < WAIT_MAX, "the stream stays as it is: {info}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
