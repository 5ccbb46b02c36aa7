//! Larger clusters in three zones: what each further server costs, and membership changes under load.

pub mod changes;
pub mod growth;
mod history;
mod layout;
mod publishers;
mod testbed;

use std::path::PathBuf;

/// The size of a run.
#[derive(Debug, clap::Args)]
pub struct Shape {
    /// Servers in each of the three zones.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=40))]
    servers_per_zone: u8,
    /// Streams, each with a replica in every zone.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(publishers::COUNT..))]
    streams: u64,
    /// The most publishes per second, over all streams.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The servers' failure_timeout. Raise it if they have to wait for a CPU.
    #[arg(long, default_value = "400ms")]
    failure_timeout: String,
    /// The seconds after which a step fails.
    #[arg(long, default_value_t = 300)]
    timeout: u64,
    /// Where the servers keep their data while they run.
    #[arg(long, default_value = ".")]
    scratch: PathBuf,
}
