//! Clusters within one test process, and their state machine: a list of the applied payloads.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{
    APPLIED_ROW_KIND, CommittedEntry, Config, Group, Groups, JoinMode, LocalNetwork, ReplicatedMachine,
    Reply, Transport,
};
use levee_storage::kind::INLINE;
use levee_storage::{Batch, MemoryDisk, Storage, Sync};
use parking_lot::Mutex;

pub(crate) type Floor = Arc<AtomicU64>;

pub(crate) type Items = Arc<Mutex<BTreeMap<u64, Bytes>>>;

const ITEM: u8 = 1;

/// Keeps every applied payload under its log index. A payload that starts with `poison` breaks it.
pub(crate) struct ListMachine {
    storage: Arc<Storage>,
    group: GroupId,
    items: Items,
    dirty: Vec<u64>,
    pub(crate) flushes: Arc<Mutex<u64>>,
    /// Set to break only this replica.
    broken: Arc<AtomicBool>,
    /// The highest purge floor reported to it.
    told_purged: Floor,
    /// The number of times its state was loaded.
    reloads: Floor,
}

impl ListMachine {
    pub(crate) fn load(storage: &Arc<Storage>, group: GroupId) -> (Box<Self>, Items) {
        let items = Items::default();
        let mut machine = Box::new(Self {
            storage: Arc::clone(storage),
            group,
            items: Arc::clone(&items),
            dirty: Vec::new(),
            flushes: Arc::default(),
            broken: Arc::default(),
            told_purged: Floor::default(),
            reloads: Floor::default(),
        });
        machine.reload().expect("the store reads");
        (machine, items)
    }
}

impl ReplicatedMachine for ListMachine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, levee_storage::Error> {
        if entry.payload.starts_with(b"poison") || self.broken.load(Ordering::SeqCst) {
            return Err(levee_storage::Error::Engine("injected".to_owned()));
        }
        let before = self.items.lock().insert(entry.index, entry.payload.clone());
        assert_eq!(before, None, "an entry was applied twice");
        self.dirty.push(entry.index);
        Ok(Box::new(entry.payload))
    }

    fn flushed(&mut self) {
        *self.flushes.lock() += 1;
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), levee_storage::Error> {
        let items = self.items.lock();
        for index in self.dirty.drain(..) {
            batch.put_state(self.group, ITEM, &index.to_be_bytes(), &items[&index]);
        }
        Ok(())
    }

    fn purged(&mut self, index: u64) {
        self.told_purged.fetch_max(index, Ordering::SeqCst);
    }

    fn reload(&mut self) -> Result<(), levee_storage::Error> {
        self.reloads.fetch_add(1, Ordering::SeqCst);
        let mut items = self.items.lock();
        items.clear();
        self.dirty.clear();
        self.storage.state_rows(self.group, &mut |kind, key, value| {
            if kind != APPLIED_ROW_KIND {
                let index = u64::from_be_bytes(key.try_into().expect("our key"));
                items.insert(index, Bytes::copy_from_slice(value));
            }
        })
    }
}

/// A configuration with frequent checkpoints, to keep tests fast.
pub(crate) fn quick() -> Config {
    Config { checkpoint_after: Duration::from_millis(100), ..Config::default() }
}

pub(crate) fn ids(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    numbers.into_iter().map(NodeId).collect()
}

pub(crate) fn memory_storage(disk: &MemoryDisk) -> Arc<Storage> {
    Storage::in_memory(disk.clone())
}

/// One node: its store, its groups and what their machines hold.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) disk: MemoryDisk,
    pub(crate) storage: Arc<Storage>,
    pub(crate) groups: Arc<Groups>,
    /// The sync mode with which its groups are opened.
    pub(crate) sync: Sync,
    pub(crate) items: BTreeMap<GroupId, Items>,
    pub(crate) told_purged: BTreeMap<GroupId, Floor>,
    pub(crate) reloads: BTreeMap<GroupId, Floor>,
    pub(crate) broken: BTreeMap<GroupId, Arc<AtomicBool>>,
}

impl Node {
    pub(crate) fn new(id: NodeId, disk: MemoryDisk, transport: Arc<dyn Transport>, config: Config) -> Self {
        let storage = memory_storage(&disk);
        Self::on(id, disk, storage, transport, config)
    }

    pub(crate) fn on(
        id: NodeId,
        disk: MemoryDisk,
        storage: Arc<Storage>,
        transport: Arc<dyn Transport>,
        config: Config,
    ) -> Self {
        exit_if_openraft_panics();
        let groups = Groups::new(id, Arc::clone(&storage), transport, config);
        Self {
            id,
            disk,
            storage,
            groups,
            sync: Sync::Always,
            items: BTreeMap::new(),
            told_purged: BTreeMap::new(),
            reloads: BTreeMap::new(),
            broken: BTreeMap::new(),
        }
    }

    pub(crate) async fn open(&mut self, group: GroupId, birth: JoinMode) -> Group {
        let (machine, items) = ListMachine::load(&self.storage, group);
        self.items.insert(group, items);
        self.told_purged.insert(group, Arc::clone(&machine.told_purged));
        self.reloads.insert(group, Arc::clone(&machine.reloads));
        self.broken.insert(group, Arc::clone(&machine.broken));
        self.groups.open(group, self.sync, machine, birth).await.expect("the group opens")
    }

