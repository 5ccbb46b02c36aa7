//! Times the everyday calls of a client beside nats-server, on this machine and on emulated disks and networks, and counts the
//! syncs and round trips that they wait for.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Parser, ValueEnum as _};
use levee_benches::everyday::probe::Delivered;
use levee_benches::everyday::table::Table;
use levee_benches::everyday::{self, Contender, Profile, percentile_ms, row_name};
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::servers::{Binaries, Side};
use levee_tests::everyday::{Call, Testbed, Wait};
use levee_tests::hardware::Hardware;
use levee_tests::network;
use levee_tests::program::Program;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::signal::unix::{SignalKind, signal};

/// Marks the lines of the report among the output of the measuring process, which also has the servers' logs.
const REPORT: &str = "report: ";
/// How many other lines are shown after a failure.
const LOG_LINES: usize = 200;

/// Times everyday calls beside nats-server on three kinds of hardware, and counts their syncs and round trips. Needs root.
#[derive(Debug, Parser)]
#[command(args_override_self = true)]
struct Options {
    #[command(flatten)]
    programs: ServerOptions,
    /// A second levee binary, such as the last release, which gets a column of its own.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The hardware.
    #[arg(long, value_delimiter = ',', default_values = ["local", "cloud", "limited"])]
    profiles: Vec<Profile>,
    /// The servers to measure, besides the baseline.
    #[arg(long, value_delimiter = ',', default_values = ["levee", "nats", "nats-synced"])]
    sides: Vec<Side>,
    /// The numbers of servers.
    #[arg(long, value_delimiter = ',', default_values = ["1", "3"])]
    #[arg(value_parser = PossibleValuesParser::new(["1", "3"]).try_map(|nodes| nodes.parse::<usize>()))]
    servers: Vec<usize>,
    /// Only the calls whose names contain one of these patterns.
    #[arg(long)]
    only: Vec<String>,
    /// For how many seconds each call is timed. 0 leaves only the counts.
    #[arg(long, default_value = "1", value_parser = seconds)]
    seconds: Duration,
    /// Leaves out the counts of syncs and round trips.
    #[arg(long)]
    no_counts: bool,
}

fn main() -> Result<()> {
    let options = Options::parse();
    ensure!(!options.calls(3).is_empty(), "--only matches none of {:?}", Call::ALL.map(row_name));
    let binaries = options.programs.binaries()?;
    if network::is_within() {
        return measure(&options, &binaries);
    }
    if let Some(why) = network::unavailable() {
        bail!("{why}");
    }
    std::fs::create_dir_all(&options.programs.scratch)?;
    let dir =
        tempfile::Builder::new().prefix("bench").tempdir_in(options.programs.scratch.canonicalize()?)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(supervise(&binaries, dir.path()))
}

/// Runs this program again in a private network, with all its files in `dir`. However that process ends, its servers and
/// namespaces end with it, and this one is left to remove the directory.
async fn supervise(binaries: &Binaries, dir: &Path) -> Result<()> {
    let [interrupt, terminate, hangup] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let (mut interrupt, mut terminate, mut hangup) = (interrupt?, terminate?, hangup?);
    let mut command = tokio::process::Command::from(network::this_program_within()?);
    command.args(std::env::args_os().skip(1)).arg("--levee").arg(&binaries.levee).env("TMPDIR", dir);
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("unshare")?;
    let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
    let mut logs = Vec::new();
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            _ = hangup.recv() => break,
        };
        let Some(line) = line else {
            let tail = &logs[logs.len().saturating_sub(LOG_LINES)..];
            ensure!(
                child.wait().await?.success(),
                "the measurement failed. The last logs:\n{}",
                tail.join("\n")
            );
            return Ok(());
        };
        match line.strip_prefix(REPORT) {
            Some(line) => writeln!(std::io::stdout(), "{line}")?,
            None => logs.push(line),
        }
    }
    child.kill().await?;
    bail!("interrupted")
}

