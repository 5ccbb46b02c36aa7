//! Compares a tiered stream with a local one.

use std::path::PathBuf;

use clap::Parser;
use levee_benches::servers::Binaries;
use levee_benches::tiering::{self, Shape};

/// Measures a replay, and the time until a new replica is current, without and with tiering. Needs three times the stream's size
/// on disk.
#[derive(Debug, Parser)]
struct Options {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// The size of the stream.
    #[arg(long, default_value_t = 5_000)]
    megabytes: u64,
    /// The local retention of the tiered stream.
    #[arg(long, default_value_t = 64)]
    local_megabytes: u64,
    /// The size of a message.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..))]
    payload_bytes: u32,
    /// The contents of the `levee.tiering` block, to measure with S3. Default: a directory in the scratch directory.
    #[arg(long)]
    tiering: Option<String>,
    /// Where the servers keep their data while they run.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let shape = Shape {
        bytes: options.megabytes * 1_000_000,
        payload_bytes: options.payload_bytes as usize,
        local_bytes: options.local_megabytes * 1_000_000,
        settings: options.tiering,
    };
    tiering::run(&Binaries::find(options.levee, None)?, &options.scratch, &shape)
}
