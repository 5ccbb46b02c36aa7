//! The interest that another cluster has announced, as subscriptions of the outbound connection.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use foldhash::fast::RandomState;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_valid_filter;
use levee_runtime::clock;
use parking_lot::Mutex;

use super::replies::{RECENT, is_inbox};
use super::{ClusterEnd, SERVICE_QUEUE};
use crate::interest::key;
use crate::leaf::subscriptions::set_weight;
use crate::table::unsubscribe_all;
use crate::{AccountTable, Router, Subscriber, Subscription};

/// The memory of an entry, without its subject.
const ENTRY_BYTES: usize = 256;
const ACCOUNT_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 256 << 20 };
const BYTES_MAX: usize = 4 * ACCOUNT_BYTES_MAX;
/// Tables are never removed, so other clusters may create only so many.
const TABLES_MAX: usize = 250_000;
/// The memory for early interest. Beyond it the oldest is evicted, whose real interest has most likely arrived.
const EARLY_BYTES_MAX: usize = 16 << 20;

type Subscriptions = HashMap<Box<[u8]>, Arc<Subscription>, RandomState>;

/// The interest of one other cluster, in all accounts.
pub struct ClusterInterest {
    router: Arc<Router>,
    link: Arc<Subscriber>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    accounts: HashMap<AccountName, AccountInterest, RandomState>,
    bytes: usize,
    /// Early interest, oldest first.
    expiring: VecDeque<Arc<Subscription>>,
    early_bytes: usize,
    is_closed: bool,
}

struct AccountInterest {
    table: Arc<AccountTable>,
    /// By subject and queue group.
    announced: Subscriptions,
    queues: usize,
    bytes: usize,
    /// By subject.
    early: Subscriptions,
    /// Leads qualified acks to the cluster.
    acks: Arc<Subscription>,
    /// Stands for the interest that exceeded the account's limit.
    overflow: Option<Arc<Subscription>>,
}

/// The cluster has more interest than a server keeps. Its connection must be closed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("maximum subscriptions exceeded")]
pub struct TooMuchInterest;

/// One account's part, as monitoring shows it.
#[derive(Clone, Debug)]
pub struct InterestView {
    /// The account.
    pub account: AccountName,
    /// The number of its subjects and queue groups.
    pub subscriptions: usize,
    /// How many of them are queue groups.
    pub queue_subscriptions: usize,
    /// Whether it has exceeded its limit.
    pub has_overflowed: bool,
    /// The subjects, each with its queue group, if they were requested.
    pub subjects: Vec<(String, String)>,
}

impl ClusterInterest {
    /// `link` must be that of a cluster gateway. Call [`Self::close`] when it ends.
    pub fn new(router: &Arc<Router>, link: &Arc<Subscriber>) -> Self {
        Self { router: Arc::clone(router), link: Arc::clone(link), state: Mutex::default() }
    }

    /// Applies `RS+`. Interest for which no message could be sent is ignored.
    pub fn add(&self, account: &AccountName, filter: &[u8], queue: &[u8]) -> Result<(), TooMuchInterest> {
        if !is_valid_filter(filter)
            || self.link.leaf.as_ref().is_some_and(|end| end.stays_in_cluster(account, filter))
        {
            return Ok(());
        }
        let (mut state, key) = (self.state.lock(), key(filter, queue));
        let bytes = ENTRY_BYTES + key.len();
        let known = self.account(&mut state, account)?;
        if known.announced.contains_key(&key) {
            return Ok(());
        }
        if known.bytes + bytes > ACCOUNT_BYTES_MAX {
            // Closing the connection would let one account disconnect all.
            known.overflow.get_or_insert_with(|| self.subscribe(&known.table, b">", b"", b""));
            return Ok(());
        }
        known.announced.insert(key, self.subscribe(&known.table, filter, queue, b""));
        known.queues += usize::from(!queue.is_empty());
        known.bytes += bytes;
        state.bytes += bytes;
        if state.bytes > BYTES_MAX { Err(TooMuchInterest) } else { Ok(()) }
    }

    /// Applies `RS-`.
    pub fn remove(&self, account: &AccountName, filter: &[u8], queue: &[u8]) {
        let (mut state, key) = (self.state.lock(), key(filter, queue));
        let Some(known) = state.accounts.get_mut(account) else { return };
        let Some(gone) = known.announced.remove(&key) else { return };
        self.router.unsubscribe(&gone);
        if let Some(early) = known.early.remove(filter) {
            self.router.unsubscribe(&early);
        }
        known.queues -= usize::from(!queue.is_empty());
        known.bytes -= ENTRY_BYTES + key.len();
        state.bytes -= ENTRY_BYTES + key.len();
    }

