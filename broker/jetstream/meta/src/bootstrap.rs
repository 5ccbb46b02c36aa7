//! Bootstraps a cluster, once in its lifetime.
//!
//! Nodes know each other only by `routes`, start in any order, and must not form two clusters. The rules:
//!
//! 1. A store directory belongs to at most one cluster, identified by a random uid that is stored in it. A
//!    node whose directory has a uid never bootstraps again. `early_start` has the one exception.
//! 2. A node without a uid that meets an existing cluster waits for an invitation from its meta leader.
//! 3. Otherwise, once the nodes without a uid are a majority of the configured nodes, the one with the lowest
//!    name requests that the others adopt its uid. Adopting is a promise: it is synced before the response,
//!    and given to one uid only. The founders are exactly the nodes that promised. They must include a
//!    majority of the configured nodes, and two majorities share a node, so only one uid can win.
//! 4. A node gives no promise while it requests promises, because those that it has received bind other nodes
//!    to its uid. If it received one, or a request went unanswered, it keeps requesting and gives none for a
//!    while. If all nodes refused, it leaves the bootstrap to a lower name and promises to any requester. So
//!    of two nodes that refuse each other, one proceeds.
//! 5. The requesting node stores its uid before the first request, so that it resumes with the same uid after
//!    a crash.
//! 6. A node whose routes name no other node may be the seed that all others dial, with a new disk. So it
//!    bootstraps alone only if no node has connected for a while, and never after it has met a cluster.
//! 7. A route that is not known to lead to this node counts as another node, unless it is known to lead
//!    to a node without JetStream. Such a node gives no promises.
//! 8. A majority of the nodes may have lost their disks, while the rest have the cluster's data and are restarting. So a node
//!    that has met a cluster bootstraps another only together with all configured nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Rpc};
use levee_cluster::{Peers, Routes};
use levee_protocol::ids::NodeId;
use levee_runtime::clock;
use levee_storage::Storage;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a majority waits for the remaining nodes before it bootstraps without them.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that knows of no other waits for one before it bootstraps alone. A node with a route to it
/// dials at least every four seconds, and may have to resolve its name again first.
const SOLO_BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const PROMISE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node keeps its uid because others may be bound to it. By then a promise that was delayed by a
/// slow disk, or a node that gave one and went down, has most likely shown up.
const UID_HOLD_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
const ROW: &str = "membership";

/// The cluster membership recorded in a store directory.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Membership {
    /// Not part of any cluster yet.
    Fresh,
    /// This node is requesting promises to bootstrap `uid`.
    Asking {
        /// The proposed cluster.
        uid: String,
    },
    /// Bound to a cluster.
    Member {
        /// The cluster.
        uid: String,
        /// How the node joined it.
        origin: Origin,
    },
}

/// How a node joined its cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Origin {
    /// It collected the promises and bootstrapped the cluster.
    Founded {
        /// This node and the nodes that promised.
        founders: BTreeSet<NodeId>,
    },
    /// It promised before there was a cluster, so it votes from the first entry on.
    Promised,
    /// It was invited into an existing cluster, and votes if the leader promotes it.
    Invited,
}

/// The sender of a request to join a cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum JoinRequester<'a> {
    /// A node with this name that wants to bootstrap a cluster.
    Founder(&'a str),
    /// The meta leader of an existing cluster.
    Leader,
}

impl Membership {
    /// Reads the membership from the store directory.
    pub fn load(storage: &Storage) -> Result<Self, levee_storage::Error> {
        match storage.node_row(ROW)? {
            None => Ok(Self::Fresh),
            Some(row) => serde_json::from_slice(&row).map_err(|error| {
                levee_storage::Error::Undecodable(format!(
                    "the directory's membership row does not decode: {error}"
                ))
            }),
        }
    }

    pub(crate) fn save(&self, storage: &Storage) -> Result<(), levee_storage::Error> {
        storage.put_node_row(ROW, &serde_json::to_vec(self).expect("plain data encodes"))
    }

