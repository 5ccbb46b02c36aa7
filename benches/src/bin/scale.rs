//! Large streams beside nats-server's, as a table in Markdown.

use clap::{Parser, value_parser};
use levee_benches::options::ServerOptions;
use levee_benches::process;
use levee_benches::scale::Case;
use levee_benches::servers::{Servers, Side};
use levee_benches::sites::table::Table;

/// Measures the memory of large streams, their time to start, the longest publish during each operation, and cold reads.
#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    servers: ServerOptions,
    /// The cases to run.
    #[arg(long, value_delimiter = ',', default_value = "keys,messages,ids,single-publishes,lanes")]
    only: Vec<Case>,
    /// The sizes, as percentages of the full one.
    #[arg(long, value_delimiter = ',', default_value = "10,100", value_parser = value_parser!(u64).range(1..=1000))]
    percent: Vec<u64>,
    /// Leaves out nats-server.
    #[arg(long)]
    alone: bool,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let binaries = options.servers.binaries()?;
    println!("- {}\n- {}", binaries.version(Side::Levee)?, binaries.version(Side::Nats)?);
    println!("- {}\n", process::machine());

    let sides: &[Side] = if options.alone { &[Side::Levee] } else { &[Side::Levee, Side::Nats] };
    for &percent in &options.percent {
        let mut table = Table::default();
        for case in &options.only {
            for &side in sides {
                let servers = Servers::start(&binaries, side, 1, &options.servers.scratch)?;
                if let Err(error) = case.run(servers, percent, &mut table) {
                    println!("{case:?} at {percent} %: {} failed: {error:#}\n", side.name());
                }
            }
        }
        println!("{table}");
    }
    Ok(())
}
