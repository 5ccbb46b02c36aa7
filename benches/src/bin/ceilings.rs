//! The serial stages of Levee and nats-server, and the ceilings that they would set on large machines, as tables in Markdown.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Parser;
use clap::builder::PossibleValuesParser;
use levee_benches::ceilings::loads::LOADS;
use levee_benches::ceilings::model::Machine;
use levee_benches::ceilings::table::{Report, Summary};
use levee_benches::ceilings::{Run, sampling};
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::servers::{Binaries, Side};

/// Measures the CPU time of each serial stage on this machine, and computes the throughput that it would allow on a large one.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// Another levee binary to measure, such as the last release.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// The servers to measure, besides the baseline.
    #[arg(long, value_delimiter = ',', default_value = "levee,nats")]
    sides: Vec<Side>,
    /// The loads. Default: all.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(LOADS.iter().map(|load| load.name)))]
    only: Vec<String>,
    /// How long to count each load, and then how long to sample its stacks.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    machine: Machine,
    /// The nice value of Levee's writer. The higher it is, the larger are the rounds.
    #[arg(long, default_value_t = 19, value_parser = clap::value_parser!(i32).range(0..=19))]
    writer_nice: i32,
    /// A directory for the sampled stacks, in the folded format of flame graphs.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

fn main() -> anyhow::Result<()> {
    let Options { servers, baseline, sides, only, seconds, machine, writer_nice, keep } = Options::parse();
    sampling::require_tools()?;
    if let Some(dir) = &keep {
        std::fs::create_dir_all(dir).with_context(|| format!("can not create {}", dir.display()))?;
    }
    let binaries = servers.binaries()?;
    let mut programs: Vec<_> = sides.iter().map(|&side| (side.name(), side, binaries.clone())).collect();
    programs.extend(baseline.map(|levee| ("baseline", Side::Levee, Binaries { levee, ..binaries })));
    for (name, side, binaries) in &programs {
        println!("- {name}: {}", binaries.version(*side)?);
    }
    let Machine { cores, disk_mb, sync_micros } = machine;
    println!("- Measured on {}", process::machine());
    println!(
        "- Computed for {cores} such cores, and a disk of {disk_mb} MB/s with syncs of {sync_micros} µs\n"
    );

    let duration = Duration::from_secs(seconds);
    let run = Run { scratch: &servers.scratch, workers: cores.into(), writer_nice, duration };
    let (mut reports, mut failures) = (Vec::new(), 0);
    for load in LOADS.iter().filter(|load| only.is_empty() || only.iter().any(|name| name == load.name)) {
        for (name, side, binaries) in &programs {
            eprintln!("{}: {name}", load.name);
            let measurement = match run.measure(binaries, *side, *load) {
                Ok(measurement) => measurement,
                Err(error) => {
                    eprintln!("{}: {name} failed: {error:#}", load.name);
                    failures += 1;
                    continue;
                }
            };
            if let Some(dir) = &keep {
                let file = format!("{}-{}.folded", load.name, name.to_lowercase().replace([',', ' '], ""));
                std::fs::write(dir.join(file), measurement.folded_stacks())?;
            }
            let report = Report { server: (*name).to_owned(), measurement, machine };
            println!("{report}");
            reports.push(report);
        }
    }
    print!("{}", Summary(&reports));
    ensure!(failures == 0, "{failures} measurements failed");
    Ok(())
}
