//! Clusters: formation, propagation between nodes, and behavior when a node dies or is partitioned.
//!
//! Tests of Levee-only behavior, such as startup checks, are skipped when another server is tested.

mod accounts;
mod advisories;
mod balancing;
mod certs;
mod copies;
mod cut;
mod failover;
mod handover;
mod health;
mod joining;
mod last_words;
mod leading;
mod moving;
mod moving_at_random;
mod passwords;
mod permissions;
mod placement;
mod proxy;
mod reading;
mod redrive;
mod restoring;
mod spreading;
mod tls;
mod upgrade;
mod waiting;
