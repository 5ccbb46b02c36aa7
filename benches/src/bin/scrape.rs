//! Times scrapes of `/metrics` on servers with many streams and consumers.

use std::path::PathBuf;

use clap::Parser;
use levee_benches::scrape::{self, Shape};
use levee_benches::servers::Binaries;

/// Creates streams and consumers with a backlog, waits until the streams quiesce, and scrapes the first server with curl.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// Servers, each with a replica of every stream. A single one reports all consumers, which is the worst case.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// The number of streams.
    #[arg(long, default_value_t = 2_000)]
    streams: u64,
    /// The consumers of each stream.
    #[arg(long, default_value_t = 5)]
    consumers_per_stream: u64,
    /// Where the servers keep their data while they run.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let Options { levee, nodes, streams, consumers_per_stream, scratch } = Options::parse();
    scrape::run(&Binaries::find(levee, None)?, &scratch, Shape { nodes, streams, consumers_per_stream })
}
