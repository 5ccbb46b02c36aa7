//! Compatibility: the same scripts must get the same responses from nats-server and the server under test.
//! Also covers malformed and malicious client input.

mod bad_input;
mod benchmarks;
mod commands;
mod core_servers;
mod fast_batches;
mod full;
mod imports;
mod migrate;
mod mirrors;
mod monitoring;
mod pair;
mod permissions;
mod priority;
mod reload;
mod responses;
mod restarts;
mod secure_deletes;
mod snapshots;
mod stalls;
mod steps;
mod suites;
mod tls;
mod transcripts;
mod websocket;
