//! Tests of the guarantees that higher layers rely on, on the in-memory disk and on RocksDB.
#![allow(clippy::unwrap_used)]

mod compression;
mod corruption;
mod crash;
mod differences;
mod disk_full;
mod empty;
mod encrypted;
mod encryption;
mod erasure;
mod failpoints;
mod files;
mod import_failpoints;
mod large_server;
mod log;
mod log_failpoints;
mod messages;
mod overlapping_syncs;
mod pressure;
mod refused;
mod repair;
mod replays;
mod salvage;
mod set_aside;
mod shared_blocks;
mod small_blocks;
mod snapshots;
mod stream;
mod summaries;
mod tiered;
mod torn;
mod values;
mod version;
mod volatile;
mod wal_tears;
mod worker;
mod writer;

/// For tests that look for a large block in the value log. By default its place depends on timing, up to 512 KiB.
fn fixed_layout() -> levee_storage::Options {
    levee_storage::Options { inline_write_bytes: 0, ..levee_storage::Options::default() }
}

/// The base options of the modules that `encrypted.rs` runs again.
fn defaults() -> levee_storage::Options {
    levee_storage::Options::default()
}
