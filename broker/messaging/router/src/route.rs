//! Hot path: a publisher's route cache. A message on a cached subject costs one comparison or one hash
//! lookup, no lock, no allocation.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use foldhash::fast::RandomState;
use levee_auth::permissions::{PermissionChecker, Verdict};
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{has_wildcard, matches};
use levee_runtime::rng::Rng;

use crate::crossing::{Crossing, Entry, RouteBuilder};
use crate::encoding::Encoding;
use crate::leaf::Origin;
use crate::leaf::route::LeafTarget;
use crate::misdirected::Misdirection;
use crate::queue_group::{QueueGroup, RemoteMembers};
use crate::stage::{Stage, Staged};
use crate::table::{AccountTable, Interest, Subscription};
use crate::{Router, repeat};

/// All destinations of one subject.
#[derive(Default)]
pub struct Route {
    /// Local subscriptions outside queue groups.
    pub plain: Vec<Target>,
    /// Queue groups.
    pub queues: Vec<QueueGroup>,
    /// Peers with subscriptions outside queue groups.
    pub links: Vec<LinkTarget>,
    /// Leaf links and other clusters.
    pub leaves: Vec<LeafTarget>,
    pub(crate) sinks: Vec<u32>,
    /// Whether a request on the subject can get a response.
    pub responders: bool,
    /// The routes that continue it under other subjects or in other accounts.
    pub(crate) crossings: Vec<Crossing>,
    /// Whether the subject is mapped. Its crossings are then alternatives, and it has no other destinations.
    pub(crate) is_mapped: bool,
    /// Whether it continues an import of any stream's advisories, which has thus passed the original of a repeat.
    pub(crate) imports_any_stream: bool,
    /// Whether the publisher may publish on the subject.
    pub(crate) verdict: Verdict,
    /// Whether a restricted user's request on it can set a dead-letter subject in its own account.
    pub(crate) checks_dead_letters: bool,
    /// Whether a peer has plain subscribers behind a link.
    pub(crate) has_link_of_peer: bool,
    /// Whether it is on the stage's list of routes with deliveries to count.
    pub(crate) is_uncounted: bool,
    /// Set if it is meant for a fenced stream or a standby.
    pub(crate) misdirection: Option<Box<Misdirection>>,
    /// See [`Services::confirms`](crate::Services::confirms). It is looked up when a publisher first asks.
    pub(crate) confirms: Option<Option<usize>>,
}

/// A local subscription, and where its messages are staged.
pub struct Target {
    /// The subscription.
    pub subscription: Arc<Subscription>,
    pub(crate) slot: u32,
    pub(crate) headers: bool,
    pub(crate) encoding: Encoding,
    pub(crate) uncounted: u32,
    /// `HMSG <subject> <sid> `; a message without headers skips the first byte. Empty in uncached routes and
    /// for other encodings.
    pub(crate) prefix: Box<[u8]>,
    /// Set for the few subscribers whose permissions need a check on each delivery.
    pub(crate) guard: Option<Arc<PermissionChecker>>,
}

impl Target {
    /// Whether permissions deny a message that is routed by a subject other than its own. Its own subject was
    /// checked when the route was built. Also true of a [repeat] whose original the subscription has got.
    #[inline]
    pub(crate) fn skips(&self, staged: &Staged<'_>) -> bool {
        self.guard.as_ref().is_some_and(|guard| {
            let subject = staged.message.subject;
            subject != staged.to && guard.denies_delivery(subject, &self.subscription.queue)
        }) || (repeat::is_repeat(staged) && repeat::takes_any_stream(&self.subscription.filter, staged.to))
    }
}

/// A peer with plain subscriptions.
pub struct LinkTarget {
    /// The peer's slot in the stage.
    pub slot: u32,
}

/// The publisher's options that affect a route.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RouteScope {
    /// The publisher's own connection, if it does not want its messages back.
    pub without: Option<u64>,
    /// The message came from a peer: it has made its one hop, and the peer has resolved its sinks.
    pub local_only: bool,
    /// The message came from this node's hub, which sends peers their own copies.
    pub from_hub: bool,
    /// The message came from another cluster, which has applied its mappings and service imports.
    pub from_cluster: bool,
    /// The message has passed a stream import. Other clusters apply that themselves.
    pub is_imported: bool,
    /// The cluster behind the leaf link that the message came from.
    pub origin: Origin,
}

