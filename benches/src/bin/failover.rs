//! Measures failures: what a power cut loses, how long a frozen leader, a bad disk or a broken link stalls a publisher, and
//! whether healthy leaders are ever replaced.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, ValueEnum};
use levee_benches::client::Client;
use levee_benches::impairments::{self, Fault};
use levee_benches::power_cut;
use levee_benches::servers::{Binaries, Servers, Side};
use levee_benches::setup::{self, Storage};
use levee_tests::network;
use serde_json::Value;

const NODES: usize = 3;
/// The pause between publishes.
const PACE: Duration = Duration::from_millis(20);
/// How long the servers run undisturbed before each freeze.
const REST: Duration = Duration::from_secs(2);
/// Marks the result among the output of a measuring process.
const RESULT: &str = "result: ";

/// Cuts the power and impairs disks and links beside nats-server, freezes stream leaders with SIGSTOP, and then counts elections while nothing fails.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// The path of nats-server. Default: `LEVEE_NATS_SERVER`.
    #[arg(long)]
    nats_server: Option<PathBuf>,
    /// How many seconds after a stream's creation the power is cut. The cuts need root, and 0 leaves them out.
    #[arg(long, value_delimiter = ',', default_value = "10,45")]
    cut_seconds: Vec<u64>,
    /// The faults of disks and links. Default: all.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The servers that get these cuts and faults. Default: all.
    #[arg(long, value_delimiter = ',')]
    sides: Vec<Side>,
    /// For how many seconds each of these faults stays. They need root, and 0 leaves them out.
    #[arg(long, default_value_t = 30)]
    fault_seconds: u64,
    /// How often the leader is frozen.
    #[arg(long, default_value_t = 21)]
    freezes: u32,
    /// For how many seconds elections are counted. Load the machine meanwhile.
    #[arg(long, default_value_t = 600)]
    steady: u64,
    /// Where the servers keep their data while they run. The emulated disks are in `TMPDIR`.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let binaries = Binaries::find(options.levee, options.nats_server)?;
    if let (true, [fault], [side]) = (network::is_within(), &options.faults[..], &options.sides[..]) {
        let measured =
            impairments::measure(&binaries, *side, *fault, Duration::from_secs(options.fault_seconds));
        let waits = run(measured)?;
        println!("{RESULT}{:.2} / {:.2}", waits.longest.as_secs_f64(), waits.at_end.as_secs_f64());
        return Ok(());
    }
    if options.cut_seconds != [0] {
        power_cuts(&binaries, or_all(&options.sides), &options.cut_seconds)?;
    }
    if options.fault_seconds > 0 {
        faults(&binaries, or_all(&options.faults), or_all(&options.sides), options.fault_seconds)?;
    }
    let start = || Servers::start(&binaries, Side::Levee, NODES, &options.scratch);
    if options.freezes > 0 {
        freezes(&start()?, options.freezes)?;
    }
    if options.steady > 0 {
        steady(&start()?, Duration::from_secs(options.steady))?;
    }
    Ok(())
}

fn or_all<T: ValueEnum>(selected: &[T]) -> &[T] {
    if selected.is_empty() { T::value_variants() } else { selected }
}

/// Prints a table with a row for each fault.
fn faults(binaries: &Binaries, faults: &[Fault], sides: &[Side], seconds: u64) -> anyhow::Result<()> {
    if let Some(why) = network::unavailable() {
        bail!("{why}; --fault-seconds 0 leaves out the faults of disks and links");
    }
    println!(
        "The longest wait for a PubAck in {seconds} s of a fault / in their last quarter, in seconds:\n"
    );
    table("fault", faults, argument, sides, |&fault, side| measure_apart(binaries, side, fault, seconds))
}

/// Prints a table with a row for each time of the cut, on one server and on three.
fn power_cuts(binaries: &Binaries, sides: &[Side], times: &[u64]) -> anyhow::Result<()> {
    println!("Acknowledged messages that a power cut lost:\n");
    let rows: Vec<_> = times.iter().flat_map(|&seconds| [(1, seconds), (NODES, seconds)]).collect();
    let name = |(nodes, seconds): &(usize, u64)| format!("R{nodes}, after {seconds} s");
    table("cut", &rows, name, sides, |&(nodes, seconds), side| {
        let outcome = run(power_cut::measure(binaries, side, nodes, Duration::from_secs(seconds)))
            .with_context(|| format!("R{nodes} on {} failed", side.name()))?;
        let extent = match outcome.oldest_lost {
            _ if outcome.is_stream_gone => ", and the stream".to_owned(),
            Some(age) => format!(", the last {:.1} s", age.as_secs_f64()),
            None => String::new(),
        };
        Ok(format!("{} of {}{extent}", outcome.lost, outcome.acknowledged))
    })?;
    println!();
    Ok(())
}

/// Measures and prints one row after the other. The sides run at the same time, because they mostly wait.
fn table<Row: Sync>(
    heading: &str,
    rows: &[Row],
    name: impl Fn(&Row) -> String,
    sides: &[Side],
    measure: impl Fn(&Row, Side) -> anyhow::Result<String> + Sync,
) -> anyhow::Result<()> {
    let names: Vec<_> = sides.iter().map(|side| side.name()).collect();
    println!("| {heading} | {} |\n|---|{}", names.join(" | "), "--:|".repeat(sides.len()));
    let (measure, mut failures) = (&measure, Vec::new());
    for row in rows {
        let mut cells: Vec<anyhow::Result<String>> = sides.iter().map(|_| Ok(String::new())).collect();
        std::thread::scope(|threads| {
            for (cell, &side) in cells.iter_mut().zip(sides) {
                threads.spawn(move || *cell = measure(row, side));
            }
        });
        let texts: Vec<_> = cells.iter().map(|cell| cell.as_deref().unwrap_or("failed")).collect();
        println!("| {} | {} |", name(row), texts.join(" | "));
        failures.extend(cells.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn run<T>(measurement: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(measurement)
}

/// Runs this program again for one cell of the table, in a network of its own.
fn measure_apart(binaries: &Binaries, side: Side, fault: Fault, seconds: u64) -> anyhow::Result<String> {
    let mut command = network::this_program_within()?;
    command.arg("--levee").arg(&binaries.levee).arg("--nats-server").arg(&binaries.nats);
    command.args(["--sides", &argument(&side), "--faults", &argument(&fault)]);
    let output = command.args(["--fault-seconds", &seconds.to_string()]).output().context("unshare")?;
    let (logs, error) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let result = logs.lines().find_map(|line| line.strip_prefix(RESULT)).map(str::to_owned);
    result.with_context(|| format!("{} on {} failed:\n{logs}{error}", argument(&fault), side.name()))
}

fn argument(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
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
