//! Runs the same load alternately against Levee and nats-server on this machine, and prints Markdown tables.

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use levee_benches::disk;
use levee_benches::figures::{Figure, Outcome};
use levee_benches::load::{self, Effort};
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::report::table::{APPLICATION, DISK, FLOOR, LATENCY, OTHER, SPENDING, THROUGHPUT};
use levee_benches::report::{Measured, number, page};
use levee_benches::results::{Results, Run, Setting};
use levee_benches::rows::{self, Group, Row, Sizes};
use levee_benches::servers::{Binaries, Servers, Side};
use levee_benches::sweeps;

/// Compares Levee with nats-server. The two alternate, and servers are started fresh for every run.
///
/// Without --quick or --tiny every row runs at full size, which takes hours. `--list` lists the rows.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// Runs per side; tables show medians and ranges. 0 measures nothing.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// Runs the publish, core and fetch rows with a fifth of the messages: under five minutes per run. With
    /// --only, runs other rows at a similar size.
    #[arg(long)]
    quick: bool,
    /// Runs a hundredth of the messages, as a smoke test.
    #[arg(long, conflicts_with = "quick")]
    tiny: bool,
    /// How long a run records latency. Default: 10, with --quick 1.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=600))]
    latency_seconds: Option<u64>,
    /// Only rows whose name contains this, or starts with it after a `^`. Works in any mode and can be
    /// repeated.
    #[arg(long)]
    only: Vec<String>,
    /// Only the rows that RESULTS.md shows in its tables and charts.
    #[arg(long)]
    shown: bool,
    /// Leaves out the rows whose name contains this. Can be repeated.
    #[arg(long)]
    skip: Vec<String>,
    /// Lists the rows and exits.
    #[arg(long)]
    list: bool,
    /// Appends every run to this file, as a line of JSON.
    #[arg(long)]
    save: Option<PathBuf>,
    /// Includes the runs from this file. The latest measurement of a row wins.
    #[arg(long)]
    load: Vec<PathBuf>,
    /// Updates RESULTS.md, its charts and runs.jsonl in this directory. Rows that are not measured keep their
    /// results. Default: benches.
    #[arg(long, num_args = 0..=1, default_missing_value = env!("CARGO_MANIFEST_DIR"), value_name = "DIR")]
    write: Option<PathBuf>,
    /// Makes both servers encrypt their stores. Compare the figures with those of a run without it.
    #[arg(long, value_name = "CIPHER", value_parser = ["aes", "chachapoly"], conflicts_with = "write")]
    encrypt: Option<String>,
    #[command(flatten)]
    sizes: Sizes,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let sizes = options.sizes.clone();
    let sizes = match (options.quick, options.tiny) {
        (true, _) => sizes.quick(),
        (_, true) => sizes.tiny(),
        _ => sizes,
    };
    let mut rows = rows::all(&sizes);
    rows.retain(|row| !options.shown || page::has_row(&row.name));
    rows.extend(sweeps::rows());
    rows.retain(|row| !options.skip.iter().any(|part| row.name.contains(part.as_str())));
    if options.list {
        rows.iter().for_each(|row| print_line(&row.name));
        return Ok(());
    }
    let mut results = Results::default();
    let kept = options.write.as_ref().map(|dir| dir.join("runs.jsonl"));
    for path in kept.iter().filter(|kept| kept.exists()).chain(&options.load) {
        results.load(path)?;
    }
    if let Some(path) = &options.save {
        results.save_to(path)?;
    }
    let failures = if options.runs > 0 { measure(&options, &rows, &mut results)? } else { 0 };
    let measured: Vec<_> = results.rows().into_iter().filter_map(|row| Measured::of(row, &results)).collect();
    for table in [APPLICATION, THROUGHPUT, LATENCY, FLOOR, DISK, SPENDING, OTHER] {
        print_line(&table.text(&measured));
    }
    for run in results.failures() {
        let why = run.failure.as_deref().and_then(|why| why.lines().next()).unwrap_or_default();
        print_line(&format!("failed: {}, {}: {why}", run.row, run.side.name()));
    }
    if let Some(dir) = &options.write {
        results.write_to(&dir.join("runs.jsonl"))?;
        let path = dir.join("RESULTS.md");
        let previous = if path.exists() { std::fs::read_to_string(&path)? } else { String::new() };
        std::fs::write(&path, page::updated(&previous, &results))
            .with_context(|| format!("can not write {}", path.display()))?;
        std::fs::create_dir_all(dir.join("charts"))?;
        for (file, chart) in sweeps::charts(&results) {
            let path = dir.join("charts").join(file);
            std::fs::write(&path, chart.svg())
                .with_context(|| format!("can not write {}", path.display()))?;
        }
    }
    ensure!(failures == 0, "{failures} runs failed");
    Ok(())
}

