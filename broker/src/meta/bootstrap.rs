//! Founding a cluster, once in its life.
//!
//! Nodes know each other by `routes` only, start in any order, and must not found two clusters. The rules:
//!
//! 1. A store directory belongs to at most one cluster, named by a random uid that is written into it. A node
//!    whose directory has a uid never founds anything again.
//! 2. A node without a uid that meets a cluster waits to be invited by its meta leader.
//! 3. Otherwise, when nodes without a uid make up a majority of those the configuration speaks of, the one with
//!    the lowest name asks the others to adopt its uid. Adopting is a promise, written and synced before the
//!    answer, and given to one uid only. Founders are exactly those who promised; a majority of the
//!    configured nodes must be among them, and two majorities share a node, so only one uid can win.
//! 4. While a node asks for promises it gives none: those it has got bind others to its uid. If it got one, or no answer, it
//!    goes on asking, and gives none for a while. If everybody refused, it leaves founding to a lower name and promises whoever
//!    asks. So of two that refuse each other one goes on.
//! 5. The founder that asked keeps its uid in its own directory before it asks, so that a crash between asking
//!    and founding resumes with the same uid.
//! 6. A node whose routes name no other may be the one that all others dial, with a new disk. So it founds a cluster alone
//!    only when nobody has come for a while, and never after it has met one.
//! 7. A route that is not known to lead to this node counts as another one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use levee_storage::Storage;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::router::peers::kinds::Call;
use crate::router::peers::{Peers, Routes};
use crate::runtime::clock;

/// How long a majority waits for the rest before it founds the cluster without them.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a node that knows of no other waits for one before it founds a cluster alone. Who has a route to it dials at
/// least every four seconds, and may have to look up its name anew first.
const LONELY_PATIENCE: Duration = Duration::from_secs(10);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node keeps to its uid because others may be bound to it. A promise on its way to a slow disk, or a node that gave
/// one and is away, most likely shows by then.
const KEPT_FOR: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
const ROW: &str = "membership";

/// What a store directory knows of its cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Membership {
    /// Nothing yet.
    Fresh,
    /// This node asks others to found `uid` with it.
    Asking {
        /// The cluster that would be founded.
        uid: String,
    },
    /// Bound to a cluster.
    Member {
        /// The cluster.
        uid: String,
        /// How it came to that.
        origin: Origin,
    },
}

/// How a node came to its cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Origin {
    /// It collected the promises and founded it.
    Founded {
        /// This node and those who promised.
        founders: BTreeSet<NodeId>,
    },
    /// It promised before there was a cluster, so it votes from the first entry on.
    Promised,
    /// It was invited into one that existed, and votes when its leader says so.
    Invited,
}

/// Who asks a node to belong to a cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Asker<'a> {
    /// A node of this name that wants to found one.
    Founder(&'a str),
    /// The meta leader of one that exists.
    Leader,
}

impl Membership {
    /// Reads it from the directory.
    pub fn load(storage: &Storage) -> Result<Self, levee_storage::Error> {
        match storage.node_row(ROW)? {
            None => Ok(Self::Fresh),
            Some(row) => serde_json::from_slice(&row).map_err(|error| {
                levee_storage::Error::Corrupt(format!(
                    "the directory's membership row does not decode: {error}"
                ))
            }),
        }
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

/// What a node's peers know of its membership: enough to decide who founds and who is to be invited, and how to register
/// it. It travels with what a node tells about itself.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Standing {
    /// The cluster the node is bound to.
    #[serde(default)]
    pub uid: Option<String>,
    /// The node's tags.
    #[serde(default)]
    pub tags: Vec<String>,
    /// What tags begin with that are to differ between a stream's replicas.
    #[serde(default)]
    pub unique_tag: String,
}

impl Standing {
    /// For peers.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("plain data encodes").into()
    }

    /// From a peer; `None` until it has told.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

/// The one place that changes this node's membership.
pub struct Bootstrap {
    node: NodeId,
    name: String,
    storage: Arc<Storage>,
    current: watch::Sender<Membership>,
    /// Held from looking at the membership to changing it.
    changing: Mutex<()>,
    /// Set while others are asked for their promises.
    is_asking: AtomicBool,
    /// Until when this node adopts no other founder's uid, because somebody may have promised to adopt its own.
    kept_until: Mutex<Option<Instant>>,
}

/// For as long as it is there, this node asks others to found a cluster with it.
struct Asking<'a> {
    uid: String,
    is_asking: &'a AtomicBool,
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.is_asking.store(false, Ordering::Release);
    }
}

