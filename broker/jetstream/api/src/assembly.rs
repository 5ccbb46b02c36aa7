//! Builds the layers of [`JetStream`] from the bottom up, and connects them.

use std::sync::{Arc, Weak};

use levee_cluster::Peers;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_storage::Storage;

use crate::api_stats::ApiStats;
use crate::backup::{self, Backups};
use crate::balance::Balancer;
use crate::lanes::Lanes;
use crate::local_api::LocalApi;
use crate::meta::Meta;
use crate::meta::bootstrap::Bootstrap;
use crate::nodes::Nodes;
use crate::quota::Quota;
use crate::rebuild::Rebuilds;
use crate::recovery::Recovery;
use crate::replication::{self, Replicator};
use crate::resources::Resources;
use crate::scrub::Scrubber;
use crate::server::Server;
use crate::stream::StreamHost;
use crate::subsystem::endpoints::FrontendEndpoints;
use crate::{Identity, JetStream, mirror, tiering};

impl JetStream {
    /// Assembles the subsystem from its parts.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "called once; these are the parts")]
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
        let host = StreamHost::new(Server::new(nodes, clock, storage, router, accounts, limits), quota);
        let (backups, rebuilds) = (Backups::new(Arc::clone(&host)), Rebuilds::new(Arc::clone(&host)));
        let jetstream = Arc::new_cyclic(|jetstream: &Weak<Self>| {
            let local_api = LocalApi::new(Weak::<Self>::clone(jetstream));
            Self {
                replicator: Replicator::new(Arc::clone(&host), local_api.clone()),
                resources: Resources::new(Arc::clone(host.server()), local_api.clone()),
                scrubber: Scrubber::new(Arc::clone(&host), Arc::clone(&rebuilds)),
                balancer: Balancer::new(Arc::clone(&host), Arc::clone(&backups)),
                recovery: Recovery::new(Arc::clone(&host)),
                host,
                backups,
                rebuilds,
                local_api,
                lanes: Lanes::default(),
                api_stats: ApiStats::default(),
                frontend_endpoints: FrontendEndpoints::default(),
            }
        });
        backup::register_duty(jetstream.backups());
        // Before replication, whose status of a standby's mirror replaces that of the mirror itself.
        mirror::register_duty(jetstream.duties());
        replication::register_duty(jetstream.replicator());
        tiering::register_duty(jetstream.duties());
        jetstream.listen_to_peers();
        jetstream
    }
}
