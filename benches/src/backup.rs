//! `levee backup` beside a replay: the rates of a full backup and a restore, and the time of an incremental backup.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::client::Client;
use crate::load::{fetch, publish, replay};
use crate::messages::Messages;
use crate::servers::{Binaries, Servers, Side, Stop};
use crate::setup::{self, STREAM, Storage};

const KEY: &str = "the key of a benchmark, which keeps no secrets";

/// The streams that are measured.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The bytes of all payloads, for each stream.
    pub sizes: Vec<u64>,
    /// The bytes of the payloads that are added before the incremental backup.
    pub change_bytes: u64,
    /// The bytes of one payload.
    pub payload_bytes: usize,
    /// The number of servers and replicas.
    pub nodes: usize,
    /// An S3 URL below which the backups go. Default: a directory beside the stores.
    pub url: Option<String>,
}

/// Prints a row for each size.
pub fn run(binaries: &Binaries, scratch: &Path, shape: &Shape) -> anyhow::Result<()> {
    let rows = shape.sizes.iter().map(|bytes| measure(binaries, scratch, shape, *bytes));
    let rows = rows.collect::<anyhow::Result<Vec<_>>>()?;
    println!(
        "| stream, MB | replay, MB/s | full backup, MB/s | ratio | stored, MB | restore, MB/s | ratio \
         | incremental of {} MB, s | stored, MB |\n|---|---|---|---|---|---|---|---|---|\n{}",
        shape.change_bytes / 1_000_000,
        rows.join("\n")
    );
    Ok(())
}

/// Fills a stream on fresh servers, replays it, backs it up twice, and restores it to fresh servers.
fn measure(binaries: &Binaries, scratch: &Path, shape: &Shape, bytes: u64) -> anyhow::Result<String> {
    std::fs::create_dir_all(scratch)?;
    let directory = tempfile::Builder::new().prefix("backups").tempdir_in(scratch.canonicalize()?)?;
    let name = directory.path().file_name().context("no name")?.display();
    let url = shape
        .url
        .as_ref()
        .map_or_else(|| directory.path().display().to_string(), |url| format!("{url}/{name}"));
    let [total, added] = [bytes, shape.change_bytes].map(|bytes| (bytes / shape.payload_bytes as u64).max(1));
    let text = Messages::plain(shape.payload_bytes, "_INBOX.acks.a");
    let mut servers = Servers::start(binaries, Side::Levee, shape.nodes, scratch)?;

    eprintln!("publishing {total} messages");
    setup::create_stream(&servers, Storage::File, json!({}))?;
    publish::windowed(setup::leader(&servers, STREAM)?, &text, 0..total, fetch::FILL_WINDOW)?;
    // A restart empties the servers' caches. The operating system's cache is left as it is.
    let restart = |servers: &mut Servers| {
        servers.restart(Stop::Gracefully)?;
        servers.wait_until(|servers| setup::leading_node(servers, STREAM))
    };
    restart(&mut servers)?;
    eprintln!("replaying");
    let started = Instant::now();
    replay::read(&servers, 1, total)?;
    let replay = started.elapsed().as_secs_f64();
    restart(&mut servers)?;
    let (full, full_bytes) = backup(binaries, setup::leader(&servers, STREAM)?, "create", &url)?;

    publish::windowed(setup::leader(&servers, STREAM)?, &text, total..total + added, fetch::FILL_WINDOW)?;
    let removal = json!({ "seq": total.div_ceil(2), "no_erase": true });
    setup::api(&mut Client::connect(servers.address(0))?, &format!("STREAM.MSG.DELETE.{STREAM}"), &removal)?;
    let (incremental, incremental_bytes) =
        backup(binaries, setup::leader(&servers, STREAM)?, "create", &url)?;

    drop(servers);
    let servers = Servers::start(binaries, Side::Levee, shape.nodes, scratch)?;
    let (restore, _) = backup(binaries, servers.address(0), "restore", &url)?;
    let restored = setup::stream_info(&servers, STREAM)?["state"]["messages"].take();
    ensure!(restored == total + added - 1, "{restored} messages were restored");

    let megabytes = bytes as f64 / 1e6;
    let (replay, full, restore) =
        (megabytes / replay, megabytes / full, (bytes + shape.change_bytes) as f64 / 1e6 / restore);
    Ok(format!(
        "| {megabytes:.0} | {replay:.0} | {full:.0} | {:.2} | {:.0} | {restore:.0} | {:.2} | {incremental:.2} | {:.1} |",
        full / replay,
        full_bytes / 1e6,
        restore / replay,
        incremental_bytes / 1e6
    ))
}

/// Runs a backup command. Returns its seconds, and the bytes that it uploaded.
fn backup(binaries: &Binaries, server: &str, verb: &str, url: &str) -> anyhow::Result<(f64, f64)> {
    eprintln!("levee backup {verb}");
    let mut command = Command::new(&binaries.levee);
    command.args(["backup", verb, "--json", "--no-context", "--server", server]);
    if verb == "restore" {
        // The new servers already have the stream that shows them to be ready.
        command.args(["--stream", STREAM]);
    }
    command.env("LEVEE_BACKUP_URL", url).env("LEVEE_BACKUP_KEY", KEY).env_remove("LEVEE_BACKUP_KEY_FILE");
    let started = Instant::now();
    let output = command.output()?;
    let seconds = started.elapsed().as_secs_f64();
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    let result: Value = serde_json::from_slice(&output.stdout)?;
    Ok((seconds, result["uploaded_bytes"].as_f64().unwrap_or(0.0)))
}