impl Route {
    /// Local subscriptions on it.
    fn len(&self) -> usize {
        self.plain.len()
            + self.leaves.len()
            + self.queues.iter().map(|group| group.members.len()).sum::<usize>()
    }

    /// Like [`Self::len`], with the crossings.
    fn total_len(&self) -> usize {
        self.len() + self.crossings.iter().map(|crossing| 1 + crossing.route.total_len()).sum::<usize>()
    }

    /// Whether it has no destination in its own account.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0 && self.queues.is_empty() && self.links.is_empty() && self.sinks.is_empty()
    }

    /// Whether it, or a route that continues it, has a property.
    pub(super) fn has_any(&self, property: &dyn Fn(&Self) -> bool) -> bool {
        property(self) || self.crossings.iter().any(|next| next.route.has_any(property))
    }

    /// Whether a message on it can go to a peer, a leaf link or another cluster.
    pub(super) fn reaches_other_servers(&self) -> bool {
        !self.links.is_empty()
            || self.queues.iter().any(|group| !group.remote.is_empty())
            || self.reaches_link()
    }

    /// Whether a message on it can leave the cluster, from this server or from a peer.
    pub(super) fn reaches_link(&self) -> bool {
        !self.leaves.is_empty()
            || self.has_link_of_peer
            || self.queues.iter().any(|group| !group.behind_leaves.is_empty())
    }

    pub(super) fn clear(&mut self) {
        self.crossings.clear();
        self.is_mapped = false;
        self.checks_dead_letters = false;
        self.has_link_of_peer = false;
        self.plain.clear();
        self.queues.clear();
        self.links.clear();
        self.leaves.clear();
        self.sinks.clear();
        self.responders = false;
        self.misdirection = None;
        self.confirms = None;
        self.is_uncounted = false;
    }

    /// Looks up the destinations of `subject`, unless publishing is denied. Returns the number of entries
    /// examined.
    pub(super) fn fill(
        &mut self,
        router: &Router,
        table: &AccountTable,
        subject: &[u8],
        view: RouteScope,
        keep: Cacheable,
        stage: &mut Stage,
    ) -> usize {
        self.clear();
        if self.verdict == Verdict::Denied {
            return 0;
        }
        let looked_at = table.for_each_match(subject, |interest| match interest {
            Interest::Local(link) if link.owner.cluster().is_some() => {
                self.add_cluster(link, subject, view, stage)
            }
            Interest::Local(link) if link.owner.leaf.is_some() => self.add_leaf(link, subject, view, stage),
            Interest::Local(subscription) => {
                let cid = subscription.owner.cid;
                if view.without == Some(cid) || !subscription.is_open() {
                    return;
                }
                let is_rejudged = subscription.owner.permissions_changed.load(Ordering::Relaxed);
                let rejudged = if is_rejudged { subscription.owner.guard() } else { None };
                let guard = if is_rejudged { rejudged.as_ref() } else { subscription.guard.as_ref() };
                if guard.is_some_and(|guard| guard.denies_delivery(subject, &subscription.queue)) {
                    return;
                }
                let encoding = subscription.owner.encoding;
                let target = Target {
                    guard: guard.filter(|guard| guard.checks_each_delivery()).cloned(),
                    slot: stage.slot(&subscription.owner),
                    headers: subscription.owner.headers.load(Ordering::Relaxed),
                    encoding,
                    uncounted: 0,
                    prefix: match keep {
                        Cacheable::Yes => encoding.prefix(subject, &subscription.sid),
                        Cacheable::No => Box::default(),
                    },
                    subscription: Arc::clone(subscription),
                };
                if subscription.queue.is_empty() {
                    self.plain.push(target);
                } else {
                    self.group(&subscription.queue).members.push(target);
                }
            }
            Interest::Remote(_) if view.local_only || view.from_hub => {}
            Interest::Remote(remote) => {
                if !remote.link.is_connected() || remote.origin.is_same_leaf(view.origin) {
                    return;
                }
                let slot = stage.link_slot(&remote.link);
                if remote.queue.is_empty() {
                    self.has_link_of_peer |= remote.origin != Origin::NONE;
                    if self.links.iter().all(|known| known.slot != slot) {
                        self.links.push(LinkTarget { slot });
                    }
                    return;
                }
                if remote.origin != Origin::NONE {
                    return self.add_leaf_of_peer(remote, slot);
                }
                let weight = remote.weight.load(Ordering::Relaxed);
                let group = self.group(&remote.queue);
                match group.remote.iter_mut().find(|known| known.slot == slot) {
                    Some(known) => known.weight += weight,
                    None => group.remote.push(RemoteMembers { slot, weight }),
                }
            }
        });
        if !view.local_only {
            let resolved = router.services().resolve(&table.name, subject);
            self.responders = resolved.responders;
            self.sinks.extend(resolved.sinks.into_iter().map(|sink| stage.sink_slot(&table.name, sink)));
            // Another cluster or a leaf node may have the origin.
            if self.leaves.is_empty() {
                self.misdirection =
                    router.services().passive_capturing(&table.name, subject).map(Misdirection::new);
            }
        }
        looked_at
    }

    /// Keeps one random member of each queue group.
    fn choose(&mut self, rng: &mut Rng) {
        for crossing in &mut self.crossings {
            crossing.route.choose(rng);
        }
        for group in &mut self.queues {
            group.keep_one(rng);
        }
    }

    /// A group is known by its name alone: members with different filters are one group.
    pub(super) fn group(&mut self, name: &[u8]) -> &mut QueueGroup {
        let at = self.queues.iter().position(|known| *known.name == *name).unwrap_or_else(|| {
            self.queues.push(QueueGroup { name: name.into(), ..QueueGroup::default() });
            self.queues.len() - 1
        });
        &mut self.queues[at]
    }
}

