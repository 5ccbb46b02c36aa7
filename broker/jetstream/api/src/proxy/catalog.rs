//! Keeps a proxy's stream directory current: the proxy sends the versions it has, and a JetStream node
//! responds with the difference to its meta state. Versions only grow, so a lagging node reverts no update.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_protocol::api::site::clients::Home;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_router::homes::Homes;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most streams in one response.
const PAGE_STREAMS_MAX: usize = 256;

/// A stream's revision, and whether it is visible. The end of a restore does not raise the revision.
type Version = (u64, bool);

/// The versions of the streams in a proxy's directory. Locked for a whole refresh, so that responses apply in order.
#[derive(Default)]
pub(super) struct Catalog(Mutex<BTreeMap<GroupId, Version>>);

/// Fetches the changes to the known streams. The response is `None` until the peer has caught up with the meta group.
struct CatalogRpc;

impl Rpc for CatalogRpc {
    const CALL: Call = Call::Catalog;
    type Request = Json<Vec<(GroupId, Version)>>;
    type Response = Option<Json<Difference>>;
}

#[derive(Deserialize, Serialize)]
struct Difference {
    /// In the order of their groups, as the directory requires.
    changed: Vec<StreamAssignment>,
    removed: Vec<GroupId>,
    /// The JetStream domain.
    domain: String,
    /// Where the accounts' clients belong.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    homes: BTreeMap<AccountName, Home>,
    /// The accounts whose stored home does not parse.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unreadable_homes: BTreeSet<AccountName>,
}

impl Catalog {
    /// Fetches the changes from a node and applies each; `None` is a deleted stream. Returns the domain if the node answered.
    pub(super) async fn refresh(
        &self,
        peers: &Peers,
        node: NodeId,
        known_homes: &Homes,
        apply: impl Fn(GroupId, Option<&StreamAssignment>),
    ) -> Option<String> {
        let mut known = self.0.lock().await;
        loop {
            let request = Json(known.iter().map(|(group, version)| (*group, *version)).collect());
            let response = peers.call(node, CatalogRpc, request, CALL_TIMEOUT).await;
            let Ok(Some(Json(Difference { changed, removed, domain, homes, unreadable_homes }))) = response
            else {
                return None;
            };
            homes.iter().for_each(|(account, home)| known_homes.learn(&domain, account, home));
            known_homes.set_unreadable(unreadable_homes);
            for group in removed {
                known.remove(&group);
                apply(group, None);
            }
            for assignment in &changed {
                known.insert(assignment.group, version(assignment));
                apply(assignment.group, Some(assignment));
            }
            if changed.len() < PAGE_STREAMS_MAX {
                return Some(domain);
            }
        }
    }
}

pub(crate) fn register_rpcs(server: &Arc<Server>) {
    server.nodes.peers().serve(CatalogRpc, server, answer);
}

async fn answer(server: Arc<Server>, Json(known): Json<Vec<(GroupId, Version)>>) -> Option<Json<Difference>> {
    if !*server.nodes.meta().caught_up().borrow() {
        return None;
    }
    let known = BTreeMap::from_iter(known);
    let is_served = |account: &AccountName| server.accounts().may_have_streams(account);
    let difference = server.nodes.meta().read(|machine| difference(machine, &known, is_served));
    Some(Json(Difference {
        domain: server.nodes.domain().to_owned(),
        homes: server.router().homes().all(),
        unreadable_homes: server.router().homes().unreadable(),
        ..difference
    }))
}

fn difference(
    machine: &MetaMachine,
    known: &BTreeMap<GroupId, Version>,
    is_served: impl Fn(&AccountName) -> bool,
) -> Difference {
    let is_newer =
        |stream: &StreamAssignment| known.get(&stream.group).is_none_or(|known| version(stream) > *known);
    let mut changed: Vec<&StreamAssignment> =
        machine.all_streams().filter(|stream| is_newer(stream) && is_served(&stream.account)).collect();
    changed.sort_unstable_by_key(|stream| stream.group);
    let is_removed = |group: &GroupId| {
        machine.was_allocated(*group)
            && machine.stream_of_group(*group).is_none_or(|stream| !is_served(&stream.account))
    };
    Difference {
        changed: changed.into_iter().take(PAGE_STREAMS_MAX).cloned().collect(),
        removed: known.keys().copied().filter(is_removed).collect(),
        domain: String::new(),
        homes: BTreeMap::new(),
        unreadable_homes: BTreeSet::new(),
    }
}

fn version(stream: &StreamAssignment) -> Version {
    (stream.revision, !stream.restoring)
}

#[cfg(test)]
mod tests {
    use levee_raft::LocalNetwork;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::testing::{create, lonely};

    #[tokio::test]
    async fn a_node_that_lags_behind_the_proxy_reverts_no_update() {
        let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        let [updated, new] = ["A", "B"].map(|name| create(&jetstream.host, name, NodeId(1)));
        let known = BTreeMap::from([
            (updated.group, (updated.revision + 1, true)),
            (GroupId(new.group.0 + 1), (1, true)),
        ]);

        let [served, unserved] = [true, false].map(|is_served| {
            jetstream.nodes.meta().read(|machine| difference(machine, &known, |_| is_served))
        });

        assert_eq!((served.changed, served.removed), (vec![new], vec![]));
        assert_eq!((unserved.changed, unserved.removed), (vec![], vec![updated.group]));
    }
}
