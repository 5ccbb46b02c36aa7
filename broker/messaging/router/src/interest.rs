//! Interest propagation: one entry per subject and queue group, regardless of the number of subscribers. A
//! peer receives the full set when its link connects, then changes in order. The interest behind leaf links is
//! counted apart, by origin.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

use crate::leaf::announcer::Source;
use crate::leaf::{Announcer, Origin};
use crate::outbound::Pressure;
use crate::peer_frames::{self, InterestRecord};
use crate::peer_queue::{FRAME_BYTES, Link};
use crate::table::{AccountTable, Interest, RemoteInterest};
use crate::{Router, Subscriber};

/// Counts local subscriptions and announces them on links.
#[derive(Default)]
pub struct LocalInterest {
    book: Mutex<LocalInterestState>,
    /// Its lock is taken under the book's.
    pub(super) leaves: Announcer,
}

#[derive(Default)]
struct LocalInterestState {
    counts: HashMap<AccountName, HashMap<Box<[u8]>, u32, RandomState>, RandomState>,
    behind_leaves: HashMap<(AccountName, Origin, Box<[u8]>), u64, RandomState>,
    links: Vec<Arc<Link>>,
}

impl LocalInterest {
    /// Returns a notified link that is near its limit, if any. The subscriber must wait for it.
    pub fn added(&self, account: &AccountName, filter: &[u8], queue: &[u8]) -> Option<Arc<Link>> {
        let mut book = self.book.lock();
        let counts = book.counts.entry(account.clone()).or_default();
        let count = counts.entry(key(filter, queue)).or_insert(0);
        *count += 1;
        // Peers need the count only to balance a queue group's messages.
        let count = *count;
        if count == 1 || !queue.is_empty() {
            self.announce(&book, account, filter, queue, count)
        } else {
            None
        }
    }

    pub(crate) fn removed(&self, account: &AccountName, filter: &[u8], queue: &[u8]) {
        let mut book = self.book.lock();
        let Some(counts) = book.counts.get_mut(account) else { return };
        let key = key(filter, queue);
        let Some(count) = counts.get_mut(&key) else { return };
        *count -= 1;
        let count = *count;
        if count == 0 {
            counts.remove(&key);
        }
        if count == 0 || !queue.is_empty() {
            self.announce(&book, account, filter, queue, count);
        }
    }

    fn announce(
        &self,
        book: &LocalInterestState,
        account: &AccountName,
        filter: &[u8],
        queue: &[u8],
        count: u32,
    ) -> Option<Arc<Link>> {
        self.leaves.set(account, filter, queue, Source::Clients, count);
        book.announce(&record(account, (filter, queue), Origin::NONE, count.into()))
    }

    /// Like [`Self::added`] and [`Self::removed`], for subscribers behind a link on which this node is the hub.
    pub(super) fn changed_behind_leaf(
        &self,
        account: &AccountName,
        filter: &[u8],
        queue: &[u8],
        origin: Origin,
        change: i64,
    ) -> Option<Arc<Link>> {
        let mut book = self.book.lock();
        let key = (account.clone(), origin, key(filter, queue));
        let count = book.behind_leaves.remove(&key).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            book.behind_leaves.insert(key, count);
        }
        book.announce(&record(account, (filter, queue), origin, count))
    }

    /// Starts announcing an account's interest on a leaf link. True if it is the account's first.
    pub(super) fn attach_leaf(&self, table: &AccountTable, link: &Arc<Subscriber>) -> bool {
        let book = self.book.lock();
        self.leaves.attach(&table.name, link, |add| book.report(table, add))
    }

    /// Starts tracking the interest of an account that imports from one with a leaf link. True if it was not yet.
    pub(super) fn track_importer(&self, table: &AccountTable) -> bool {
        let book = self.book.lock();
        self.leaves.track_importer(&table.name, |add| book.report(table, add))
    }

    /// Connects a link unless it is connected: it receives a full sync, then changes. The link's lock, a leaf
    /// lock, is taken under the book's, here and in `announce`, so that no change is missed.
    pub fn attach(&self, link: &Arc<Link>, connection: u64) -> bool {
        let mut book = self.book.lock();
        if link.is_connected() {
            return false;
        }
        let (mut everything, mut frame) = (Vec::new(), Vec::new());
        peer_frames::put_sync(&mut frame);
        let of_clients = book.counts.iter().flat_map(|(account, counts)| {
            counts.iter().map(move |(key, count)| record(account, parts(key), Origin::NONE, (*count).into()))
        });
        let of_leaves = book
            .behind_leaves
            .iter()
            .map(|((account, origin, key), count)| record(account, parts(key), *origin, *count));
        for record in of_clients.chain(of_leaves) {
            peer_frames::put_interest(&mut frame, &record);
            if frame.len() >= FRAME_BYTES {
                everything.push(std::mem::take(&mut frame));
            }
        }
        everything.push(frame);
        link.connect(connection, everything);
        book.links.retain(|known| !Arc::ptr_eq(known, link));
        book.links.push(Arc::clone(link));
        true
    }

    /// Stops sending interest over a peer's link.
    pub fn detach(&self, link: &Arc<Link>) {
        self.book.lock().links.retain(|known| !Arc::ptr_eq(known, link));
    }
}