    /// The cluster this node is bound to.
    #[must_use]
    pub fn uid(&self) -> Option<&str> {
        match self {
            Self::Fresh | Self::Asking { .. } => None,
            Self::Member { uid, .. } => Some(uid),
        }
    }
}

/// The membership that a node advertises to its peers, as part of its identity. It is enough to decide which
/// node bootstraps, which nodes to invite, and how to register them.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct MembershipAdvert {
    /// The cluster the node is bound to.
    #[serde(default)]
    pub uid: Option<String>,
    /// The node's tags.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The prefix of the tags that must differ between a stream's replicas.
    #[serde(default)]
    pub unique_tag: String,
}

impl MembershipAdvert {
    /// Encodes the advertisement for peers.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("plain data encodes").into()
    }

    /// Decodes a peer's advertisement; `None` until the peer has sent one.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

/// The one place that changes a running node's membership.
pub struct Bootstrap {
    node: NodeId,
    name: String,
    storage: Arc<Storage>,
    current: watch::Sender<Membership>,
    /// Held from reading the membership until changing it.
    changing: Mutex<()>,
    /// Set while this node requests promises.
    is_requesting: AtomicBool,
    /// Until when this node adopts no other founder's uid, because a peer may have promised to adopt its own.
    kept_until: Mutex<Option<Instant>>,
}

/// A guard that is held while this node requests promises.
struct PromiseRound<'a> {
    uid: String,
    is_requesting: &'a AtomicBool,
}

impl Drop for PromiseRound<'_> {
    fn drop(&mut self) {
        self.is_requesting.store(false, Ordering::Release);
    }
}

impl Bootstrap {
    /// Loads the membership from the store directory.
    pub fn open(
        node: NodeId,
        name: String,
        storage: Arc<Storage>,
    ) -> Result<Arc<Self>, levee_storage::Error> {
        let membership = Membership::load(&storage)?;
        // After a restart it is unknown which peers received a request.
        let was_asking = matches!(membership, Membership::Asking { .. });
        Ok(Arc::new(Self {
            node,
            name,
            storage,
            current: watch::Sender::new(membership),
            changing: Mutex::new(()),
            is_requesting: AtomicBool::new(false),
            kept_until: Mutex::new(was_asking.then(|| clock::monotonic() + UID_HOLD_TIME)),
        }))
    }

