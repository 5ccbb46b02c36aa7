//! Builds the layers of [`JetStream`] from the bottom up, and connects them.

use std::sync::{Arc, Weak};

use levee_cluster::Peers;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_copies::backup::{self, Backups};
use levee_copies::replication::{self, Replicator};
use levee_copies::{mirror, tiering};
use levee_meta::Identity;
use levee_meta::Meta;
use levee_meta::bootstrap::Bootstrap;
use levee_meta::local_api::LocalApi;
use levee_meta::nodes::Nodes;
use levee_meta::quota::Quota;
use levee_meta::resources::Resources;
use levee_meta::server::Server;
use levee_replica::log;
use levee_replica::stream::StreamHost;
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_storage::Storage;
use levee_upkeep::balance::Balancer;
use levee_upkeep::rebuild::Rebuilds;
use levee_upkeep::recovery::Recovery;
use levee_upkeep::scrub::Scrubber;

use crate::JetStream;
use crate::api::audit::merges::Merges;
use crate::api::spanning;
use crate::api_stats::ApiStats;
use crate::lanes::Lanes;
use crate::request_locks::RequestLocks;
use crate::subsystem::bus_intake::BusIntake;
use crate::subsystem::endpoints::FrontendEndpoints;

impl JetStream {
    /// Assembles the subsystem from its parts.
    #[must_use]
    pub fn new(
        identity: Identity,
        clock: Clock,
        storage: Arc<Storage>,
        router: Arc<Router>,
        peers: Arc<Peers>,
        meta: Arc<Meta>,
        bootstrap: Arc<Bootstrap>,
        accounts: Accounts,
        quota: Quota,
        limits: Limits,
    ) -> Arc<Self> {
        let nodes = Nodes::new(identity, peers, meta, bootstrap);
        Self::around(StreamHost::new(Server::new(nodes, clock, storage, router, accounts, limits), quota))
    }

    /// Adds the services and the duties of leaders to `host`, before it opens a replica.
    pub(crate) fn around(host: Arc<StreamHost>) -> Arc<Self> {
        let (backups, rebuilds) = (Backups::new(Arc::clone(&host)), Rebuilds::new(Arc::clone(&host)));
        let jetstream = Arc::new_cyclic(|jetstream: &Weak<Self>| {
            let local_api = LocalApi::new(Weak::<Self>::clone(jetstream));
            Self {
                replicator: Replicator::new(Arc::clone(&host), local_api.clone()),
                resources: Resources::new(Arc::clone(&host.server), local_api.clone()),
                scrubber: Scrubber::new(Arc::clone(&host), Arc::clone(&rebuilds)),
                balancer: Balancer::new(Arc::clone(&host), Arc::clone(&backups)),
                recovery: Recovery::new(Arc::clone(&host)),
                nodes: Arc::clone(&host.nodes),
                server: Arc::clone(&host.server),
                host,
                backups,
                merges: Merges::default(),
                rebuilds,
                local_api,
                lanes: Lanes::default(),
                option_locks: RequestLocks::default(),
                return_locks: RequestLocks::default(),
                finalizer: crate::upgrade::automatic::Finalizer::default(),
                api_stats: ApiStats::default(),
                frontend_endpoints: FrontendEndpoints::default(),
                bus_intake: BusIntake::default(),
            }
        });
        backup::register_duty(&jetstream.backups);
        // Before replication, whose status of a standby's mirror replaces that of the mirror itself.
        mirror::register_duty(jetstream.host.duties());
        replication::register_duty(&jetstream.replicator);
        tiering::register_duty(jetstream.host.duties());
        log::register_duties(jetstream.host.duties());
        spanning::register_duty(&jetstream);
        jetstream.listen_to_peers();
        jetstream
    }
}