    /// For a request whose reply subject came with a return path: the filter for [`Self::expect_response`], unless a response
    /// is expected already. It is the requester's whole inbox if that is known, so that further requests cost only this lookup.
    pub fn unexpected_inbox(&self, table: &AccountTable, reply: &[u8]) -> Option<Box<[u8]>> {
        let is_own = |one: &Subscription| one.owner.cid == self.link.cid && one.is_open();
        if table.find_match(reply, |one| is_own(one) && !one.sid.is_empty()).is_some() {
            return None;
        }
        let inbox = table.find_match(reply, |one| is_own(one) && is_inbox(&one.filter));
        Some(inbox.map_or_else(|| reply.into(), |inbox| inbox.filter.clone()))
    }

    /// Adds early interest: for a short time, messages on `filter` go to the cluster even if it has not announced that. They then
    /// have `prefix` before their subject.
    pub fn expect_response(&self, account: &AccountName, filter: &[u8], prefix: &[u8]) {
        let mut state = self.state.lock();
        let Ok(known) = self.account(&mut state, account) else { return };
        if !is_valid_filter(filter) || known.early.contains_key(filter) {
            return;
        }
        let early = self.subscribe(&known.table, filter, b"", prefix);
        known.early.insert(filter.into(), Arc::clone(&early));
        state.early_bytes += ENTRY_BYTES + filter.len();
        state.expiring.push_back(early);
        self.evict(&mut state);
    }

    /// Removes the early interest that has had its time.
    pub fn expire(&self) {
        self.evict(&mut self.state.lock());
    }

    /// The accounts, in any order.
    pub fn views(&self, with_subjects: bool) -> Vec<InterestView> {
        let text = |part: &[u8]| String::from_utf8_lossy(part).into_owned();
        let view = |known: &AccountInterest| {
            let listed = known.announced.values().take_while(|_| with_subjects);
            InterestView {
                account: known.table.name.clone(),
                subscriptions: known.announced.len(),
                queue_subscriptions: known.queues,
                has_overflowed: known.overflow.is_some(),
                subjects: listed.map(|one| (text(&one.filter), text(&one.queue))).collect(),
            }
        };
        self.state.lock().accounts.values().map(view).collect()
    }

    /// The number of servers there that answer requests in the system account.
    pub fn servers(&self) -> usize {
        let state = self.state.lock();
        let system = self.link.cluster().and_then(|cluster| state.accounts.get(&cluster.local.system));
        let filters = system.into_iter().flat_map(|known| known.announced.values()).map(|one| &one.filter);
        let ids =
            filters.filter_map(|filter| filter.strip_prefix(b"$SYS.REQ.SERVER.")?.strip_suffix(b".VARZ"));
        ids.filter(|id| !matches!(*id, b"PING" | b"*")).collect::<BTreeSet<_>>().len()
    }

    /// Removes all interest, and takes no more.
    pub fn close(&self) {
        let closed = State { is_closed: true, ..State::default() };
        let accounts = std::mem::replace(&mut *self.state.lock(), closed).accounts;
        let all = accounts.into_values().flat_map(
            |AccountInterest { announced, early, acks, overflow, .. }| {
                announced.into_values().chain(early.into_values()).chain([acks]).chain(overflow)
            },
        );
        unsubscribe_all(&self.router, all.collect());
    }

    fn account<'a>(
        &self,
        state: &'a mut State,
        name: &AccountName,
    ) -> Result<&'a mut AccountInterest, TooMuchInterest> {
        if !state.accounts.contains_key(name) {
            let is_full =
                self.router.find_account(name).is_none() && self.router.tables.borrow().len() >= TABLES_MAX;
            let Some(ClusterEnd { ack_prefix, .. }) =
                self.link.cluster().filter(|_| !is_full && !state.is_closed)
            else {
                return Err(TooMuchInterest);
            };
            let table = self.router.account(name);
            let acks = self.subscribe(&table, &[&ack_prefix[..], b">"].concat(), SERVICE_QUEUE, b"");
            let (announced, early) = Default::default();
            state.accounts.insert(
                name.clone(),
                AccountInterest { table, announced, queues: 0, bytes: 0, early, acks, overflow: None },
            );
        }
        Ok(state.accounts.get_mut(name).expect("it was inserted"))
    }

    fn subscribe(
        &self,
        table: &Arc<AccountTable>,
        filter: &[u8],
        queue: &[u8],
        sid: &[u8],
    ) -> Arc<Subscription> {
        let subscription = Subscription::new(table, filter, queue, sid, Arc::clone(&self.link), None);
        set_weight(&self.router, &subscription, 1);
        subscription
    }

    fn evict(&self, state: &mut State) {
        let mut gone = Vec::new();
        while let Some(oldest) = state.expiring.front()
            && (state.early_bytes > EARLY_BYTES_MAX || clock::since(oldest.created) >= RECENT)
        {
            state.early_bytes -= ENTRY_BYTES + oldest.filter.len();
            // One that `RS-` has closed may have a successor.
            if let Some(known) = state.accounts.get_mut(&oldest.table.name).filter(|_| oldest.is_open()) {
                gone.extend(known.early.remove(&oldest.filter));
            }
            state.expiring.pop_front();
        }
        unsubscribe_all(&self.router, gone);
    }
}
