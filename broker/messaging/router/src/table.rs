//! The interest of one account: a trie of local subscriptions and remote interest.
//!
//! Publishers cache their lookups until interest changes. So a lock around the trie is cheaper than a
//! snapshot, which would cost a copy per SUB.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use foldhash::fast::RandomState;
use levee_auth::permissions::PermissionChecker;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::Trie;
use levee_runtime::clock;
use parking_lot::{Mutex, RwLock};

use crate::crossing::rules::AccountRules;
use crate::leaf::Origin;
use crate::outbound::Pressure;
use crate::peer_queue::Link;
use crate::server_traffic::ServerTraffic;
use crate::{Router, Subscriber};

/// The subjects of one account.
pub struct AccountTable {
    /// The account.
    pub name: AccountName,
    interests: RwLock<Interests>,
    /// Its mappings and imports; `None` if it has none and exports nothing that is imported.
    pub(super) rules: ArcSwapOption<AccountRules>,
    pub(crate) server_traffic: Mutex<ServerTraffic>,
}

#[derive(Default)]
struct Interests {
    trie: Trie<Interest>,
    /// The number of removed entries that are still in the trie, by filter; see [`Self::record_removed`].
    tombstones: HashMap<Box<[u8]>, usize, RandomState>,
}

impl Interests {
    /// Records the removal of `count` entries of a filter. For a large filter the trie keeps removed entries
    /// until they are a quarter, which avoids a linear search per removal. They are then moved to `pruned`.
    fn record_removed(&mut self, filter: &[u8], count: usize, pruned: &mut Vec<Interest>) {
        let left = self.tombstones.remove(filter).unwrap_or(0) + count;
        let all = self.trie.get(filter).len();
        if all > PRUNED_AT_ONCE_MAX && left < all / 4 {
            self.tombstones.insert(filter.into(), left);
            return;
        }
        self.trie.remove(filter, |known| {
            let is_off = !known.is_listed();
            if is_off {
                pruned.push(known.clone());
            }
            is_off
        });
    }
}

/// A local subscription or a peer's interest.
#[derive(Clone)]
pub enum Interest {
    /// A client of this node.
    Local(Arc<Subscription>),
    /// Clients of another node, as announced by that node.
    Remote(Arc<RemoteInterest>),
}

impl Interest {
    /// Whether it is on the table.
    fn is_listed(&self) -> bool {
        match self {
            Self::Local(subscription) => subscription.is_listed.load(Ordering::Relaxed),
            Self::Remote(remote) => remote.weight.load(Ordering::Relaxed) > 0,
        }
    }
}

/// A client's subscription.
pub struct Subscription {
    /// The subject filter.
    pub filter: Box<[u8]>,
    /// The queue group; empty for a plain subscription.
    pub queue: Box<[u8]>,
    /// The client's name for it.
    pub sid: Box<[u8]>,
    /// The client that receives its messages.
    pub owner: Arc<Subscriber>,
    /// Where it is registered.
    pub(crate) table: Arc<AccountTable>,
    /// The owner's permissions; `None` if unrestricted.
    pub(crate) guard: Option<Arc<PermissionChecker>>,
    /// For a leaf link: the number of subscribers behind it. Otherwise 0.
    pub(super) weight: AtomicU32,
    /// In [`clock::ticks`].
    pub(crate) created: u64,
    delivered: AtomicU64,
    /// [`OPEN`], or after how many deliveries it ends, or [`CLOSED`].
    gate: AtomicU64,
    /// Whether it is on the table. Changed under the table's lock.
    is_listed: AtomicBool,
}

/// A peer's interest: one per subject and queue group, regardless of the number of its clients.
pub struct RemoteInterest {
    /// The link to the peer.
    pub link: Arc<Link>,
    /// The subject filter.
    pub filter: Box<[u8]>,
    /// The queue group; empty for plain subscriptions.
    pub queue: Box<[u8]>,
    /// How many of its clients are members of the queue group; more than 0 for plain subscriptions, too. 0 when it is off the
    /// table, which is changed under the table's lock.
    pub weight: AtomicU32,
    /// The cluster behind a leaf link of the peer, if the interest is not that of its own clients.
    pub origin: Origin,
}

/// The outcome of offering a message to a subscription.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Admission {
    /// Takes it; the delivery is still to be counted.
    Uncounted,
    /// Takes it; counted.
    Counted,
    /// Takes it as the last one.
    Last,
    /// It ends without it: deliveries that were counted late had reached its limit.
    Overdue,
    /// It ended.
    Refused,
}

const OPEN: u64 = 0;
const CLOSED: u64 = u64::MAX;
/// Up to this many subscribers of a filter, each removal prunes the trie at once.
const PRUNED_AT_ONCE_MAX: usize = 64;

