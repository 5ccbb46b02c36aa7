//! The tests of crashes, corruption and repair, once more on an encrypted store.
#![allow(clippy::duplicate_mod, dead_code, reason = "the same tests with other options")]

#[path = "compression.rs"]
mod compression;
#[path = "failpoints.rs"]
mod failpoints;
#[path = "import_failpoints.rs"]
mod import_failpoints;
#[path = "large_server.rs"]
mod large_server;
#[path = "log_failpoints.rs"]
mod log_failpoints;
#[path = "pressure.rs"]
mod pressure;
#[path = "repair.rs"]
mod repair;
#[path = "replays.rs"]
mod replays;
#[path = "shared_blocks.rs"]
mod shared_blocks;
#[path = "volatile.rs"]
mod volatile;

use levee_storage::Options;

fn defaults() -> Options {
    Options { encryption: Some(crate::encryption::key("the key")), ..Options::default() }
}
