//! The test harness: real server processes, real clients, and invariant checks.
//!
//! A suite starts a [`cluster::Cluster`], drives it through [`client`], [`raw`] or the programs that
//! [`tools`] finds, and waits for conditions with [`wait::wait_until`], never for a fixed time.
//! [`program::Program`] selects the server under test: the one built with the tests, or the one that
//! `LEVEE_SUBJECT` names, so that every claim about NATS can be checked against nats-server itself.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod archive;
pub mod base64;
pub mod blocking;
pub mod catch_up;
pub mod checker;
pub mod client;
pub mod cluster;
pub mod disk;
pub mod everyday;
pub mod files;
pub mod hardware;
pub mod history;
pub mod kafka;
pub mod liveness;
pub mod mqtt;
pub mod network;
pub mod place;
pub mod ports;
pub mod power;
pub mod program;
pub mod raw;
pub mod release;
pub mod secured;
pub mod sites;
pub mod skip;
pub mod spawn;
pub mod system;
pub mod tier;
pub mod tools;
pub mod tun;
pub mod upgrade;
pub mod wait;
pub mod webhook;
pub mod workload;
