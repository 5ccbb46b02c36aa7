//! Replication between two sites over an emulated long-distance network, for the `sites` binary.
//!
//! | module | is |
//! |---|---|
//! | [`line`] | the network: delays and drops IP packets |
//! | [`ceiling`] | what the line carries without any server |
//! | [`testbed`] | the servers of both sites, linked through the line |
//! | [`catch_up`] | a new mirror copies a backlog, and what that costs the origin's publishers |
//! | [`latency`] | the lag of a live mirror, and PubAcks in zero-loss mode |
//! | [`promotion`] | many standbys become writable |
//! | [`table`] | the results as Markdown |

pub mod catch_up;
pub mod ceiling;
pub mod latency;
pub mod line;
mod packet;
pub mod promotion;
pub mod table;
pub mod testbed;
