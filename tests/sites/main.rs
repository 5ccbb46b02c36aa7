//! Linked sites: the links between clusters, replication across them, and failover.
//!
//! nats-server has no links, so these tests run against Levee only.

mod api;
mod commands;
mod dev;
mod faults;
mod links;
mod mirrors;
mod proxy;
mod standby;
mod stream;