/// Ignores a closed stdout, so that results are still written to files.
fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Returns the number of runs that failed.
fn measure(options: &Options, rows: &[Row], results: &mut Results) -> anyhow::Result<usize> {
    let binaries = Binaries { cipher: options.encrypt.clone(), ..options.servers.binaries()? };
    results.add_setting(options.setting(&binaries)?)?;
    let wanted: Vec<&Row> = rows.iter().filter(|row| options.wants(row)).collect();
    ensure!(!wanted.is_empty(), "no row is called that; --list names them");
    let start = Instant::now();
    let mut failures = 0;
    for (at, row) in wanted.iter().enumerate() {
        for run in 0..options.runs {
            let mut sides = [Side::Levee, row.against];
            if run % 2 == 1 {
                sides.reverse();
            }
            for side in sides {
                eprint!("[{}/{}] {}: run {}, {}", at + 1, wanted.len(), row.name, run + 1, side.name());
                let began = Instant::now();
                let outcome = once(&binaries, side, row, options);
                eprintln!("  {}  {:.1} s", brief(&outcome), began.elapsed().as_secs_f64());
                let failure = outcome.as_ref().err().map(|error| format!("{error:#}"));
                failures += usize::from(failure.is_some());
                results.add_run(Run {
                    row: row.name.clone(),
                    side,
                    outcome: outcome.unwrap_or_default(),
                    failure,
                })?;
            }
        }
    }
    eprintln!("{} rows in {:.0} s", wanted.len(), start.elapsed().as_secs_f64());
    Ok(failures)
}

fn once(binaries: &Binaries, side: Side, row: &Row, options: &Options) -> anyhow::Result<Outcome> {
    let mut servers = Servers::start(binaries, side, row.nodes, &options.servers.scratch)?;
    let mut effort = options.effort();
    if row.group == Group::Chart {
        effort.latency = Effort::TINY.latency;
    }
    load::run(row, &mut servers, &effort).inspect_err(|_| eprintln!("\n{}", servers.logs()))
}

fn brief(outcome: &anyhow::Result<Outcome>) -> String {
    match outcome {
        Ok(outcome) => {
            let figures = [Figure::Rate, Figure::CpuPerMillion, Figure::LatencyP99Us];
            let text =
                |figure: &Figure| Some(format!("{} {}", number(outcome.get(*figure)?), figure.label()));
            figures.iter().filter_map(text).collect::<Vec<_>>().join(", ")
        }
        Err(error) => format!("failed: {error:#}"),
    }
}

impl Options {
    fn wants(&self, row: &Row) -> bool {
        if self.only.is_empty() {
            return row.group == Group::Ordinary || !self.quick || self.shown;
        }
        self.only.iter().any(|part| match part.strip_prefix('^') {
            Some(beginning) => row.name.starts_with(beginning),
            None => row.name.contains(part.as_str()),
        })
    }

    fn effort(&self) -> Effort {
        let mut effort = match (self.quick, self.tiny) {
            (true, _) => Effort::QUICK,
            (_, true) => Effort::TINY,
            _ => Effort::FULL,
        };
        if let Some(seconds) = self.latency_seconds {
            effort.latency = Effort::FULL.latency;
            effort.latency.recorded = Duration::from_secs(seconds);
        }
        effort
    }

    fn setting(&self, binaries: &Binaries) -> anyhow::Result<Setting> {
        // Omit paths: they are machine-specific and irrelevant.
        let mut command = vec!["cargo compare".to_owned()];
        let mut arguments = std::env::args().skip(1).peekable();
        while let Some(argument) = arguments.next() {
            let is_place = ["--levee", "--nats-server", "--scratch", "--save", "--load", "--write"]
                .iter()
                .find(|place| {
                    argument == **place
                        || argument.strip_prefix(**place).is_some_and(|rest| rest.starts_with('='))
                });
            match is_place {
                Some(place) if argument == *place => drop(arguments.next_if(|next| !next.starts_with("--"))),
                Some(_) => {}
                None if argument.contains(' ') => command.push(format!("'{argument}'")),
                None => command.push(argument),
            }
        }
        Ok(Setting {
            command: command.join(" "),
            machine: process::machine(),
            file_system: process::file_system(&self.servers.scratch),
            disk: disk::synced_writes(&self.servers.scratch)?,
            pauses: disk::pauses(&self.servers.scratch)?,
            levee: binaries.version(Side::Levee)?,
            nats: binaries.version(Side::Nats)?,
        })
    }
}
