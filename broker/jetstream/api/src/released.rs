//! The methods that [`JetStream`] had in a release, before it was divided into parts. Levee itself names the part.

use std::sync::Arc;

use arc_swap::Guard;
use levee_cluster::Peers;
use levee_cluster::site::Links;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_copies::backup::{Backups, Transfers};
use levee_copies::released::HasBackups;
use levee_meta::directory::Directory;
use levee_meta::nodes::Nodes;
use levee_meta::quota::Quota;
use levee_meta::{Identity, Meta};
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Groups, Leadership};
use levee_replica::released::HasHost;
use levee_replica::stream::forwarder::Forwarder;
use levee_replica::stream::replicas::Replicas;
use levee_replica::stream::{LeaderHandle, Replica, StreamHost};
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_storage::Storage;
use levee_tier::Tier;

use crate::JetStream;
use crate::api_stats::ApiStats;

/// Methods that call the method of the same name on a field.
macro_rules! moved_to {
    ($field:ident: $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        #[doc = concat!("Calls `", stringify!($field), ".", stringify!($name), "`.")]
        #[deprecated = "call the method of the field that the documentation names"]
        pub fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.$field.$name($($argument),*)
        }
    )*};
}

impl JetStream {
    moved_to! { nodes:
        fn identity() -> &Identity;
        fn node() -> NodeId;
        fn domain() -> &str;
        fn peers() -> &Arc<Peers>;
        fn meta() -> &Arc<Meta>;
    }

    moved_to! { server:
        fn attach_groups(groups: Arc<Groups>);
        fn tier() -> Option<&Arc<Tier>>;
        fn clock() -> &Clock;
        fn storage() -> &Arc<Storage>;
        fn groups() -> &Arc<Groups>;
        fn accounts() -> Guard<Arc<Accounts>>;
        fn limits() -> &Limits;
        fn router() -> &Arc<Router>;
        fn links() -> &Arc<Links>;
        fn directory() -> &Directory;
    }

    moved_to! { host:
        fn change_accounts(accounts: Accounts);
        fn quota() -> &Quota;
        fn forwarder() -> &Arc<Forwarder>;
        fn replicas() -> &Replicas;
        fn replica(group: GroupId) -> Option<Arc<Replica>>;
        fn local_leader(group: GroupId) -> Option<LeaderHandle>;
        fn on_leadership_change(group: GroupId, leadership: &Leadership);
        fn on_peer_up(node: NodeId);
        fn on_peer_down(node: NodeId);
        fn announce_all();
    }

    /// The nodes of the cluster.
    #[deprecated = "use the field"]
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// API request counts since startup.
    #[deprecated = "use the field"]
    pub fn api_stats(&self) -> &ApiStats {
        &self.api_stats
    }

    /// Snapshots and restores in progress on this node.
    #[deprecated = "use `backups.transfers`"]
    pub fn transfers(&self) -> &Transfers {
        &self.backups.transfers
    }
}

impl HasHost for JetStream {
    fn stream_host(&self) -> &Arc<StreamHost> {
        &self.host
    }
}

impl HasBackups for JetStream {
    fn stream_backups(&self) -> &Arc<Backups> {
        &self.backups
    }
}
