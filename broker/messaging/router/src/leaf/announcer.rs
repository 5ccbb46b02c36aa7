//! The interest that this node announces on leaf links and cluster gateways.
//!
//! For each account that has a link, it keeps the weight of every subject and queue group by source. A link is sent the
//! sum of the sources that it may see: all of it when it attaches, then each change. Other accounts cost nothing.

mod importers;
mod link;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

use self::link::AnnouncedLink;
use super::{LOOP_PREFIX, LeafEnd, Origin, Role};
use crate::interest::{key, parts};
use crate::super_cluster::{EVERY_CLUSTER_QUEUE, SERVICE_QUEUE, is_service_queue};
use crate::table::RemoteInterest;
use crate::{Subscriber, Subscription};

/// Announces interest on the links of all accounts.
#[derive(Default)]
pub struct Announcer {
    /// Whether `accounts` is not empty, so that a node without links takes no lock.
    has_links: AtomicBool,
    accounts: Mutex<Accounts>,
}

/// A subject that a service handles without a subscription.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Served {
    /// The subjects of interest.
    pub filter: String,
    /// Whether a hub should send its messages to this node, if the cluster has several links to it. Their order is kept
    /// while only one node says so.
    pub is_preferred_here: bool,
    /// Whether other clusters of a super-cluster learn of it.
    pub reach: Reach,
}

/// Where the messages for a service may come from.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Reach {
    /// Leaf links only.
    Leaves,
    /// Also other clusters, if no nearer cluster has such a service.
    OneCluster,
    /// Also other clusters, whichever others have such a service.
    EveryCluster,
}

/// A set of served subjects that changes together: a service's name, and a number of its choice.
pub(crate) type ServedId = (&'static str, u64);

/// Where interest comes from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Source {
    /// This node's clients.
    Clients,
    /// A peer's clients, or one of the clusters behind its links. The id is the address of its entry in the table, so
    /// that the end of a peer's old connection does not withdraw the interest of its new one.
    Peer { id: usize, origin: Origin },
    /// A link of this node.
    Leaf { cid: u64, origin: Origin, role: Role },
    /// Another cluster. The id is the address of its subscription.
    Cluster { id: usize },
    /// Services of the cluster.
    Served,
    /// Those of them that prefer this node.
    ServedHere,
    /// Those of them that other clusters reach, in the queue group for that.
    ServedToClusters,
    /// Subscribers of accounts that import the subject: on this node, on peers, or at this node's hub.
    Importer { is_of_peer: bool, is_of_hub: bool },
}

impl Source {
    pub(crate) fn peer(remote: &Arc<RemoteInterest>) -> Self {
        Self::Peer { id: Arc::as_ptr(remote).addr(), origin: remote.origin }
    }

    /// The source of another cluster's subscription, and its queue group on leaf links. A leaf need not name services.
    pub(crate) fn cluster(subscription: &Subscription) -> (Self, &[u8]) {
        let queue = if is_service_queue(&subscription.queue) { &[] } else { &*subscription.queue };
        (Self::Cluster { id: std::ptr::from_ref(subscription).addr() }, queue)
    }

    fn is_announced_on(self, link: &LeafEnd, filter: &[u8], queue: &[u8]) -> bool {
        if link.role == Role::Gateway {
            return self.is_announced_to_clusters(queue);
        }
        // A loop can only be detected if its subject passes links in any role.
        let passes_any_role = link.role == Role::Hub || filter.starts_with(LOOP_PREFIX);
        match self {
            Self::Clients => true,
            Self::Importer { is_of_peer, .. } => !is_of_peer || link.role == Role::Hub,
            Self::Peer { origin: Origin::NONE, .. } | Self::Cluster { .. } => link.role == Role::Hub,
            Self::Peer { origin, .. } => passes_any_role && origin != link.origin && !link.is_isolated,
            Self::Leaf { origin, role, .. } => {
                (passes_any_role || role == Role::Hub) && origin != link.origin && !link.is_isolated
            }
            Self::Served => link.service_queue.is_none(),
            // It is announced apart from the others, in the link's service queue.
            Self::ServedHere => false,
            Self::ServedToClusters => false,
        }
    }

