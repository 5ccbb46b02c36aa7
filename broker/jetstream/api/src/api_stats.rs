//! Counts of API requests, for account info and monitoring.

use std::collections::BTreeMap;

use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

/// The API requests that this node has handled since startup, by account.
#[derive(Default)]
pub struct ApiStats {
    by_account: Mutex<BTreeMap<AccountName, ApiCalls>>,
}

impl ApiStats {
    /// Counts an API call.
    pub fn record(&self, account: &AccountName, failed: bool) {
        let mut calls = self.by_account.lock();
        let calls = calls.entry(account.clone()).or_default();
        calls.total += 1;
        calls.errors += u64::from(failed);
    }

    /// API calls since the start, of one account or of all.
    #[must_use]
    pub fn totals(&self, account: Option<&AccountName>) -> ApiCalls {
        let calls = self.by_account.lock();
        let counted = calls.iter().filter(|(name, _)| account.is_none_or(|account| account == *name));
        counted.fold(ApiCalls::default(), |sum, (_, calls)| ApiCalls {
            total: sum.total + calls.total,
            errors: sum.errors + calls.errors,
        })
    }

    /// API request counts since startup, for each account that made any.
    #[must_use]
    pub fn by_account(&self) -> BTreeMap<AccountName, ApiCalls> {
        self.by_account.lock().clone()
    }
}

/// API request counts since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApiCalls {
    /// All requests.
    pub total: u64,
    /// Requests that failed.
    pub errors: u64,
}