    pub(crate) fn group(&self, group: GroupId) -> Group {
        self.groups.group(group).expect("the group is open")
    }

    /// Whether the replica is quiesced. In the build with openraft's assertions a leader never is, and counts as at rest.
    pub(crate) fn is_at_rest(&self, group: GroupId) -> bool {
        let group = self.group(group);
        group.status().quiesced
            || (option_env!("LEVEE_RAFT_ASSERTIONS").is_some() && group.leadership().borrow().leading)
    }

    pub(crate) fn payloads(&self, group: GroupId) -> Vec<Bytes> {
        self.items[&group].lock().values().cloned().collect()
    }
}

/// A failed assertion of openraft stops only one replica, and most tests would pass on the others.
fn exit_if_openraft_panics() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let file = panic.location().map_or("", |location| location.file());
            if file.contains("/openraft") || file.contains("/validit") {
                // Captured output would be lost.
                let _ = writeln!(std::io::stderr(), "{panic}");
                std::process::exit(101);
            }
            print(panic);
        }));
    });
}

/// Nodes 1..=n on one local network.
pub(crate) struct Cluster {
    pub(crate) network: Arc<LocalNetwork>,
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) config: Config,
    pub(crate) sync: Sync,
}

impl Cluster {
    /// Nodes whose groups do not sync their logs, so that killing one simulates a power failure.
    pub(crate) fn volatile(count: u64, config: Config) -> Self {
        let mut cluster = Self { sync: Sync::Never, ..Self::new(count, config) };
        cluster.nodes.values_mut().for_each(|node| node.sync = Sync::Never);
        cluster
    }

    pub(crate) fn new(count: u64, config: Config) -> Self {
        let network = LocalNetwork::new(7);
        let nodes = (1..=count).map(|number| {
            let id = NodeId(number);
            (number, Node::new(id, MemoryDisk::new(), network.transport(id), config.clone()))
        });
        let nodes = nodes.collect();
        Self { network, nodes, config, sync: Sync::Always }
    }

    /// Bootstraps a group on all nodes.
    pub(crate) async fn found(&mut self, group: GroupId) {
        let founders: BTreeSet<_> = self.nodes.keys().copied().map(NodeId).collect();
        for node in self.nodes.values_mut() {
            node.open(group, JoinMode::Bootstrap(founders.clone())).await;
        }
    }

    /// Waits for a leader among the running nodes and returns its number.
    pub(crate) async fn leader(&self, group: GroupId) -> u64 {
        until("a leader", || {
            self.nodes
                .iter()
                .find(|(_, node)| {
                    node.groups.group(group).is_some_and(|group| group.leadership().borrow().leading)
                })
                .map(|(number, _)| *number)
        })
        .await
    }

    /// Kills a node: it writes nothing more, and its unsynced writes are lost.
    pub(crate) fn kill(&mut self, number: u64) -> MemoryDisk {
        let node = self.nodes.remove(&number).expect("the node runs");
        self.network.kill(node.id);
        node.disk.crash();
        let disk = node.disk.clone();
        let groups = Arc::clone(&node.groups);
        // Stops the tasks that would end with a real process.
        tokio::spawn(async move { groups.shutdown().await });
        disk
    }

    pub(crate) fn start(&mut self, number: u64, disk: MemoryDisk) {
        let id = NodeId(number);
        let mut node = Node::new(id, disk, self.network.transport(id), self.config.clone());
        node.sync = self.sync;
        self.nodes.insert(number, node);
    }

    /// Waits until all running nodes hold the same entries, at least `count` of them.
    pub(crate) async fn converged(&self, group: GroupId, count: usize) -> Vec<Bytes> {
        until("all nodes to hold the same", || {
            let mut lists = self.nodes.values().map(|node| node.payloads(group));
            let first = lists.next()?;
            (first.len() >= count && lists.all(|list| list == first)).then_some(first)
        })
        .await
    }
}

/// Waits for a condition, and panics on timeout.
pub(crate) async fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    for _ in 0..2000 {
        if let Some(value) = condition() {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("waited in vain for {what}");
}

pub(crate) fn payload(text: impl Into<String>) -> Bytes {
    Bytes::from(text.into())
}

/// Proposes and awaits; returns the log index.
pub(crate) async fn put(group: &Group, text: impl Into<String>) -> Result<u64, levee_raft::ProposeError> {
    group.propose(INLINE, payload(text)).await.map(|(index, _)| index)
}

/// Proposes on the current leader, retrying until the entry is acknowledged.
pub(crate) async fn put_somewhere(cluster: &Cluster, group: GroupId, text: &str) -> u64 {
    for _ in 0..2000 {
        for node in cluster.nodes.values() {
            let Some(group) = node.groups.group(group) else { continue };
            if !group.leadership().borrow().leading {
                continue;
            }
            if let Ok(Ok(index)) = tokio::time::timeout(Duration::from_secs(3), put(&group, text)).await {
                return index;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{text:?} was never acknowledged");
}
