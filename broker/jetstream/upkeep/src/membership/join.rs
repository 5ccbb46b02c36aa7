//! The RPCs that bind a node without a cluster to one.

use std::sync::{Arc, Weak};

use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Rpc};
use levee_meta::bootstrap::{AdoptRpc, Bootstrap, JoinRequester};
use levee_meta::server::Server;
use levee_protocol::ids::NodeId;

/// The meta leader's request to join the cluster with this uid.
pub(super) struct InviteRpc;

impl Rpc for InviteRpc {
    const CALL: Call = Call::Invite;
    const IF_MALFORMED: &'static [u8] = rpc::NO;
    type Request = String;
    type Response = bool;
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(server: &Arc<Server>, bootstrap: &Arc<Bootstrap>) {
    let joiner = Arc::new(Joiner { server: Arc::downgrade(server), bootstrap: Arc::clone(bootstrap) });
    let adopter = Arc::clone(&joiner);
    server.nodes.peers().on_call(AdoptRpc, move |from, uid| std::future::ready(adopter.promise(from, &uid)));
    server
        .nodes
        .peers()
        .on_call(InviteRpc, move |_, uid| std::future::ready(joiner.join(&uid, JoinRequester::Leader)));
}

struct Joiner {
    server: Weak<Server>,
    bootstrap: Arc<Bootstrap>,
}

impl Joiner {
    fn promise(&self, founder: NodeId, uid: &str) -> bool {
        let name = self.server.upgrade().and_then(|server| server.nodes.peers().name(founder));
        name.is_some_and(|name| self.join(uid, JoinRequester::Founder(&name)))
    }

    /// Returns whether this node is now bound to the cluster `uid`.
    fn join(&self, uid: &str, requester: JoinRequester<'_>) -> bool {
        match self.bootstrap.adopt(uid, requester) {
            Ok(true) => {
                if let Some(server) = self.server.upgrade() {
                    server.nodes.advertise_membership();
                }
                true
            }
            Ok(false) => false,
            Err(error) => {
                tracing::error!("can not join a cluster: {error}");
                false
            }
        }
    }
}
