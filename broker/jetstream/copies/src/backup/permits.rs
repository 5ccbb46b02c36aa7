//! Limits concurrent transfers, as each may need much memory. For fairness, some permits are reserved for
//! accounts that hold none, and transfers of very slow clients are aborted.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

const PERMITS: usize = 8;
/// Extra permits for accounts that hold none.
const RESERVED_PERMITS: usize = 4;
/// How long a client may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum transfer rate. A slower client times out even if it is never idle for long.
const BYTES_PER_SECOND_MIN: u32 = 16 << 10;

/// The permits in use, by account.
#[derive(Default)]
pub(super) struct TransferPermits {
    taken: Mutex<Vec<AccountName>>,
    released: Notify,
}

/// A transfer permit, released on drop.
pub(super) struct TransferPermit {
    permits: Arc<TransferPermits>,
    account: AccountName,
}

impl TransferPermits {
    /// Acquires a permit if one is available to this account.
    pub(super) fn take(self: &Arc<Self>, account: &AccountName) -> Option<TransferPermit> {
        let mut taken = self.taken.lock();
        let places = if taken.contains(account) { PERMITS } else { PERMITS + RESERVED_PERMITS };
        if taken.len() >= places {
            return None;
        }
        taken.push(account.clone());
        Some(TransferPermit { permits: Arc::clone(self), account: account.clone() })
    }

    /// Waits for a permit.
    pub(super) async fn wait(self: &Arc<Self>, account: &AccountName) -> TransferPermit {
        loop {
            let given_back = self.released.notified();
            if let Some(place) = self.take(account) {
                return place;
            }
            given_back.await;
        }
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        let mut taken = self.permits.taken.lock();
        debug_assert!(taken.contains(&self.account), "a permit is counted until it is dropped");
        if let Some(at) = taken.iter().position(|holder| *holder == self.account) {
            taken.swap_remove(at);
        }
        drop(taken);
        self.permits.released.notify_waiters();
    }
}

/// The remaining time budget for waiting on a client.
pub(super) struct WaitBudget(Duration);

impl Default for WaitBudget {
    fn default() -> Self {
        Self(IDLE_TIMEOUT)
    }
}

impl WaitBudget {
    /// Waits for the client, spending the budget. `None` on timeout.
    pub(super) async fn wait<T>(&mut self, client: impl Future<Output = T>) -> Option<T> {
        let begun = clock::monotonic();
        let done = tokio::time::timeout(self.0, client).await;
        self.0 = self.0.saturating_sub(begun.elapsed());
        done.ok()
    }

    /// Replenishes the budget for bytes transferred.
    pub(super) fn earn(&mut self, bytes: usize) {
        let earned = Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN;
        self.0 = (self.0 + earned).min(IDLE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_account_cannot_take_all_permits() {
        let places = Arc::new(TransferPermits::default());
        let accounts = ["A", "B", "C", "D", "E", "F"].map(|name| AccountName::parse(name).unwrap());
        let take_all = |account| std::iter::from_fn(|| places.take(account)).collect::<Vec<TransferPermit>>();

        let mut taken: Vec<Vec<TransferPermit>> = accounts.iter().map(take_all).collect();
        assert_eq!(taken.iter().map(Vec::len).collect::<Vec<_>>(), [PERMITS, 1, 1, 1, 1, 0]);

        let waits = places.wait(&accounts[5]);
        let gives_back = async { drop(taken[0].pop()) };
        let (place, ()) = tokio::join!(waits, gives_back);
        assert!(place.account == accounts[5] && places.take(&accounts[0]).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_very_slow_client_times_out_like_an_idle_one() {
        let chunks = async |bytes: usize| {
            let mut wait_budget = WaitBudget::default();
            let mut count = 0;
            while count < 100 && wait_budget.wait(tokio::time::sleep(IDLE_TIMEOUT * 9 / 10)).await.is_some() {
                wait_budget.earn(bytes);
                count += 1;
            }
            count
        };

        assert_eq!(chunks(128 << 10).await, 100);
        assert_eq!(chunks(1 << 10).await, 1);
    }
}
