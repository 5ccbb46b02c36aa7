//! Measures failure detection on three servers: how long a frozen leader stalls a publisher, and whether healthy leaders are
//! ever replaced.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Parser;
use levee_benches::client::Client;
use levee_benches::servers::{Binaries, Servers, Side};
use levee_benches::setup::{self, Storage};
use serde_json::Value;

const NODES: usize = 3;
/// The pause between publishes.
const PACE: Duration = Duration::from_millis(20);
/// How long the servers run undisturbed before each freeze.
const REST: Duration = Duration::from_secs(2);

/// Freezes stream leaders with SIGSTOP, and then counts elections while nothing fails.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// How often the leader is frozen.
    #[arg(long, default_value_t = 21)]
    freezes: u32,
    /// For how many seconds elections are counted. Load the machine meanwhile.
    #[arg(long, default_value_t = 600)]
    steady: u64,
    /// Where the servers keep their data while they run.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let binaries = Binaries::find(options.levee, None)?;
    let start = || Servers::start(&binaries, Side::Levee, NODES, &options.scratch);
    if options.freezes > 0 {
        freezes(&start()?, options.freezes)?;
    }
    if options.steady > 0 {
        steady(&start()?, Duration::from_secs(options.steady))?;
    }
    Ok(())
}

/// The time from each freeze to the next PubAck, for a client of a follower.
fn freezes(servers: &Servers, count: u32) -> anyhow::Result<()> {
    setup::create_stream(servers, Storage::File, Value::Null)?;
    let mut gaps = Vec::new();
    for round in 0..count {
        // Each freeze falls at another point between two heartbeats.
        std::thread::sleep(REST + Duration::from_millis(u64::from(round) * 37 % 200));
        let leader = servers.wait_until(|servers| setup::leading_node(servers, setup::STREAM))?;
        let mut client = Client::connect(servers.address((leader + 1) % NODES))?;
        publish_until_acked(&mut client, "bench")?;
        let frozen = servers.freeze(leader)?;
        publish_until_acked(&mut client, "bench")?;
        gaps.push(frozen.elapsed());
        servers.thaw(leader)?;
    }
    gaps.sort_unstable();
    let [least, median, most] = [0, gaps.len() / 2, gaps.len() - 1].map(|at| gaps[at].as_millis());
    println!(
        "frozen leader, {count} times: the next PubAck after {median} ms at the median ({least} to {most})"
    );
    Ok(())
}

/// Publishes to one stream per server, and counts the changes of their leaderships.
fn steady(servers: &Servers, duration: Duration) -> anyhow::Result<()> {
    let names: Vec<String> = (0..NODES).map(|number| format!("S{number}")).collect();
    for name in &names {
        setup::create_stream_called(servers, name, &[name.as_str()], Storage::File, Value::Null)?;
    }
    let leaderships = |servers: &Servers| -> anyhow::Result<Vec<Value>> {
        let since = |name: &String| {
            let since = setup::stream_info(servers, name)?["cluster"]["leader_since"].take();
            ensure!(since.is_string(), "stream {name} has no leader");
            Ok(since)
        };
        names.iter().map(since).collect()
    };
    // Leader balancing may move a stream during the servers' first seconds.
    std::thread::sleep(REST * 10);
    let mut client = Client::connect(servers.address(0))?;
    let mut known = servers.wait_until(leaderships)?;
    let (began, mut published, mut elections, mut slowest) = (Instant::now(), 0, 0, Duration::ZERO);
    while began.elapsed() < duration {
        for name in names.iter().cycle().take(50) {
            let sent = Instant::now();
            publish_until_acked(&mut client, name)?;
            slowest = slowest.max(sent.elapsed());
            published += 1;
            std::thread::sleep(PACE);
        }
        let now = servers.wait_until(leaderships)?;
        elections += now.iter().zip(&known).filter(|(now, known)| now != known).count();
        known = now;
    }
    println!(
        "no failure, {} s: {elections} leader changes in {NODES} streams; {published} publishes, the slowest {} ms",
        duration.as_secs(),
        slowest.as_millis()
    );
    if elections > 0 {
        eprint!("{}", servers.logs());
    }
    Ok(())
}

/// A publish that was in flight to a failed leader is answered with an error, and sent again.
fn publish_until_acked(client: &mut Client, subject: &str) -> anyhow::Result<()> {
    while client.request(subject, "message")?.contains("\"error\"") {}
    Ok(())
}
