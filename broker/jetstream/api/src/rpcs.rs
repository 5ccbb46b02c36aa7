//! Registers the RPC handlers of a node with JetStream. Each module defines its RPCs next to their handlers.

use std::future::ready;
use std::sync::Arc;

use crate::backup::restore;
use crate::consumer::pulls::ServedPullsRpc;
use crate::membership::{join, replacement};
use crate::meta::bootstrap::Bootstrap;
use crate::mirror::origin;
use crate::proxy::catalog;
use crate::rebuild::offline;
use crate::repair::skip;
use crate::stream::ingest::{drain, internal_publish};
use crate::stream::{adoption, remote_info};
use crate::{JetStream, api, balance, reconcile, recovery, replication, resources, scrub, upgrade};

/// Registers the handler of each request between servers.
pub fn register(jetstream: &Arc<JetStream>, bootstrap: &Arc<Bootstrap>) {
    join::register_rpcs(jetstream.server(), bootstrap);
    replacement::register_rpcs(jetstream.server());
    api::register_rpcs(jetstream);
    api::consumer_tiers::register_rpcs(jetstream);
    jetstream
        .peers()
        .serve(ServedPullsRpc, jetstream, |jetstream, call| ready(jetstream.pulls().on_call(&call.0)));
    catalog::register_rpcs(jetstream.server());
    origin::register_rpcs(jetstream.host());
    replication::register_rpcs(jetstream.replicator());
    internal_publish::register_rpcs(jetstream.host());
    drain::register_rpcs(jetstream.host());
    remote_info::register_rpcs(jetstream.host());
    reconcile::register_rpcs(jetstream.host());
    adoption::register_rpcs(jetstream.server());
    restore::register_rpcs(jetstream.backups());
    upgrade::register_rpcs(jetstream);
    offline::register_rpcs(jetstream.rebuilds());
    resources::register_rpcs(jetstream.resources());
    balance::register_rpcs(jetstream.balancer());
    jetstream.tier_ownership().register_rpcs(jetstream.peers());
    skip::register_rpcs(jetstream.host());
    recovery::register_rpcs(jetstream.recovery());
    scrub::register_rpcs(jetstream.scrubber());
}
