//! Cluster-wide connection quotas of accounts.
//!
//! A node has an exact count of its own clients and the last reported counts of other nodes. So simultaneous
//! connections to several nodes can exceed the quota, but connections to one node can't.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_protocol::ids::{AccountName, NodeId};
use parking_lot::{Mutex, RwLock};

/// Connections by account, of those that have a limit.
pub(crate) type Connected = BTreeMap<AccountName, u64>;

/// The connection quotas of all accounts.
#[derive(Debug, Default)]
pub struct ConnectionQuota {
    accounts: RwLock<BTreeMap<AccountName, Arc<AccountQuota>>>,
    elsewhere: Mutex<BTreeMap<NodeId, Connected>>,
}

#[derive(Debug, Default)]
struct AccountQuota {
    max: AtomicU64,
    taken: AtomicU64,
}

/// A connection's permit, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Arc<AccountQuota>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The account is at its connection limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Full;

impl ConnectionQuota {
    /// Creates quotas for the accounts that have a limit.
    #[must_use]
    pub fn new(limits: impl IntoIterator<Item = (AccountName, u64)>) -> Self {
        let quotas = Self::default();
        quotas.change(limits);
        quotas
    }

    /// Replaces the limits. Connections of previously unlimited accounts acquire a permit when they are
    /// reauthorized.
    pub fn change(&self, limits: impl IntoIterator<Item = (AccountName, u64)>) {
        let mut accounts = self.accounts.write();
        let mut before = std::mem::take(&mut *accounts);
        for (name, max) in limits {
            let quota = before.remove(&name).unwrap_or_default();
            quota.max.store(max, Ordering::Relaxed);
            accounts.insert(name, quota);
        }
    }

    /// Acquires a permit in an account; `None` if it has no limit.
    pub(crate) fn take(&self, account: &AccountName) -> Result<Option<ConnectionPermit>, Full> {
        let Some(quota) = self.accounts.read().get(account).cloned() else { return Ok(None) };
        let elsewhere: u64 = self.elsewhere.lock().values().filter_map(|there| there.get(account)).sum();
        let taken = quota.taken.try_update(Ordering::Relaxed, Ordering::Relaxed, |taken| {
            (taken + elsewhere < quota.max.load(Ordering::Relaxed)).then_some(taken + 1)
        });
        match taken {
            Ok(_) => Ok(Some(ConnectionPermit(quota))),
            Err(_) => Err(Full),
        }
    }

    /// A permit for a client that stays connected across a change of limits, even if the account is over its limit.
    pub(crate) fn renew(&self, account: &AccountName) -> Option<ConnectionPermit> {
        let quota = self.accounts.read().get(account).cloned()?;
        quota.taken.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit(quota))
    }

    /// How many of an account's `local` connections must close. Each node keeps a share of the limit in proportion to its
    /// connections, or together they would close too many.
    pub(crate) fn excess(&self, account: &AccountName, local: usize) -> usize {
        let Some(max) = self.accounts.read().get(account).map(|quota| quota.max.load(Ordering::Relaxed))
        else {
            return 0;
        };
        let elsewhere: u64 = self.elsewhere.lock().values().filter_map(|there| there.get(account)).sum();
        let kept = (local as u64).saturating_mul(max) / (local as u64 + elsewhere).max(1);
        local.saturating_sub(usize::try_from(kept).unwrap_or(usize::MAX))
    }

    /// How many are connected to this node.
    #[must_use]
    pub(crate) fn here(&self) -> Connected {
        let count = |quota: &AccountQuota| quota.taken.load(Ordering::Relaxed);
        self.accounts.read().iter().map(|(name, quota)| (name.clone(), count(quota))).collect()
    }

    /// Records another node's connection counts.
    pub(crate) fn take_report(&self, from: NodeId, connected: Connected) {
        self.elsewhere.lock().insert(from, connected);
    }

    /// Drops the counts of nodes that are gone.
    pub(crate) fn retain_nodes(&self, is_there: impl Fn(NodeId) -> bool) {
        self.elsewhere.lock().retain(|node, _| is_there(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(name: &str) -> AccountName {
        AccountName::parse(name).unwrap()
    }

    #[test]
    fn a_permit_is_acquired_and_released() {
        let quotas = ConnectionQuota::new([(account("A"), 2), (account("NOBODY"), 0)]);

        let one = quotas.take(&account("A")).unwrap();
        let _two = quotas.take(&account("A")).unwrap();
        assert!(one.is_some() && quotas.take(&account("A")).is_err());
        drop(one);

        assert!(quotas.take(&account("A")).is_ok());
        assert!(quotas.take(&account("NOBODY")).is_err());
        assert!(quotas.take(&account("OTHER")).unwrap().is_none());
    }

    #[test]
    fn a_changed_limit_counts_existing_connections() {
        let quotas = ConnectionQuota::new([(account("A"), 2)]);
        let one = quotas.take(&account("A")).unwrap();
        let _two = quotas.take(&account("A")).unwrap();

        quotas.change([(account("A"), 1), (account("B"), 1)]);
        drop(one);
        assert!(quotas.take(&account("A")).is_err());
        let _other = quotas.take(&account("B")).unwrap().unwrap();

        quotas.change([(account("A"), 2)]);
        assert!(quotas.take(&account("A")).unwrap().is_some());
        assert!(quotas.take(&account("B")).unwrap().is_none());
    }

    #[test]
    fn remote_connections_count_while_their_node_is_up() {
        let quotas = ConnectionQuota::new([(account("A"), 3)]);
        let _one = quotas.take(&account("A")).unwrap();

        quotas.take_report(NodeId(2), [(account("A"), 1)].into());
        quotas.take_report(NodeId(3), [(account("A"), 1), (account("B"), 5)].into());
        assert!(quotas.take(&account("A")).is_err());
        quotas.retain_nodes(|node| node != NodeId(2));

        assert!(quotas.take(&account("A")).is_ok());
        assert_eq!(quotas.here(), [(account("A"), 1)].into());
    }
}
