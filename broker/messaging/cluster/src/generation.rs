//! Which nodes belong to the same cluster, across recoveries from a lost quorum (broker/design/recovery.md).
//!
//! A recovery gives the survivors a new cluster uid, `{first uid}-r{number of recoveries}-{hash of the survivors}`. So every
//! release refuses the nodes that were left behind, and both sides can tell why.

use std::collections::BTreeSet;
use std::sync::Arc;

use levee_protocol::ids::NodeId;

use super::Peers;
use super::proto::Identity;
use crate::refusal::PeerRefusal;
use crate::refused::Refused;

/// The uid for `survivors`, which now have `uids`. Two sets of survivors that recover apart get different ones.
pub fn next_uid<'a>(uids: impl Iterator<Item = &'a str>, survivors: &BTreeSet<NodeId>) -> String {
    let (first, recoveries) = uids.map(parse).max_by_key(|(_, recoveries)| *recoveries).unwrap_or_default();
    let hash = survivors.iter().fold(0, |hash, node| hash ^ node.0);
    format!("{first}-r{}-{hash:016x}", recoveries.saturating_add(1))
}

/// The uid that a cluster had before any recovery.
pub fn first_uid(uid: &str) -> &str {
    parse(uid).0
}

/// The cluster's first uid, and the number of recoveries since.
fn parse(uid: &str) -> (&str, u32) {
    let Some((first, rest)) = uid.split_once("-r") else { return (uid, 0) };
    (first, rest.split('-').next().and_then(|count| count.parse().ok()).unwrap_or(0))
}

/// Why two nodes are not in the same cluster.
#[derive(Debug, Eq, PartialEq)]
enum Mismatch {
    OtherCluster,
    /// The peer's cluster was recovered without this node.
    OwnIsOld,
    PeerIsOld,
}

fn compare(own: &Identity, other: &Identity) -> Result<(), Mismatch> {
    if own.cluster_uid.is_empty() || other.cluster_uid.is_empty() || own.cluster_uid == other.cluster_uid {
        return Ok(());
    }
    let ((own_first, own_count), (other_first, other_count)) =
        (parse(&own.cluster_uid), parse(&other.cluster_uid));
    if own_first != other_first || own_count == other_count {
        return Err(Mismatch::OtherCluster);
    }
    let (old, new, mismatch) = if own_count < other_count {
        (own, other, Mismatch::OwnIsOld)
    } else {
        (other, own, Mismatch::PeerIsOld)
    };
    // Survivors change their uid one after another, and may crash in between.
    if new.survivors.contains(&old.node) { Ok(()) } else { Err(mismatch) }
}

impl Peers {
    /// Refuses a peer whose store directory belongs to another cluster.
    pub(super) fn check_cluster(&self, own: &Identity, other: &Identity) -> Result<(), PeerRefusal> {
        let left_behind = |old: &Identity, new: &Identity| PeerRefusal::LeftBehind {
            server: old.server_name.clone(),
            recovered: new.server_name.clone(),
        };
        let checked = compare(own, other).map_err(|mismatch| match mismatch {
            Mismatch::OtherCluster => PeerRefusal::OtherCluster {
                server: other.server_name.clone(),
                uid: other.cluster_uid.clone(),
                own: own.server_name.clone(),
                own_uid: own.cluster_uid.clone(),
            },
            Mismatch::PeerIsOld => left_behind(other, own),
            Mismatch::OwnIsOld => {
                // A recovery of a copy of a connected node's directory, as in a drill, says nothing about this cluster.
                let is_copy = self
                    .state
                    .lock()
                    .peers
                    .get(&NodeId(other.node))
                    .is_some_and(|peer| peer.is_alive() && peer.identity.instance != other.instance);
                if !is_copy {
                    self.left_behind.notify_one();
                }
                left_behind(own, other)
            }
        });
        // A server that was left behind stops by itself.
        let split =
            checked.as_ref().err().filter(|refusal| matches!(refusal, PeerRefusal::OtherCluster { .. }));
        self.refused
            .record(Refused::Store(other.server_name.clone()), split.map(ToString::to_string).as_deref());
        checked
    }

    /// Waits until a peer shows that the cluster was recovered without this node. For a single caller. Cancel safe.
    pub async fn wait_until_left_behind(&self) {
        self.left_behind.notified().await;
    }

    /// Names the nodes that may connect with an earlier uid: the survivors, until their recovery has finished.
    pub fn set_survivors(&self, survivors: &BTreeSet<NodeId>) {
        self.change_identity(|own| own.survivors = survivors.iter().map(|node| node.0).collect());
    }

    /// Ends the links of peers that a handshake would refuse since this node's uid changed.
    pub fn disconnect_other_clusters(&self) {
        let own = self.own.lock().clone();
        let mut refused = Vec::new();
        for (node, peer) in &mut self.state.lock().peers {
            if compare(&own, &peer.identity).is_err() {
                // Its stream ends at the next frame.
                peer.incoming = 0;
                refused.push((*node, Arc::clone(&peer.link)));
            }
        }
        for (node, link) in refused {
            self.router.local_interest().detach(&link);
            link.close();
            self.update_peer_status(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64, uid: &str, survivors: &[u64]) -> Identity {
        Identity { node, cluster_uid: uid.to_owned(), survivors: survivors.to_vec(), ..Identity::default() }
    }

    #[test]
    fn only_survivors_connect_across_a_recovery() {
        let uid = next_uid(["c", "c"].into_iter(), &[NodeId(1), NodeId(2)].into());
        let recovered = node(1, &uid, &[1, 2]);

        assert_eq!(compare(&recovered, &node(2, "c", &[])), Ok(()));
        assert_eq!(compare(&node(2, "c", &[]), &recovered), Ok(()));
        assert_eq!(compare(&recovered, &node(4, "", &[])), Ok(()));
        assert_eq!(compare(&recovered, &node(3, "c", &[])), Err(Mismatch::PeerIsOld));
        assert_eq!(compare(&node(3, "c", &[]), &recovered), Err(Mismatch::OwnIsOld));
        assert_eq!(compare(&node(2, "d", &[]), &recovered), Err(Mismatch::OtherCluster));
    }

    #[test]
    fn two_halves_that_recover_apart_are_different_clusters() {
        let [one, other] = [1, 3].map(|id| node(id, &next_uid(["c"].into_iter(), &[NodeId(id)].into()), &[]));
        let again = next_uid(["c", one.cluster_uid.as_str()].into_iter(), &[NodeId(1)].into());

        assert_eq!(compare(&one, &other), Err(Mismatch::OtherCluster));
        assert_eq!(parse(&again), ("c", 2));
    }
}
