//! An amount of one resource, of which each account gets a share.
//!
//! An account may hold three quarters of what the other accounts leave, and a trigger three quarters of what the other
//! triggers leave of its account's share. So a share needs no configuration, is large while no other account has a use for the
//! resource, and always leaves room for a newcomer. The only account of a server may hold everything.
//!
//! Deliveries also count in the server's budget for unread messages, in which each holder is like a client's queue.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::AccountName;
use levee_runtime::budget::Share as ServerShare;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::metrics;
use crate::problem::Problem;

const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Smaller changes do not touch the server's budget, which all threads share.
const UNREAD_STEP: usize = 64 << 10;

pub(crate) struct Budget {
    /// Its name in metrics, logs and errors.
    resource: &'static str,
    ledger: Mutex<Ledger>,
    has_waiters: AtomicBool,
}

#[derive(Default)]
struct Ledger {
    capacity: usize,
    /// Whether the server has several accounts.
    is_shared: bool,
    used: usize,
    /// Follows `used`. The default has no limit.
    unread: ServerShare,
    /// What an account may hold even if the server's budget is used up. A trigger may hold a quarter of it.
    allowance_min: usize,
    /// Only accounts that hold something.
    accounts: HashMap<AccountName, usize>,
    /// Only accounts that have waiters.
    queues: HashMap<AccountName, Queue>,
    next_ticket: u64,
    /// In the clock's ticks.
    logged_at: Option<u64>,
}

#[derive(Default)]
struct Queue {
    waiters: BTreeMap<u64, Waiter>,
    /// A waiter that holds nothing is first in line, so no other holder in its account may pass it.
    is_blocked: bool,
}

struct Waiter {
    holder: Holder,
    least: usize,
    most: usize,
    grant: oneshot::Sender<usize>,
}

#[derive(Clone)]
struct Holder {
    account: AccountName,
    /// What a trigger holds. It changes only under the ledger's lock.
    of_trigger: Option<Arc<AtomicUsize>>,
}

impl Holder {
    fn held_by_trigger(&self) -> usize {
        self.of_trigger.as_ref().map_or(0, |held| held.load(Ordering::Relaxed))
    }
}

impl Budget {
    /// It has no capacity until it is configured.
    pub(super) fn new(resource: &'static str) -> Arc<Self> {
        Arc::new(Self { resource, ledger: Mutex::default(), has_waiters: AtomicBool::new(false) })
    }

    pub(super) fn configure(&self, capacity: usize, is_shared: bool) {
        self.change(|ledger| (ledger.capacity, ledger.is_shared) = (capacity, is_shared));
    }

    /// Makes this a part of the server's budget for unread messages.
    pub(super) fn count_in(&self, unread: ServerShare, allowance_min: usize) {
        self.change(|ledger| {
            (ledger.unread, ledger.allowance_min) = (unread, allowance_min);
            ledger.set_used(ledger.used);
        });
    }

    /// The share of an account.
    pub(crate) fn of(self: &Arc<Self>, account: &AccountName) -> Share {
        Share { budget: Arc::clone(self), holder: Holder { account: account.clone(), of_trigger: None } }
    }

    /// A new share for a trigger, within that of its account.
    pub(crate) fn of_trigger(self: &Arc<Self>, account: &AccountName) -> Share {
        let holder = Holder { account: account.clone(), of_trigger: Some(Arc::default()) };
        Share { budget: Arc::clone(self), holder }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Relaxed)
    }

    /// Changes the ledger, and serves the waiters that fit then.
    fn change<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let result = change(&mut ledger);
        if !ledger.queues.is_empty() {
            ledger.serve_waiters();
        }
        self.has_waiters.store(!ledger.queues.is_empty(), Ordering::Relaxed);
        result
    }
}

impl Ledger {
    fn held_by(&self, account: &AccountName) -> usize {
        self.accounts.get(account).copied().unwrap_or(0)
    }

