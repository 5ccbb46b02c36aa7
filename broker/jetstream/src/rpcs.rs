//! Registers the RPC handlers of a node with JetStream. Each module defines its RPCs next to their handlers.

use std::future::ready;
use std::sync::Arc;

use crate::backup::restore;
use crate::consumer::pulls::ServedPullsRpc;
use crate::meta::bootstrap::Bootstrap;
use crate::meta::{join, reconcile};
use crate::mirror::origin;
use crate::proxy::catalog;
use crate::rebuild::offline;
use crate::repair::skip;
use crate::stream::ingest::{drain, internal_publish};
use crate::stream::{adoption, remote_info};
use crate::{JetStream, api, balance, recovery, replication, resources, scrub, upgrade};

pub fn register(jetstream: &Arc<JetStream>, bootstrap: &Arc<Bootstrap>) {
    join::register_rpcs(jetstream, bootstrap);
    api::register_rpcs(jetstream);
    api::consumer_tiers::register_rpcs(jetstream);
    jetstream
        .peers()
        .serve(ServedPullsRpc, jetstream, |jetstream, call| ready(jetstream.pulls().on_call(&call.0)));
    catalog::register_rpcs(jetstream);
    origin::register_rpcs(jetstream);
    replication::register_rpcs(jetstream);
    internal_publish::register_rpcs(jetstream);
    drain::register_rpcs(jetstream);
    remote_info::register_rpcs(jetstream);
    reconcile::register_rpcs(jetstream);
    adoption::register_rpcs(jetstream);
    restore::register_rpcs(jetstream);
    upgrade::register_rpcs(jetstream);
    offline::register_rpcs(jetstream);
    resources::register_rpcs(jetstream);
    balance::register_rpcs(jetstream);
    skip::register_rpcs(jetstream);
    recovery::register_rpcs(jetstream);
    scrub::register_rpcs(jetstream);
}
