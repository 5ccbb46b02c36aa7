//! Linked sites: the links between clusters, replication across them, and failover.
//!
//! nats-server has no links, so these tests run against Levee only.

mod api;
mod application;
mod commands;
mod compression;
mod dev;
mod erase;
mod faults;
mod gaps;
mod histories;
mod links;
mod mirrors;
mod names;
mod older_disks;
mod promotion;
mod proxy;
mod removals;
mod roles;
mod standby;
mod stream;
mod thin;
