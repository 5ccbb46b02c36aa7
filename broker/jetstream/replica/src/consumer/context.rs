//! The parts of the node that all consumers of one stream share.

use std::sync::Arc;

use levee_protocol::ids::AccountName;
use levee_router::Router;
use levee_runtime::clock::Clock;

use crate::consumer::ScanPermits;

/// The dependencies of a stream's consumers during one leadership.
pub struct Context<H> {
    /// The node and its replica.
    pub host: H,
    /// The router for deliveries and replies.
    pub router: Arc<Router>,
    /// The stream's account.
    pub account: AccountName,
    /// The leader's clock.
    pub clock: Clock,
    /// The node's limits on counting pending messages.
    pub scans: Arc<ScanPermits>,
}