    /// The current membership.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.current.borrow().clone()
    }

    /// Watches the membership.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Membership> {
        self.current.subscribe()
    }

    /// Bootstraps a cluster of only this node.
    pub fn bootstrap_alone(&self, uid: String) -> Result<(), levee_storage::Error> {
        let founders = BTreeSet::from([self.node]);
        self.set(&mut self.changing.lock(), Membership::Member { uid, origin: Origin::Founded { founders } })
    }

    /// Handles a peer's request to bootstrap or join `uid`, and returns whether this node is bound to it. No
    /// request of this kind changes a binding.
    pub fn adopt(&self, uid: &str, asker: JoinRequester<'_>) -> Result<bool, levee_storage::Error> {
        let mut changing = self.changing.lock();
        let origin = match (self.membership(), asker) {
            (Membership::Member { uid: bound, .. }, _) => return Ok(bound == uid),
            // Otherwise peers would be bound to a cluster that is never bootstrapped.
            (Membership::Asking { .. }, JoinRequester::Founder(_))
                if self.is_requesting.load(Ordering::Acquire) || self.keeps_uid() =>
            {
                return Ok(false);
            }
            (_, JoinRequester::Founder(name)) => {
                tracing::info!("server {name} is bootstrapping the JetStream cluster with id {uid}");
                Origin::Promised
            }
            (_, JoinRequester::Leader) => Origin::Invited,
        };
        self.set(&mut changing, Membership::Member { uid: uid.to_owned(), origin })?;
        Ok(true)
    }

    /// Moves this node to the uid that a recovery from a lost quorum has given its cluster.
    pub fn rebind(&self, uid: &str) -> Result<(), levee_storage::Error> {
        let mut changing = self.changing.lock();
        let Membership::Member { origin, .. } = self.membership() else { return Ok(()) };
        self.set(&mut changing, Membership::Member { uid: uid.to_owned(), origin })
    }

    /// Stores a new membership. The first argument shows that the caller holds `changing`, which makes the
    /// check and the change atomic.
    fn set(&self, (): &mut (), membership: Membership) -> Result<(), levee_storage::Error> {
        membership.save(&self.storage)?;
        self.current.send_replace(membership);
        Ok(())
    }

    /// Waits until this node belongs to a cluster, bootstrapping one if the rules select this node. `port` is
    /// its cluster port.
    pub async fn wait_for_membership(
        &self,
        peers: &Peers,
        port: u16,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Membership, levee_storage::Error> {
        let configured = AtomicUsize::new(0);
        // Cancel safe: the count is not needed once the first future ends, which it does at once for a
        // member.
        tokio::select! {
            biased;
            membership = self.bootstrap_or_join(peers, &configured, draw_uid) => membership,
            () = keep_counting(Routes::new(peers, port), &configured) => unreachable!("counting does not end"),
        }
    }

    /// `configured` is the number of configured nodes, including this one; 0 until it is known.
    async fn bootstrap_or_join(
        &self,
        peers: &Peers,
        configured: &AtomicUsize,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Membership, levee_storage::Error> {
        let (mut waited, mut lonely) = (Duration::ZERO, Duration::ZERO);
        let (mut logged, mut has_met_cluster) = (None, false);
        loop {
            if let member @ Membership::Member { .. } = self.membership() {
                return Ok(member);
            }
            let configured = configured.load(Ordering::Relaxed);
            let fresh = self.fresh_peers(peers);
            has_met_cluster |= fresh.is_none() || peers.was_refused_by_member();
            let together = fresh.as_ref().map_or(0, |fresh| fresh.len() + 1);
            if together == 1 {
                self.keep_uid_longer();
            }
            // A node with peers needs at least one other promise, regardless of its routes.
            let majority = (configured / 2 + 1).max(together.min(2));
            let ready = match (configured, together) {
                (0, _) => false,
                (_, 1) => !has_met_cluster && lonely >= SOLO_BOOTSTRAP_TIMEOUT,
                _ => {
                    let are_all_here = configured > 1 && together >= configured;
                    are_all_here || (!has_met_cluster && together >= majority && waited >= STRAGGLER_TIMEOUT)
                }
            };
            if let Some(fresh) = fresh
                && ready
                && (fresh.iter().all(|(_, name)| *name > self.name)
                    || self.keeps_uid()
                    || self.has_promise(peers))
            {
                if self.try_bootstrap(peers, &fresh, majority, draw_uid).await? {
                    continue;
                }
            } else if logged != Some((configured, has_met_cluster))
                && configured > 0
                && waited >= STRAGGLER_TIMEOUT
            {
                logged = Some((configured, has_met_cluster));
                if has_met_cluster {
                    tracing::info!(
                        "JetStream waits to be invited to the cluster of the other servers; if most of them have lost their store directories, run `levee recover`"
                    );
                } else if configured == 1 {
                    tracing::info!(
                        "the routes name no other server with JetStream; this one bootstraps alone if none connects within {} s",
                        SOLO_BOOTSTRAP_TIMEOUT.as_secs()
                    );
                } else {
                    tracing::info!(
                        "JetStream cluster waits for peers: {together} of {configured} configured servers are connected, {majority} are needed to form it"
                    );
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
            lonely = if (configured, together) == (1, 1) { lonely + POLL_INTERVAL } else { Duration::ZERO };
        }
    }

    /// Keeps this node's uid for a while, because a peer has or may have promised to adopt it. Only the first
    /// call counts, which bounds the wait.
    fn keep_uid(&self) {
        self.kept_until.lock().get_or_insert_with(|| clock::monotonic() + UID_HOLD_TIME);
    }

    /// Restarts that period, while there is no peer to send a request to.
    fn keep_uid_longer(&self) {
        if let Some(until) = &mut *self.kept_until.lock() {
            *until = clock::monotonic() + UID_HOLD_TIME;
        }
    }

    fn keeps_uid(&self) -> bool {
        self.kept_until.lock().is_some_and(|until| clock::monotonic() < until)
    }

    /// Whether a peer is bound to this node's uid.
    fn has_promise(&self, peers: &Peers) -> bool {
        let Membership::Asking { uid } = self.membership() else { return false };
        let standings = peers.peers().into_iter().filter_map(|peer| MembershipAdvert::decode(&peer.meta));
        standings.filter_map(|standing| standing.uid).any(|bound| bound == uid)
    }

    /// Peers that could bootstrap with this node, or `None` if one already belongs to a cluster, in which
    /// case this node waits for an invitation. Sorted by name: a peer that keeps its own uid is among the
    /// first, so it gets the request before another peer is bound.
    fn fresh_peers(&self, peers: &Peers) -> Option<Vec<(NodeId, String)>> {
        let asking = match self.membership() {
            Membership::Asking { uid } => Some(uid),
            Membership::Fresh | Membership::Member { .. } => None,
        };
        let mut fresh = Vec::new();
        for peer in peers.peers().into_iter().filter(|peer| peer.jetstream) {
            match MembershipAdvert::decode(&peer.meta) {
                // It promised, but its response was lost or this node crashed before using it. It will accept
                // again.
                Some(MembershipAdvert { uid: Some(uid), .. }) if Some(&uid) == asking.as_ref() => {
                    fresh.push((peer.node, peer.name));
                }
                Some(MembershipAdvert { uid: Some(_), .. }) => return None,
                Some(MembershipAdvert { uid: None, .. }) => fresh.push((peer.node, peer.name)),
                None => {}
            }
        }
        fresh.sort_unstable_by(|(_, one), (_, other)| one.cmp(other));
        Some(fresh)
    }

    /// Starts requesting promises. `None` if this node has already adopted another uid.
    fn start_promise_round(
        &self,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Option<PromiseRound<'_>>, levee_storage::Error> {
        let mut changing = self.changing.lock();
        let uid = match self.membership() {
            Membership::Asking { uid } => uid,
            Membership::Fresh => {
                let uid = draw_uid();
                self.set(&mut changing, Membership::Asking { uid: uid.clone() })?;
                uid
            }
            Membership::Member { .. } => return Ok(None),
        };
        self.is_requesting.store(true, Ordering::Release);
        Ok(Some(PromiseRound { uid, is_requesting: &self.is_requesting }))
    }

    async fn try_bootstrap(
        &self,
        peers: &Peers,
        fresh: &[(NodeId, String)],
        majority: usize,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<bool, levee_storage::Error> {
        let Some(asking) = self.start_promise_round(draw_uid)? else { return Ok(true) };
        let uid = asking.uid.clone();
        let mut founders = BTreeSet::from([self.node]);
        for (node, name) in fresh {
            match peers.call(*node, AdoptRpc, uid.clone(), PROMISE_TIMEOUT).await {
                Ok(true) => {
                    self.keep_uid();
                    founders.insert(*node);
                }
                Ok(false) => {
                    // The request is retried shortly.
                    tracing::debug!(
                        "server {name} declined to bootstrap a cluster: it belongs to one or is bootstrapping its own"
                    );
                    // The next peer could become bound to a cluster that is never bootstrapped.
                    break;
                }
                Err(error) => {
                    self.keep_uid();
                    tracing::warn!("server {name} did not respond during cluster bootstrap: {error}");
                }
            }
        }
        if founders.len() < majority {
            return Ok(false);
        }
        let mut changing = self.changing.lock();
        if self.membership() != (Membership::Asking { uid: uid.clone() }) {
            // An existing cluster has invited this node meanwhile, which is binding.
            return Ok(true);
        }
        tracing::info!("JetStream cluster bootstrapped by {} servers, cluster id {uid}", founders.len());
        self.set(&mut changing, Membership::Member { uid, origin: Origin::Founded { founders } })?;
        Ok(true)
    }
}

/// Recounts the configured nodes periodically: names may resolve only later, and so may which routes lead to
/// this node.
async fn keep_counting(mut routes: Routes<'_>, nodes: &AtomicUsize) {
    loop {
        nodes.store(routes.count_nodes().await, Ordering::Relaxed);
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}

/// Requests a peer's promise to join the cluster with this uid, which the caller bootstraps.
pub struct AdoptRpc;

impl Rpc for AdoptRpc {
    const CALL: Call = Call::Adopt;
    const IF_MALFORMED: &'static [u8] = rpc::NO;
    type Request = String;
    type Response = bool;
}

#[cfg(test)]
mod tests {
    use levee_cluster::routes::Responder;
    use levee_cluster::testing;
    use levee_storage::MemoryDisk;

    use super::*;

    /// These texts are stored, and sent between servers, so they must not change.
    #[test]
    fn stored_and_sent_names_are_pinned() {
        for row in [
            r#""Fresh""#,
            r#"{"Asking":{"uid":"u"}}"#,
            r#"{"Member":{"uid":"u","origin":{"Founded":{"founders":[1,2]}}}}"#,
            r#"{"Member":{"uid":"u","origin":"Promised"}}"#,
            r#"{"Member":{"uid":"u","origin":"Invited"}}"#,
        ] {
            assert_eq!(
                serde_json::to_string(&serde_json::from_str::<Membership>(row).unwrap()).unwrap(),
                row
            );
        }
        let standing = r#"{"uid":"u","tags":["az:1"],"unique_tag":"az:"}"#;
        assert_eq!(MembershipAdvert::decode(standing.as_bytes()).unwrap().encode(), standing);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_knows_of_no_other_gives_a_cluster_time_to_find_it() {
        let peers = testing::peers(NodeId(1), "", Vec::new());
        let open = || {
            let storage = Storage::in_memory(MemoryDisk::new());
            Bootstrap::open(NodeId(1), "a".to_owned(), storage).unwrap()
        };
        let draw_uid = || "own".to_owned();

        let found = open();
        let invite = async {
            tokio::time::sleep(STRAGGLER_TIMEOUT * 2).await;
            found.adopt("theirs", JoinRequester::Leader).unwrap()
        };
        let (member, is_adopted) = tokio::join!(found.wait_for_membership(&peers, 0, &draw_uid), invite);
        assert!(is_adopted);
        assert_eq!(member.unwrap().uid(), Some("theirs"));

        let alone = open().wait_for_membership(&peers, 0, &draw_uid).await.unwrap();
        assert_eq!(alone.uid(), Some("own"), "no other node has connected");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_only_route_is_its_own_bootstraps_alone_after_a_while() {
        let address = "192.0.2.1:6222";
        let peers = testing::peers(NodeId(1), "", vec![address.to_owned()]);
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(1), "a".to_owned(), storage).unwrap();
        let draw_uid = || "own".to_owned();

        let learn = async {
            tokio::time::sleep(SOLO_BOOTSTRAP_TIMEOUT * 2).await;
            assert_eq!(bootstrap.membership(), Membership::Fresh, "there may be another node");
            peers.answered(address, Responder::ThisNode);
            tokio::time::sleep(SOLO_BOOTSTRAP_TIMEOUT / 2).await;
            assert_eq!(bootstrap.membership(), Membership::Fresh, "others may come");
        };
        let (member, ()) = tokio::join!(bootstrap.wait_for_membership(&peers, 6222, &draw_uid), learn);

        assert_eq!(member.unwrap().uid(), Some("own"));
    }

    #[test]
    fn a_node_that_requests_promises_gives_none_until_it_has_the_responses() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(2), "b".to_owned(), storage).unwrap();
        let adopt = |name| bootstrap.adopt("other", JoinRequester::Founder(name)).unwrap();

        let asking = bootstrap.start_promise_round(&|| "own".to_owned()).unwrap();
        assert!(!adopt("a"), "others may be bound to its uid by now");
        drop(asking);

        assert!(adopt("c"), "no node is bound to it");
        assert!(bootstrap.start_promise_round(&|| "own".to_owned()).unwrap().is_none());
    }

    /// The advertisement of a node that is bound to this uid, or to none.
    fn standing(uid: Option<&str>) -> Bytes {
        MembershipAdvert { uid: uid.map(str::to_owned), ..MembershipAdvert::default() }.encode()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_with_a_promise_keeps_requesting_although_a_lower_name_has_connected() {
        let peers = testing::peers(NodeId(2), "", Vec::new());
        let storage = Storage::in_memory(MemoryDisk::new());
        let open = || Bootstrap::open(NodeId(2), "b".to_owned(), Arc::clone(&storage)).unwrap();
        let (configured, draw_uid) = (AtomicUsize::new(3), || "own".to_owned());
        drop(open().start_promise_round(&draw_uid).unwrap());
        peers.meet_silent(NodeId(1), "a", standing(None));
        peers.meet_silent(NodeId(3), "c", standing(Some("own")));

        let restarted = open();
        tokio::time::sleep(UID_HOLD_TIME).await;
        let asks = async {
            while !restarted.is_requesting.load(Ordering::Acquire) {
                tokio::time::sleep(POLL_INTERVAL / 2).await;
            }
        };

        tokio::select! {
            _ = restarted.bootstrap_or_join(&peers, &configured, &draw_uid) => panic!("no peer responds"),
            () = asks => {}
            () = tokio::time::sleep(SOLO_BOOTSTRAP_TIMEOUT) => panic!("all wait for each other"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_majority_that_has_met_a_cluster_bootstraps_no_other_until_all_nodes_are_empty() {
        let peers = testing::peers(NodeId(1), "", Vec::new());
        let bootstrap =
            Bootstrap::open(NodeId(1), "a".to_owned(), Storage::in_memory(MemoryDisk::new())).unwrap();
        let (configured, draw_uid) = (AtomicUsize::new(3), || "own".to_owned());
        peers.meet_silent(NodeId(2), "b", standing(None));
        peers.meet_silent(NodeId(3), "c", standing(Some("theirs")));
        let mut waiting = std::pin::pin!(bootstrap.bootstrap_or_join(&peers, &configured, &draw_uid));
        let mut has_asked = async || {
            assert!(tokio::time::timeout(UID_HOLD_TIME, &mut waiting).await.is_err());
            bootstrap.membership() != Membership::Fresh
        };
        assert!(!has_asked().await);

        peers.lose(NodeId(3));
        assert!(!has_asked().await, "the survivor may be restarting");

        peers.meet_silent(NodeId(4), "c", standing(None));
        assert!(has_asked().await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_request_has_no_response_gives_no_promise_for_a_while() {
        let peers = testing::peers(NodeId(2), "", Vec::new());
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(2), "b".to_owned(), storage).unwrap();
        let asked = [(NodeId(3), "c".to_owned())];
        peers.meet_silent(NodeId(3), "c", standing(None));
        let adopt = || bootstrap.adopt("other", JoinRequester::Founder("a")).unwrap();

        assert!(!bootstrap.try_bootstrap(&peers, &asked, 2, &|| "own".to_owned()).await.unwrap());

        assert!(!adopt(), "the promise may be on its way to a slow disk");
        tokio::time::sleep(UID_HOLD_TIME).await;
        assert!(adopt(), "it may be lost for good");
    }
}
