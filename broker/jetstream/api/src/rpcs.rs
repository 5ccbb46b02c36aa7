//! Registers the RPC handlers of a node with JetStream. Each module defines its RPCs next to their handlers.

use std::future::ready;
use std::sync::Arc;

use levee_copies::backup::restore;
use levee_copies::mirror::origin;
use levee_copies::replication;
use levee_meta::bootstrap::Bootstrap;
use levee_meta::{audit, resources};
use levee_replica::consumer::pulls::ServedPullsRpc;
use levee_replica::log;
use levee_replica::stream::ingest::{drain, internal_publish};
use levee_replica::stream::{adoption, remote_info};
use levee_upkeep::membership::{join, replacement};
use levee_upkeep::rebuild::offline;
use levee_upkeep::repair::skip;
use levee_upkeep::{balance, erasure, reconcile, recovery, scrub};

use crate::proxy::catalog;
use crate::{JetStream, api, upgrade};

/// Registers the handler of each request between servers.
pub fn register(jetstream: &Arc<JetStream>, bootstrap: &Arc<Bootstrap>) {
    join::register_rpcs(&jetstream.server, bootstrap);
    replacement::register_rpcs(&jetstream.server);
    api::register_rpcs(jetstream);
    api::consumer_tiers::register_rpcs(jetstream);
    api::spanning::register_rpcs(jetstream);
    jetstream.nodes.peers().serve(ServedPullsRpc, jetstream, |jetstream, call| {
        ready(jetstream.host.pulls().reply_subjects().on_call(&call.0))
    });
    catalog::register_rpcs(&jetstream.server);
    origin::register_rpcs(&jetstream.host);
    replication::register_rpcs(&jetstream.replicator);
    internal_publish::register_rpcs(&jetstream.host);
    log::register_rpcs(&jetstream.host);
    drain::register_rpcs(&jetstream.host);
    remote_info::register_rpcs(&jetstream.host);
    reconcile::register_rpcs(&jetstream.host);
    adoption::register_rpcs(&jetstream.server);
    restore::register_rpcs(&jetstream.backups);
    upgrade::register_rpcs(jetstream);
    offline::register_rpcs(&jetstream.rebuilds);
    resources::register_rpcs(&jetstream.resources);
    audit::register_rpcs(&jetstream.server);
    balance::register_rpcs(&jetstream.balancer);
    jetstream.host.tier_ownership().register_rpcs(jetstream.nodes.peers());
    skip::register_rpcs(&jetstream.host);
    erasure::register_rpcs(&jetstream.host);
    recovery::register_rpcs(&jetstream.recovery);
    scrub::register_rpcs(&jetstream.scrubber);
}