    fn is_announced_to_clusters(self, queue: &[u8]) -> bool {
        match self {
            Self::ServedToClusters => true,
            // A subscriber in a queue group of services would attract the publishes of other clusters' streams.
            _ if is_service_queue(queue) => false,
            Self::Clients | Self::Peer { .. } => true,
            Self::Leaf { role, .. } => role == Role::Hub,
            Self::Importer { is_of_hub, .. } => !is_of_hub,
            Self::Cluster { .. } | Self::Served | Self::ServedHere => false,
        }
    }
}

type Weights = Vec<(Source, u32)>;
type Accounts = HashMap<AccountName, AccountInterest, RandomState>;

#[derive(Default)]
struct AccountInterest {
    links: Vec<AnnouncedLink>,
    entries: HashMap<Box<[u8]>, Weights, RandomState>,
    served: HashMap<ServedId, Vec<Served>, RandomState>,
    /// Whether it is tracked for the links of its exporters, and so stays without links of its own.
    is_importer: bool,
    /// Its stream imports from tracked accounts, to which its interest is passed on.
    imports: Arc<[importers::Import]>,
}

impl Announcer {
    /// Replaces a set of served subjects, if the account has a link. `subjects` runs under the announcer's lock, so of
    /// two concurrent calls the later one sees the newer state. It must not subscribe.
    pub fn serve(&self, account: &AccountName, id: ServedId, subjects: impl FnOnce() -> Vec<Served>) {
        self.with(|accounts| {
            let Some(interest) = accounts.get_mut(account) else { return };
            let (subjects, imports) = (subjects(), Arc::clone(&interest.imports));
            let before = interest.serve(id, subjects.clone());
            importers::pass_served(accounts, account, &imports, &subjects, 1);
            importers::pass_served(accounts, account, &imports, &before, -1);
        });
    }

    /// The accounts whose interest is announced, on their own links or their exporters'.
    pub fn tracked_accounts(&self) -> Vec<AccountName> {
        self.accounts.lock().keys().cloned().collect()
    }

    /// The accounts that have a link on this node.
    pub(crate) fn linked_accounts(&self) -> Vec<AccountName> {
        let accounts = self.accounts.lock();
        accounts.iter().filter(|(_, known)| !known.links.is_empty()).map(|(name, _)| name.clone()).collect()
    }

    /// Whether the publisher with this number is one of the account's links.
    pub fn is_link(&self, account: &AccountName, cid: u64) -> bool {
        let accounts = self.accounts.lock();
        accounts.get(account).is_some_and(|known| known.links.iter().any(|link| link.cid() == cid))
    }

    /// Sets the weight of one source; 0 removes it.
    pub(crate) fn set(
        &self,
        account: &AccountName,
        filter: &[u8],
        queue: &[u8],
        source: Source,
        weight: u32,
    ) {
        self.with(|accounts| {
            let Some(interest) = accounts.get_mut(account) else { return };
            let (before, imports) =
                (interest.set(filter, queue, source, |_| weight), Arc::clone(&interest.imports));
            importers::pass_weight(accounts, &imports, (filter, queue), source, (before, weight));
        });
    }

    /// Sends an account's interest to a link, and later its changes. For the account's first link, `existing` reports
    /// the current interest by key, and the result is true.
    pub(crate) fn attach(
        &self,
        account: &AccountName,
        link: &Arc<Subscriber>,
        existing: impl FnOnce(&mut dyn FnMut(Box<[u8]>, Source, u32)),
    ) -> bool {
        let Some(link) = AnnouncedLink::new(account, link) else { return false };
        let mut accounts = self.accounts.lock();
        // Set before the interest is read: a change that is not read then finds the flag, and waits for the lock.
        self.has_links.store(true, Ordering::SeqCst);
        let is_first = !accounts.contains_key(account);
        let interest = accounts.entry(account.clone()).or_default();
        if is_first {
            existing(&mut |key, source, weight| {
                interest.entries.entry(key).or_default().push((source, weight))
            });
        }
        link.send_all(interest.entries.iter().map(|(key, weights)| (parts(key), weights)));
        interest.links.push(link);
        is_first
    }

