//! Measures and checks clusters of up to twelve servers, or more on request.

use std::path::PathBuf;

use clap::Parser;
use levee_benches::clusters::{Shape, changes, growth};
use levee_benches::process;
use levee_benches::servers::Binaries;

/// Measures what more servers cost. Then adds three servers, removes three and kills a zone, under load.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// Runs one part.
    #[arg(long)]
    only: Option<Part>,
    #[command(flatten)]
    shape: Shape,
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Part {
    /// Meta work, idle CPU and connections by the number of servers.
    Growth,
    /// Membership changes under load.
    Changes,
}

fn main() -> anyhow::Result<()> {
    let Options { levee, only, shape } = Options::parse();
    let binaries = Binaries::find(levee, None)?;
    println!("{}", process::machine());
    if only != Some(Part::Changes) {
        growth::run(&binaries, &shape)?;
    }
    if only != Some(Part::Growth) {
        changes::run(&binaries, &shape)?;
    }
    Ok(())
}
