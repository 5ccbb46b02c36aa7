//! Tiered streams, with a real S3 server (SeaweedFS) and with a directory. nats-server has no tiering.

mod encryption;
mod faults;
mod fixture;
mod lifecycle;
mod readers;
mod settings;