    pub(super) fn detach(&self, account: &AccountName, cid: u64) {
        let mut accounts = self.accounts.lock();
        let Some(interest) = accounts.get_mut(account) else { return };
        interest.links.retain(|link| link.cid() != cid);
        if interest.links.is_empty() {
            self.drop_unlinked(&mut accounts);
        }
    }

    /// Detaches a cluster gateway from all accounts.
    pub(crate) fn detach_everywhere(&self, cid: u64) {
        let mut accounts = self.accounts.lock();
        accounts.values_mut().for_each(|interest| interest.links.retain(|link| link.cid() != cid));
        self.drop_unlinked(&mut accounts);
    }

    /// Stops tracking the accounts whose interest no link needs.
    fn drop_unlinked(&self, accounts: &mut Accounts) {
        if accounts.values().all(|known| known.links.is_empty()) {
            accounts.clear();
            return self.has_links.store(false, Ordering::SeqCst);
        }
        let is_unneeded = |known: &AccountInterest| {
            known.links.is_empty() && !known.is_importer && known.imports.is_empty()
        };
        let gone: BTreeSet<_> =
            accounts.extract_if(|_, known| is_unneeded(known)).map(|(name, _)| name).collect();
        for other in accounts.values_mut().filter(|other| !other.imports.is_empty()) {
            other.imports =
                other.imports.iter().filter(|(exporter, _)| !gone.contains(exporter)).cloned().collect();
        }
    }

    fn with(&self, change: impl FnOnce(&mut Accounts)) {
        if self.has_links.load(Ordering::SeqCst) {
            change(&mut self.accounts.lock());
        }
    }
}

impl AccountInterest {
    /// Returns the former set.
    fn serve(&mut self, id: ServedId, subjects: Vec<Served>) -> Vec<Served> {
        let before = self.served.remove(&id).unwrap_or_default();
        if before != subjects {
            // Additions come first, so that a subject in both sets is never withdrawn.
            for (subjects, change) in [(&subjects, 1), (&before, -1)] {
                for Served { filter, is_preferred_here, reach } in subjects {
                    let queue = match reach {
                        Reach::Leaves => None,
                        Reach::OneCluster => Some(SERVICE_QUEUE),
                        Reach::EveryCluster => Some(EVERY_CLUSTER_QUEUE),
                    };
                    self.count_served(filter.as_bytes(), *is_preferred_here, queue, change);
                }
            }
        }
        if !subjects.is_empty() {
            self.served.insert(id, subjects);
        }
        before
    }

    /// `queue` is the queue group in which other clusters reach the service.
    fn count_served(&mut self, filter: &[u8], is_preferred_here: bool, queue: Option<&[u8]>, change: i32) {
        let counted = |count: u32| count.saturating_add_signed(change);
        self.set(filter, b"", Source::Served, counted);
        if is_preferred_here {
            self.set(filter, b"", Source::ServedHere, counted);
        }
        if let Some(queue) = queue {
            self.set(filter, queue, Source::ServedToClusters, counted);
        }
    }

    /// Changes the weight of one source, and notifies the links for which the sum changes. Returns the former weight.
    fn set(&mut self, filter: &[u8], queue: &[u8], source: Source, change: impl FnOnce(u32) -> u32) -> u32 {
        let key = key(filter, queue);
        let mut others = self.entries.remove(&key).unwrap_or_default();
        let known = others.iter().position(|(known, _)| *known == source);
        let before = known.map_or(0, |at| others.swap_remove(at).1);
        let weight = change(before);
        for link in &self.links {
            link.send_change((filter, queue), source, before, weight, &others);
        }
        if weight > 0 {
            others.push((source, weight));
        }
        if !others.is_empty() {
            self.entries.insert(key, others);
        }
        before
    }
}
