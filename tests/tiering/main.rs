//! Tiered streams, with a real S3 server (SeaweedFS) and with a directory. nats-server has no tiering.

mod settings;
