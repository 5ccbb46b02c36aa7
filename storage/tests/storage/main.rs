//! Tests of the guarantees that higher layers rely on, on the in-memory disk and on RocksDB.
#![allow(clippy::unwrap_used)]

mod crash;
mod damage;
mod disk_full;
mod dying;
mod import_moments;
mod log;
mod log_moments;
mod messages;
mod moments;
mod outlines;
mod refused;
mod snapshots;
mod stream;
mod torn;
mod values;
mod version;
mod volatile;
mod wal_gaps;
mod writer;