impl AccountTable {
    pub(crate) fn new(name: AccountName) -> Self {
        Self {
            name,
            interests: RwLock::default(),
            rules: ArcSwapOption::empty(),
            server_traffic: Mutex::default(),
        }
    }

    pub(crate) fn insert(&self, interest: Interest) {
        let mut interests = self.interests.write();
        match &interest {
            Interest::Local(subscription) => {
                subscription.is_listed.store(true, Ordering::Relaxed);
                let filter = subscription.filter.clone();
                interests.trie.insert(&filter, interest);
            }
            Interest::Remote(remote) => {
                let filter = remote.filter.clone();
                interests.trie.insert(&filter, interest);
            }
        }
    }

    /// Takes a closed subscription off the table. False if it was not there.
    pub(crate) fn remove_local(&self, gone: &Arc<Subscription>) -> bool {
        let mut removed = Vec::new();
        self.remove_same_filter(std::slice::from_ref(gone), &mut removed);
        !removed.is_empty()
    }

    /// Removes subscriptions that share a filter. Those that were listed are added to `removed`.
    fn remove_same_filter(&self, gone: &[Arc<Subscription>], removed: &mut Vec<Arc<Subscription>>) {
        let Some(first) = gone.first() else { return };
        // Dropped after the lock: there may be thousands, holding the last references to their clients.
        let mut pruned = Vec::new();
        let mut interests = self.interests.write();
        let before = removed.len();
        removed.extend(gone.iter().filter(|one| one.is_listed.swap(false, Ordering::Relaxed)).cloned());
        if removed.len() > before {
            interests.record_removed(&first.filter, removed.len() - before, &mut pruned);
        }
    }

    /// Removes a peer's interest.
    pub(crate) fn remove_remote(&self, gone: &RemoteInterest) {
        let mut pruned = Vec::new();
        let mut interests = self.interests.write();
        if gone.weight.swap(0, Ordering::Relaxed) > 0 {
            interests.record_removed(&gone.filter, 1, &mut pruned);
        }
    }

    /// Closed subscriptions may be among them. Returns how many there were.
    pub fn for_each_match(&self, subject: &[u8], mut visit: impl FnMut(&Interest)) -> usize {
        let mut count = 0;
        self.interests.read().trie.for_each_match(subject, |interest| {
            count += 1;
            if interest.is_listed() {
                visit(interest);
            }
        });
        count
    }