    /// How much more a holder may take.
    fn room(&self, holder: &Holder) -> usize {
        let part = |held: usize, free: usize| {
            let available = held.saturating_add(free);
            (available - available.div_ceil(4)).max(1).saturating_sub(held).min(free)
        };
        let free = self.capacity.saturating_sub(self.used);
        let of_account = if self.is_shared { part(self.held_by(&holder.account), free) } else { free };
        if holder.of_trigger.is_some() { part(holder.held_by_trigger(), of_account) } else { of_account }
    }

    /// How much more the server's budget allows. A holder waits only for its own bytes, because other protocols wake nobody here.
    fn room_in_server(&self, holder: &Holder, least: usize) -> usize {
        let (held, allowance_min) = match holder.of_trigger {
            Some(_) => (holder.held_by_trigger(), self.allowance_min / 4),
            None => (self.held_by(&holder.account), self.allowance_min),
        };
        let allowance = self.unread.unused().max(allowance_min);
        if held == 0 { allowance.max(least) } else { allowance.saturating_sub(held) }
    }

    fn set_used(&mut self, used: usize) {
        self.used = used;
        self.unread.set(used / UNREAD_STEP * UNREAD_STEP);
    }

    /// Takes from `least` to `most`, unless that would pass a waiter.
    fn try_take(&mut self, holder: &Holder, least: usize, most: usize) -> Option<usize> {
        let is_blocked = self.queues.get(&holder.account).is_some_and(|queue| queue.is_blocked);
        if is_blocked { None } else { self.take(holder, least, most) }
    }

    fn take(&mut self, holder: &Holder, least: usize, most: usize) -> Option<usize> {
        let room = self.room(holder).min(self.room_in_server(holder, least));
        let amount = Some(room.min(most)).filter(|amount| *amount >= least)?;
        if amount > 0 {
            self.set_used(self.used + amount);
            *self.accounts.entry(holder.account.clone()).or_default() += amount;
            if let Some(held) = &holder.of_trigger {
                held.fetch_add(amount, Ordering::Relaxed);
            }
        }
        Some(amount)
    }

    fn release(&mut self, holder: &Holder, amount: usize) {
        self.set_used(self.used - amount);
        if let Some(held) = self.accounts.get_mut(&holder.account) {
            *held -= amount;
            if *held == 0 {
                self.accounts.remove(&holder.account);
            }
        }
        if let Some(held) = &holder.of_trigger {
            held.fetch_sub(amount, Ordering::Relaxed);
        }
    }

    /// The account that holds least goes first. Within an account the order is that of arrival, except that a trigger at
    /// its own limit does not hold up the others.
    fn serve_waiters(&mut self) {
        let mut queues: Vec<_> = self.queues.drain().collect();
        queues.sort_unstable_by_key(|(account, queue)| {
            (self.held_by(account), queue.waiters.keys().next().copied())
        });
        for (account, mut queue) in queues {
            let mut granted = Vec::new();
            queue.is_blocked = false;
            for (ticket, waiter) in &queue.waiters {
                if let Some(amount) = self.take(&waiter.holder, waiter.least, waiter.most) {
                    granted.push((*ticket, amount));
                } else if waiter.holder.held_by_trigger() == 0 {
                    queue.is_blocked = true;
                    break;
                }
            }
            for (ticket, amount) in granted {
                let sent = queue.waiters.remove(&ticket).map(|waiter| waiter.grant.send(amount));
                debug_assert!(matches!(sent, Some(Ok(()))), "a wait leaves the queue before it is dropped");
            }
            if !queue.waiters.is_empty() {
                self.queues.insert(account, queue);
            }
        }
    }
}

/// The right of an account or a trigger to take from a budget.
#[derive(Clone)]
pub(crate) struct Share {
    budget: Arc<Budget>,
    holder: Holder,
}

impl Share {
    /// A permit that can grow.
    pub(crate) fn nothing(&self) -> Permit {
        Permit { share: self.clone(), amount: 0 }
    }

    pub(crate) fn try_take(&self, amount: usize) -> Result<Permit, Problem> {
        let mut permit = self.nothing();
        permit.try_grow(amount).map(|()| permit)
    }

