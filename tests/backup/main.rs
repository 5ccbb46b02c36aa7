//! `levee backup`, with a real S3 server (SeaweedFS) and with a directory.

mod batches;
mod buckets;
mod damage;
mod disaster;
mod erasures;
mod fixture;
mod format;
mod incremental;
mod merge;
mod model;
mod plan;
mod readers;
mod removals;
mod repository;
mod restore;
mod retention;
mod running;
mod stores;
mod sweeps;
