//! `levee backup`, with a real S3 server (SeaweedFS) and with a directory.

mod buckets;
mod disaster;
mod fixture;
mod format;
mod incremental;
mod model;
mod plan;
mod readers;
mod repository;
mod restore;
mod stores;
mod sweeps;
