//! The background work that keeps a cluster's replicas in place and intact. No message passes through this crate.
//!
//! | module | work |
//! |---|---|
//! | [`reconcile`] | opens and closes this server's replicas to match the meta state |
//! | [`membership`] | adds servers to the cluster and removes them |
//! | [`balance`] | spreads leaders and replicas over the servers |
//! | [`scrub`] | finds corrupt data, and replicas that differ |
//! | [`repair`] | reports repairs of corrupt data, and skips what no replica has |
//! | [`erasure`] | starts an operator's erasure, and reports its progress |
//! | [`rebuild`] | restores a replica that has lost state |
//! | [`recovery`] | continues after the loss of a quorum |
//! | [`failover_log`] | logs new leaders, and the loss and return of quorums |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod balance;
pub mod erasure;
pub mod failover_log;
pub mod membership;
pub mod rebuild;
pub mod reconcile;
pub mod recovery;
pub mod repair;
pub mod scrub;
