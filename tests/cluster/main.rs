//! Clusters: formation, propagation between nodes, and behavior when a node dies or is partitioned.
//!
//! Tests of Levee-only behavior, such as startup checks, are skipped when another server is tested.

mod accounts;
mod advisories;
mod balancing;
mod certs;
mod consumer_failover;
mod early_start;
mod failover;
mod failover_log;
mod first_start;
mod health;
mod joining;
mod kubernetes;
mod leader_transfer;
mod leadership;
mod linearizability;
mod log_retention;
mod lost_quorum;
mod lost_store;
mod many_cores;
mod message_trace;
mod meta_voters;
mod mirrors;
mod moving;
mod moving_at_random;
mod partition;
mod passwords;
mod permissions;
mod placement;
mod propagation;
mod proxy;
mod quiet_removal;
mod reading;
mod redrive;
mod reload;
mod restoring;
mod server_down;
mod spanning_pulls;
mod sweeps;
mod telemetry;
mod tls;
mod upgrade;
mod waiting;
