//! Compares `levee backup` with a replay.

use std::path::PathBuf;

use clap::Parser;
use levee_benches::backup::{self, Shape};
use levee_benches::servers::Binaries;

/// Measures a replay, a full backup, an incremental backup and a restore. Needs the largest stream's size on disk once for each
/// server, and once more.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// The sizes of the stream.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000])]
    megabytes: Vec<u64>,
    /// What is added before the incremental backup. One old message is deleted too.
    #[arg(long, default_value_t = 10)]
    change_megabytes: u64,
    /// The size of a message.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    payload_bytes: u32,
    /// The number of servers and replicas.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// An S3 URL to measure with, and the AWS_ variables. Its objects are not deleted. Default: a directory in the scratch directory.
    #[arg(long)]
    url: Option<String>,
    /// Where the servers keep their data while they run.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let shape = Shape {
        sizes: options.megabytes.iter().map(|megabytes| megabytes * 1_000_000).collect(),
        change_bytes: options.change_megabytes * 1_000_000,
        payload_bytes: options.payload_bytes as usize,
        nodes: options.nodes,
        url: options.url,
    };
    backup::run(&Binaries::find(options.levee, None)?, &options.scratch, &shape)
}