/// Counts a route's deliveries at once, for publishers whose routes are in several caches.
pub fn settle_uncounted(stage: &mut Stage, route: &mut Route) {
    settle(route);
    stage.take_uncounted(|_| {});
}

/// Counts the deliveries of a route that were only added up so far.
pub(crate) fn settle(route: &mut Route) {
    route.is_uncounted = false;
    for target in &mut route.plain {
        if target.uncounted > 0 {
            target.subscription.count(std::mem::take(&mut target.uncounted));
        }
    }
    for crossing in &mut route.crossings {
        settle(&mut crossing.route);
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Cacheable {
    Yes,
    No,
}

/// One publisher's routes, valid until interest in their subjects changes.
pub struct RouteCache {
    hasher: RandomState,
    index: HashMap<Box<[u8]>, u32, RandomState>,
    /// The subjects that the crossings of cached routes lead to, whether or not those have subscribers.
    crossed: HashSet<Box<[u8]>, RandomState>,
    /// Whether the publisher is a client, whose subjects are mapped.
    is_client: bool,
    /// The first is scratch space for uncached subjects.
    routes: Vec<Route>,
    last_subject: Vec<u8>,
    last: u32,
    /// Hashes of subjects seen once. A route is cached only on its second use.
    seen: Box<[[u32; SEEN_WAYS]]>,
    generations: Option<(u64, u64)>,
    is_full: bool,
    /// The number of subscriptions on cached routes.
    cached_subscriptions: usize,
    /// See [`Self::take_looked_up`].
    looked_up: usize,
    /// The publisher's permissions; `None` if unrestricted.
    guard: Option<Arc<PermissionChecker>>,
}

impl Default for RouteCache {
    fn default() -> Self {
        Self::new()
    }
}

impl RouteCache {
    /// An empty cache.
    pub fn new() -> Self {
        let hasher = RandomState::default();
        Self {
            index: HashMap::with_hasher(hasher.clone()),
            crossed: HashSet::with_hasher(hasher.clone()),
            is_client: true,
            hasher,
            routes: vec![Route::default()],
            last_subject: Vec::new(),
            last: 0,
            seen: Box::default(),
            generations: None,
            is_full: false,
            cached_subscriptions: 0,
            looked_up: 0,
            guard: None,
        }
    }

    /// Sets the publisher's permissions. Cached routes hold the old verdicts: call [`Self::clear`].
    pub(crate) fn set_permissions(&mut self, guard: Option<Arc<PermissionChecker>>) {
        self.guard = guard;
    }

    /// Clears the cache if it may be stale, and returns whether it did. Staged messages keep their
    /// destinations.
    pub(crate) fn refresh(&mut self, router: &Router, stage: &mut Stage) -> bool {
        let is_outdated = stage.has_excess_slots(self.cached_subscriptions)
            || self.is_outdated(router, self.cached_subscriptions);
        if is_outdated {
            let generations = router.generations();
            stage.take_uncounted(|at| settle(self.route(at)));
            self.clear(stage);
            self.generations = Some(generations);
        }
        is_outdated
    }

    /// Whether the cache must be cleared, which costs lookups of `kept` subscriptions.
    fn is_outdated(&mut self, router: &Router, kept: usize) -> bool {
        let now = router.generations();
        if self.generations == Some(now) {
            return self.is_full;
        }
        let Some((known, _)) = self.generations.filter(|(_, services)| *services == now.1) else {
            return true;
        };
        let mut compared = 0;
        let passed = router.changes().skip_unrelated(known, REBUILD_BASE_COST + kept, |filter| {
            if !has_wildcard(filter) {
                return !self.index.contains_key(filter) && !self.crossed.contains(filter);
            }
            compared += self.index.len() + self.crossed.len();
            compared <= COMPARED_MAX
                && self.index.keys().chain(&self.crossed).all(|subject| !matches(filter, subject))
        });
        self.generations = passed.map(|count| (count, now.1));
        passed.is_none() || self.is_full
    }

    /// Declares an empty cache up to date.
    fn start(&mut self, router: &Router) {
        self.generations = Some(router.generations());
    }

    /// Clears the cache, for a publisher whose account or options changed.
    pub(crate) fn clear(&mut self, stage: &mut Stage) {
        self.index.clear();
        self.crossed.clear();
        self.routes.truncate(1);
        self.routes[0].clear();
        self.last_subject.clear();
        self.last = 0;
        self.is_full = false;
        self.cached_subscriptions = 0;
        if !stage.holds_any() {
            stage.clear_slots();
        }
        self.generations = None;
    }

    /// Whether an idle publisher should [`Self::release`] the cache, because it holds many subjects or
    /// subscribers.
    pub(crate) fn is_large(&self, stage: &Stage) -> bool {
        let unkept = self.routes[0].plain.capacity();
        [self.routes.capacity(), self.cached_subscriptions, unkept, stage.capacity()]
            .into_iter()
            .any(|held| held > LARGE)
    }

    /// Clears the cache and frees its memory. [`Stage::drop_buffers`] frees that of the stage.
    pub(crate) fn release(&mut self, stage: &mut Stage) {
        self.clear(stage);
        self.routes = vec![Route::default()];
        self.index.shrink_to_fit();
        self.crossed.shrink_to_fit();
    }

    /// The route of a subject.
    #[inline]
    pub fn find(
        &mut self,
        router: &Router,
        table: &AccountTable,
        subject: &[u8],
        view: RouteScope,
        stage: &mut Stage,
    ) -> u32 {
        if self.last != 0 && *self.last_subject == *subject {
            return self.last;
        }
        if let Some(&known) = self.index.get(subject) {
            self.last = known;
            self.last_subject.clear();
            self.last_subject.extend_from_slice(subject);
            return known;
        }
        self.miss(router, table, subject, view, stage)
    }

    /// The route of a single message, with the queue group members already chosen. Publishing must be
    /// permitted.
    pub(crate) fn find_for_one(
        &mut self,
        router: &Router,
        table: &AccountTable,
        subject: &[u8],
        view: RouteScope,
        stage: &mut Stage,
    ) -> u32 {
        let (entry, mut builder) = (self.entry(view), RouteBuilder::new(router, stage, view, Cacheable::No));
        // A mapping may draw another subject than the one that was authorized.
        builder.build(&mut self.routes[0], table, subject, entry, self.guard.as_deref());
        self.looked_up += builder.looked_up;
        self.routes[0].choose(&mut Rng::new());
        0
    }

    fn miss(
        &mut self,
        router: &Router,
        table: &AccountTable,
        subject: &[u8],
        view: RouteScope,
        stage: &mut Stage,
    ) -> u32 {
        self.is_full |=
            self.routes.len() > ROUTES_MAX || self.cached_subscriptions > CACHED_SUBSCRIPTIONS_MAX;
        let entry = self.entry(view);
        if self.is_full || !self.seen_before(subject) {
            let mut builder = RouteBuilder::new(router, stage, view, Cacheable::No);
            builder.build(&mut self.routes[0], table, subject, entry, self.guard.as_deref());
            self.looked_up += builder.looked_up;
            return 0;
        }
        let (mut route, mut builder) =
            (Route::default(), RouteBuilder::new(router, stage, view, Cacheable::Yes));
        builder.build(&mut route, table, subject, entry, self.guard.as_deref());
        self.looked_up += builder.looked_up;
        if builder.is_random {
            self.routes[0] = route;
            return 0;
        }
        self.cached_subscriptions += route.total_len() + builder.crossed.len();
        self.crossed.extend(builder.crossed);
        let at = self.routes.len() as u32;
        self.routes.push(route);
        self.index.insert(subject.into(), at);
        at
    }

    fn entry(&self, view: RouteScope) -> Entry {
        match (view.local_only, self.is_client) {
            (true, _) => Entry::Peer,
            (false, _) if view.from_cluster => Entry::Cluster,
            (false, true) => Entry::Client,
            (false, false) => Entry::Unmapped,
        }
    }

    /// The number of subscriptions examined since the last call, for publishers that must yield. It includes
    /// those that receive nothing, which may be any number.
    #[inline]
    pub fn take_looked_up(&mut self) -> usize {
        std::mem::take(&mut self.looked_up)
    }

    /// Adds subscriptions that the publisher examined itself.
    pub(crate) fn add_looked_up(&mut self, count: usize) {
        self.looked_up += count;
    }

    fn seen_before(&mut self, subject: &[u8]) -> bool {
        if self.seen.is_empty() {
            self.seen = vec![[0; SEEN_WAYS]; SEEN_BUCKETS].into();
        }
        let hash = self.hasher.hash_one(subject);
        let mark = (hash >> 32) as u32 | 1;
        let marks = &mut self.seen[hash as usize % SEEN_BUCKETS];
        if marks.contains(&mark) {
            return true;
        }
        // Evict the oldest.
        marks.rotate_right(1);
        marks[0] = mark;
        false
    }

    /// The route at an index that a lookup returned.
    #[inline]
    pub fn route(&mut self, at: u32) -> &mut Route {
        &mut self.routes[at as usize]
    }
}

/// The routes of a publisher that spans all accounts: the node itself, a peer or another cluster.
#[derive(Default)]
pub struct RoutesByAccount(Vec<AccountRoutes>);

/// The routes of one account.
pub struct AccountRoutes {
    /// The account's subscriptions.
    pub table: Arc<AccountTable>,
    /// The routes that were looked up in them.
    pub routes: RouteCache,
}

impl RoutesByAccount {
    /// Clears the caches if any may be stale. They share one stage, so they must drop its destinations
    /// together.
    pub fn refresh(&mut self, router: &Router, stage: &mut Stage) {
        let kept = self.0.iter().map(|account| account.routes.cached_subscriptions).sum();
        if stage.has_excess_slots(kept)
            || self.0.iter_mut().any(|account| account.routes.is_outdated(router, kept))
        {
            for account in &mut self.0 {
                account.routes.clear(stage);
            }
            for account in &mut self.0 {
                account.routes.start(router);
            }
        }
    }

    /// The index of an account's routes, if any.
    pub fn find(&self, name: &[u8]) -> Option<usize> {
        self.0.iter().position(|known| known.table.name.as_str().as_bytes() == name)
    }

    /// Adds a cache for an account and returns its index.
    pub fn add(&mut self, router: &Router, name: &AccountName) -> usize {
        let mut routes = RouteCache { is_client: false, ..RouteCache::new() };
        routes.start(router);
        self.0.push(AccountRoutes { table: router.account(name), routes });
        self.0.len() - 1
    }

    /// The account at an index that a lookup returned.
    pub fn at(&mut self, at: usize) -> &mut AccountRoutes {
        &mut self.0[at]
    }
}

/// Subjects cached per publisher. Further ones are looked up for each message until the next flush.
const ROUTES_MAX: usize = 4096;
/// Subscriptions cached per publisher, at about a hundred bytes each.
const CACHED_SUBSCRIPTIONS_MAX: usize = 1 << 17;
/// Rebuilding the cache costs as much as checking this many changes, plus one per subscription.
const REBUILD_BASE_COST: usize = 16;
/// The limit on subjects matched against changed filters. Beyond it, rebuilding the cache is as cheap.
const COMPARED_MAX: usize = 1024;
/// Subjects or subscriptions that take some ten kilobytes.
const LARGE: usize = 64;
const SEEN_BUCKETS: usize = 32;
/// Ways per hash bucket. With one, a third of a hundred subjects published in rotation would keep evicting
/// each other before their second use.
const SEEN_WAYS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Subscriber;
    use crate::table::Admission;

    #[test]
    fn routes_of_repeated_subjects_are_cached_even_in_rotation() {
        let router = Router::new();
        let table = router.account(&AccountName::global());
        let mut stage = Stage::new(None);
        let mut cache = RouteCache::new();

        for _ in 0..2 {
            for number in 0..100 {
                let subject = format!("a.{number}");
                cache.find(&router, &table, subject.as_bytes(), RouteScope::default(), &mut stage);
            }
        }

        // Bucket collisions are random.
        assert!(cache.index.len() > 80, "{} of 100", cache.index.len());
        let kept = cache.index.len();
        cache.find(&router, &table, b"never again", RouteScope::default(), &mut stage);
        assert_eq!(cache.index.len(), kept);
    }

    fn session() -> Arc<Subscriber> {
        Subscriber::for_test(1, 1 << 20)
    }

    #[test]
    fn a_subscription_ends_also_if_what_it_got_was_counted_late() {
        let table = Router::new().account(&AccountName::global());
        let subscription = Subscription::new(&table, b"a", b"", b"1", session(), None);
        assert_eq!(subscription.admit(), Admission::Uncounted);

        assert!(subscription.limit(1));
        subscription.count(2);

        assert_eq!(subscription.admit(), Admission::Overdue);
        assert_eq!(subscription.admit(), Admission::Refused);
    }

    #[test]
    fn routes_of_many_subscriptions_are_evicted_before_they_fill_the_memory() {
        let session = session();
        let router = Router::new();
        let table = router.account(&AccountName::global());
        const MEMBERS: usize = CACHED_SUBSCRIPTIONS_MAX / 8;
        for sid in 0..MEMBERS {
            let sid = sid.to_string();
            let member = Subscription::new(&table, b"a.>", b"", sid.as_bytes(), Arc::clone(&session), None);
            router.subscribe(&member);
        }
        let mut stage = Stage::new(None);
        let mut cache = RouteCache::new();
        cache.refresh(&router, &mut stage);

        for number in 0..20 {
            let subject = format!("a.{number}");
            for _ in 0..2 {
                cache.find(&router, &table, subject.as_bytes(), RouteScope::default(), &mut stage);
            }
        }

        assert_eq!(
            cache.cached_subscriptions,
            CACHED_SUBSCRIPTIONS_MAX + MEMBERS,
            "the last one that fitted may exceed the limit"
        );
        assert_eq!(cache.take_looked_up(), 40 * MEMBERS);
        cache.refresh(&router, &mut stage);
        assert_eq!((cache.cached_subscriptions, cache.take_looked_up(), cache.routes.len()), (0, 0, 1));
    }

    #[test]
    fn routes_are_evicted_only_by_changes_to_their_subjects() {
        let (router, session) = (Router::new(), session());
        let table = router.account(&AccountName::global());
        let (mut stage, mut cache) = (Stage::new(None), RouteCache::new());
        let mut subscribed = |cache: &mut RouteCache, filter: &str| {
            for subject in ["a.1", "a.1", "b", "b"] {
                cache.refresh(&router, &mut stage);
                cache.find(&router, &table, subject.as_bytes(), RouteScope::default(), &mut stage);
            }
            assert_eq!(cache.index.len(), 2);
            let subscription =
                Subscription::new(&table, filter.as_bytes(), b"", b"1", Arc::clone(&session), None);
            router.subscribe(&subscription);
            cache.refresh(&router, &mut stage);
            let kept = cache.index.len();
            router.unsubscribe(&subscription);
            (kept, subscription)
        };

        for other in ["a", "a.2", "a.1.>", "c.*", "_INBOX.x.*"] {
            assert_eq!(subscribed(&mut cache, other).0, 2, "{other}");
        }
        for same in ["a.1", "a.*", ">", "b"] {
            assert_eq!(subscribed(&mut cache, same).0, 0, "{same}");
        }

        subscribed(&mut cache, "c");
        router.invalidate_routes();
        cache.refresh(&router, &mut stage);
        assert_eq!(cache.index.len(), 0);
    }

    #[test]
    fn subscriptions_that_get_nothing_count_as_looked_up() {
        let (router, session) = (Router::new(), session());
        let table = router.account(&AccountName::global());
        for sid in [b"1", b"2", b"3"] {
            router.subscribe(&Subscription::new(&table, b"a", b"", sid, Arc::clone(&session), None));
        }
        let (mut stage, mut cache) = (Stage::new(None), RouteCache::new());
        let without_echo = RouteScope { without: Some(session.cid), ..RouteScope::default() };

        let at = cache.find(&router, &table, b"a", without_echo, &mut stage);

        assert_eq!((cache.route(at).len(), cache.take_looked_up()), (0, 3));
    }
}