fn measure(options: &Options, binaries: &Binaries) -> Result<()> {
    let contenders = contenders(options, binaries)?;
    let profiles = if options.seconds.is_zero() { &[][..] } else { &options.profiles };
    let clusters: Vec<usize> = options.servers.iter().copied().filter(|nodes| *nodes > 1).collect();
    let counts = [
        (Wait::Syncs, "Syncs", 1.0, &options.servers),
        (Wait::Hops, "Round trips between servers", 2.0, &clusters),
    ];
    let counts = counts.iter().filter(|(.., servers)| !options.no_counts && !servers.is_empty());
    let tables =
        profiles.iter().map(|_| &options.servers).chain(counts.clone().map(|(.., servers)| *servers));
    let cells = tables.flatten().map(|nodes| options.calls(*nodes).len() * contenders.len()).sum();
    let mut run = Run { options, contenders: &contenders, begun: Instant::now(), cells, done: 0, failed: 0 };
    let mut hardware = Hardware::with_network(3)?;
    report(&format!("{}, {}.\n", process::machine(), process::file_system(&options.programs.scratch)));

    for profile in profiles {
        let hardware = profile.apply(&mut hardware);
        let delivered = Delivered::measure(hardware)?;
        report(&format!("### {}\n\n{delivered}", profile.title()));
        for what in hardware.map(|hardware| delivered.check(hardware)).transpose()?.unwrap_or_default() {
            report(&format!("**Warning:** {what} is much slower than the profile says."));
        }
        let name = profile.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        let table = run.table(&name, &options.servers, hardware, |testbed, call| {
            let mut times = everyday::time(testbed.caller(call), call, options.seconds)?;
            Ok(format!("{:.2} / {:.2}", percentile_ms(&mut times, 50), percentile_ms(&mut times, 99)))
        });
        report(&format!(
            "\nThe median / the 99th percentile in ms, of {:?} of each call:\n\n{table}",
            options.seconds
        ));
    }
    hardware.limits = None;
    for &(wait, title, per_unit, servers) in counts {
        wait.slow_down(&hardware, everyday::COUNT_DELAY);
        let table = run.table(&title.to_lowercase(), servers, Some(&hardware), |testbed, call| {
            Ok((f64::from(everyday::count(testbed, &hardware, call, wait)?) / per_unit).to_string())
        });
        report(&format!("### {title} that a call waits for in turn\n\n{table}"));
    }
    ensure!(run.failed == 0, "{} of {cells} cells failed", run.failed);
    Ok(())
}

fn contenders(options: &Options, binaries: &Binaries) -> Result<Vec<Contender>> {
    let baseline = options
        .baseline
        .iter()
        .map(|levee| ("Levee, baseline", Side::Levee, Binaries { levee: levee.clone(), ..binaries.clone() }));
    let sides = options.sides.iter().map(|side| (side.name(), *side, binaries.clone()));
    let mut contenders = Vec::new();
    for (name, side, binaries) in baseline.chain(sides) {
        let program = Program::at(binaries.of(side)).context("--help tells how to name it")?;
        ensure!(
            side != Side::Levee || program.is_levee(),
            "{} must be named levee",
            program.path().display()
        );
        report(&format!("- {name}: `{}`", binaries.version(side)?));
        let jetstream = if side == Side::NatsSynced { "sync_interval: always" } else { "" };
        contenders.push(Contender { name: name.to_owned(), program, jetstream });
    }
    report("");
    Ok(contenders)
}

impl Options {
    fn calls(&self, nodes: usize) -> Vec<Call> {
        let is_selected =
            |call| self.only.is_empty() || self.only.iter().any(|part| row_name(call).contains(part));
        Call::ALL
            .into_iter()
            .filter(|call| is_selected(*call) && (nodes > 1 || *call != Call::GetOnFollower))
            .collect()
    }
}

/// The progress of the measurements.
struct Run<'a> {
    options: &'a Options,
    contenders: &'a [Contender],
    begun: Instant,
    cells: usize,
    done: usize,
    failed: usize,
}

impl<'a> Run<'a> {
    /// Fills a table. A failure costs only its cell: the next call gets new servers.
    fn table(
        &mut self,
        name: &str,
        servers: &[usize],
        hardware: Option<&Hardware>,
        measure: impl Fn(&mut Testbed, Call) -> Result<String>,
    ) -> Table<'a> {
        let mut table = Table::new(self.contenders);
        for &nodes in servers {
            for contender in self.contenders {
                let mut running = None;
                for call in self.options.calls(nodes) {
                    let testbed = running.take().map_or_else(|| contender.start(nodes, hardware), Ok);
                    let cell = testbed.and_then(|mut testbed| {
                        let cell = measure(&mut testbed, call)?;
                        running = Some(testbed);
                        Ok(cell)
                    });
                    self.show(&format!("{name}, R{nodes}, {}: {}", contender.name, row_name(call)), &cell);
                    table.push(nodes, call, cell.unwrap_or_else(|_| "failed".to_owned()));
                }
            }
        }
        table
    }

    fn show(&mut self, what: &str, cell: &Result<String>) {
        self.done += 1;
        self.failed += usize::from(cell.is_err());
        let outcome = cell.as_ref().map_or_else(|error| format!("failed: {error:#}"), String::clone);
        eprintln!("[{}/{}, {} s] {what}: {outcome}", self.done, self.cells, self.begun.elapsed().as_secs());
    }
}

fn report(text: &str) {
    text.split('\n').for_each(|line| println!("{REPORT}{line}"));
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}