    /// Visits all interest.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&Interest)) {
        self.interests.read().trie.for_each(|_, interest| {
            if interest.is_listed() {
                visit(interest);
            }
        });
    }

    /// The first subscription of this node's clients to `subject` that `is_it` accepts.
    pub(crate) fn find_match(
        &self,
        subject: &[u8],
        mut is_it: impl FnMut(&Subscription) -> bool,
    ) -> Option<Arc<Subscription>> {
        let interests = self.interests.read();
        match interests.trie.find_match(subject, |known| matches!(known, Interest::Local(one) if is_it(one)))
        {
            Some(Interest::Local(one)) => Some(Arc::clone(one)),
            _ => None,
        }
    }

    /// Whether `subject` has a subscriber, here or on a connected peer. Importers and imported services count.
    #[must_use]
    pub fn has_interest(&self, subject: &[u8]) -> bool {
        let has = |table: &Self, subject: &[u8]| table.has_any(subject, |_, _| true);
        has(self, subject) || self.any_crossing(subject, &has) || self.imports_service(subject)
    }

    /// Whether this queue group has a member, here or on a connected peer, that would get a message on `subject`.
    #[must_use]
    pub(crate) fn has_queue_interest(&self, subject: &[u8], group: &[u8]) -> bool {
        let has = |table: &Self, subject: &[u8]| table.has_any(subject, |_, queue| queue == group);
        has(self, subject) || self.any_crossing(subject, &has)
    }

    /// Whether `subject` has a subscriber without wildcards, here or on a connected peer.
    #[must_use]
    pub(crate) fn has_literal_interest(&self, subject: &[u8]) -> bool {
        let has = |table: &Self, subject: &[u8]| table.has_any(subject, |filter, _| filter == subject);
        has(self, subject) || self.any_crossing(subject, &has)
    }

    /// Whether a subscription names exactly this subject, so that a push consumer may deliver to it. If `group` is
    /// not empty, only its members count.
    pub fn has_push_interest(&self, subject: &[u8], group: &[u8]) -> bool {
        let has = |table: &Self, subject: &[u8]| {
            table.has_any(subject, |filter, queue| filter == subject && (group.is_empty() || queue == group))
        };
        has(self, subject) || self.any_crossing(subject, &has) || self.names_service(subject, &has)
    }

    /// Whether the subscribers of `subject`, also in other accounts, can take more without being disconnected.
    pub fn has_capacity(&self, subject: &[u8]) -> bool {
        !self.is_congested(subject) && !self.any_crossing(subject, &Self::is_congested)
    }

    /// Whether the subject has subscribers and none has capacity. Subscriptions that start with a wildcard, which
    /// monitor a whole account, are ignored.
    fn is_congested(&self, subject: &[u8]) -> bool {
        let (mut some_have, mut some_lack) = (false, false);
        self.for_each_match(subject, |interest| {
            let (filter, is_there, has_room) = match interest {
                Interest::Local(one) => {
                    let pressure = one.owner.outbound.pressure();
                    (&one.filter, one.is_open() && pressure != Pressure::Gone, pressure != Pressure::Hard)
                }
                Interest::Remote(one) => (&one.filter, one.link.is_connected(), one.link.has_capacity()),
            };
            if is_there && !matches!(filter.first(), Some(b'>' | b'*')) {
                some_have |= has_room;
                some_lack |= !has_room;
            }
        });
        some_lack && !some_have
    }

    /// Whether `subject` has a live subscriber whose filter and queue group `is_meant` accepts.
    pub(crate) fn has_any(&self, subject: &[u8], is_meant: impl Fn(&[u8], &[u8]) -> bool) -> bool {
        let interests = self.interests.read();
        let found = interests.trie.find_match(subject, |interest| match interest {
            Interest::Local(one) => is_meant(&one.filter, &one.queue) && one.is_open(),
            Interest::Remote(one) => {
                is_meant(&one.filter, &one.queue) && interest.is_listed() && one.link.is_connected()
            }
        });
        found.is_some()
    }

    /// The subscriber whose inbox a reply subject is: the one with the longest filter, and a local one among equals. A filter that
    /// ends with `>` is taken for that of an observer.
    #[must_use]
    pub fn inbox_subscriber(&self, reply: &[u8]) -> Option<Interest> {
        let (mut best, mut best_rank) = (None, (0, false));
        self.interests.read().trie.for_each_match(reply, |interest| {
            let (filter, is_open) = match interest {
                Interest::Local(one) => (&one.filter, one.is_open()),
                Interest::Remote(one) => (&one.filter, interest.is_listed() && one.link.is_connected()),
            };
            let rank = (filter.len(), matches!(interest, Interest::Local(_)));
            if is_open && !filter.ends_with(b">") && rank > best_rank {
                (best, best_rank) = (Some(interest.clone()), rank);
            }
        });
        best
    }

    /// How many subscriptions and interests of peers there are.
    #[must_use]
    pub fn len(&self) -> usize {
        let interests = self.interests.read();
        interests.trie.len() - interests.tombstones.values().sum::<usize>()
    }

    /// Whether there is no interest at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Removes subscriptions, in any order, grouped by filter. The table is unlocked between filters, and
/// publishers refresh their routes once.
pub fn unsubscribe_all(router: &Router, mut gone: Vec<Arc<Subscription>>) {
    for subscription in &gone {
        subscription.close();
    }
    let hasher = RandomState::default();
    gone.sort_by_cached_key(|one| hasher.hash_one((Arc::as_ptr(&one.table), &one.filter)));
    let mut removed = Vec::with_capacity(gone.len());
    for alike in gone.chunk_by(have_same_filter) {
        alike[0].table.remove_same_filter(alike, &mut removed);
    }
    if removed.is_empty() {
        return;
    }
    router.changes().add(removed.chunk_by(have_same_filter).map(|alike| &*alike[0].filter));
    for alike in removed.chunk_by(have_same_filter) {
        let (account, filter) = (&alike[0].table.name, &alike[0].filter);
        router.watchers().notify(account, filter);
        for subscription in alike {
            router.withdraw(subscription);
        }
    }
}

fn have_same_filter(one: &Arc<Subscription>, other: &Arc<Subscription>) -> bool {
    Arc::ptr_eq(&one.table, &other.table) && one.filter == other.filter
}