impl LocalInterestState {
    /// Reports an account's interest on this node, on peers and in other clusters, by key.
    fn report(&self, table: &AccountTable, add: &mut dyn FnMut(Box<[u8]>, Source, u32)) {
        for (key, count) in self.counts.get(&table.name).into_iter().flatten() {
            add(key.clone(), Source::Clients, *count);
        }
        table.for_each(|interest| match interest {
            Interest::Remote(remote) => {
                let weight = remote.weight.load(Ordering::Relaxed);
                add(key(&remote.filter, &remote.queue), Source::peer(remote), weight);
            }
            Interest::Local(one) if one.owner.cluster().is_some() => {
                let (source, queue) = Source::cluster(one);
                add(key(&one.filter, queue), source, 1);
            }
            Interest::Local(_) => {}
        });
    }

    /// Returns a link that is near its limit, if there is one.
    fn announce(&self, record: &InterestRecord<'_>) -> Option<Arc<Link>> {
        if self.links.is_empty() {
            return None;
        }
        let mut change = Vec::with_capacity(64);
        peer_frames::put_interest(&mut change, record);
        let mut full = None;
        for link in &self.links {
            if link.push_interest(&change) == Pressure::Hard {
                full = Some(link);
            }
        }
        full.cloned()
    }
}

fn record<'a>(
    account: &'a AccountName,
    (filter, queue): (&'a [u8], &'a [u8]),
    origin: Origin,
    count: u64,
) -> InterestRecord<'a> {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    InterestRecord { account: account.as_str().as_bytes(), filter, queue, count, origin }
}

type InterestByKey = HashMap<(Origin, Box<[u8]>), Arc<RemoteInterest>, RandomState>;

/// The interest that one peer has announced.
#[derive(Default)]
pub struct PeerInterest {
    known: HashMap<AccountName, InterestByKey, RandomState>,
}

impl PeerInterest {
    /// Sets the peer's subscriber count; 0 removes the interest.
    pub fn set(
        &mut self,
        router: &Router,
        table: &AccountTable,
        link: &Arc<Link>,
        record: &InterestRecord<'_>,
    ) {
        let InterestRecord { filter, queue, count, origin, .. } = *record;
        let known = self.known.entry(table.name.clone()).or_default();
        let key = (origin, key(filter, queue));
        match known.get(&key) {
            Some(interest) if count > 0 => {
                interest.weight.store(count, Ordering::Relaxed);
                router.changes().add([filter]);
                router.leaves().set(&table.name, filter, queue, Source::peer(interest), count);
            }
            Some(_) => {
                if let Some(gone) = known.remove(&key) {
                    router.remove_remote(table, &gone);
                }
            }
            None if count > 0 => {
                let interest = Arc::new(RemoteInterest {
                    link: Arc::clone(link),
                    filter: filter.into(),
                    queue: queue.into(),
                    weight: AtomicU32::new(count),
                    origin,
                });
                router.add_remote(table, &interest);
                known.insert(key, interest);
            }
            None => {}
        }
    }

    /// Removes all interest, when the peer disconnects or resyncs.
    pub fn clear(&mut self, router: &Router) {
        while self.clear_some(router) {}
    }

    /// One step of [`Self::clear`], so that the caller can yield in between. False after the last step.
    pub fn clear_some(&mut self, router: &Router) -> bool {
        let mut left = CLEARED_MAX;
        self.known.retain(|account, known| {
            let table = router.account(account);
            for (_, interest) in known.extract_if(|_, _| true).take(left) {
                router.remove_remote(&table, &interest);
                left -= 1;
            }
            !known.is_empty()
        });
        !self.known.is_empty()
    }

    /// The number of subjects and queue groups.
    #[expect(clippy::len_without_is_empty, reason = "it is a count, not a collection")]
    pub fn len(&self) -> usize {
        self.known.values().map(HashMap::len).sum()
    }
}

/// Neither part can contain a space, which is also the protocol's separator.
pub(super) fn key(filter: &[u8], queue: &[u8]) -> Box<[u8]> {
    [filter, b" ", queue].concat().into()
}

pub(super) fn parts(key: &[u8]) -> (&[u8], &[u8]) {
    let blank = key.iter().position(|byte| *byte == b' ').unwrap_or(key.len());
    (&key[..blank], key.get(blank + 1..).unwrap_or_default())
}

/// Entries removed per step of [`PeerInterest::clear_some`]: about a millisecond's work.
const CLEARED_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;

    use super::*;

    #[test]
    fn the_interest_of_a_lost_peer_is_removed_in_steps() {
        let (router, account) = (Router::new(), AccountName::global());
        let (table, link) = (router.account(&account), Link::new(NodeId(2)));
        let mut wants = PeerInterest::default();
        for client in 0..=CLEARED_MAX {
            let filter = format!("_INBOX.{client}.*");
            wants.set(&router, &table, &link, &record(&account, (filter.as_bytes(), b""), Origin::NONE, 1));
        }

        assert!(wants.clear_some(&router));
        assert_eq!((wants.len(), table.len()), (1, 1));
        assert!(!wants.clear_some(&router));
        assert_eq!((wants.len(), table.len()), (0, 0));
    }
}
