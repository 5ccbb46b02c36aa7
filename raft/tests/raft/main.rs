//! Raft groups in one process, on a local network and in-memory disks. This is one program, because each would compile and link
//! openraft again.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod bad_links;
mod catch_up;
mod counting;
mod disposable;
mod fast_path;
mod forwarded_reads;
mod groups;
mod health;
mod impaired;
mod quiesce;
mod rebuild;
mod repair;
mod slow_groups;
mod support;