impl Subscription {
    /// A subscription that nothing was delivered to yet.
    #[must_use]
    pub fn new(
        table: &Arc<AccountTable>,
        filter: &[u8],
        queue: &[u8],
        sid: &[u8],
        owner: Arc<Subscriber>,
        guard: Option<Arc<PermissionChecker>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            filter: filter.into(),
            queue: queue.into(),
            sid: sid.into(),
            owner,
            table: Arc::clone(table),
            guard,
            weight: AtomicU32::new(0),
            created: clock::ticks(),
            delivered: AtomicU64::new(0),
            gate: AtomicU64::new(OPEN),
            is_listed: AtomicBool::new(false),
        })
    }

    /// Messages delivered so far.
    #[must_use]
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    /// For a leaf link: the number of subscribers behind it.
    pub(super) fn weight(&self) -> u32 {
        self.weight.load(Ordering::Relaxed)
    }

    /// After how many deliveries it ends; 0 is never.
    #[must_use]
    pub fn max(&self) -> u64 {
        match self.gate.load(Ordering::Relaxed) {
            CLOSED => 0,
            max => max,
        }
    }

    /// Whether it still takes messages.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.gate.load(Ordering::Relaxed) != CLOSED
    }

    /// Whether it takes no message any more: it had its last one, or was closed.
    pub fn has_ended(&self) -> bool {
        match self.gate.load(Ordering::SeqCst) {
            OPEN => false,
            CLOSED => true,
            max => self.delivered() >= max,
        }
    }

    /// Sets the number of deliveries after which it ends. False if it had that many already.
    pub fn limit(&self, max: u64) -> bool {
        self.gate.store(max, Ordering::SeqCst);
        self.delivered() < max
    }

    /// Lets nothing more through. True the first time.
    pub(crate) fn close(&self) -> bool {
        self.gate.swap(CLOSED, Ordering::SeqCst) != CLOSED
    }

    /// Offers one message. Without a limit the caller counts deliveries in bulk. With one, each is counted at
    /// once, so that the limit is exact across publishers.
    #[inline]
    pub fn admit(&self) -> Admission {
        match self.gate.load(Ordering::Relaxed) {
            OPEN => Admission::Uncounted,
            CLOSED => Admission::Refused,
            max => match self.delivered.fetch_add(1, Ordering::SeqCst) + 1 {
                count if count < max => Admission::Counted,
                count if count == max => Admission::Last,
                _ if self.close() => Admission::Overdue,
                _ => Admission::Refused,
            },
        }
    }

    pub(crate) fn count(&self, deliveries: u32) {
        self.delivered.fetch_add(u64::from(deliveries), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;

    use super::*;

    /// So many subscriptions to `a`, whose sids count from 1.
    fn subscribed(router: &Router, table: &Arc<AccountTable>, count: usize) -> Vec<Arc<Subscription>> {
        let session = Subscriber::for_test(1, 1 << 20);
        let subscribe = |sid: usize| {
            let sid = sid.to_string();
            let one = Subscription::new(table, b"a", b"", sid.as_bytes(), Arc::clone(&session), None);
            router.subscribe(&one);
            one
        };
        (1..=count).map(subscribe).collect()
    }

    #[test]
    fn of_many_to_one_subject_those_that_left_count_no_more_and_are_pruned_together() {
        let router = Router::new();
        let table = router.account(&AccountName::global());
        let all = subscribed(&router, &table, 2 * PRUNED_AT_ONCE_MAX);
        let in_trie = || table.interests.read().trie.len();

        router.unsubscribe(&all[0]);
        router.unsubscribe(&all[0]);
        assert_eq!((table.len(), in_trie()), (all.len() - 1, all.len()));

        all[1..].iter().for_each(|one| router.unsubscribe(one));
        assert_eq!((table.len(), in_trie()), (0, 0));
    }

    #[test]
    fn removing_remote_interest_does_not_scan_a_large_filter_each_time() {
        let router = Router::new();
        let table = router.account(&AccountName::global());
        let all = subscribed(&router, &table, 2 * PRUNED_AT_ONCE_MAX);
        let link = Link::new(NodeId(2));

        let come_and_go = |_: usize| {
            let remote = Arc::new(RemoteInterest {
                link: Arc::clone(&link),
                filter: b"a".as_slice().into(),
                queue: Box::default(),
                weight: AtomicU32::new(1),
                origin: Origin::NONE,
            });
            router.add_remote(&table, &remote);
            assert_eq!(table.len(), all.len() + 1);
            router.remove_remote(&table, &remote);
            assert_eq!(table.len(), all.len());
            table.for_each_match(b"a", |interest| assert!(matches!(interest, Interest::Local(_))));
            table.interests.read().trie.len() - all.len()
        };
        let left: Vec<usize> = (0..all.len()).map(come_and_go).collect();

        assert_eq!(left[..3], [1, 2, 3]);
        assert!(left.contains(&0), "they are swept together");
    }

    #[test]
    fn the_search_for_one_subscription_ends_with_it() {
        let router = Router::new();
        let table = router.account(&AccountName::global());
        subscribed(&router, &table, 3);

        let mut looked_at = 0;
        let found = table.find_match(b"a", |subscription| {
            looked_at += 1;
            *subscription.sid != *b"1"
        });

        assert_eq!(found.map(|found| found.sid.to_vec()), Some(b"2".to_vec()));
        assert_eq!(looked_at, 2);
        assert!(table.find_match(b"*", |_| true).is_none(), "a subject is taken literally");
    }
}