    /// Waits for an amount. Cancel safe.
    pub(crate) async fn take(&self, amount: usize) -> Permit {
        self.take_between(amount, amount).await
    }

    /// Waits for `least`, and takes up to `most` if there is room. Cancel safe.
    pub(crate) async fn take_between(&self, least: usize, most: usize) -> Permit {
        let (holder, mut permit) = (&self.holder, self.nothing());
        let waiting = self.budget.change(|ledger| {
            // More than half might never fit into a share.
            let least = least.min(ledger.capacity.div_ceil(2));
            if let Some(amount) = ledger.try_take(holder, least, most) {
                permit.amount = amount;
                return None;
            }
            let ((grant, granted), ticket) = (oneshot::channel(), ledger.next_ticket);
            ledger.next_ticket += 1;
            let queue = ledger.queues.entry(holder.account.clone()).or_default();
            queue.waiters.insert(ticket, Waiter { holder: holder.clone(), least, most, grant });
            Some(Wait { share: self, ticket, granted })
        });
        if let Some(mut wait) = waiting {
            self.report_exhaustion();
            permit.amount = (&mut wait.granted).await.expect("a waiter is removed only with a grant");
        }
        permit
    }

    /// Builds something whose size is known only afterwards. If it does not fit, it is dropped, and built again once there is
    /// room, so that nothing uncounted is kept while waiting.
    pub(crate) async fn fit<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        build: impl Fn() -> F,
        size: impl Fn(&T) -> usize,
    ) -> Result<(T, Permit), E> {
        let needed = {
            let built = build().await?;
            let needed = size(&built);
            if let Ok(permit) = self.try_take(needed) {
                return Ok((built, permit));
            }
            needed
        };
        let permit = self.take(needed).await;
        Ok((build().await?, permit))
    }

    /// Whether a holder with less is waiting, so that this holder should return what it does not need.
    pub(crate) fn is_wanted(&self) -> bool {
        if !self.budget.has_waiters() {
            return false;
        }
        // Holders that differ by one would only swap places.
        let is_less = |theirs: usize, ours: usize| theirs == 0 || theirs + 1 < ours;
        let (ledger, own) = (self.budget.ledger.lock(), &self.holder);
        ledger.queues.iter().any(|(account, queue)| {
            if *account != own.account {
                return is_less(ledger.held_by(account), ledger.held_by(&own.account));
            }
            queue
                .waiters
                .values()
                .any(|waiter| is_less(waiter.holder.held_by_trigger(), own.held_by_trigger()))
        })
    }

    fn report_exhaustion(&self) {
        let (resource, account) = (self.budget.resource, &self.holder.account);
        metrics::share_exhausted(account.as_str(), resource).increment(1);
        let mut ledger = self.budget.ledger.lock();
        if ledger.logged_at.is_some_and(|at| clock::since(at) < LOG_INTERVAL) {
            return;
        }
        ledger.logged_at = Some(clock::ticks());
        let (held, capacity) = (ledger.held_by(account), ledger.capacity);
        drop(ledger);
        tracing::warn!(
            "account {account} has used up its share of the gateway's {resource}: {held} of {capacity}"
        );
    }
}

/// A place in a queue. Dropping it leaves the queue, or returns a grant that was not picked up.
struct Wait<'a> {
    share: &'a Share,
    ticket: u64,
    granted: oneshot::Receiver<usize>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let holder = &self.share.holder;
        self.share.budget.change(|ledger| {
            if let Ok(amount) = self.granted.try_recv() {
                ledger.release(holder, amount);
            } else if let Some(queue) = ledger.queues.get_mut(&holder.account) {
                queue.waiters.remove(&self.ticket);
            }
        });
    }
}

/// An amount that is held until this is dropped.
pub(crate) struct Permit {
    share: Share,
    amount: usize,
}

impl Permit {
    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    pub(crate) fn try_grow(&mut self, by: usize) -> Result<(), Problem> {
        let Share { budget, holder } = &self.share;
        if by > 0 && budget.ledger.lock().try_take(holder, by, by).is_none() {
            self.share.report_exhaustion();
            let resource = budget.resource.replace('_', " ");
            return Err(Problem::unavailable(format_args!(
                "the account has used up its share of this server's budget for {resource}"
            )));
        }
        self.amount += by;
        Ok(())
    }