impl Bootstrap {
    /// Reads what the directory knows.
    pub fn open(
        node: NodeId,
        name: String,
        storage: Arc<Storage>,
    ) -> Result<Arc<Self>, levee_storage::Error> {
        let membership = Membership::load(&storage)?;
        // Whom it had asked is not known any more.
        let was_asking = matches!(membership, Membership::Asking { .. });
        Ok(Arc::new(Self {
            node,
            name,
            storage,
            current: watch::Sender::new(membership),
            changing: Mutex::new(()),
            is_asking: AtomicBool::new(false),
            kept_until: Mutex::new(was_asking.then(|| clock::monotonic() + KEPT_FOR)),
        }))
    }

    /// What holds now.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.current.borrow().clone()
    }

    /// Moves when the membership does.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Membership> {
        self.current.subscribe()
    }

    /// Founds a cluster of this node alone.
    pub fn found_alone(&self, uid: String) -> Result<(), levee_storage::Error> {
        let founders = BTreeSet::from([self.node]);
        self.set(&mut self.changing.lock(), Membership::Member { uid, origin: Origin::Founded { founders } })
    }

    /// Answers a peer that asks us to found `uid` with it, or to join it. Never changes its mind.
    pub fn adopt(&self, uid: &str, asker: Asker<'_>) -> Result<bool, levee_storage::Error> {
        let mut changing = self.changing.lock();
        let origin = match (self.membership(), asker) {
            (Membership::Member { uid: bound, .. }, _) => return Ok(bound == uid),
            // Others would be bound to a cluster that nobody founds.
            (Membership::Asking { .. }, Asker::Founder(_))
                if self.is_asking.load(Ordering::Acquire) || self.keeps_uid() =>
            {
                return Ok(false);
            }
            (_, Asker::Founder(name)) => {
                tracing::info!("server {name} is to found the JetStream cluster, with id {uid}");
                Origin::Promised
            }
            (_, Asker::Leader) => Origin::Invited,
        };
        self.set(&mut changing, Membership::Member { uid: uid.to_owned(), origin })?;
        Ok(true)
    }

    /// Takes the lock that makes looking and changing one step.
    fn set(&self, (): &mut (), membership: Membership) -> Result<(), levee_storage::Error> {
        let row = serde_json::to_vec(&membership).expect("plain data encodes");
        self.storage.put_node_row(ROW, &row)?;
        self.current.send_replace(membership);
        Ok(())
    }

    /// Waits until this node belongs to a cluster, founding one if that falls to it. `port` is the one that it listens on
    /// for other nodes.
    pub async fn belong(
        &self,
        peers: &Peers,
        port: u16,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Membership, levee_storage::Error> {
        let configured = AtomicUsize::new(0);
        // Cancel safe: when the first one ends, which a member's does at once, there is nothing to count for.
        tokio::select! {
            biased;
            membership = self.found_or_be_asked(peers, &configured, draw_uid) => membership,
            () = keep_counting(Routes::new(peers, port), &configured) => unreachable!("counting does not end"),
        }
    }

    /// `configured` is how many nodes the configuration speaks of, this one included; 0 until that is known.
    async fn found_or_be_asked(
        &self,
        peers: &Peers,
        configured: &AtomicUsize,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Membership, levee_storage::Error> {
        let (mut waited, mut lonely) = (Duration::ZERO, Duration::ZERO);
        let (mut told, mut has_met_cluster) = (None, false);
        loop {
            if let member @ Membership::Member { .. } = self.membership() {
                return Ok(member);
            }
            let configured = configured.load(Ordering::Relaxed);
            let fresh = self.fresh_peers(peers);
            has_met_cluster |= fresh.is_none();
            let together = fresh.as_ref().map_or(0, |fresh| fresh.len() + 1);
            if together == 1 {
                self.keep_uid_longer();
            }
            // Who is not alone needs the promise of another one, whatever its routes name.
            let majority = (configured / 2 + 1).max(together.min(2));
            let ready = match (configured, together) {
                (0, _) => false,
                (_, 1) => !has_met_cluster && lonely >= LONELY_PATIENCE,
                _ => {
                    let are_all_here = configured > 1 && together >= configured;
                    are_all_here || (together >= majority && waited >= PATIENCE)
                }
            };
            if let Some(fresh) = fresh
                && ready
                && (fresh.iter().all(|(_, name)| *name > self.name)
                    || self.keeps_uid()
                    || self.has_promise(peers))
            {
                if self.found(peers, &fresh, majority, draw_uid).await? {
                    continue;
                }
            } else if told != Some((configured, has_met_cluster)) && configured > 0 && waited >= PATIENCE {
                told = Some((configured, has_met_cluster));
                if has_met_cluster {
                    tracing::info!("JetStream waits to be invited to the cluster of the other servers");
                } else if configured == 1 {
                    tracing::info!(
                        "the routes name no other server; JetStream begins without one if none comes within {} s",
                        LONELY_PATIENCE.as_secs()
                    );
                } else {
                    tracing::info!(
                        "JetStream cluster waits for peers: {together} of {configured} configured nodes are here, {majority} are needed to form it"
                    );
                }
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
            waited += LOOK_INTERVAL;
            lonely = if (configured, together) == (1, 1) { lonely + LOOK_INTERVAL } else { Duration::ZERO };
        }
    }

    /// Somebody has promised to adopt this node's uid, or may have. Only the first time counts: nobody waits for ever.
    fn keep_uid(&self) {
        self.kept_until.lock().get_or_insert_with(|| clock::monotonic() + KEPT_FOR);
    }

    /// There was nobody to ask.
    fn keep_uid_longer(&self) {
        if let Some(until) = &mut *self.kept_until.lock() {
            *until = clock::monotonic() + KEPT_FOR;
        }
    }

    fn keeps_uid(&self) -> bool {
        self.kept_until.lock().is_some_and(|until| clock::monotonic() < until)
    }

    /// Whether a peer is bound to this node's uid.
    fn has_promise(&self, peers: &Peers) -> bool {
        let Membership::Asking { uid } = self.membership() else { return false };
        let standings = peers.peers().into_iter().filter_map(|peer| Standing::decode(&peer.meta));
        standings.filter_map(|standing| standing.uid).any(|bound| bound == uid)
    }

    /// Peers that could found with us, or `None` if one of them already belongs to a cluster: then we wait to be
    /// invited. In the order of their names: who keeps to a uid of its own is among the first, and is asked before another
    /// one is bound.
    fn fresh_peers(&self, peers: &Peers) -> Option<Vec<(NodeId, String)>> {
        let asking = match self.membership() {
            Membership::Asking { uid } => Some(uid),
            Membership::Fresh | Membership::Member { .. } => None,
        };
        let mut fresh = Vec::new();
        for peer in peers.peers().into_iter().filter(|peer| peer.jetstream) {
            match Standing::decode(&peer.meta) {
                // It promised and its answer was lost, or we died before we could use it: it will say yes again.
                Some(Standing { uid: Some(uid), .. }) if Some(&uid) == asking.as_ref() => {
                    fresh.push((peer.node, peer.name));
                }
                Some(Standing { uid: Some(_), .. }) => return None,
                Some(Standing { uid: None, .. }) => fresh.push((peer.node, peer.name)),
                None => {}
            }
        }
        fresh.sort_unstable_by(|(_, one), (_, other)| one.cmp(other));
        Some(fresh)
    }

    /// Begins to ask for promises. `None` if somebody asked this node first.
    fn ask(
        &self,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<Option<Asking<'_>>, levee_storage::Error> {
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
        self.is_asking.store(true, Ordering::Release);
        Ok(Some(Asking { uid, is_asking: &self.is_asking }))
    }

    async fn found(
        &self,
        peers: &Peers,
        fresh: &[(NodeId, String)],
        majority: usize,
        draw_uid: &(dyn Fn() -> String + Send + Sync),
    ) -> Result<bool, levee_storage::Error> {
        let Some(asking) = self.ask(draw_uid)? else { return Ok(true) };
        let uid = asking.uid.clone();
        let mut founders = BTreeSet::from([self.node]);
        for (node, name) in fresh {
            match peers.call(*node, Call::Adopt, Bytes::from(uid.clone()), ASK_TIMEOUT).await {
                Ok(answer) if answer.as_ref() == b"yes" => {
                    self.keep_uid();
                    founders.insert(*node);
                }
                Ok(_) => {
                    // It is asked again in a moment.
                    tracing::debug!(
                        "server {name} does not found a cluster with us: it belongs to one or founds one itself"
                    );
                    // Whoever was asked next could be bound to a cluster that nobody founds.
                    break;
                }
                Err(error) => {
                    self.keep_uid();
                    tracing::warn!("server {name} did not answer while founding the cluster: {error}");
                }
            }
        }
        if founders.len() < majority {
            return Ok(false);
        }
        let mut changing = self.changing.lock();
        if self.membership() != (Membership::Asking { uid: uid.clone() }) {
            // A cluster that exists invited us in the meantime, and that binds.
            return Ok(true);
        }
        tracing::info!("JetStream cluster founded by {} nodes, cluster id {uid}", founders.len());
        self.set(&mut changing, Membership::Member { uid, origin: Origin::Founded { founders } })?;
        Ok(true)
    }
}

/// Names may be known later only, and so may be which routes lead to this node.
async fn keep_counting(mut routes: Routes<'_>, nodes: &AtomicUsize) {
    loop {
        nodes.store(routes.count_nodes().await, Ordering::Relaxed);
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::meta::testing;

    /// The texts are those of the first release and must not change.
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
        assert_eq!(Standing::decode(standing.as_bytes()).unwrap().encode(), standing);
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
            tokio::time::sleep(PATIENCE * 2).await;
            found.adopt("theirs", Asker::Leader).unwrap()
        };
        let (member, is_adopted) = tokio::join!(found.belong(&peers, 0, &draw_uid), invite);
        assert!(is_adopted);
        assert_eq!(member.unwrap().uid(), Some("theirs"));

        let alone = open().belong(&peers, 0, &draw_uid).await.unwrap();
        assert_eq!(alone.uid(), Some("own"), "nobody has come");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_learns_that_its_only_route_is_its_own_begins_without_others_after_a_while() {
        let address = "192.0.2.1:6222";
        let peers = testing::peers(NodeId(1), "", vec![address.to_owned()]);
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(1), "a".to_owned(), storage).unwrap();
        let draw_uid = || "own".to_owned();

        let learn = async {
            tokio::time::sleep(LONELY_PATIENCE * 2).await;
            assert_eq!(bootstrap.membership(), Membership::Fresh, "there may be another node");
            peers.answered(address, true);
            tokio::time::sleep(LONELY_PATIENCE / 2).await;
            assert_eq!(bootstrap.membership(), Membership::Fresh, "others may come");
        };
        let (member, ()) = tokio::join!(bootstrap.belong(&peers, 6222, &draw_uid), learn);

        assert_eq!(member.unwrap().uid(), Some("own"));
    }

    #[test]
    fn a_node_that_asks_for_promises_gives_none_until_it_has_its_answers() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(2), "b".to_owned(), storage).unwrap();
        let adopt = |name| bootstrap.adopt("other", Asker::Founder(name)).unwrap();

        let asking = bootstrap.ask(&|| "own".to_owned()).unwrap();
        assert!(!adopt("a"), "others may be bound to its uid by now");
        drop(asking);

        assert!(adopt("c"), "nobody is");
        assert!(bootstrap.ask(&|| "own".to_owned()).unwrap().is_none());
    }

    /// What a node tells that is bound to this uid, or to none.
    fn standing(uid: Option<&str>) -> Bytes {
        Standing { uid: uid.map(str::to_owned), ..Standing::default() }.encode()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_a_promise_goes_on_asking_though_one_with_a_lower_name_has_come() {
        let peers = testing::peers(NodeId(2), "", Vec::new());
        let storage = Storage::in_memory(MemoryDisk::new());
        let open = || Bootstrap::open(NodeId(2), "b".to_owned(), Arc::clone(&storage)).unwrap();
        let (configured, draw_uid) = (AtomicUsize::new(3), || "own".to_owned());
        drop(open().ask(&draw_uid).unwrap());
        peers.meet_silent(NodeId(1), "a", standing(None));
        peers.meet_silent(NodeId(3), "c", standing(Some("own")));

        let restarted = open();
        tokio::time::sleep(KEPT_FOR).await;
        let asks = async {
            while !restarted.is_asking.load(Ordering::Acquire) {
                tokio::time::sleep(LOOK_INTERVAL / 2).await;
            }
        };

        tokio::select! {
            _ = restarted.found_or_be_asked(&peers, &configured, &draw_uid) => panic!("nobody answers"),
            () = asks => {}
            () = tokio::time::sleep(LONELY_PATIENCE) => panic!("all wait for each other"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_question_has_no_answer_gives_no_promise_for_a_while() {
        let peers = testing::peers(NodeId(2), "", Vec::new());
        let storage = Storage::in_memory(MemoryDisk::new());
        let bootstrap = Bootstrap::open(NodeId(2), "b".to_owned(), storage).unwrap();
        let asked = [(NodeId(3), "c".to_owned())];
        peers.meet_silent(NodeId(3), "c", standing(None));
        let adopt = || bootstrap.adopt("other", Asker::Founder("a")).unwrap();

        assert!(!bootstrap.found(&peers, &asked, 2, &|| "own".to_owned()).await.unwrap());

        assert!(!adopt(), "the promise may be on its way to a slow disk");
        tokio::time::sleep(KEPT_FOR).await;
        assert!(adopt(), "it may be lost for good");
    }
}
