//! The interest that this node announces on leaf links.
//!
//! For each account that has a link, it keeps the weight of every subject and queue group by source. A link is sent the
//! sum of the sources that it may see: all of it when it attaches, then each change. Other accounts cost nothing.

mod importers;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

use super::{LOOP_PREFIX, LeafEnd, Origin, Role, encode};
use crate::Subscriber;
use crate::interest::{key, parts};
use crate::outbound::{Delivery, TrafficCount};
use crate::table::RemoteInterest;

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
    /// Services of the cluster.
    Served,
    /// Those of them that prefer this node.
    ServedHere,
    /// Subscribers of accounts that import the subject, on this node or on peers.
    Importer { is_of_peer: bool },
}

impl Source {
    pub(crate) fn peer(remote: &Arc<RemoteInterest>) -> Self {
        Self::Peer { id: Arc::as_ptr(remote).addr(), origin: remote.origin }
    }

    fn is_announced_on(self, link: &LeafEnd, filter: &[u8]) -> bool {
        // A loop can only be detected if its subject passes links in any role.
        let passes_any_role = link.role == Role::Hub || filter.starts_with(LOOP_PREFIX);
        match self {
            Self::Clients => true,
            Self::Importer { is_of_peer } => !is_of_peer || link.role == Role::Hub,
            Self::Peer { origin: Origin::NONE, .. } => link.role == Role::Hub,
            Self::Peer { origin, .. } => passes_any_role && origin != link.origin && !link.is_isolated,
            Self::Leaf { origin, role, .. } => {
                (passes_any_role || role == Role::Hub) && origin != link.origin && !link.is_isolated
            }
            Self::Served => link.service_queue.is_none(),
            // It is announced apart from the others, in the link's service queue.
            Self::ServedHere => false,
        }
    }
}

type Weights = Vec<(Source, u32)>;
type Accounts = HashMap<AccountName, AccountInterest, RandomState>;

#[derive(Default)]
struct AccountInterest {
    links: Vec<(Arc<Subscriber>, Arc<LeafEnd>)>,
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
            importers::pass_served(accounts, &imports, &subjects, 1);
            importers::pass_served(accounts, &imports, &before, -1);
        });
    }

    /// The accounts that have a link on this node.
    pub(crate) fn linked_accounts(&self) -> Vec<AccountName> {
        let accounts = self.accounts.lock();
        accounts.iter().filter(|(_, known)| !known.links.is_empty()).map(|(name, _)| name.clone()).collect()
    }

    /// Whether the publisher with this number is one of the account's links.
    pub fn is_link(&self, account: &AccountName, cid: u64) -> bool {
        let accounts = self.accounts.lock();
        accounts.get(account).is_some_and(|known| known.links.iter().any(|(link, _)| link.cid == cid))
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
        let Some(end) = &link.leaf else { return false };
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
        interest.links.push((Arc::clone(link), Arc::clone(end)));
        let mut lines = Vec::new();
        for (key, weights) in &interest.entries {
            let (filter, queue) = parts(key);
            if !end.rules.announces(filter) {
                continue;
            }
            let weight = visible_weight(weights, end, filter, queue);
            if weight > 0 {
                encode::interest(&mut lines, filter, queue, weight);
            }
            if let Some(queue) = &end.service_queue
                && weights.iter().any(|(source, _)| *source == Source::ServedHere)
            {
                encode::interest(&mut lines, filter, queue, 1);
            }
        }
        // There may be any number of subscriptions, and a link that can't take them would reconnect forever.
        link.outbound.allow_large_message(lines.len());
        send(link, &mut lines);
        is_first
    }

    pub(super) fn detach(&self, account: &AccountName, cid: u64) {
        let mut accounts = self.accounts.lock();
        let Some(interest) = accounts.get_mut(account) else { return };
        interest.links.retain(|(link, _)| link.cid != cid);
        if interest.links.is_empty() && !interest.is_importer && interest.imports.is_empty() {
            accounts.remove(account);
            for other in accounts.values_mut().filter(|other| !other.imports.is_empty()) {
                other.imports =
                    other.imports.iter().filter(|(exporter, _)| exporter != account).cloned().collect();
            }
        }
        if accounts.values().all(|known| known.links.is_empty()) {
            accounts.clear();
            self.has_links.store(false, Ordering::SeqCst);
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
                for Served { filter, is_preferred_here } in subjects {
                    self.count_served(filter.as_bytes(), *is_preferred_here, change);
                }
            }
        }
        if !subjects.is_empty() {
            self.served.insert(id, subjects);
        }
        before
    }

    fn count_served(&mut self, filter: &[u8], is_preferred_here: bool, change: i32) {
        let counted = |count: u32| count.saturating_add_signed(change);
        self.set(filter, b"", Source::Served, counted);
        if is_preferred_here {
            self.set(filter, b"", Source::ServedHere, counted);
        }
    }

    /// Changes the weight of one source, and notifies the links for which the sum changes. Returns the former weight.
    fn set(&mut self, filter: &[u8], queue: &[u8], source: Source, change: impl FnOnce(u32) -> u32) -> u32 {
        let key = key(filter, queue);
        let mut others = self.entries.remove(&key).unwrap_or_default();
        let known = others.iter().position(|(known, _)| *known == source);
        let before = known.map_or(0, |at| others.swap_remove(at).1);
        let weight = change(before);
        // For plain interest only its existence is announced.
        let is_news = if queue.is_empty() { (before == 0) != (weight == 0) } else { before != weight };
        let mut line = Vec::new();
        for (link, end) in self.links.iter().filter(|(_, end)| is_news && end.rules.announces(filter)) {
            if let (Source::ServedHere, Some(queue)) = (source, &end.service_queue) {
                encode::interest(&mut line, filter, queue, weight.min(1).into());
            } else if source.is_announced_on(end, filter) {
                let rest = visible_weight(&others, end, filter, queue);
                if rest == 0 || !queue.is_empty() {
                    encode::interest(&mut line, filter, queue, rest + u64::from(weight));
                }
            }
            send(link, &mut line);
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

/// The sum of the weights that a link may see. For plain interest, the first of them.
fn visible_weight(weights: &Weights, link: &LeafEnd, filter: &[u8], queue: &[u8]) -> u64 {
    let visible = weights.iter().filter(|(source, _)| source.is_announced_on(link, filter));
    visible.take(if queue.is_empty() { 1 } else { usize::MAX }).map(|(_, weight)| u64::from(*weight)).sum()
}

/// Queues lines and empties the buffer. The link's task writes them, because locks are held here.
fn send(link: &Subscriber, lines: &mut Vec<u8>) {
    if !lines.is_empty() {
        link.outbound.push(lines, TrafficCount::default(), Delivery::Task);
    }
}