    /// Returns what it has beyond `amount`.
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        if amount < self.amount {
            let excess = std::mem::replace(&mut self.amount, amount) - amount;
            self.share.budget.change(|ledger| ledger.release(&self.share.holder, excess));
        }
    }

    /// Takes over another permit of the same share.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.amount += std::mem::take(&mut other.amount);
    }

    /// Makes the permit last until the bytes are dropped, which for a body is when the socket has taken them.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        if self.amount == 0 { bytes } else { Bytes::from_owner(Counted { bytes, _permit: self }) }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

struct Counted {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn budget(capacity: usize, is_shared: bool) -> Arc<Budget> {
        let budget = Budget::new("things");
        budget.configure(capacity, is_shared);
        budget
    }

    fn account(name: &str) -> AccountName {
        AccountName::parse(name).unwrap()
    }

    fn take_all(share: &Share) -> Permit {
        share.take_between(0, usize::MAX).now_or_never().unwrap()
    }

    #[test]
    fn a_full_server_leaves_each_holder_its_minimum() {
        let (server, events) = (levee_runtime::budget::Budget::new(64 << 20, 1), budget(64 << 20, false));
        events.count_in(server.share(), 4 << 20);
        let (clients, [stuck, other]) = (server.share(), [(); 2].map(|()| events.of_trigger(&account("A"))));
        clients.set(64 << 20);

        let held = take_all(&stuck);

        assert!(held.amount() == 1 << 20 && stuck.try_take(1).is_err());
        assert!(other.try_take(8 << 20).is_ok(), "one large event always fits");
        clients.set(0);
        assert_eq!(clients.unused(), 63 << 20);
        assert!(stuck.try_take(1).is_ok());
    }

    #[test]
    fn each_account_leaves_a_quarter_unless_it_is_the_only_one() {
        let shared = budget(64, true);

        let permits = ["A", "B", "C", "D", "E"].map(|name| take_all(&shared.of(&account(name))));

        assert_eq!(permits.each_ref().map(Permit::amount), [48, 12, 3, 1, 0]);
        assert_eq!(take_all(&budget(64, false).of(&account("A"))).amount(), 64);
    }

    #[test]
    fn a_trigger_at_its_limit_does_not_hold_up_another() {
        let budget = budget(64, true);
        let (hung, other) = (budget.of_trigger(&account("A")), budget.of_trigger(&account("A")));
        let held = take_all(&hung);
        let mut more = Box::pin(hung.take(1));

        assert!((&mut more).now_or_never().is_none());
        assert_eq!((held.amount(), take_all(&other).amount()), (36, 9));
        drop(held);
        assert!(more.now_or_never().is_some());
    }

    #[test]
    fn small_requests_do_not_pass_a_large_one_and_abandoned_waits_hold_nothing() {
        let budget = budget(10, false);
        let share = budget.of(&account("A"));
        let held = share.try_take(8).unwrap();
        let (mut large, mut abandoned) = (Box::pin(share.take(5)), Box::pin(share.take(5)));
        assert!((&mut large).now_or_never().is_none() && (&mut abandoned).now_or_never().is_none());

        assert!(share.try_take(1).is_err());
        drop(abandoned);
        drop(held);
        drop(large);

        assert!(!budget.has_waiters());
        assert_eq!(take_all(&share).amount(), 10);
    }

    #[test]
    fn only_a_waiter_that_holds_less_makes_a_holder_give_way() {
        let budget = budget(16, true);
        let [rich, poor, new] = ["A", "B", "C"].map(|name| budget.of(&account(name)));
        let _held = [take_all(&rich), take_all(&poor), take_all(&new)];
        let mut waits = [Box::pin(poor.take(1))];
        assert!((&mut waits[0]).now_or_never().is_none());

        assert!(rich.is_wanted() && !new.is_wanted());
    }
}
