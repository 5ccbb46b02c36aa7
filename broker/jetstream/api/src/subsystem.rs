//! The whole of JetStream on one node. Only the layers above this module see it: the API, reports and the assembly.

pub mod context;
pub(crate) mod endpoints;

use std::ops::Deref;
use std::sync::Arc;

use self::endpoints::FrontendEndpoints;
use crate::api_stats::ApiStats;
use crate::backup::{Backups, Transfers};
use crate::balance::Balancer;
use crate::lanes::Lanes;
use crate::local_api::LocalApi;
use crate::rebuild::Rebuilds;
use crate::recovery::Recovery;
use crate::replication::Replicator;
use crate::resources::Resources;
use crate::scrub::Scrubber;
use crate::stream::StreamHost;

/// The JetStream subsystem of a node: its streams, and the services around them. It dereferences to its [`StreamHost`].
pub struct JetStream {
    pub(crate) host: Arc<StreamHost>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) replicator: Arc<Replicator>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) rebuilds: Arc<Rebuilds>,
    pub(crate) scrubber: Arc<Scrubber>,
    pub(crate) balancer: Arc<Balancer>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) local_api: LocalApi,
    /// Forwarded requests that may block on their stream.
    pub(crate) lanes: Lanes,
    pub(crate) api_stats: ApiStats,
    pub(crate) frontend_endpoints: FrontendEndpoints,
}

impl JetStream {
    /// The streams of this node.
    #[must_use]
    pub fn host(&self) -> &Arc<StreamHost> {
        &self.host
    }

    /// Snapshots and restores.
    #[must_use]
    pub fn backups(&self) -> &Arc<Backups> {
        &self.backups
    }

    /// Replication between sites.
    #[must_use]
    pub fn replicator(&self) -> &Arc<Replicator> {
        &self.replicator
    }

    /// Changes and copies of the event gateway's resources.
    #[must_use]
    pub fn resources(&self) -> &Arc<Resources> {
        &self.resources
    }

    /// The replicas that have lost state.
    #[must_use]
    pub fn rebuilds(&self) -> &Arc<Rebuilds> {
        &self.rebuilds
    }

    /// The scrub.
    #[must_use]
    pub fn scrubber(&self) -> &Arc<Scrubber> {
        &self.scrubber
    }

    /// Leader placement.
    #[must_use]
    pub fn balancer(&self) -> &Arc<Balancer> {
        &self.balancer
    }

    /// This node's part in recoveries from a lost quorum.
    #[must_use]
    pub fn recovery(&self) -> &Arc<Recovery> {
        &self.recovery
    }

    /// Snapshots and restores in progress on this node.
    #[must_use]
    pub fn transfers(&self) -> &Transfers {
        &self.backups.transfers
    }

    /// API request counts since startup.
    #[must_use]
    pub fn api_stats(&self) -> &ApiStats {
        &self.api_stats
    }

    /// The endpoints that frontends serve.
    #[must_use]
    pub fn frontend_endpoints(&self) -> &FrontendEndpoints {
        &self.frontend_endpoints
    }

    /// A client for the server's own API requests.
    pub fn local_api(&self) -> &LocalApi {
        &self.local_api
    }
}

impl Deref for JetStream {
    type Target = StreamHost;

    fn deref(&self) -> &StreamHost {
        &self.host
    }
}
